#!/usr/bin/env bash
# Everything that needs a GPU, the most valuable results first. Each stage has a time limit, and none stops the next.
#   benchmarks/gpu_check.sh prepare      with a network: fetches what the stages need into wheels/, for PYTHON_VERSION (3.15)
#                                        and MACHINE (this one's: x86_64 or aarch64)
#   benchmarks/gpu_check.sh [STAGE...]   on a machine with nvcc, torch and a GPU, with or without a network. Stages:
#     build lowrank images train fit test two bench memcheck   the default: 30 minutes and the build at most
#       lowrank                       its bits beside the CPU's, with and without TF32
#       images                        the image codec's bits beside the CPU's, and its speed
#       train                         dance.attach, a synchronous GAN and a pipelined AC-GAN, at two ranks
#       fit                           dance fit at two sites; needs the packages of the extra `fit`, and a network or DANCE_PRETRAINED
#       two                           if there are two GPUs: a machine of two ranks, overlap, and two levels, all over NCCL
#     race sync full                  other tools of compute-sanitizer; every codec at three sizes
#     ncu init                        counters of the main kernels; reads of memory that nobody has written
# PYTHON (python3) is the interpreter; DANCE_CUDA=OFF builds without kernels, to try this file. What a stage prints goes to OUT, by default
# benchmarks/results/gpu-<name of the GPU>/.
set -u
cd "$(dirname "$0")/.."
root=$PWD work=$PWD/build/gpu-check python=${PYTHON:-python3}
# The tests need torch: that of the machine, else that of the project's environment.
if [ -z "${PYTHON:-}" ] && ! python3 -c 'import torch' 2>/dev/null && [ -x .venv/bin/python ]; then
  python=$root/.venv/bin/python
fi
needs=(scikit-build-core pybind11 cmake ninja pytest hypothesis tyro rich)
"$python" -c 'import numpy' 2>/dev/null || needs+=(numpy)

if [ "${1:-}" = prepare ]; then
  platforms=()
  for tag in manylinux_2_28 manylinux_2_17 manylinux2014 manylinux_2_12 manylinux2010 manylinux1; do
    platforms+=(--platform "${tag}_${MACHINE:-$(uname -m)}")
  done
  "$python" -m pip download --quiet --only-binary=:all: --implementation cp --python-version "${PYTHON_VERSION:-3.15}" \
    "${platforms[@]}" --dest wheels "${needs[@]}" || exit
  echo "gpu-check: wheels/ holds $(ls wheels/*.whl | wc -l) wheels, $(du -sh wheels | cut -f1)"
  exit
fi
if ! "$python" -c 'import torch' 2>/dev/null; then
  echo "gpu-check: $python has no torch, which the CUDA tests need; install it, set PYTHON, or run \`make test\` first" >&2
  exit 1
fi

name=$(nvidia-smi --query-gpu=name --format=csv,noheader 2>/dev/null | head -1 | tr -cs '[:alnum:]\n' -)
capability=$(nvidia-smi --query-gpu=compute_cap --format=csv,noheader 2>/dev/null | head -1 | tr -d .)
cuda=AUTO out=${OUT:-$root/benchmarks/results/gpu-$name}
if [ -z "$capability" ]; then out=${OUT:-$work/out}; else cuda=ON; fi
cuda=${DANCE_CUDA:-$cuda}
mkdir -p "$out" "$work"
out=$(cd "$out" && pwd)
# Folders of its own, beside what the machine's Python has: torch and CuPy stay as they are. Stages run in one with no dance/ in it, since
# that of the source tree has no extension module; nor may an editable install (make test) answer for the package.
export PYTHONPATH=$work/dance:$work/tools PATH=$work/tools/bin:$PATH:/usr/local/cuda/bin PIP_DISABLE_PIP_VERSION_CHECK=1 PYTHONUNBUFFERED=1 COLUMNS=150
tests=("$python" -m pytest -c "$root/pyproject.toml" --rootdir "$root" -p no:cacheprovider -q --tb=short -m cuda "$root/tests/codecs/test_cuda.py"
  "$root/tests/patches/test_patches_cuda.py")
bench=("$python" -m dance bench --device cuda)
two=("$python" -m torch.distributed.run --standalone --nproc-per-node 2 -m)
lowrank=("$python" -m benchmarks.gpu.lowrank_bits)
main=(--numel 64Mi --codec int8 int4 sign topk:ratio=0.01)

worst=0
stage() {  # name, seconds, command...
  local stage=$1 limit=$(($2 * ${TIMES:-1})) start=$SECONDS
  shift 2
  echo "== $stage"
  (cd "$work" && timeout -k 5 "$limit" "$@") >"$out/$stage.txt" 2>&1
  local rc=$?
  tail -n "${LINES_OF:-25}" "$out/$stage.txt"
  [ "$rc" -eq 0 ] || worst=1
  [ "$rc" -ne 124 ] || rc="$rc (over its $limit s; TIMES=2 doubles all limits)"
  echo "== $stage: exit code $rc after $((SECONDS - start)) s" | tee -a "$out/summary.txt"
}

build() {
  rm -rf "$work/dance"
  mkdir -p "$work/tools"
  echo 'import sys; sys.meta_path[:] = [f for f in sys.meta_path if "ScikitBuild" not in type(f).__name__]' >"$work/tools/sitecustomize.py"
  ln -sfn "$root/benchmarks" "$work/benchmarks"  # dance bench --peers looks for peers there
  local from=()
  if compgen -G "wheels/*.whl" >/dev/null; then from=(--no-index --find-links "$root/wheels"); fi
  if [ ${#from[@]} -gt 0 ] || ! "$python" -c 'import scikit_build_core, pybind11, pytest, hypothesis, tyro, rich' 2>/dev/null; then
    stage tools 100 "$python" -m pip install --quiet --upgrade "${from[@]}" --target "$work/tools" "${needs[@]}"
  fi
  # Three times the estimate of CMakeLists.txt: 560 s of one core, of which the longest file takes 185. Two cores may be one core's threads.
  local seconds=$((560 / $(env -u OMP_NUM_THREADS nproc)))
  stage build $((3 * (seconds > 185 ? seconds : 185))) env CUDAFLAGS=-lineinfo "$python" -m pip install --quiet --no-index --no-deps --no-build-isolation --upgrade \
    --target "$work/dance" "$root" --config-settings build-dir="$work/native" --config-settings cmake.define.DANCE_CUDA="$cuda"
  stage info 30 "$python" -m dance info
  if ! (cd "$work" && "$python" -c 'import dance, sys; sys.exit(not dance.__file__.startswith(sys.argv[1]))' "$work/dance"); then
    echo "gpu-check: dance was not built; $out/build.txt says why" >&2
    exit 1
  fi
}

# Each tensor is an allocation of its own, or torch's cache would hide what lies outside.
sanitize() {
  local tool=(env PYTORCH_NO_CUDA_MEMORY_CACHING=1 compute-sanitizer --tool "$1" --kernel-name kns=dance4cuda --error-exitcode 9 --print-limit 20)
  stage "$1-lowrank" "$2" "${tool[@]}" "${lowrank[@]}"
  stage "$1" "$2" "${tool[@]}" "${tests[@]}" -x -k 'slices or packets_travel or hostile or mix_equals'
}

[ $# -gt 0 ] || set -- build lowrank images train fit test two bench memcheck
for each in "$@"; do
  case $each in build | lowrank | images | train | fit | test | two | bench | memcheck | race | sync | full | ncu | init) ;; *)
    echo "gpu-check: unknown stage $each; choose from build lowrank images train fit test two bench memcheck race sync full ncu init, or prepare" >&2
    exit 2 ;;
  esac
done
: >"$out/summary.txt"
[ -e "$work/dance/dance/__init__.py" ] || set -- build "$@"
if [ -z "$capability" ]; then
  TIMES=${TIMES:-10} build
  selected=$(cd "$work" && "${tests[@]}" --collect-only | grep -c "::")
  echo "gpu-check: no CUDA device here: dance was built and $selected CUDA tests were selected, but none was run"
  exit "$worst"
fi
[[ " $* " != *" build "* ]] || build
if ! (cd "$work" && "$python" -c 'import dance, sys; sys.exit(not dance.info(launch=True)["cuda_available"])'); then
  echo "gpu-check: there is a GPU, but dance cannot use it:" >&2  # all tests would skip
  (cd "$work" && "$python" -m dance info) >&2
  exit 1
fi
for each in "$@"; do
  case $each in
    build) ;;  # first, wherever it stands
    lowrank) stage lowrank 120 "${lowrank[@]}" ;;
    images)
      stage images 60 "$python" -m benchmarks.gpu.image_bits
      stage images-speed 60 "${bench[@]}" --images ;;
    train)
      stage attach 120 "${two[@]}" benchmarks.gpu.training attach
      stage gan 120 "${two[@]}" benchmarks.gpu.training gan
      stage ac-gan 120 "${two[@]}" benchmarks.gpu.training ac-gan ;;
    fit) stage fit 300 "$python" -m benchmarks.gpu.fit ;;
    test) stage test 120 "${tests[@]}" ;;
    two)
      if "$python" -c 'import sys, torch; sys.exit(torch.cuda.device_count() < 2)'; then
        stage machine 120 "${two[@]}" benchmarks.gpu.training machine
        stage overlap 60 "${two[@]}" benchmarks.gpu.overlap
        stage levels 60 "${two[@]}" benchmarks.collectives.hierarchy --check
      else
        echo "== two: not run, a machine of two ranks, overlap and two levels need two GPUs" | tee -a "$out/summary.txt"
      fi ;;
    bench) LINES_OF=100 stage bench 130 "${bench[@]}" "${main[@]}" --peers ;;
    memcheck) sanitize memcheck 130 ;;
    race) sanitize racecheck 180 ;;
    sync) sanitize synccheck 120 ;;
    init) sanitize initcheck 150 ;;
    full)
      # shellcheck disable=SC2016
      stage full 250 bash -c 'exec "$@" >"$0"' "$out/full.json" "${bench[@]}" --numel 64Ki 1Mi 64Mi --json ;;
    ncu)
      metrics=gpu__time_duration.sum,dram__throughput.avg.pct_of_peak_sustained_elapsed
      metrics+=,smsp__issue_active.avg.pct_of_peak_sustained_active,sm__warps_active.avg.pct_of_peak_sustained_active
      LINES_OF=120 stage ncu 220 ncu --clock-control none --kernel-name 'regex:encode|decode|collect' --launch-skip 40 --launch-count 24 \
        --metrics "$metrics" "${bench[@]}" "${main[@]}" --repetitions 1 ;;
  esac
done
cat "$out/summary.txt"
echo "gpu-check: results are in $out"
exit "$worst"
