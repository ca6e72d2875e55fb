#!/usr/bin/env bash
# Makes a Python for aarch64 in FOLDER, from conda-forge. FOLDER/python runs it under qemu-user with glibc 2.28, which is older than
# that of Raspberry Pi OS 11 and of JetPack 5, and imports from FOLDER/site.
#   python.sh VERSION FOLDER
set -euo pipefail
version=$1 folder=$(realpath -m "$2")
[ ! -x "$folder/python" ] || exit 0
package=python
[[ $version != *t ]] || package=python-freethreading
micromamba create --quiet --yes --platform linux-aarch64 --prefix "$folder/conda" --channel conda-forge \
  "$package=${version%t}" libstdcxx sysroot_linux-aarch64=2.28
cat >"$folder/python" <<'SCRIPT'
#!/bin/sh
here=$(dirname "$(realpath "$0")")
PYTHONPATH=$here/site exec qemu-aarch64 -cpu cortex-a76 -L "$here/conda/aarch64-conda-linux-gnu/sysroot" "$here/conda/bin/python" "$@"
SCRIPT
chmod +x "$folder/python"
