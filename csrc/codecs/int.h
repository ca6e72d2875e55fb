// int8, int4, int2: equal steps between -max|x| and max|x| of a block, one float32 scale a block (Dettmers 2016,
// block-wise), rounded to nearest or at random.
//
// Oracle: tests/reference/integers.py. Test: tests/codecs/test_bits.py.
#pragma once

#include "base/random.h"
#include "codecs/dense.h"

namespace dance {

template <uint32_t num_bits, bool stochastic>
struct Int : DenseCodec {
  static_assert(num_bits == 8 || num_bits == 4 || num_bits == 2);
  static constexpr uint8_t id = num_bits == 8 ? 3 : num_bits == 4 ? 7 : 8;
  static constexpr uint8_t mode = stochastic ? 1 : 0;
  static constexpr const char* name = num_bits == 8 ? "int8" : num_bits == 4 ? "int4" : "int2";
  static constexpr uint32_t bits = num_bits;
  static constexpr Statistic statistic = Statistic::max_abs;
  static constexpr bool kStochastic = stochastic;
  static constexpr float kLargestCode = (1 << (num_bits - 1)) - 1;
  struct Coder {
    float scale;
    float inverse;
    // Equals kLargestCode. Compilers clamp to a variable in two instructions, but need many for a constant.
    float bound;
  };

  DANCE_HD static Coder coder(float largest, uint32_t, uint32_t) {
    const FittedScale fitted = fit_scale(largest, kLargestCode);
    return {fitted.scale, fitted.inverse, kLargestCode};
  }
  template <class Value>
  DANCE_HD static Value scaled(Coder coder, Value value, BitsOf<Value> noise) {
    const Value unrounded = value * coder.inverse;
    return stochastic ? unrounded + dither<Value>(noise) : unrounded;
  }
  template <class Value>
  DANCE_HD static CodedAs<Value> encode(Coder coder, Value value, BitsOf<Value> noise) {
    const Value unrounded = scaled(coder, value, noise);
    // Without noise |unrounded| <= kLargestCode (1 + 2^-22), so rounding to nearest needs no clamp.
    const auto rounded = nearest(stochastic ? clamp(unrounded, coder.bound) : unrounded);
    return {rounded.code, rounded.value * coder.scale};
  }
  template <class Code>
  DANCE_HD static auto decode(Code code, float scale) {
    return signed_value<num_bits>(code) * scale;
  }
  // The range is symmetric, so the most negative code is never made.
  DANCE_HD static bool valid(uint32_t code, uint32_t) { return code != 1u << (num_bits - 1); }
  DANCE_HD static uint32_t largest_scale(uint32_t) { return float_bits(fit_scale(kLargest, kLargestCode).scale); }
};

using Int8 = Int<8, false>;
using Int8Stochastic = Int<8, true>;
using Int4 = Int<4, false>;
using Int4Stochastic = Int<4, true>;
using Int2 = Int<2, false>;
using Int2Stochastic = Int<2, true>;

}  // namespace dance
