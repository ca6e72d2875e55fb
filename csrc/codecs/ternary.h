// ternary: -1, 0 or 1 times one and a half mean magnitudes of the block, whichever is nearest (after the ternary weight
// networks of Li & Liu 2016).
//
// Oracle: tests/reference/ternary.py. Test: tests/codecs/test_bits.py.
#pragma once

#include "codecs/dense.h"

namespace dance {

struct Ternary : DenseCodec {
  static constexpr uint8_t id = 12;
  static constexpr const char* name = "ternary";
  static constexpr uint32_t bits = 2;
  static constexpr Statistic statistic = Statistic::sum_abs;
  struct Coder {
    float scale;
    // Larger magnitudes are sent as 1 or -1. In a block that is sent as zeros, none is larger.
    uint32_t threshold;
  };
  static constexpr float kUnscale = 1.5f * kSumUnscale;

  // `sum` is the Statistic::sum_abs of the n elements. A block with a subnormal scale is sent as zeros.
  DANCE_HD static Coder coder(float sum, uint32_t n, uint32_t) {
    float scale = sum / static_cast<float>(static_cast<int32_t>(n)) * kUnscale;
    scale = scale < kLargest ? scale : kLargest;
    const bool usable = scale >= kSmallestNormal;
    return {usable ? scale : 0.0f, usable ? float_bits(scale * 0.5f) : kMagnitudeMask};
  }
  DANCE_HD static Coded encode(Coder coder, float value, uint32_t) {
    const uint32_t sent_mask = magnitude(value) > coder.threshold ? 0xffffffffu : 0u;
    const uint32_t sign = float_bits(value) & 0x80000000u;
    // 1 and -1 are 01 and 11: bit 0 says that it is sent, bit 1 is the sign.
    return {(1u | sign >> 30) & sent_mask, bits_float((float_bits(coder.scale) | sign) & sent_mask)};
  }
  template <class Code>
  DANCE_HD static auto decode(Code code, float scale) {
    return signed_value<bits>(code) * scale;
  }
#if defined(DANCE_HAS_VECTORS) && !defined(__AVX512F__)
  DANCE_HD static CodedAs<Floats> encode(Coder coder, Floats values, FloatsBits) {
    const FloatsInts sent_mask = magnitude(values) > static_cast<int32_t>(coder.threshold);
    const auto codes = (FloatsBits)(((FloatsInts)values >> 31 | 1) & sent_mask);
    return {codes, decode(codes, coder.scale)};
  }
#endif
  // The code 2 would stand for -2.
  DANCE_HD static bool valid(uint32_t code, uint32_t) { return code != 2u; }
  DANCE_HD static uint32_t largest_scale(uint32_t) { return float_bits(kLargest); }
};

}  // namespace dance
