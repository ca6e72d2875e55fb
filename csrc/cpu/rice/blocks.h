// The 64 elements of a block as vectors of bytes, or of codes. Compiled per CPU target.
//
// blocks_x86.h and blocks_portable.h each define the following, on the types of this file:
//
// - Rounder<stochastic, sums_errors>(grid): `round(values, noise)` returns the codes of a block, and adds to
//   `squared_errors()`
// - decode_block(codes, centre, step, values): the inverse, for a step that is_moderate_step
// - sum_codes(codes), and place_of(i), the lane of element i in `Codes`
// - narrow(codes), for codes below 256, and widen(low, high), which returns the codes low + 256 high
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

// The codes of a block, in an order that suits the target.
struct Codes {
  U16s of[2 * kVectorsPerBlock];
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

// Returns the codes after `change` has been applied to each of their vectors.
template <class Change>
DANCE_INLINE Codes map(const Codes& codes, Change change) {
  Codes changed;
  for (uint32_t v = 0; v < 2 * kVectorsPerBlock; ++v) changed.of[v] = change(codes.of[v]);
  return changed;
}

DANCE_INLINE void store_codes(Codes& target, const Codes& codes) {
  for (uint32_t v = 0; v < 2 * kVectorsPerBlock; ++v) target.of[v] = codes.of[v];
}

DANCE_INLINE uint16_t lane_at(const Codes& codes, uint32_t place) {
  return load<uint16_t>(reinterpret_cast<const uint8_t*>(&codes) + 2 * place);
}

DANCE_INLINE Codes shift_right(const Codes& codes, uint32_t bits) {
  return map(codes, [bits](U16s vector) { return vector >> bits; });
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

}  // namespace
}  // namespace dance::rice

#if defined(DANCE_HAS_VECTORS)
#include "cpu/rice/blocks_x86.h"
#else
#include "cpu/rice/blocks_portable.h"
#endif

namespace dance::rice {
namespace {

DANCE_INLINE uint16_t code_at(const Codes& codes, uint32_t i) { return lane_at(codes, place_of(i)); }

DANCE_INLINE void clear_code(Codes& codes, uint32_t i) {
  store(reinterpret_cast<uint8_t*>(&codes) + 2 * place_of(i), uint16_t{0});
}

DANCE_INLINE Bytes low_bytes(const Codes& codes) {
  return narrow(map(codes, [](U16s vector) { return vector & 0xff; }));
}

// Returns the k lowest bits of `bits` below the quotients, for a k of up to 8. The quotients are given one larger.
DANCE_INLINE Codes join_bits(Bytes bits, Bytes quotients, uint32_t k) {
  for (uint32_t v = 0; v < kVectorsPerBlock; ++v) {
    bits.of[v] = (U8s)((U16s)bits.of[v] << (8 - k));  // what a byte gets from its neighbour is shifted out below
    quotients.of[v] -= 1;
  }
  return shift_right(widen(bits, quotients), 8 - k);
}

}  // namespace
}  // namespace dance::rice
