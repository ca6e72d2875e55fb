// sign: one bit an element and the mean magnitude of the block as its scale (Karimireddy et al. 2019, EF-SignSGD).
//
// Oracle: tests/reference/sign.py. Test: tests/codecs/test_bits.py.
#pragma once

#include "codecs/dense.h"

namespace dance {

struct Sign : DenseCodec {
  static constexpr uint8_t id = 4;
  static constexpr const char* name = "sign";
  static constexpr uint32_t bits = 1;
  static constexpr Statistic statistic = Statistic::sum_abs;
  struct Coder {
    float scale;
    uint32_t mask;  // the sign bit; 0 when the block is sent as zero, so that its bits are zero too
  };
  // `sum` is the Statistic::sum_abs of the n elements. A block with a subnormal scale is sent as zeros.
  DANCE_HD static Coder coder(float sum, uint32_t n, uint32_t) {
    float scale = sum / static_cast<float>(static_cast<int32_t>(n)) * kSumUnscale;
    scale = scale < kLargest ? scale : kLargest;
    const bool usable = scale >= kSmallestNormal;
    return {usable ? scale : 0.0f, usable ? ~kMagnitudeMask : 0u};
  }
  template <class Value>
  DANCE_HD static CodedAs<Value> encode(Coder coder, Value value, BitsOf<Value>) {
    const BitsOf<Value> sign = float_bits(value) & coder.mask;
    return {sign >> 31, bits_float(float_bits(coder.scale) | sign)};
  }
  template <class Code>
  DANCE_HD static auto decode(Code code, float scale) {
    const uint32_t mask = scale > 0.0f ? 1u : 0u;
    return bits_float(float_bits(scale) | (code & mask) << 31);
  }
  DANCE_HD static bool valid(uint32_t code, uint32_t) { return code <= 1u; }
  DANCE_HD static uint32_t largest_scale(uint32_t) { return float_bits(kLargest); }
};

}  // namespace dance
