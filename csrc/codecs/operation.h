// What the drivers of all backends are asked to do: the operations, their arrays, and what happens to one element.
#pragma once

#include "base/dtype.h"
#include "base/vectors.h"

namespace dance {

enum class Operation : int {
  encode = 0,      // v = x
  feedback = 1,    // v = x + state; state = v - decoded
  difference = 2,  // v = x - state; state += decoded
};
constexpr int kNumOperations = 3;

// `state` is the residual of feedback or the reference of difference, and unused by encode. x and state point at
// element `begin` of the array whose `numel` elements the codes and scales describe; begin is a multiple of block. The
// noise of element i is that of (seed, i), whatever `begin` is.
struct EncodeJob {
  const void* x;
  void* state;
  Dtype dtype, state_dtype;
  uint8_t* codes;
  void* scales;
  uint64_t numel, begin;
  uint32_t block, bits, levels;
  uint64_t seed;
};

// `out` points at element `begin`; `seed` is that of the packet.
struct DecodeJob {
  const uint8_t* codes;
  const void* scales;
  void* out;
  Dtype dtype;
  uint64_t numel, begin;
  uint32_t block, bits;
  float weight;
  uint64_t seed;
};

// What a selector reads.
struct SelectJob {
  const void* x;
  void* state;
  Dtype dtype, state_dtype;
  uint64_t numel;
};

template <Operation op, class Value>
DANCE_HD Value combine(Value x, Value state) {
  if (op == Operation::feedback) return x + state;
  if (op == Operation::difference) return x - state;
  return x;
}

template <Operation op, class Value>
DANCE_HD Value next_state(Value state, Value v, Value decoded) {
  return op == Operation::feedback ? v - decoded : saturate(state + decoded);
}

// The state of what is sent as zero because it is not finite: a residual stays, and to a reference the sender adds +0.0
// as receivers do, which makes a difference to -0.0.
template <Operation op>
DANCE_HD float kept_state(float state) {
  return op == Operation::difference && is_finite(state) ? state + 0.0f : state;
}

// A sum of finite numbers stays finite, as a sender's own reference does; what was infinite or NaN before stays so.
DANCE_HD float add_finite(float out, float value) {
#if defined(__aarch64__) && !defined(__CUDA_ARCH__)
  // The bits below those of an infinity are the largest number. NEON would need up to 20 instructions for the selects.
  const uint32_t sum = float_bits(out + value);
  const uint32_t infinite = sum << 1 == kInfinityBits << 1 ? ~0u : 0u, kept = sum == float_bits(out) ? ~0u : 0u;
  return bits_float(sum + (infinite & ~kept));
#else
  // Selects between floats so that a NaN of the sum is what remains, as one vector instruction each.
  const int32_t size = static_cast<int32_t>(magnitude(out)), most = static_cast<int32_t>(kInfinityBits) - 1;
  const float high = bits_float(static_cast<uint32_t>(size > most ? size : most)), low = -high;
  float sum = out + value;
  sum = high < sum ? high : sum;
  return low > sum ? low : sum;
#endif
}

template <bool add>
DANCE_HD float accumulate(float out, float weight, float decoded) {
  return add ? add_finite(out, weight * decoded) : weight * decoded;
}

}  // namespace dance
