#!/usr/bin/env bash
# Runs the core for aarch64 under qemu-user on an x86-64 machine: compares its bits with this machine's, replays the fuzz corpus, and
# counts the instructions of every kernel beside those of AVX2.
set -euo pipefail
cd "$(dirname "$0")/../.."
# NEON is half as wide as AVX2, so twice as many instructions are par. Only AVX2 keeps the sums of `reduce` in registers.
most_times_avx2=2.5 most_times_for_sums=5 most_for_a_byte_of_crc=0.5

[ "$(uname -m)" = x86_64 ] || { echo "make check-arm needs an x86-64 machine; on aarch64 run make test" >&2; exit 2; }
missing=
command -v aarch64-linux-gnu-g++ >/dev/null || missing=" g++-aarch64-linux-gnu"
command -v qemu-aarch64 >/dev/null || missing="$missing qemu-user"
[[ -z $missing ]] || { echo "make check-arm needs a cross compiler and an emulator: apt-get install$missing" >&2; exit 2; }

status=0
tests/portability/bits.sh arm || status=1
{ cmake --build build/native --target counts && cmake --build build/arm --target counts fuzz; } >build/arm.log ||
  { tail -n 50 build/arm.log; exit 1; }

for target in frame decode round_trip targets patch image rice; do
  said=$(qemu-aarch64 build/arm/fuzz_$target tests/fuzz/corpus/$target 2>&1) || status=1
  echo "arm, fuzz corpus $target: $said"
done

# qemu 9 refuses plugins of the first version, and older ones those of the second.
api=$(qemu-aarch64 --version | awk 'NR == 1 {print ($3 + 0 < 9 ? 1 : 2)}')
c++ -O2 -shared -fPIC -DPLUGIN_API="$api" tests/arm/count_plugin.cpp -o build/arm/count_plugin.so
count() {  # preset, emulator, processor
  "$2" -cpu "$3" -plugin build/arm/count_plugin.so "build/$1/counts" >"build/$1/kernels.txt" 2>"build/$1/warnings_and_counts.txt" ||
    { cat "build/$1/warnings_and_counts.txt" >&2; exit 1; }
  grep -x '[0-9]*' "build/$1/warnings_and_counts.txt" >"build/$1/counts.txt"
}
DANCE_CPU=avx2 count native qemu-x86_64 Haswell
DANCE_CPU=neon count arm qemu-aarch64 cortex-a76

echo
echo "Instructions for an element (crc32c: a byte) under qemu. These are counts, not times."
paste build/arm/kernels.txt build/native/counts.txt build/arm/counts.txt |
  awk -F '\t' -v times=$most_times_avx2 -v sums=$most_times_for_sums -v crc=$most_for_a_byte_of_crc '
    BEGIN { printf "%-32s %7s %7s %7s\n", "kernel", "AVX2", "NEON", "ratio" }
    {
      ratio = $4 / $3
      is_sum = $1 ~ /reduce$/
      over = ratio > (is_sum ? sums : times) || ($1 == "crc32c" && $4 / $2 > crc)
      printf "%-32s %7.2f %7.2f %7.2f%s\n", $1, $3 / $2, $4 / $2, ratio, over ? "  over the target" : ""
      missed += over
      if (!is_sum && ratio > largest) { largest = ratio; worst = $1 }
      if ($1 == "crc32c") for_a_byte = $4 / $2
    }
    END {
      printf "\ncrc32c: %.2f instructions a byte; the target is at most %s\n", for_a_byte, crc
      printf "largest ratio of %d kernels: %.2f (%s); the target is at most %s\n", NR, largest, worst, times
      exit missed > 0 || for_a_byte == 0
    }' || status=1
exit $status
