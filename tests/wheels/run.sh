#!/usr/bin/env bash
# Builds wheels that run on older Linux distributions too, tries each beside NumPy alone, and installs from the source archive.
#   run.sh [KIND...]   cuda: into dist/; cpu, without CUDA: into dist/cpu/; sdist: the source archive. All three without arguments.
# PYTHONS names the versions of Python (found or fetched by uv), ARCHITECTURES those of GPUs. Kernels are compiled once for all,
# by the nvcc 12.8 that cmake/nvcc.sh finds.
set -euo pipefail
cd "$(dirname "$0")/../.."
root=$PWD
work=$root/build/wheels
read -ra pythons <<<"${PYTHONS:-3.10 3.11 3.12 3.13 3.13t}"
[ $# -gt 0 ] || set -- cuda cpu sdist
mkdir -p "$work"
export VIRTUAL_ENV='' UV_LINK_MODE=copy

# The build's own packages in a folder that every Python uses, chosen for the oldest: scikit-build-core starts from scratch where
# it finds itself moved.
uv pip install --quiet --target "$work/tools" --python "$root/.venv/bin/python" --python-version 3.10 --only-binary :all: \
  scikit-build-core 'pybind11>=3' hatch-fancy-pypi-readme

# same_files ARCHIVE-LISTING: it has every file of the package that git knows, and no other but the extension module.
same_files() {
  diff <(git ls-files dance dance-stubs | sort) <(sort "$1") || { echo "the package lacks files (<) or has others (>)" >&2; exit 1; }
}

# wheel KIND PYTHON: builds one wheel and tries it.
wheel() {
  local kind=$1 python=$work/python-$2 out=$root/dist cuda=ON
  if [ "$kind" = cpu ]; then out=$root/dist/cpu cuda=OFF; else CUDACXX=$(cmake/nvcc.sh); export CUDACXX; fi
  uv venv --quiet --clear --no-project --python "$2" "$python"
  rm -rf "$work/new" "$work/$kind/CMakeCache.txt"
  PYTHONPATH=$work/tools "$python/bin/python" - "$work" "$kind" "$cuda" "${ARCHITECTURES:-all}" >"$work/$kind.log" 2>&1 <<'PYTHON' ||
import sys
from scikit_build_core.build import build_wheel

work, kind, cuda, architectures = sys.argv[1:]
build_wheel(f"{work}/new", {
    "build-dir": f"{work}/{kind}",
    "cmake.define.DANCE_MANYLINUX": "ON",
    "cmake.define.DANCE_CUDA": cuda,
    "cmake.define.DANCE_CUDA_ARCHITECTURES": architectures,
})
PYTHON
    { tail -n 40 "$work/$kind.log"; exit 1; }
  "$python/bin/python" -m zipfile -l "$work"/new/*.whl | awk 'NR > 1 && !/\.dist-info\/|^dance\/_core\.c/ {print $1}' >"$work/files"
  same_files "$work/files"
  # Writes the oldest distributions that the module's symbols allow into the name.
  auditwheel repair --wheel-dir "$work/new" "$work"/new/*.whl >>"$work/$kind.log" 2>&1 || { tail -n 20 "$work/$kind.log"; exit 1; }
  local made
  made=$(ls "$work"/new/*manylinux*.whl)
  mkdir -p "$out" && mv "$made" "$out/"
  made=$out/$(basename "$made")
  uv pip install --quiet --python "$python" --only-binary :all: numpy
  uv pip install --quiet --python "$python" --no-deps "$made"
  echo "${made#"$root"/}: $(stat -c %s "$made") bytes"
  (cd "$work/new" && "$python/bin/python" "$root/tests/wheels/trial.py" "$cuda" "${ARCHITECTURES:-all}")
}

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
    for python in "${pythons[@]}"; do wheel "$kind" "$python"; done
  fi
done
