# Builds and tries the wheels and the source archive of a tag by the recipe of `make wheels`, and keeps them as artifacts.
# Nothing is published.
name: Wheels

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  build:
    name: ${{ matrix.kind }}
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    strategy:
      fail-fast: false
      matrix:
        kind: [cuda, cpu, arm, sdist]
    # Debian 12: with its GCC and glibc, cmake/manylinux.cmake links for the glibc that docs/index.md names.
    container:
      image: python:3.15-bookworm
      options: --init
    env:
      DEBIAN_FRONTEND: noninteractive
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - name: The tag names the version
        if: github.ref_type == 'tag'
        run: grep --line-regexp --fixed-strings "version = \"${GITHUB_REF_NAME#v}\"" pyproject.toml
      - name: Install the cross compiler and the emulator
        if: matrix.kind == 'arm'
        run: |
          apt-get update -qq
          apt-get install -y -qq g++-aarch64-linux-gnu qemu-user
      - uses: mamba-org/setup-micromamba@v2 # for nvcc 12.8, and Python for aarch64
        if: matrix.kind == 'cuda' || matrix.kind == 'arm'
        with:
          init-shell: none
      - run: tests/wheels/run.sh ${{ matrix.kind }}
      - uses: actions/upload-artifact@v6
        with:
          name: ${{ matrix.kind }}
          path: dist/
          if-no-files-found: error
