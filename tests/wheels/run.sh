#!/usr/bin/env bash
# The recipe of `make wheels`, `make wheel` and the workflow: builds wheels that also run on older Linux distributions, and tries them.
#   run.sh [KIND...]   cuda: into dist/; cpu, without CUDA: into dist/cpu/; arm, for aarch64 without CUDA, cross-compiled and tried
#                      under qemu: into dist/; sdist: the source archive. All four without arguments.
# PYTHONS names the versions of Python (found or fetched by uv), ARCHITECTURES those of GPUs. Kernels are compiled once for all,
# by the nvcc 12.8 that cmake/nvcc.sh finds. Each wheel is tried beside NumPy alone (trial.py), and its extra `fit` must resolve without
# a source build. Those for the last of PYTHONS also run with the newest packages (uses.py and fit.py). Under qemu, that for the version
# of PYTHON (python3) runs snippet.py.
set -euo pipefail
cd "$(dirname "$0")/../.."
root=$PWD
work=$root/build/wheels
read -ra pythons <<<"${PYTHONS:-3.13 3.14 3.15}"
[ $# -gt 0 ] || set -- cuda cpu arm sdist
if [[ " $* " == *" arm "* ]]; then
  for tool in aarch64-linux-gnu-g++ qemu-aarch64 micromamba; do
    command -v $tool >/dev/null && continue
    echo "wheels for aarch64 need $tool: apt-get install g++-aarch64-linux-gnu qemu-user, and install micromamba." \
      "tests/wheels/run.sh cuda cpu sdist builds the rest." >&2
    exit 2
  done
fi
mkdir -p "$work"
export VIRTUAL_ENV='' UV_LINK_MODE=copy PIP_DISABLE_PIP_VERSION_CHECK=1
outside=$(mktemp -d)
trap 'rm -rf "$outside"' EXIT

host=$work/host/bin/python
"${PYTHON:-python3}" -m venv --clear "$work/host"
"$host" -m pip install --quiet uv cmake ninja auditwheel patchelf
PATH=$work/host/bin:$PATH

# The build's own packages in a folder that every Python uses, chosen for the oldest: scikit-build-core starts from scratch where
# it finds itself moved.
uv pip install --quiet --target "$work/tools" --python "$host" --python-version 3.13 --only-binary :all: \
  scikit-build-core 'pybind11>=3'

# same_files ARCHIVE-LISTING: it has every file of the package that git knows, and no other but the extension module.
same_files() {
  diff <(git ls-files dance | sort) <(sort "$1") || { echo "the package lacks files (<) or has others (>)" >&2; exit 1; }
}

version_of() {
  "$1" -c 'import sys; print("%d.%d%s" % (*sys.version_info[:2], sys.abiflags))'
}

# build KIND PYTHON [SETTING=VALUE...]: leaves a wheel with these settings of CMake in $work/new.
build() {
  local kind=$1 python=$2
  shift 2
  rm -rf "$work/new" "$work/$kind/CMakeCache.txt"
  PYTHONPATH=$work/tools "$python" - "$work" "$kind" DANCE_MANYLINUX=ON "$@" >"$work/$kind.log" 2>&1 <<'PYTHON' ||
import sys
from scikit_build_core.build import build_wheel

work, kind, *settings = sys.argv[1:]
defines = dict(f"cmake.define.{setting}".split("=", 1) for setting in settings)
build_wheel(f"{work}/new", {"build-dir": f"{work}/{kind}", **defines})
PYTHON
    { tail -n 40 "$work/$kind.log"; exit 1; }
  "$python" -m zipfile -l "$work"/new/*.whl | awk 'NR > 1 && !/\.dist-info\/|^dance\/_core\.c/ {print $1}' >"$work/files"
  same_files "$work/files"
}

# publish KIND FOLDER: writes the oldest distributions that the module's symbols allow into the wheel's name, and sets `made`.
publish() {
  auditwheel repair --wheel-dir "$work/new" "$work"/new/*.whl >>"$work/$1.log" 2>&1 || { tail -n 20 "$work/$1.log"; exit 1; }
  made=$(ls "$work"/new/*manylinux*.whl)
  if [ "$(getconf GNU_LIBC_VERSION)" = "glibc 2.36" ] && ! [[ $made =~ manylinux_2_(17|2[0-4])_ ]]; then
    echo "${made##*/} needs a glibc newer than the 2.24 of docs/index.md; list the new symbols in cmake/manylinux.cmake" >&2
    exit 1
  fi
  mkdir -p "$2" && mv "$made" "$2/"
  made=$2/$(basename "$made")
  echo "${made#"$root"/}: $(stat -c %s "$made") bytes"
}

# try_uses PYTHON WHEEL: installs it with pip into an empty environment outside the checkout, as a user does, and runs the main uses.
try_uses() {
  local install=("$outside/venv/bin/pip" install --quiet --no-compile --only-binary :all:)
  "$1" -m venv --clear "$outside/venv"
  "${install[@]}" "${2}[torch]"
  "$outside/venv/bin/python" tests/wheels/uses.py
  "${install[@]}" "${2}[fit]"
  "$outside/venv/bin/python" tests/wheels/fit.py
}

# wheel KIND ENVIRONMENT: builds a wheel for this machine and tries it.
wheel() {
  local kind=$1 python=$2/bin/python out=$root/dist cuda=ON made
  if [ "$kind" = cpu ]; then out=$root/dist/cpu cuda=OFF; else CUDACXX=$(cmake/nvcc.sh); export CUDACXX; fi
  build "$kind" "$python" DANCE_CUDA=$cuda DANCE_CUDA_ARCHITECTURES="${ARCHITECTURES:-all}"
  publish "$kind" "$out"
  uv pip install --quiet --python "$python" --only-binary :all: --dry-run "${made}[fit]"
  uv pip install --quiet --python "$python" --only-binary :all: numpy
  uv pip install --quiet --python "$python" --no-deps "$made"
  (cd "$work/new" && "$python" "$root/tests/wheels/trial.py" "$cuda" "${ARCHITECTURES:-all}")
  [ "$2" != "$last_environment" ] || try_uses "$python" "$made"
}

# arm_wheel ENVIRONMENT: cross-compiles for the same version of Python on aarch64, and tries the wheel under qemu.
arm_wheel() {
  local python=$1/bin/python version arm made
  version=$(version_of "$python")
  arm=$work/aarch64-$version
  tests/arm/python.sh "$version" "$arm"
  _PYTHON_HOST_PLATFORM=linux-aarch64 SETUPTOOLS_EXT_SUFFIX=.cpython-${version/./}-aarch64-linux-gnu.so \
    build arm "$python" DANCE_CUDA=OFF CMAKE_TOOLCHAIN_FILE="$root/tests/arm/toolchain.cmake" PYBIND11_USE_CROSSCOMPILING=ON \
    Python_INCLUDE_DIR="$arm/conda/include/python$version"
  publish arm "$root/dist"
  # Bytecode is compiled here, ten times as fast as under qemu. The platform refuses a wheel that needs a newer glibc.
  local install=(uv pip install --quiet --python "$python" --python-platform aarch64-manylinux_2_28 --only-binary :all:
    --compile-bytecode --target "$arm/site")
  "${install[@]}" --dry-run "${made}[fit]"
  "${install[@]}" --reinstall-package dance-gan "$made"
  (cd "$work/new" && "$arm/python" "$root/tests/wheels/trial.py" OFF)
  [ "$version" = "$host_version" ] || return 0
  "${install[@]}" torch==2.9.1  # later versions bring gigabytes of CUDA libraries
  "$python" tests/wheels/snippet.py "$arm/python" "$arm/python"
}

host_version=$(version_of "$host")
last_environment=$work/python-$(basename "${pythons[-1]}")
for kind in "$@"; do
  if [ "$kind" = sdist ]; then
    rm -rf "$work/sdist" && mkdir -p dist
    uv build --quiet --sdist --out-dir "$work/sdist" .
    archive=$(ls "$work"/sdist/*.tar.gz)
    tar --list --file "$archive" | cut -d / -f 2- | grep -E '^dance(-stubs)?/' >"$work/files"
    same_files "$work/files"
    mv "$archive" dist/ && archive=dist/$(basename "$archive")
    echo "$archive: $(stat -c %s "$archive") bytes; installing from it takes as long as its build"
    uv venv --quiet --clear --no-project --python "${pythons[0]}" "$work/python-sdist"
    uv pip install --quiet --python "$work/python-sdist" --config-setting cmake.define.DANCE_CUDA=OFF "$archive"
    (cd "$work/sdist" && "$work/python-sdist/bin/python" "$root/tests/wheels/trial.py" OFF && "$work/python-sdist/bin/dance" info)
  else
    for python in "${pythons[@]}"; do
      environment=$work/python-$(basename "$python")
      uv venv --quiet --clear --no-project --python "$python" "$environment"
      if [ "$kind" = arm ]; then arm_wheel "$environment"; else wheel "$kind" "$environment"; fi
    done
  fi
done
