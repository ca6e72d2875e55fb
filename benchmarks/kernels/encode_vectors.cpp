// How near encoding from cache comes to what a CPU can do: GB/s of float32, each beside a bare loop. That reads what
// the codec reads, finds the largest magnitude of a block, which no code can do without, reads the block again and
// writes as many bytes; it neither scales, rounds nor narrows.
// By hand, with -DDANCE_PLAIN_LOOPS for the loops of csrc/cpu/encode.h in place of those of encode_vectors.h:
//   g++ -std=c++17 -O3 -ffp-contract=off -fno-trapping-math -fno-math-errno -Icsrc -mavx2 -mf16c
//     benchmarks/kernels/encode_vectors.cpp -o /tmp/encode_vectors && /tmp/encode_vectors
#include <algorithm>
#include <cstdio>
#include <ctime>
#include <vector>

#include "codecs/list.h"
#include "cpu/encode.h"

namespace {

using namespace dance;

typedef int32_t Sizes __attribute__((vector_size(32)));  // eight magnitudes

double now_s() {
  std::timespec time;
  clock_gettime(CLOCK_THREAD_CPUTIME_ID, &time);
  return static_cast<double>(time.tv_sec) + 1e-9 * static_cast<double>(time.tv_nsec);
}

struct Arrays {
  std::vector<float> x, state;
  std::vector<uint8_t> payload;
};

template <Operation op>
inline __attribute__((always_inline)) Sizes bits_at(const float* x, const float* state) {
  Sizes value, other;
  std::memcpy(&value, x, sizeof value);
  if (op == Operation::encode) return value;
  std::memcpy(&other, state, sizeof other);
  return value ^ other;
}

template <uint32_t bits, Operation op>
void bare(Arrays& arrays) {
  constexpr uint32_t each = 8, per_store = 32 / bits * each;
  const uint64_t numel = arrays.x.size();
  const float* __restrict x = arrays.x.data();
  float* __restrict state = arrays.state.data();
  uint8_t* __restrict out = arrays.payload.data();
  for (uint64_t block = 0; block < numel; block += kDefaultBlock, x += kDefaultBlock, state += kDefaultBlock) {
    Sizes largest[4] = {};
#pragma GCC unroll 2
    for (uint32_t i = 0; i < kDefaultBlock; i += 4 * each) {
#pragma GCC unroll 4
      for (uint32_t k = 0; k < 4; ++k) {
        const Sizes size = bits_at<op>(x + i + k * each, state + i + k * each) & 0x7fffffff;
        largest[k] = size > largest[k] ? size : largest[k];
      }
    }
    const Sizes scale = (largest[0] | largest[1]) | (largest[2] | largest[3]);
    for (uint32_t i = 0; i < kDefaultBlock; i += per_store, out += sizeof scale) {
      Sizes code = scale;
#pragma GCC unroll 32
      for (uint32_t k = i; k < i + per_store; k += each) {
        const Sizes value = bits_at<op>(x + k, state + k);
        code |= value;
        if (op != Operation::encode) std::memcpy(state + k, &value, sizeof value);
      }
      std::memcpy(out, &code, sizeof code);
    }
  }
}

template <class Codec, Operation op>
void encode(Arrays& arrays) {
  const uint64_t numel = arrays.x.size();
  const EncodeJob job{arrays.x.data(),
                      arrays.state.data(),
                      Dtype::float32,
                      Dtype::float32,
                      arrays.payload.data(),
                      arrays.payload.data() + numel * Codec::bits / 8,
                      numel,
                      0,
                      kDefaultBlock,
                      Codec::bits,
                      255,
                      1};
  cpu::encode_blocks<Codec, op>(job, 0, numel / kDefaultBlock);
}

// The best of many rounds, in which all functions take turns.
template <class Codec>
void print(Arrays& arrays) {
  constexpr uint32_t bits = Codec::bits;
  void (*const calls[4])(Arrays&) = {encode<Codec, Operation::encode>, bare<bits, Operation::encode>,
                                     encode<Codec, Operation::feedback>, bare<bits, Operation::feedback>};
  const uint64_t numel = arrays.x.size(), repeats = (uint64_t{1} << 20) / numel;
  double gb_s[4] = {};
  for (int round = 0; round < 100; ++round) {
    for (int c = 0; c < 4; ++c) {
      std::fill(arrays.state.begin(), arrays.state.end(), 0.5f);
      const double start = now_s();
      for (uint64_t i = 0; i < repeats; ++i) calls[c](arrays);
      gb_s[c] = std::max(gb_s[c], 4e-9 * static_cast<double>(numel * repeats) / (now_s() - start));
    }
  }
  const auto size = static_cast<uint32_t>(numel);
  std::printf("%u %s encode %.1f %.1f\n", size, Codec::name, gb_s[0], gb_s[1]);
  std::printf("%u %s encode_feedback %.1f %.1f\n", size, Codec::name, gb_s[2], gb_s[3]);
}

}  // namespace

int main() {
  for (const uint32_t log2 : {20u, 16u}) {
    const uint64_t numel = uint64_t{1} << log2;
    Arrays arrays{std::vector<float>(numel), std::vector<float>(numel), std::vector<uint8_t>(numel + numel / 64)};
    for (uint64_t i = 0; i < numel; ++i) arrays.x[i] = static_cast<float>(random_word(1, i)) * 0x1p-32f;
    print<Int8>(arrays);
    print<Int4>(arrays);
    print<Sign>(arrays);
    print<QsgdMax>(arrays);
  }
}
