// Noise as a pure function of (seed, index): Philox4x32-7 (Salmon et al. 2011, "Parallel random numbers: as easy as 1,
// 2, 3"), the same bits on every machine and in any order.
#pragma once

#include "base/vectors.h"

namespace dance {

struct Random4 {
  uint32_t word[4];
};

// The rounds of Philox, the factors of c0 and c2, and what is added to the keys after each round.
constexpr uint32_t kRounds = 7;
constexpr uint32_t kFactor0 = 0xD2511F53u;
constexpr uint32_t kFactor1 = 0xCD9E8D57u;
constexpr uint32_t kKeyStep0 = 0x9E3779B9u;
constexpr uint32_t kKeyStep1 = 0xBB67AE85u;

// Block `counter` of the stream of `seed`: key = seed, counter words (low, high, 0, 0).
DANCE_HD Random4 philox(uint64_t seed, uint64_t counter) {
  // c0 to c3 are the words of the counter, and k0 and k1 those of the key.
  uint32_t c0 = static_cast<uint32_t>(counter);
  uint32_t c1 = static_cast<uint32_t>(counter >> 32);
  uint32_t c2 = 0;
  uint32_t c3 = 0;
  uint32_t k0 = static_cast<uint32_t>(seed);
  uint32_t k1 = static_cast<uint32_t>(seed >> 32);
  for (uint32_t round = 0; round < kRounds; ++round) {
    const uint64_t product0 = uint64_t{kFactor0} * c0;
    const uint64_t product1 = uint64_t{kFactor1} * c2;
    const uint32_t next_c0 = static_cast<uint32_t>(product1 >> 32) ^ c1 ^ k0;
    const uint32_t next_c2 = static_cast<uint32_t>(product0 >> 32) ^ c3 ^ k1;
    c1 = static_cast<uint32_t>(product1);
    c3 = static_cast<uint32_t>(product0);
    c0 = next_c0;
    c2 = next_c2;
    k0 += kKeyStep0;
    k1 += kKeyStep1;
  }
  return {{c0, c1, c2, c3}};
}

// 16 random bits for element i: half i % 2 of word i % 8 / 2 of block i / 8.
DANCE_HD uint32_t noise16(uint64_t seed, uint64_t i) {
  const uint32_t word = philox(seed, i >> 3).word[i >> 1 & 3];
  return i & 1 ? word >> 16 : word & 0xffffu;
}

// 32 random bits for index i: word i % 4 of block i / 4.
DANCE_HD uint64_t random_word(uint64_t seed, uint64_t i) { return philox(seed, i >> 2).word[i & 3]; }

// 16 random bits as a number in (-1/2, 1/2), symmetric about 0: added before rounding to nearest it rounds at random.
// It is (noise - 32767.5) / 2^16, exactly; made from the bits of 1 + noise / 2^16, which is cheaper than a conversion.
template <class Value>
DANCE_HD Value dither(BitsOf<Value> noise) {
  // The bits of 1.0f get the noise as the top 16 of their 23 mantissa bits. The constant is 1 + 32767.5 / 2^16.
  return bits_float(0x3f800000u | noise << 7) - 1.49999237060546875f;
}

}  // namespace dance
