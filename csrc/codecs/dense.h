// What a dense codec is, and where its codes and scales lie in a payload (docs/format.md).
//
// A dense codec sends one code of `bits` bits for every element. It is a struct that derives from DenseCodec, which has
// the usual answers, and says what is special:
//
// - id, name: its number in the wire header, its name in Python
// - bits: 1, 2, 4, 8, 16 or 32
// - encode(coder, v, noise): the code of v and the value that receivers will decode; noise is 16 random bits. As a
//   template over Value (base/vectors.h) it is also called with vectors, which is faster with AVX2
// - scaled(coder, value, noise): where a codec of 8 bits with kStochastic takes vectors, what encode clamps to
//   coder.bound and rounds
// - decode(code, scale): the value of a code, scale as float (scale_value)
// - valid(code, levels): whether an encoder makes this code
//
// Drivers (csrc/cpu, cuda) loop over blocks and know nothing else about a codec.
#pragma once

#include "base/host_device.h"
#include "base/reduce.h"
#include "base/vectors.h"

namespace dance {

// A code and what it decodes to; one of the two is dropped by the compiler where it is not needed. Bits of the code
// above `bits` are not zero for every codec: drivers mask them, but for codecs of one bit. In a vector codes are whole
// integers, negative ones too.
template <class Value>
struct CodedAs {
  BitsOf<Value> code;
  Value decoded;
};
using Coded = CodedAs<float>;

// A codec of one kernel, without parameters, blocks or scales.
struct DenseCodec {
  // Which of the kernels of this id it is.
  static constexpr uint8_t mode = 0;
  // What one block is reduced to; none means no blocks, no scales.
  static constexpr Statistic statistic = Statistic::none;
  // float, or uint8_t: the biased exponent of a power of two (E8M0).
  using Scale = float;
  // Whether encode uses its noise.
  static constexpr bool kStochastic = false;
  // Whether codes of 8 bits are cut down to job.bits; drivers extend their sign to 8 bits before decode and valid.
  static constexpr bool kVariableBits = false;
  // The only block it has (32 for mx*), or 0: any of kMinBlock to kMaxBlock.
  static constexpr uint32_t kFixedBlock = 0;
  // Whether a code depends on all elements of its block, which is rotated first (eden.h says what such a codec has in
  // place of encode, decode and valid); then a last, shorter block has as many codes as the next power of two, kFewest
  // at least, and its elements lie that evenly in a full block of zeros.
  static constexpr bool kRotates = false;
  // What encode needs, its `scale` (a Scale) included.
  struct Coder {
    float scale;
  };
  // From the statistic of a block of n elements; `levels` is the spec's, and only qsgd looks at it.
  DANCE_HD static Coder coder(float, uint32_t, uint32_t) { return {1.0f}; }
  // No encoder makes a larger one (float bits, or the E8M0 byte), so that code * scale stays finite.
  DANCE_HD static uint32_t largest_scale(uint32_t) { return 0; }
};

constexpr uint32_t kMinBlock = 32;
constexpr uint32_t kMaxBlock = 4096;
constexpr uint32_t kDefaultBlock = 256;
// Codecs without scales are driven in chunks of this many elements.
constexpr uint32_t kChunk = 1024;

template <class Codec>
constexpr bool has_scales = Codec::statistic != Statistic::none;

template <class Codec>
constexpr bool packs_words = Codec::bits < 8 || Codec::kVariableBits;

// The integer a code of whole bytes is stored as, and one that holds any other code.
template <uint32_t bits>
struct CodeType {
  using Type = uint8_t;
};
template <>
struct CodeType<16> {
  using Type = uint16_t;
};
template <>
struct CodeType<32> {
  using Type = uint32_t;
};

DANCE_HD uint64_t divide_up(uint64_t a, uint64_t b) { return a / b + (a % b != 0); }

// The 32-bit words that hold n codes of one block, cut into fields of 4, 2 and 1 bits (those that `bits` is the sum
// of; from the high field to the low one). A field of f bits takes ceil(n f / 32) words of its own.
DANCE_HD uint64_t words_of(uint64_t n, uint32_t bits) {
  uint64_t words = 0;
  for (uint32_t field = 4; field > 0; field /= 2) words += bits & field ? divide_up(n * field, 32) : 0;
  return words;
}

constexpr uint32_t kFewest = 16;

// The codes of a block of n elements.
template <class Codec>
DANCE_HD uint64_t num_codes(uint64_t n) {
  if (!Codec::kRotates || n == 0) return n;
  uint64_t size = kFewest;
  while (size < n) size *= 2;
  return size;
}

// Bytes of all codes, padded so that scales are aligned to 4. `bits` is Codec::bits, or the spec's where it varies.
template <class Codec>
DANCE_HD uint64_t codes_nbytes(uint64_t numel, uint64_t block, uint32_t bits) {
  if (packs_words<Codec> && bits < 8)
    return 4 * (numel / block * words_of(block, bits) + words_of(num_codes<Codec>(numel % block), bits));
  const uint64_t bytes = numel * (bits / 8);
  return has_scales<Codec> ? divide_up(bytes, 4) * 4 : bytes;
}

// All codes of all blocks, then all scales; the payload ends where they end.
template <class Codec>
DANCE_HD uint64_t dense_nbytes(uint64_t numel, uint64_t block, uint32_t bits) {
  return codes_nbytes<Codec>(numel, block, bits) +
         (has_scales<Codec> ? sizeof(typename Codec::Scale) * divide_up(numel, block) : 0);
}

// The bits of a code that tells `levels` values apart: 2 to 8 for 3 to 255.
DANCE_HD uint32_t bits_of_levels(uint32_t levels) {
  uint32_t bits = 2;
  while ((1u << bits) < levels) ++bits;
  return bits;
}

DANCE_HD float scale_value(float scale) { return scale; }
DANCE_HD float scale_value(uint8_t exponent) {
  return exponent == 0 ? 0.0f : bits_float(static_cast<uint32_t>(exponent) << 23);
}

// The scale of codes up to `largest` for a block whose largest magnitude is m (any finite number), and its inverse.
struct Fit {
  float scale;
  float inverse;
};
DANCE_HD Fit fit(float m, float largest) {
  float scale = m / largest;
  // At FLT_MAX the rounded scale times `largest` can overflow.
  scale = scale * largest <= kLargest ? scale : bits_float(float_bits(scale) - 1);
  // A subnormal scale has too few bits to be worth sending, and its inverse could overflow: the block is sent as zeros.
  const bool usable = scale >= kSmallestNormal;
  return {usable ? scale : 0.0f, usable ? largest / m : 0.0f};
}

// Adding 1.5 * 2^23 rounds to the nearest integer, ties to even, and leaves it in the low bits of the sum.
constexpr float kRoundMagic = 12582912.0f;

// The nearest integer, ties to even, of a value up to 2^21 in magnitude: in the low bits of a code, and as a number
// (never -0).
template <class Value>
struct Nearest {
  BitsOf<Value> code;
  Value value;
};
DANCE_HD Nearest<float> nearest(float value) {
  const float shifted = value + kRoundMagic;
  return {float_bits(shifted), shifted - kRoundMagic};
}
#if defined(DANCE_HAS_VECTORS)
// One instruction for each, and codes that others narrow without masks.
DANCE_HD Nearest<Floats> nearest(Floats values) {
  const auto integers = (FloatsSizes)_mm256_cvtps_epi32((__m256)values);  // NOLINT(portability-simd-intrinsics)
  return {(FloatsBits)integers, __builtin_convertvector(integers, Floats)};
}
#endif

template <class Value>
DANCE_HD Value clamp(Value value, float bound) {
  const Value high = every(bound, value), low = every(-bound, value);
  value = value < high ? value : high;
  return value > low ? value : low;
}

}  // namespace dance
