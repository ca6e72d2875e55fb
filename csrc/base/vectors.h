// Vectors of eight float32 for CPUs with AVX2. Functions that are templates over Value take such a vector as they take
// one float; elsewhere there is only float.
#pragma once

#include "base/host_device.h"

// With AVX-512 too: loops over these vectors keep memory busier than those that the compiler makes of floats.
#if defined(__AVX2__) && !defined(__CUDACC__) && !defined(DANCE_PLAIN_LOOPS)
#define DANCE_HAS_VECTORS
#include <immintrin.h>
#endif

namespace dance {

DANCE_HD float every(float value, float) { return value; }

#if defined(DANCE_HAS_VECTORS)
typedef float Floats __attribute__((vector_size(32)));
typedef uint32_t FloatsBits __attribute__((vector_size(32)));
typedef int32_t FloatsSizes __attribute__((vector_size(32)));

DANCE_HD FloatsBits float_bits(Floats values) { return (FloatsBits)values; }
DANCE_HD Floats bits_float(FloatsBits bits) { return (Floats)bits; }
DANCE_HD Floats bits_float(FloatsSizes sizes) { return (Floats)sizes; }
DANCE_HD Floats every(float value, Floats) { return value - Floats{}; }
// Signed, as AVX2 compares; no magnitude uses the sign bit.
DANCE_HD FloatsSizes magnitude(Floats values) { return (FloatsSizes)values & static_cast<int32_t>(kMagnitudeMask); }
DANCE_HD Floats saturate(Floats values) {
  const FloatsSizes size = magnitude(values), most = FloatsSizes{} + (static_cast<int32_t>(kInfinityBits) - 1);
  return (Floats)((size < most ? size : most) | ((FloatsSizes)values & ~static_cast<int32_t>(kMagnitudeMask)));
}
#endif

// The bits of a Value: uint32_t, or a vector of them.
template <class Value>
using BitsOf = decltype(float_bits(Value()));

}  // namespace dance
