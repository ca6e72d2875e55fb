# Runs .ci/run (the checks, the manual, the main tests and the required oracles; at night all tests),
# and `make test-torch` with the oldest and the newest torch.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  ci:
    runs-on: ubuntu-24.04
    timeout-minutes: ${{ (github.event_name == 'push' || github.event_name == 'pull_request') && 60 || 360 }}
    # Tests of shaped links and NAT need root and network namespaces; the image has the nvcc of the wheels.
    container:
      image: nvidia/cuda:12.8.1-devel-ubuntu24.04
      options: --privileged --init --shm-size 2g
    env:
      DEBIAN_FRONTEND: noninteractive
      DANCE_CI_BASE: ${{ github.event.pull_request.base.sha || github.event.before }}
      UV_TORCH_BACKEND: cpu # saves gigabytes
    steps:
      - name: Install the system's packages
        run: |
          apt-get update -qq
          apt-get install -y -qq --no-install-recommends ca-certificates git
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: .ci/run
        if: github.event_name == 'push' || github.event_name == 'pull_request'
      - run: .ci/run --all
        if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'

  torch:
    name: torch ${{ matrix.torch }}, Python ${{ matrix.python }}
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        include:
          - { torch: "2.6", python: "3.13" } # the last that it has a build for
          - { torch: newest, python: "3.15" }
    env:
      PIP_EXTRA_INDEX_URL: https://download.pytorch.org/whl/cpu
      UV_TORCH_BACKEND: cpu
      VERSIONS: ${{ matrix.torch }}
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
      - run: make test-torch
      - name: Print the ends of the logs
        if: failure()
        run: tail -n 40 build/torch-*/runs/*/log
