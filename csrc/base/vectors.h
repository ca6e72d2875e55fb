// Vectors of eight float32 for CPUs with AVX2. Functions that are templates over Value take such a vector as they take
// one float; elsewhere there is only float.
#pragma once

#include "base/host_device.h"

// They are also used with AVX-512, where they reach more memory bandwidth than the loops that the compiler vectorizes.
#if defined(__AVX2__) && !defined(__CUDACC__) && !defined(DANCE_PLAIN_LOOPS)
#define DANCE_HAS_VECTORS
#include <immintrin.h>
#endif

namespace dance {

// Returns `value` in every lane of the type of the second argument.
DANCE_HD float broadcast(float value, float) { return value; }

// The value of a code of `bits` bits in two's complement.
template <uint32_t bits>
DANCE_HD float signed_value(uint32_t code) {
  // Compilers turn the first two sign extensions into one instruction.
  if (bits == 8) return static_cast<float>(static_cast<int8_t>(code));
  if (bits == 16) return static_cast<float>(static_cast<int16_t>(code));
  return static_cast<float>(static_cast<int32_t>(code << (32 - bits)) >> (32 - bits));
}

#if defined(DANCE_HAS_VECTORS)
typedef float Floats __attribute__((vector_size(32)));
typedef uint32_t FloatsBits __attribute__((vector_size(32)));
typedef int32_t FloatsInts __attribute__((vector_size(32)));

DANCE_HD FloatsBits float_bits(Floats values) { return (FloatsBits)values; }
DANCE_HD Floats bits_float(FloatsBits bits) { return (Floats)bits; }
DANCE_HD Floats bits_float(FloatsInts sizes) { return (Floats)sizes; }
DANCE_HD Floats broadcast(float value, Floats) { return value - Floats{}; }
// In a vector, the signs of the codes are already extended.
template <uint32_t bits>
DANCE_HD Floats signed_value(FloatsBits codes) {
  return __builtin_convertvector((FloatsInts)codes, Floats);
}
// The result is signed, because AVX2 compares only signed integers. No magnitude uses the sign bit.
DANCE_HD FloatsInts magnitude(Floats values) { return (FloatsInts)values & static_cast<int32_t>(kMagnitudeMask); }
DANCE_HD Floats saturate(Floats values) {
  const FloatsInts abs_bits = magnitude(values);
  const FloatsInts max_bits = FloatsInts{} + (static_cast<int32_t>(kInfinityBits) - 1);
  return (Floats)((abs_bits < max_bits ? abs_bits : max_bits) |
                  ((FloatsInts)values & ~static_cast<int32_t>(kMagnitudeMask)));
}
#endif

// The bits of a Value: uint32_t, or a vector of them.
template <class Value>
using BitsOf = decltype(float_bits(Value()));

}  // namespace dance
