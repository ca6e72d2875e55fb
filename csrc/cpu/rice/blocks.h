// The 64 elements of a block as vectors of bytes. Compiled per CPU target.
//
// blocks_x86.h and blocks_portable.h each define the following, on the types of this file:
//
// - Rounder<stochastic, sums_errors>(grid): `round(values, noise)` returns the codes of a block, and adds to
//   `squared_errors()`
// - decode_block(codes, centre, step, values): the inverse, for a step that is_moderate_step
// - sum_codes(codes) and sum_bytes(bytes)
// - transpose(bytes): exchanges bit j of byte 8 r + b with bit r of byte 8 j + b, so that values become planes and back
// - find_groups(bytes): the mask of the groups that are not zero
// - store_groups(bytes, mask, target) and load_groups(source, mask): those groups one after the other; the others load
//   as ones. Both may touch 64 bytes
#pragma once

#include "cpu/noise.h"
#include "cpu/rice/queue.h"

namespace dance::rice {
namespace {

// The widest vectors of the target, by the type of their lanes.
typedef uint8_t U8s __attribute__((vector_size(cpu::kVectorBytes)));
typedef uint16_t U16s __attribute__((vector_size(cpu::kVectorBytes)));
typedef int16_t I16s __attribute__((vector_size(cpu::kVectorBytes)));
typedef uint32_t U32s __attribute__((vector_size(cpu::kVectorBytes)));
typedef int32_t I32s __attribute__((vector_size(cpu::kVectorBytes)));
typedef uint64_t U64s __attribute__((vector_size(cpu::kVectorBytes)));
typedef float F32s __attribute__((vector_size(cpu::kVectorBytes)));

constexpr uint32_t kFloatsPerVector = cpu::kVectorBytes / 4;
constexpr uint32_t kVectorsPerBlock = kBlock / cpu::kVectorBytes;

// One byte for each element.
struct Bytes {
  U8s of[kVectorsPerBlock];
};

struct Codes {
  Bytes low, high;
};

// A copy of the whole struct would go through memory.
DANCE_INLINE Bytes load_bytes(const void* source) {
  Bytes bytes;
  for (uint32_t v = 0; v < kVectorsPerBlock; ++v) {
    bytes.of[v] = load<U8s>(static_cast<const uint8_t*>(source) + sizeof(U8s) * v);
  }
  return bytes;
}

DANCE_INLINE void store_bytes(void* target, const Bytes& bytes) {
  for (uint32_t v = 0; v < kVectorsPerBlock; ++v) store(static_cast<uint8_t*>(target) + sizeof(U8s) * v, bytes.of[v]);
}

DANCE_INLINE void store_codes(Codes& target, const Codes& codes) {
  store_bytes(&target.low, codes.low);
  store_bytes(&target.high, codes.high);
}

// Returns bits `shift` to `shift + 7` of low + 256 high, for a shift of up to 8. x86 cannot shift single bytes.
DANCE_INLINE Bytes take_bits(const Bytes& low, const Bytes& high, uint32_t shift) {
  const auto of_low = static_cast<uint8_t>(0xff >> shift);
  Bytes bytes;
  for (uint32_t v = 0; v < kVectorsPerBlock; ++v) {
    const auto lowered = (U8s)((U16s)low.of[v] >> shift);
    const auto raised = (U8s)((U16s)high.of[v] << (8 - shift));
    bytes.of[v] = ((lowered ^ raised) & of_low) ^ raised;
  }
  return bytes;
}

DANCE_INLINE Bytes take_quotients(const Codes& codes, uint32_t k) {
  return k <= 8 ? take_bits(codes.low, codes.high, k) : take_bits(codes.high, Bytes{}, k - 8);
}

// Returns the k lowest bits of `bits` below the quotients, for a k of up to 8. The quotients are given one larger.
DANCE_INLINE Codes join_bits(const Bytes& bits, const Bytes& quotients, uint32_t k) {
  const auto lowest = static_cast<uint8_t>((1 << k) - 1);
  Codes codes;
  for (uint32_t v = 0; v < kVectorsPerBlock; ++v) {
    const auto quotient = (U16s)(quotients.of[v] - 1);
    const auto raised = (U8s)(quotient << k);
    codes.low.of[v] = ((bits.of[v] ^ raised) & lowest) ^ raised;
    codes.high.of[v] = (U8s)(quotient >> (8 - k)) & lowest;
  }
  return codes;
}

// Exchanges the bits `mask` of `high` with the bits `mask << distance` of `low`: one of the three stages of a
// transpose.
template <class Words>
DANCE_INLINE void swap_bits(Words& low, Words& high, uint32_t distance, uint64_t mask) {
  const Words difference = (low >> distance ^ high) & mask;
  high ^= difference;
  low ^= difference << distance;
}

constexpr uint64_t kStageMasks[] = {0x5555555555555555u, 0x3333333333333333u, 0x0f0f0f0f0f0f0f0fu};

// Whether 2^-16 times the step is a normal number, and all its multiples are finite.
DANCE_INLINE bool is_moderate_step(float step) { return step >= 0x1p-110f && step < 0x1p112f; }

DANCE_INLINE uint16_t code_at(const Codes& codes, uint32_t i) {
  const auto* low = reinterpret_cast<const uint8_t*>(codes.low.of);
  const auto* high = reinterpret_cast<const uint8_t*>(codes.high.of);
  return static_cast<uint16_t>(low[i] | high[i] << 8);
}

}  // namespace
}  // namespace dance::rice

#if defined(DANCE_HAS_VECTORS)
#include "cpu/rice/blocks_x86.h"
#else
#include "cpu/rice/blocks_portable.h"
#endif
