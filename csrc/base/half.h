// float32 <-> float16 and bfloat16 by integer arithmetic: round to nearest even, saturating at the largest finite
// value (IEEE 754-2019, binary16).
#pragma once

#include "base/minifloat.h"

namespace dance {

// Both 16-bit formats have their sign in the top bit. Magnitudes from that of infinity on are not finite.
constexpr uint32_t kSignBit16 = 0x8000u;
constexpr uint32_t kMagnitudeMask16 = 0x7fffu;
constexpr uint32_t kFp16InfinityBits = 0x7c00u;
constexpr uint32_t kBf16InfinityBits = 0x7f80u;

DANCE_HD uint32_t float_to_half(float value) { return Binary16::round(value).code; }

DANCE_HD float half_to_float(uint32_t half) {
#if defined(__CUDA_ARCH__)
  // One instruction; a NaN may lose its payload.
  float value;
  asm("cvt.f32.f16 %0, %1;" : "=f"(value) : "h"(static_cast<uint16_t>(half)));
  return value;
#else
  // Infinity and NaN keep their payload bits. The mantissa of a float32 is 13 bits longer.
  const uint32_t special = (half & kSignBit16) << 16 | (half & kMagnitudeMask16) << 13 | kInfinityBits;
  return static_cast<int32_t>(half & kMagnitudeMask16) < static_cast<int32_t>(kFp16InfinityBits)
             ? Binary16::to_float(half)
             : bits_float(special);
#endif
}

// The bits of the smallest magnitude that rounds to infinity in bfloat16.
constexpr uint32_t kBfloatOverflow = 0x7f7f8000u;
// Rounds a value whose magnitude is below kBfloatOverflow.
DANCE_HD uint32_t float_to_bfloat_below(float value) {
  const uint32_t bits = float_bits(value);
  // Adds just under half of the last kept bit, or exactly half if that bit is set, so that ties go to even.
  return (bits + 0x7fffu + ((bits >> 16) & 1u)) >> 16;
}

// Rounds any finite value. One that would overflow becomes the largest finite bfloat16.
DANCE_HD uint32_t float_to_bfloat(float value) {
  const uint32_t rounded = float_to_bfloat_below(value);
  return rounded - ((rounded & kMagnitudeMask16) == kBf16InfinityBits ? 1u : 0u);
}

DANCE_HD float bfloat_to_float(uint32_t bfloat) { return bits_float(bfloat << 16); }

// Conversions for states and outputs. Finite values are rounded as above, but infinity and NaN are preserved, so that
// an element that is read and written back does not change.
DANCE_HD uint32_t store_half(float value) {
#if defined(__CUDA_ARCH__)
  constexpr float largest = 65504.0f;
  const float clamped = is_finite(value) ? fminf(fmaxf(value, -largest), largest) : value;
  uint16_t half;
  asm("cvt.rn.f16.f32 %0, %1;" : "=h"(half) : "f"(clamped));
  return half;
#else
  const uint32_t bits = float_bits(value);
  // Infinity and NaN keep their sign and the top 10 bits of their mantissa.
  const uint32_t special = ((bits >> 16) & kSignBit16) | kFp16InfinityBits | ((bits >> 13) & 0x3ffu);
  return is_finite(value) ? float_to_half(value) : special;
#endif
}

DANCE_HD uint32_t store_bfloat(float value) {
  return is_finite(value) ? float_to_bfloat(value) : float_bits(value) >> 16;
}

}  // namespace dance
