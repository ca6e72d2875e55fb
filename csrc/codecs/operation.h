// What the drivers of all backends are asked to do: the operations, their arrays, and what happens to one element.
//
// Oracle: tests/reference/operations.py. Test: tests/codecs/test_bits.py.
#pragma once

#include "base/dtype.h"
#include "base/vectors.h"

namespace dance {

// Throughout the core, x is the caller's array and v is the value that is actually encoded.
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
  bool reports_overflow = false;  // as in EncodeRequest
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

// The input of a sparse codec's selection. `state` is as in EncodeJob.
struct SelectJob {
  const void* x;
  void* state;
  Dtype dtype, state_dtype;
  uint64_t numel;
};

// Whether a finite value is too large for float16, in which it would round to infinity.
DANCE_HD bool overflows_float16(float x) {
  constexpr uint32_t kLeastOverflow = 0x477ff000u;  // 65,520
  return magnitude(x) - kLeastOverflow < kInfinityBits - kLeastOverflow;
}

// Returns v, the value to encode.
template <Operation op, class Value>
DANCE_HD Value combine(Value x, Value state) {
  if (op == Operation::feedback) return x + state;
  if (op == Operation::difference) return x - state;
  return x;
}

// Returns the state of an element after v was sent and will be decoded as `decoded`.
template <Operation op, class Value>
DANCE_HD Value next_state(Value state, Value v, Value decoded) {
  return op == Operation::feedback ? v - decoded : saturate(state + decoded);
}

// Returns the state of an element that is sent as zero because it, or its block, is not finite. A residual is
// unchanged. A reference gets +0.0 added, as at the receivers, which turns -0.0 into +0.0.
template <Operation op>
DANCE_HD float unsent_state(float state) {
  return op == Operation::difference && is_finite(state) ? state + 0.0f : state;
}

// Adds with saturation, as the sender does for its reference: a sum of finite numbers stays finite. If `out` is
// infinite or NaN, it stays so.
DANCE_HD float add_finite(float out, float value) {
#if defined(__aarch64__) && !defined(__CUDA_ARCH__)
  // Subtracting 1 from the bits of infinity gives the largest number. NEON would need up to 20 instructions for the
  // selects below.
  const uint32_t sum = float_bits(out + value);
  const uint32_t infinite = sum << 1 == kInfinityBits << 1 ? ~0u : 0u;
  const uint32_t unchanged = sum == float_bits(out) ? ~0u : 0u;
  return bits_float(sum + (infinite & ~unchanged));
#else
  // These selects pass a NaN in the sum through, and each is one vector instruction.
  // The bound is the largest finite float, or the magnitude of `out` if that is not finite.
  const int32_t abs_bits = static_cast<int32_t>(magnitude(out));
  const int32_t max_bits = static_cast<int32_t>(kInfinityBits) - 1;
  const float high = bits_float(static_cast<uint32_t>(abs_bits > max_bits ? abs_bits : max_bits));
  const float low = -high;
  float sum = out + value;
  sum = high < sum ? high : sum;
  return low > sum ? low : sum;
#endif
}

// Returns weight * decoded, added to `out` if `add` is set.
template <bool add>
DANCE_HD float accumulate(float out, float weight, float decoded) {
  return add ? add_finite(out, weight * decoded) : weight * decoded;
}

}  // namespace dance
