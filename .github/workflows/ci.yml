# Runs .ci/run: the checks, all tests and the manual.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: true

jobs:
  ci:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    # Tests of shaped links and NAT need root and network namespaces; the image has the nvcc of the wheels.
    container:
      image: nvidia/cuda:12.8.1-devel-ubuntu24.04
      options: --privileged --init --shm-size 2g
    env:
      DEBIAN_FRONTEND: noninteractive
      # The simulated GPU needs a build of torch without CUDA.
      PIP_EXTRA_INDEX_URL: https://download.pytorch.org/whl/cpu
    steps:
      - name: Install the system's packages
        run: |
          apt-get update -qq
          apt-get install -y -qq --no-install-recommends ca-certificates git python3-dev python3-venv
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: .ci/run
