// fp16: a cast to IEEE binary16, round to nearest even, saturating at 65504.
//
// Oracle: tests/reference/elementwise.py. Test: tests/codecs/test_bits.py.
#pragma once

#include "base/half.h"
#include "codecs/dense.h"

namespace dance {

struct Fp16 : DenseCodec {
  static constexpr uint8_t id = 1;
  static constexpr const char* name = "fp16";
  static constexpr uint32_t bits = 16;
  DANCE_HD static Coded encode(Coder, float value, uint32_t) {
    const Rounded rounded = Binary16::round(value);
    return {rounded.code, rounded.value};
  }
  DANCE_HD static float decode(uint32_t code, float) { return half_to_float(code); }
  DANCE_HD static bool valid(uint32_t code, uint32_t) { return (code & kMagnitudeMask16) < kFp16InfinityBits; }
};

}  // namespace dance
