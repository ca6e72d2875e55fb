// What a dense codec is, and where its codes and scales lie in a payload (spec/format.md).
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
// - decode(code, scale): the value of a code, scale as float (scale_value). As a template it is also called with
//   vectors, and sums of packets then stay in registers
// - valid(code, levels): whether an encoder makes this code
//
// Drivers (csrc/cpu, cuda) loop over blocks and know nothing else about a codec.
//
// Oracle: tests/reference/dense.py. Test: tests/codecs/test_bits.py.
#pragma once

#include <type_traits>

#include "base/host_device.h"
#include "base/reduce.h"
#include "base/vectors.h"

namespace dance {

// A code and the value that it decodes to. The compiler drops whichever is unused. A code may have bits set above
// `bits`, which drivers mask, except with codecs of one bit. In a vector, codes are signed 32-bit integers.
template <class Value>
struct CodedAs {
  BitsOf<Value> code;
  Value decoded;
};
using Coded = CodedAs<float>;

// The defaults of a dense codec: one mode, and no parameters, blocks or scales.
struct DenseCodec {
  // Distinguishes the variants that share an id, such as the two formats of fp8.
  static constexpr uint8_t mode = 0;
  // What one block is reduced to; none means no blocks, no scales.
  static constexpr Statistic statistic = Statistic::none;
  // float, or uint8_t: the biased exponent of a power of two (E8M0).
  using Scale = float;
  // The MiniFloat whose codes are multiplied by the scale, if there is one. Such codes have faster conversions.
  using Minifloat = void;
  // Whether encode uses its noise.
  static constexpr bool kStochastic = false;
  // Whether codes of 8 bits are cut down to job.bits; drivers extend their sign to 8 bits before decode and valid.
  static constexpr bool kVariableBits = false;
  // The only block size that the codec allows (32 for mx*), or 0 for any from kMinBlock to kMaxBlock.
  static constexpr uint32_t kFixedBlock = 0;
  // Whether the block is rotated first, so that each code depends on all of its elements. eden.h shows what such a
  // codec defines in place of encode, decode and valid. A shorter last block has as many codes as the next power of
  // two, and at least kMinRotatedCodes; its elements are spread evenly over a full block of zeros.
  static constexpr bool kRotates = false;
  // The parameters with which one block is encoded. They always include `scale`, of type Scale.
  struct Coder {
    float scale;
  };
  // Makes the Coder of a block from its statistic, its number of elements, and the spec's `levels`, which only qsgd
  // uses.
  DANCE_HD static Coder coder(float, uint32_t, uint32_t) { return {1.0f}; }
  // The largest scale that an encoder produces, as float bits or an E8M0 byte. Up to it, code * scale is finite.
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
constexpr bool has_minifloats = !std::is_void_v<typename Codec::Minifloat>;

// Whether codes can be narrower than a byte, and are then packed into 32-bit words.
template <class Codec>
constexpr bool packs_words = Codec::bits < 8 || Codec::kVariableBits;

// The unsigned integer that holds a code of `bits` bits.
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

// Counts the 32-bit words that hold the n codes of one block. Each code is cut into fields of 4, 2 and 1 bits that add
// up to `bits`, with the widest field first. The fields of f bits fill ceil(n f / 32) words of their own.
DANCE_HD uint64_t count_code_words(uint64_t n, uint32_t bits) {
  uint64_t words = 0;
  for (uint32_t field = 4; field > 0; field /= 2) words += bits & field ? divide_up(n * field, 32) : 0;
  return words;
}

constexpr uint32_t kMinRotatedCodes = 16;

// The number of codes of a block of n elements.
template <class Codec>
DANCE_HD uint64_t num_codes(uint64_t n) {
  if (!Codec::kRotates || n == 0) return n;
  uint64_t size = kMinRotatedCodes;
  while (size < n) size *= 2;
  return size;
}

// Bytes of all codes, padded so that scales are aligned to 4. `bits` is Codec::bits, or the spec's where it varies.
template <class Codec>
DANCE_HD uint64_t codes_nbytes(uint64_t numel, uint64_t block, uint32_t bits) {
  if (packs_words<Codec> && bits < 8) {
    return 4 *
           (numel / block * count_code_words(block, bits) + count_code_words(num_codes<Codec>(numel % block), bits));
  }
  const uint64_t bytes = numel * (bits / 8);
  return has_scales<Codec> ? divide_up(bytes, 4) * 4 : bytes;
}

// All codes of all blocks, then all scales; the payload ends where they end.
template <class Codec>
DANCE_HD uint64_t dense_nbytes(uint64_t numel, uint64_t block, uint32_t bits) {
  return codes_nbytes<Codec>(numel, block, bits) +
         (has_scales<Codec> ? sizeof(typename Codec::Scale) * divide_up(numel, block) : 0);
}

// The number of bits that a code needs for `levels` different values: 2 to 8 for 3 to 255.
DANCE_HD uint32_t bits_of_levels(uint32_t levels) {
  uint32_t bits = 2;
  while ((1u << bits) < levels) ++bits;
  return bits;
}

// A stored scale as a float. A byte is the biased exponent of a power of two, except that 0 stands for zero.
DANCE_HD float scale_value(float scale) { return scale; }
DANCE_HD float scale_value(uint8_t exponent) {
  return exponent == 0 ? 0.0f : bits_float(static_cast<uint32_t>(exponent) << 23);
}

// A scale, and the factor that maps values to codes.
struct FittedScale {
  float scale;
  float inverse;
};
// Returns the scale that maps the largest code to the largest magnitude of a block, which must be finite.
DANCE_HD FittedScale fit_scale(float max_abs, float largest_code) {
  float scale = max_abs / largest_code;
  // At FLT_MAX the rounded scale times `largest_code` can overflow.
  scale = scale * largest_code <= kLargest ? scale : bits_float(float_bits(scale) - 1);
  // A subnormal scale has too few bits to be worth sending, and its inverse could overflow: the block is sent as zeros.
  const bool usable = scale >= kSmallestNormal;
  return {usable ? scale : 0.0f, usable ? largest_code / max_abs : 0.0f};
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
// Each result takes one instruction. The codes are plain integers, which callers can narrow without a mask.
DANCE_HD Nearest<Floats> nearest(Floats values) {
  const auto integers = (FloatsInts)_mm256_cvtps_epi32((__m256)values);  // NOLINT(portability-simd-intrinsics)
  return {(FloatsBits)integers, __builtin_convertvector(integers, Floats)};
}
#endif

// Limits a value to [-bound, bound].
template <class Value>
DANCE_HD Value clamp(Value value, float bound) {
  const Value high = broadcast(bound, value);
  const Value low = broadcast(-bound, value);
  value = value < high ? value : high;
  return value > low ? value : low;
}

}  // namespace dance
