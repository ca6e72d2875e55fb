// The operations of vectors.h for any processor.
#pragma once

#include "patches/vector_types.h"

namespace dance::patches {
namespace {

DANCE_HD Words for_refill(Words words) { return words; }

// NOLINTBEGIN(portability-no-assembler): empty, for any processor
DANCE_HD uint32_t count_before(const Longs*, const uint64_t* words, uint32_t count, uint16_t* out) {
  asm("" ::: "memory");  // loads are cheaper than extracting from vectors
#pragma GCC unroll 16
  for (uint32_t i = 0; i < 16; ++i) {
    out[i] = static_cast<uint16_t>(count);
    asm("" : "+r"(count));
    count += count_ones(words[i]);
  }
  return count;
}
// NOLINTEND(portability-no-assembler)

// Moves bit b to the bottom of each byte. The multiplication then collects eight such bits in the top byte of a word.
DANCE_HD Mask extract_bit(Bytes bytes, uint32_t b) {
  const Longs bits = (Longs)bytes >> b & 0x0101010101010101;
  return static_cast<Mask>(bits[0] * 0x0102040810204080 >> 56 | bits[1] * 0x0102040810204080 >> 56 << 8);
}
DANCE_HD Mask equal(Bytes bytes, uint8_t byte) { return extract_bit((Bytes)(bytes == byte), 0); }

template <class T>
DANCE_HD Bytes low_bytes(const Vector<T>* vectors) {
  T wide[kVectorNbytes];
  uint8_t bytes[kVectorNbytes];
  std::memcpy(wide, vectors, sizeof wide);
#pragma GCC unroll 1
  for (uint32_t i = 0; i < kVectorNbytes; ++i) bytes[i] = static_cast<uint8_t>(wide[i]);
  return load<Bytes>(bytes);
}

template <class T>
DANCE_HD Mask compare_unequal(const Vector<T>* a, const Vector<T>* b) {
  Vector<T> differs[sizeof(T)];
  for (uint32_t i = 0; i < sizeof(T); ++i) differs[i] = (Vector<T>)(a[i] != b[i]);
  return extract_bit(low_bytes<T>(differs), 0);
}

DANCE_HD Bytes clamped_differences(Bytes bytes, Bytes tops, Bytes limit) {
  const Bytes below = tops - (bytes < tops ? bytes : tops);
  return below < limit ? below : limit;
}

// Copies byte i / 8 of the mask into byte i of a vector, and tests its bit i % 8 there.
DANCE_HD Bytes select(Mask mask, Bytes a, Bytes b) {
  const Longs spread = {(mask & 255u) * 0x0101010101010101u, uint64_t{mask} / 256 * 0x0101010101010101};
  return (Bytes)(spread & 0x8040201008040201) == 0 ? b : a;
}

// Every byte is stored, but only those in the mask advance `out`.
DANCE_HD void compress(Bytes bytes, Mask mask, uint8_t* out) {
  for (uint32_t i = 0; i < kVectorNbytes; out += mask >> i++ & 1) *out = bytes[i];
}

DANCE_HD Bytes expand(Mask mask, const uint8_t* source) {
  uint8_t bytes[kVectorNbytes];
  for (uint32_t i = 0; i < kVectorNbytes; source += mask >> i++ & 1) bytes[i] = *source;
  return load<Bytes>(bytes);
}

DANCE_HD Longs multiply_pairs(Words words) {
  return Longs{uint64_t{words[0]} * words[1], uint64_t{words[2]} * words[3]};
}

template <class T>
DANCE_HD Words widen(const T* source) {
  return Words{source[0], source[1], source[2], source[3]};
}

DANCE_HD Words gather(const uint32_t* table, Words indices) {
  return Words{table[indices[0]], table[indices[1]], table[indices[2]], table[indices[3]]};
}

// Renormalizes one rANS coder per lane before it takes a symbol. A state at or above its limit would overflow, so its
// low 16 bits are appended to `out`, in the order of the lanes.
DANCE_HD void emit(Words& states, Words limits, uint8_t*& out) {
  const Ints must_emit = states >= limits;
  // Every lane stores, but only those that emit advance `out`: a true comparison has all bits set, so & 2 gives 2.
  for (uint32_t i = 0; i < kWords; out += must_emit[i++] & 2) store(out, static_cast<uint16_t>(states[i]));
  states = must_emit ? states >> 16 : states;
}

// Undoes emit while decoding, which reads the stream backwards: each state below 2^kStateBits gets 16 new low bits.
// In a damaged stream the cursor stops at `begin`.
DANCE_HD void refill(Words& states, const uint8_t*& cursor, const uint8_t* begin) {
  const Ints must_refill = (Ints)states < 1 << kStateBits;
  Words words = {};
  // Every lane loads, but only those that refill move the cursor, by 2 bytes.
  for (uint32_t i = kWords; i-- > 0;) {
    cursor = cursor - begin < 2 ? begin : cursor - (must_refill[i] & 2);
    words[i] = load<uint16_t>(cursor);
  }
  states = must_refill ? states << 16 | words : states;
}

DANCE_HD uint32_t count_at_most(const uint16_t* values, uint32_t limit) {
  // A binary search. The values do not decrease, and the first is never above the limit.
  uint32_t count = 0;
  for (uint32_t step = 16; step != 0; step /= 2) count += values[count + step] <= limit ? step : 0;
  return count + 1;
}

DANCE_HD uint32_t nth_one(uint64_t bits, uint32_t n) {
  for (; n != 0; --n) bits &= bits - 1;
  return lowest_one(bits);
}

DANCE_HD void append_ones(uint64_t bits, uint32_t base, uint16_t* out) {
  for (; bits != 0; bits &= bits - 1) *out++ = static_cast<uint16_t>(base + lowest_one(bits));
}

}  // namespace
}  // namespace dance::patches
