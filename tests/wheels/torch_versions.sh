#!/usr/bin/env bash
# Runs the README's GAN, `dance fit` with `dance learn`, and the examples, as their first lines say, with the oldest supported torch and the newest of the index.
#   torch_versions.sh [NAME...]   only these: readme, fit, tests (of what uses torch's private names), or examples without .py
# VERSIONS names others. Each is installed once into build/: conda-forge's CPU build if micromamba finds one, else that of the index, by uv
# (UV_TORCH_BACKEND=cpu saves gigabytes). All other packages, dance among them, come from the environment of PYTHON.
set -uo pipefail
cd "$(dirname "$0")/../.."
root=$PWD python=$(realpath -s "${PYTHON:-.venv/bin/python}") failed=0
# demo_results is a part of the demo, and the server of serve_weights waits for a second command.
[ $# -gt 0 ] || set -- readme fit tests $(basename -s .py examples/*.py | grep -vx 'demo_results\|serve_weights')

install() {  # version, folder
  local own
  own=$("$python" -c 'import sysconfig; print(sysconfig.get_python_version())')
  if ! micromamba create --quiet --yes --prefix "$2" --channel conda-forge "pytorch-cpu=$1" "python=$own" 2>/dev/null; then
    echo "torch $1: no build of conda-forge for Python $own, or no micromamba; installing with uv"
    uv venv --quiet --clear --no-project --python "$python" "$2" && uv pip install --quiet --python "$2" "torch==$1.*" || return
  fi
  local where='import sysconfig; print(sysconfig.get_path("purelib"))'
  echo "import site; site.addsitedir('$("$python" -c "$where")')" >"$("$2/bin/python" -c "$where")/rest.pth" && touch "$2/installed"
}

for version in ${VERSIONS:-2.6 newest}; do
  if [ "$version" = newest ]; then
    version=$(echo torch | uv pip compile --quiet --no-deps --python "$python" - | grep -oP '^torch==\K\d+\.\d+') || exit
  fi
  home=$root/build/torch-$version
  [ -e "$home/installed" ] || install "$version" "$home" || exit
  "$home/bin/python" -c 'import sys, torch; print("torch", torch.__version__); sys.exit(not torch.__version__.startswith(sys.argv[1] + "."))' \
    "$version" || exit
  for name in "$@"; do
    folder=$home/runs/$name
    rm -rf "$folder" && mkdir -p "$folder" && ln -s "$root/examples" "$folder/examples"
    if [ "$name" = readme ]; then
      awk '/^```python/ {on = ++count == 2; next} on && /^```/ {exit} on' README.md >"$folder/train.py"
      line="torchrun --standalone --nproc-per-node 2 train.py"
    elif [ "$name" = fit ]; then
      line="python $root/tests/wheels/fit.py"
    elif [ "$name" = tests ]; then
      line="python -m pytest -q -p no:cacheprovider $(printf "$root/tests/%s " distributed/test_hierarchy.py local_sgd/test_local_sgd_sites.py \
        distributed/test_members.py::test_killed_nodes_are_named_and_return any_program/test_compress_all.py \
        distributed/test_broken_groups.py::test_freeing_a_group_does_not_wait_for_a_partly_sent_message \
        distributed/test_dead_peers.py any_program/test_undo.py any_program/test_background_errors.py gan/attached/test_attach_one_site.py \
        distributed/test_members.py::test_a_member_that_is_closed_while_it_moves_to_a_new_store_has_left base/test_launch.py \
        sites/test_commands.py::test_a_synchronous_run_survives_a_site_that_then_catches_up \
        synchronous/test_world.py batch_norm/test_all_sites_norm.py gan/attached/test_attach_synchronous.py gan/test_plain_ac_gan.py \
        gan/attached/test_pipeline_generators.py gan/fitting/test_critic.py gan/attached/test_independent_samples.py \
        gan/learning/test_model_file.py)"  # the first two have cases with FSDP2
    elif [[ $name == fsdp* && $version == 2.[678] ]]; then
      echo "  skipped $name: FSDP2 takes other collectives from torch 2.9 on" && continue
    else
      line=$(grep -m 1 -E "^ +(torchrun|python) .*examples/$name\.py" "examples/$name.py")
      [ "$name" != trainer_gpt2 ] || line+=" --steps 6"  # its first message; all steps take a quarter of an hour
      [ "$name" != dcgan_sites ] || line+=" --epochs 1"
    fi
    read -ra words <<<"${line/torchrun/python -m torch.distributed.run}"
    if (cd "$folder" && timeout 900 "$home/bin/${words[@]}" >log 2>&1); then
      echo "  passed  $name"
    else
      echo "  FAILED  $name: $folder/log" && failed=1
    fi
  done
done
exit "$failed"
