// Noise of Philox4x32-7 for 2048 elements as csrc/cpu/noise.h makes it, against two simpler ways: seven equal rounds,
// and these with the plain product in place of the one intrinsic of the CPU backend (AVX2). Prints the speeds and
// whether the bits are equal:
//   g++ -std=c++17 -O3 -mavx2 -Icsrc benchmarks/kernels/philox.cpp -o /tmp/philox && /tmp/philox
#include <algorithm>
#include <cstdio>
#include <ctime>
#include <vector>

#include "cpu/noise.h"

using namespace dance::cpu;

namespace {

constexpr uint32_t kElements = 2048;

Lanes64 plain_multiply(Lanes64 words, uint32_t factor) { return (words & 0xffffffffu) * factor; }

template <Lanes64 (*multiply)(Lanes64, uint32_t)>
__attribute__((noinline)) void seven_rounds(uint64_t seed, uint16_t* out) {
  for (uint64_t counter = 0; counter < kElements / 8; counter += kNumLanes64, out += 8 * kNumLanes64) {
    uint32_t k0 = static_cast<uint32_t>(seed), k1 = static_cast<uint32_t>(seed >> 32);
    Lanes64 c0 = kCounters + counter, c1 = c0 >> 32, c2 = {}, c3 = {};
#pragma GCC unroll 7
    for (int round = 0; round < 7; ++round) {
      const Lanes64 p0 = multiply(c0, 0xD2511F53u), p1 = multiply(c2, 0xCD9E8D57u);
      c0 = (p1 >> 32) ^ c1 ^ k0;
      c2 = (p0 >> 32) ^ c3 ^ k1;
      c1 = p1;
      c3 = p0;
      k0 += 0x9E3779B9u;
      k1 += 0xBB67AE85u;
    }
    const Words front = __builtin_shufflevector((Words)c0, (Words)c1, DANCE_EVEN);
    const Words back = __builtin_shufflevector((Words)c2, (Words)c3, DANCE_EVEN);
    const Words even = __builtin_shufflevector(front, back, DANCE_EVEN);
    const Words odd = __builtin_shufflevector(front, back, DANCE_ODD);
    std::memcpy(out, &even, sizeof even);
    std::memcpy(out + 4 * kNumLanes64, &odd, sizeof odd);
  }
}

void used(uint64_t seed, uint16_t* out) { fill_noise(seed, 0, out, kElements); }

double now_s() {
  std::timespec time;
  clock_gettime(CLOCK_THREAD_CPUTIME_ID, &time);
  return static_cast<double>(time.tv_sec) + 1e-9 * static_cast<double>(time.tv_nsec);
}

double seconds(void (*run)(uint64_t, uint16_t*), uint16_t* out) {
  const double start = now_s();
  for (int i = 0; i < 64; ++i) run(uint64_t{42} << 32 | 7, out);
  return (now_s() - start) / 64;
}

}  // namespace

int main() {
  struct Way {
    const char* name;
    void (*run)(uint64_t, uint16_t*);
    std::vector<uint16_t> out = std::vector<uint16_t>(kNoiseSize);
    double best_s = 1e9;
  } ways[] = {{"seven rounds, plain product", seven_rounds<plain_multiply>},
              {"seven rounds", seven_rounds<multiply>},
              {"as used", used}};
  for (int repeat = 0; repeat < 1000; ++repeat) {
    for (Way& way : ways) way.best_s = std::min(way.best_s, seconds(way.run, way.out.data()));
  }
  bool equal = true;
  for (const Way& way : ways) {
    equal &= std::memcmp(way.out.data(), ways[0].out.data(), 2 * kElements) == 0;
    std::printf("%-28s %5.1f GB/s of float32\n", way.name, kElements * 4 / way.best_s / 1e9);
  }
  std::printf("bits %s\n", equal ? "equal" : "DIFFER");
  return equal ? 0 : 1;
}
