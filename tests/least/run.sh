#!/usr/bin/env bash
# The least versions that pyproject.toml allows, of all but torch, over the packages of PYTHON's environment: the command line, training
# to its pictures, and reading data. torch is too large to fetch for this.
set -euo pipefail
cd "$(dirname "$0")/../.."

folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
echo "torch; python_version < '3'" > "$folder/without"
uv venv --quiet --python "$PYTHON" "$folder/venv"
uv pip install --quiet --python "$folder/venv/bin/python" --only-binary :all: --resolution lowest-direct \
  --override "$folder/without" --extra gan --requirements pyproject.toml
# Everything else, dance itself among it, comes from the environment that tests always run in.
rest=$("$PYTHON" -c 'import sysconfig; print(sysconfig.get_path("purelib"))')
# But not transformers, which needs newer versions than these.
# Nor the newer huggingface_hub and platformdirs, whose pytest plugins the least ones lack.
mkdir "$folder/rest"
find "$rest" -mindepth 1 -maxdepth 1 ! -name 'transformers*' ! -name 'huggingface_hub*' ! -name 'platformdirs*' -exec ln -s -t "$folder/rest" {} +
echo "import site; site.addsitedir('$folder/rest')" > "$(echo "$folder"/venv/lib/python*/site-packages)/rest.pth"

least="$folder/venv/bin/python"
uv pip list --quiet --python "$least" | grep -E '^(numpy|rich|shtab|scikit-learn|safetensors|pillow|matplotlib|platformdirs|requests|pooch|filelock|huggingface-hub|tomli) '
"$least" -m dance info
"$least" -m pytest -q -W ignore -p no:cacheprovider tests/cli/test_completion.py tests/data/test_data.py tests/house/test_released.py \
  -m 'not slow' -k 'not (snapshots or attached_gan)'
