#!/usr/bin/env bash
# Builds the core with the default compiler and with each preset of tests/CMakePresets.json that is named, and compares the digests
# of all their CPU targets that can run here.
#   bits.sh PRESET...
set -euo pipefail
cd "$(dirname "$0")/../.."
mkdir -p build
expected='' status=0
for preset in native "$@"; do
  { cmake -S tests --preset "$preset" && cmake --build "build/$preset" --target digests; } >"build/$preset.log" 2>&1 ||
    { tail -n 50 "build/$preset.log"; exit 1; }
  program=("build/$preset/digests")
  [ "$preset" != arm ] || program=(qemu-aarch64 "${program[@]}")
  for target in $("${program[@]}" --targets); do
    found=build/$preset/digests_$target.txt
    DANCE_CPU=$target "${program[@]}" >"$found"
    expected=${expected:-$found}
    if differences=$(diff "$expected" "$found"); then
      echo "$preset, $target: $(wc -l <"$found") digests are equal"
    else
      status=1
      echo "$preset, $target: $found differs from $expected, for example in"
      grep -m 6 '^[<>]' <<<"$differences"
    fi
  done
done
[ -s "$expected" ] || { echo "build/native/digests printed nothing" >&2; exit 1; }
exit $status
