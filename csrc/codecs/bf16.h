// bf16: a cast to bfloat16, round to nearest even, saturating at its largest finite value.
//
// Oracle: tests/reference/elementwise.py. Test: tests/codecs/test_bits.py.
#pragma once

#include "base/half.h"
#include "codecs/dense.h"

namespace dance {

struct Bf16 : DenseCodec {
  static constexpr uint8_t id = 2;
  static constexpr const char* name = "bf16";
  static constexpr uint32_t bits = 16;
  DANCE_HD static Coded encode(Coder, float value, uint32_t) {
    const uint32_t code = float_to_bfloat(value);
    return {code, bfloat_to_float(code)};
  }
  DANCE_HD static float decode(uint32_t code, float) { return bfloat_to_float(code); }
  DANCE_HD static bool valid(uint32_t code, uint32_t) { return (code & kMagnitudeMask16) < kBf16InfinityBits; }
};

}  // namespace dance
