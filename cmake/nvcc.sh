#!/usr/bin/env bash
# Prints the path of a working nvcc 12.8: CUDACXX, an installed one, or that of conda-forge, which micromamba puts into build/ (360 MB).
# The runtime of CUDA 12 works from driver 525 on, that of 13 from 580. 12.8 is the first that knows all architectures of the wheels.
set -uo pipefail
cd "$(dirname "$0")/.."
own=$PWD/build/cuda-12.8 trial=$(mktemp -d)
trap 'rm -r "$trial"' EXIT

# It may be too old for this machine's C++ compiler or C library.
works() {
  [[ $("$1" --version 2>/dev/null) == *"release 12.8"* ]] && "$1" -arch=sm_90 -x cu -c /dev/null -o "$trial/empty.o" >&2 && command -v "$1"
}

for each in "${CUDACXX:-nvcc}" /usr/local/cuda-12.8/bin/nvcc "$own/bin/nvcc"; do
  works "$each" && exit
done
if [ ! -e "$own/bin/nvcc" ] && command -v micromamba >/dev/null; then
  timeout 600 micromamba create --quiet --yes --prefix "$own" --channel conda-forge cuda-nvcc-impl=12.8 cuda-version=12.8 >&2
  works "$own/bin/nvcc" && exit
fi
echo "found no working nvcc 12.8, whose kernels run with driver 525: install it and set CUDACXX, or install micromamba" >&2
exit 1
