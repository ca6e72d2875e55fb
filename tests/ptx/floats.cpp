// Arithmetic on float32, and conversions. Approximate instructions (.ftz, .approx) are unknown on purpose: the
// project's kernels give the CPU's bits.
#include <algorithm>
#include <cmath>
#include <limits>

#include "lanewise.h"

namespace ptx {
namespace {

float add(float a, float b) { return a + b; }
float subtract(float a, float b) { return a - b; }
float multiply(float a, float b) { return a * b; }
float divide(float a, float b) { return a / b; }
float multiply_add(float a, float b, float c) { return std::fma(a, b, c); }
float reciprocal(float a) { return 1.0f / a; }
float square_root(float a) { return std::sqrt(a); }
// Of a number and NaN the number; -0 is below 0.
float least(float a, float b) {
  if (a == b) return std::signbit(a) ? a : b;
  return a < b || b != b ? a : b;
}
float greatest(float a, float b) {
  if (a == b) return std::signbit(a) ? b : a;
  return a > b || b != b ? a : b;
}

// Signs are bits, of NaN as well.
uint32_t negate(uint32_t a) { return a ^ 0x80000000u; }
uint32_t absolute(uint32_t a) { return a & 0x7fffffffu; }
uint32_t copy_sign(uint32_t sign, uint32_t a) { return (sign & 0x80000000u) | (a & 0x7fffffffu); }

float round_even(float a) { return std::nearbyint(a); }
float round_to_zero(float a) { return std::trunc(a); }
float round_down(float a) { return std::floor(a); }
float round_up(float a) { return std::ceil(a); }

template <class To, class From>
To convert(From a) {
  return static_cast<To>(a);
}

// Saturates; NaN gives 0.
template <class To, float (*round)(float)>
To to_integer(float a) {
  using Limits = std::numeric_limits<To>;
  const float rounded = round(a);
  if (rounded >= static_cast<float>(Limits::max())) return Limits::max();
  if (rounded <= static_cast<float>(Limits::min())) return Limits::min();
  return a == a ? static_cast<To>(rounded) : To{0};
}

// float16 as its bits.
float from_half(uint16_t half) {
  const int exponent = half >> 10 & 31, mantissa = half & 1023;
  const float infinity = std::numeric_limits<float>::infinity();
  const float size = exponent == 31  ? mantissa == 0 ? infinity : infinity - infinity
                     : exponent == 0 ? std::ldexp(static_cast<float>(mantissa), -24)
                                     : std::ldexp(static_cast<float>(mantissa + 1024), exponent - 25);
  return half >> 15 ? -size : size;
}
uint16_t to_half(float a) {
  if (a != a) return 0x7fff;
  const uint16_t sign = std::signbit(a) ? 0x8000 : 0;
  if (std::abs(a) >= 65520.0f) return sign | 0x7c00;
  // That of the smallest normal number serves all below it.
  const int exponent = std::max(std::ilogb(a), -14);
  const auto mantissa = static_cast<int>(std::nearbyint(std::ldexp(std::abs(a), 10 - exponent)));
  return static_cast<uint16_t>(sign | ((exponent + 14) * 1024 + mantissa));  // 2048 is carried into the exponent
}

uint16_t to_bfloat(float a) {
  if (a != a) return 0x7fff;
  const uint32_t kept = to_word(a) >> 16, dropped = to_word(a) & 0xffff;
  const bool rounds_up = dropped > 0x8000 || (dropped == 0x8000 && kept % 2 == 1);
  return static_cast<uint16_t>(kept + rounds_up);
}

// e4m3 and e5m2 with .satfinite.
template <int mantissa_bits, int least_exponent, int largest>
uint8_t to_fp8(float a) {
  if (a != a) return 0x7f;
  const float size = std::min(std::abs(a), static_cast<float>(largest));
  const int exponent = std::max(std::ilogb(size), least_exponent);
  const auto mantissa = static_cast<int>(std::nearbyint(std::ldexp(size, mantissa_bits - exponent)));
  const int sign = std::signbit(a) ? 0x80 : 0;
  return static_cast<uint8_t>(sign | (((exponent - least_exponent) << mantissa_bits) + mantissa));
}
uint16_t e4m3_to_half(uint8_t code) {
  if ((code & 0x7f) == 0x7f) return 0x7fff;
  const int exponent = code >> 3 & 15, mantissa = code & 7;
  const float size = exponent == 0 ? std::ldexp(static_cast<float>(mantissa), -9)
                                   : std::ldexp(static_cast<float>(mantissa + 8), exponent - 10);
  return to_half(code >> 7 ? -size : size);
}
uint16_t e5m2_to_half(uint8_t code) { return to_half(from_half(static_cast<uint16_t>(code << 8))); }

// Conversions of two values: the first operand becomes the upper half.
template <auto narrow>
uint32_t narrow_pair(float upper, float lower) {
  return uint32_t{narrow(upper)} << 8 * sizeof(narrow(upper)) | narrow(lower);
}
template <auto widen>
uint32_t widen_pair(uint16_t codes) {
  return uint32_t{widen(codes >> 8)} << 16 | widen(codes & 0xff);
}

template <class To>
void add_conversions(Operations& list, const std::string& type) {
  const std::string to = "cvt." + type + ".";
  list.insert(list.end(), {{to + "u8", lanewise<convert<To, uint8_t>>()},
                           {to + "u16", lanewise<convert<To, uint16_t>>()},
                           {to + "u32", lanewise<convert<To, uint32_t>>()},
                           {to + "u64", lanewise<convert<To, uint64_t>>()},
                           {to + "s8", lanewise<convert<To, int8_t>>()},
                           {to + "s16", lanewise<convert<To, int16_t>>()},
                           {to + "s32", lanewise<convert<To, int32_t>>()},
                           {to + "s64", lanewise<convert<To, int64_t>>()}});
}

template <class To>
void add_roundings(Operations& list, const std::string& type) {
  list.insert(list.end(), {{"cvt.rni." + type + ".f32", lanewise<to_integer<To, round_even>>()},
                           {"cvt.rzi." + type + ".f32", lanewise<to_integer<To, round_to_zero>>()},
                           {"cvt.rmi." + type + ".f32", lanewise<to_integer<To, round_down>>()},
                           {"cvt.rpi." + type + ".f32", lanewise<to_integer<To, round_up>>()}});
}

}  // namespace

void add_float_operations(Operations& list) {
  list.insert(list.end(), {{"add.f32", lanewise<add>()},
                           {"sub.f32", lanewise<subtract>()},
                           {"mul.f32", lanewise<multiply>()},
                           {"div.f32", lanewise<divide>()},
                           {"fma.f32", lanewise<multiply_add>()},
                           {"rcp.f32", lanewise<reciprocal>()},
                           {"sqrt.f32", lanewise<square_root>()},
                           {"min.f32", lanewise<least>()},
                           {"max.f32", lanewise<greatest>()},
                           {"neg.f32", lanewise<negate>()},
                           {"abs.f32", lanewise<absolute>()},
                           {"copysign.f32", lanewise<copy_sign>()},
                           {"cvt.f32.f16", lanewise<from_half>()},
                           {"cvt.f16.f32", lanewise<to_half>()},
                           {"cvt.f16x2.f32", lanewise<narrow_pair<to_half>>()},
                           {"cvt.bf16x2.f32", lanewise<narrow_pair<to_bfloat>>()},
                           {"cvt.satfinite.e4m3x2.f32", lanewise<narrow_pair<to_fp8<3, -6, 448>>>()},
                           {"cvt.satfinite.e5m2x2.f32", lanewise<narrow_pair<to_fp8<2, -14, 57344>>>()},
                           {"cvt.f16x2.e4m3x2", lanewise<widen_pair<e4m3_to_half>>()},
                           {"cvt.f16x2.e5m2x2", lanewise<widen_pair<e5m2_to_half>>()},
                           {"cvt.rni.f32.f32", lanewise<round_even>()},
                           {"cvt.rzi.f32.f32", lanewise<round_to_zero>()},
                           {"cvt.rmi.f32.f32", lanewise<round_down>()},
                           {"cvt.rpi.f32.f32", lanewise<round_up>()}});
  add_conversions<uint8_t>(list, "u8");
  add_conversions<uint16_t>(list, "u16");
  add_conversions<uint32_t>(list, "u32");
  add_conversions<uint64_t>(list, "u64");
  add_conversions<int8_t>(list, "s8");
  add_conversions<int16_t>(list, "s16");
  add_conversions<int32_t>(list, "s32");
  add_conversions<int64_t>(list, "s64");
  add_conversions<float>(list, "f32");
  add_roundings<uint32_t>(list, "u32");
  add_roundings<int32_t>(list, "s32");
  add_roundings<uint64_t>(list, "u64");
  add_roundings<int64_t>(list, "s64");
}

}  // namespace ptx
