// eden: a random rotation makes the elements of any block look normally distributed, and each is then rounded to the
// nearest of a few levels that suit that distribution (Vargaftik et al. 2022). The rotation works on integers modulo
// 2^16: they give the same bits everywhere, and a vector holds twice as many of them as floats.
//
// Oracle: tests/reference/eden.py. Test: tests/codecs/test_bits.py.
#pragma once

#include "base/random.h"
#include "codecs/dense.h"

namespace dance {

// The rotation consists of two transforms, each preceded by random sign flips.
//
// The first mixes rows of 64 elements. In each half of the block, rows a = r and b = r + 4 become a + b / 4 and a / 4 -
// b, which are stored as rows mixed_row(r) and mixed_row(r) ^ 1. This is repeated kRowMixRounds times, and turns one
// large element into eight unequal ones. If rows kept their order, a few large elements could cancel.
//
// The second is a Walsh-Hadamard transform: for every power of two h in turn, elements a = i and b = i + h become a + b
// and a - b. It spreads the eight elements nearly like normal numbers.
constexpr uint32_t kRowMixRounds = 3;
DANCE_HD constexpr uint32_t mixed_row(uint32_t r) { return r % 2 ? 8 - r : r; }
// The first transform multiplies the sum of squares by (1 + 1 / 16)^3.
constexpr float kGrowth = 1.199462890625f;
// The Euclidean norm of a block after the first transform, which keeps all sums within 16 bits, and the number of low
// bits that are then dropped to make room for the second.
constexpr float kTargetNorm = 30336.0f;
constexpr uint32_t kDropped = 3;

template <uint32_t num_bits>
struct Eden : DenseCodec {
  static_assert(num_bits >= 1 && num_bits <= 4);
  static constexpr uint8_t id = 16;
  static constexpr uint8_t mode = num_bits - 1;
  static constexpr const char* name = "eden";
  static constexpr uint32_t bits = num_bits;
  static constexpr Statistic statistic = Statistic::l2;
  static constexpr uint32_t kFixedBlock = 1024;
  static constexpr bool kRotates = true;
  static constexpr uint32_t kHalf = 1u << (num_bits - 1);  // levels of each sign
  // 1024 times the standard deviation of what is quantised, in the unit of the levels.
  static constexpr float kUnit = num_bits == 1   ? 20534.0f
                                 : num_bits == 2 ? 13541.0f
                                 : num_bits == 3 ? 12292.0f
                                                 : 22958.0f;
  // Offsets that are added to elements 0 and 512 before the second transform, and that receivers subtract in the unit
  // of the levels. They move every rotated element, so that a block cannot lie entirely on the boundary of two levels.
  static constexpr bool kShifts = num_bits > 2;
  DANCE_HD static constexpr int32_t shift(uint32_t i) { return i == 0 ? 228 : 152; }
  DANCE_HD static constexpr int32_t shift_back(uint32_t i) {
    return num_bits == 3 ? (i == 0 ? -713 : -476) : (i == 0 ? -1367 : -912);
  }

  // Magnitude k of the kHalf levels. These are close to the Lloyd-Max levels of the normal distribution.
  DANCE_HD static constexpr int32_t level(uint32_t k) {
    // Byte k holds magnitude k.
    constexpr uint64_t levels =
        num_bits == 1   ? 16
        : num_bits == 2 ? (6 | 20 << 8)
        : num_bits == 3 ? (3 | 9 << 8 | 16 << 16 | 26 << 24)
                        : (3 | 9 << 8 | 15 << 16 | 21 << 24 | 28ull << 32 | 36ull << 40 | 46ull << 48 | 61ull << 56);
    return static_cast<int32_t>(levels >> (8 * k) & 0xff);
  }
  // The smallest rotated element that is rounded to level k > 0. The elements' standard deviation is kTargetNorm / 8.
  DANCE_HD static constexpr int32_t threshold(uint32_t k) {
    constexpr int32_t thresholds[4][8] = {
        {}, {0, 3732}, {0, 1896, 3950, 6635}, {0, 1024, 2048, 3072, 4096, 5413, 6936, 9050}};
    return thresholds[num_bits - 1][k];
  }
  // The code of the rotated element t. Codes rise with t, and t and -1 - t get levels of opposite signs.
  DANCE_HD static uint32_t code(int32_t t) {
    // t ^ sign is t, or -1 - t for a negative t. The level k is the number of thresholds that it reaches, and the code
    // is kHalf + k, or kHalf - 1 - k for a negative t.
    const int32_t sign = t < 0 ? -1 : 0;
    uint32_t k = 0;
#if !defined(__CUDACC__)
#pragma GCC unroll 8
#endif
    for (uint32_t j = 1; j < kHalf; ++j) k += (t ^ sign) >= threshold(j) ? 1 : 0;
    return kHalf + (k ^ static_cast<uint32_t>(sign));
  }
  // The signed level that a code stands for.
  DANCE_HD static int32_t value(uint32_t code) { return code < kHalf ? -level(kHalf - 1 - code) : level(code - kHalf); }

  // `factor` multiplies the elements of a block before they are rounded to integers, and `scale` is sent.
  struct Coder {
    float factor, scale;
  };
  // `sum` is the sum of squares of the block. If the elements were first divided by a power of two to bring them near
  // 1, `unit` is that power; otherwise it is 1.
  DANCE_HD static Coder coder(float sum, float unit) {
    const float norm = square_root(sum * kGrowth);
    const float scale = norm / (kGrowth * kUnit) * unit;
    return {kTargetNorm / norm, scale >= kSmallestNormal ? scale : 0.0f};
  }
  // Whether a sum of squares has lost nothing to overflow or underflow, so that all elements are finite.
  DANCE_HD static bool is_in_safe_range(float sum) { return sum >= 0x1p-64f && sum <= 0x1p64f; }
  DANCE_HD static uint32_t largest_scale(uint32_t) { return float_bits(kLargest); }
};

// The random signs. Element i of block b is negated before the first transform if bit i / 32 of word 64 b + i % 32 is
// set, and before the second if that bit is set 32 words later. The seed is complemented to keep these words
// independent of its other uses.
DANCE_HD uint32_t sign_word(uint64_t seed, uint64_t i) { return static_cast<uint32_t>(random_word(~seed, i)); }

}  // namespace dance
