// qsgd: a chosen number of levels between -m and m, rounded at random, where m is the largest magnitude or the
// Euclidean norm of a block (Alistarh et al. 2017).
//
// Oracle: tests/reference/integers.py. Test: tests/codecs/test_bits.py.
#pragma once

#include "base/random.h"
#include "codecs/dense.h"

namespace dance {

template <bool euclidean>
struct Qsgd : DenseCodec {
  static constexpr uint8_t id = 11;
  static constexpr uint8_t mode = euclidean ? 1 : 0;
  static constexpr const char* name = "qsgd";
  static constexpr uint32_t bits = 8;
  static constexpr Statistic statistic = euclidean ? Statistic::l2 : Statistic::max_abs;
  static constexpr bool kStochastic = true;
  static constexpr bool kVariableBits = true;
  struct Coder {
    float scale;
    float inverse;
    float bound;  // the largest code
  };

  DANCE_HD static int32_t largest_code(uint32_t levels) { return static_cast<int32_t>(levels - 1) / 2; }
  DANCE_HD static Coder coder(float norm, uint32_t, uint32_t levels) {
    const float largest = static_cast<float>(largest_code(levels));
    const FittedScale fitted = fit_scale(norm, largest);
    return {fitted.scale, fitted.inverse, largest};
  }
  template <class Value>
  DANCE_HD static Value scaled(Coder coder, Value value, BitsOf<Value> noise) {
    return value * coder.inverse + dither<Value>(noise);
  }
  template <class Value>
  DANCE_HD static CodedAs<Value> encode(Coder coder, Value value, BitsOf<Value> noise) {
    const auto rounded = nearest(clamp(scaled(coder, value, noise), coder.bound));
    return {rounded.code, rounded.value * coder.scale};
  }
  template <class Code>
  DANCE_HD static auto decode(Code code, float scale) {
    return signed_value<bits>(code) * scale;
  }
  DANCE_HD static bool valid(uint32_t code, uint32_t levels) {
    const int32_t value = static_cast<int32_t>(code << 24) >> 24;  // sign extension of the low byte
    const int32_t largest = largest_code(levels);
    return value <= largest && value >= -largest;
  }
  DANCE_HD static uint32_t largest_scale(uint32_t levels) { return float_bits(coder(kLargest, 0, levels).scale); }
};

using QsgdMax = Qsgd<false>;
using QsgdL2 = Qsgd<true>;

}  // namespace dance
