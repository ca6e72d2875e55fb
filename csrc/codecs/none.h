// none: the elements as they are, the codec that is always a candidate.
//
// Oracle: tests/reference/elementwise.py. Test: tests/codecs/test_bits.py.
#pragma once

#include "codecs/dense.h"

namespace dance {

struct None : DenseCodec {
  static constexpr uint8_t id = 0;
  static constexpr const char* name = "none";
  static constexpr uint32_t bits = 32;
  DANCE_HD static Coded encode(Coder, float value, uint32_t) { return {float_bits(value), value}; }
  DANCE_HD static float decode(uint32_t code, float) { return bits_float(code); }
  DANCE_HD static bool valid(uint32_t code, uint32_t) { return is_finite(bits_float(code)); }
};

}  // namespace dance
