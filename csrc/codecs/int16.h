// int16: like int8, with 65,535 steps. It is as precise as fp16, at every scale of float32.
//
// Oracle: tests/reference/integers.py. Test: tests/codecs/test_bits.py.
#pragma once

#include "codecs/dense.h"

namespace dance {

struct Int16 : DenseCodec {
  static constexpr uint8_t id = 18;
  static constexpr const char* name = "int16";
  static constexpr uint32_t bits = 16;
  static constexpr Statistic statistic = Statistic::max_abs;
  static constexpr float kLargestCode = 32767.0f;
  using Coder = FittedScale;

  DANCE_HD static Coder coder(float largest, uint32_t, uint32_t) { return fit_scale(largest, kLargestCode); }
  // The product is at most kLargestCode (1 + 2^-22), so it needs no clamp.
  DANCE_HD static Coded encode(Coder coder, float value, uint32_t) {
    const auto rounded = nearest(value * coder.inverse);
    return {rounded.code, rounded.value * coder.scale};
  }
  template <class Code>
  DANCE_HD static auto decode(Code code, float scale) {
    return signed_value<bits>(code) * scale;
  }
  DANCE_HD static bool valid(uint32_t code, uint32_t) { return code != 0x8000u; }
  DANCE_HD static uint32_t largest_scale(uint32_t) { return float_bits(fit_scale(kLargest, kLargestCode).scale); }
};

}  // namespace dance
