// The operations of vectors.h with NEON.
#pragma once

#include <arm_neon.h>

#include "patches/vector_types.h"

namespace dance::patches {
namespace {

DANCE_HD Words for_refill(Words words) { return words; }

// Takes eight words at a time. Pairwise additions turn the counts of their bytes into one count for each word, and
// adding copies that are shifted by 1, 2 and 4 lanes gives the prefix sums.
DANCE_HD uint32_t count_before(const Longs* vectors, const uint64_t*, uint32_t count, uint16_t* out) {
  const auto count_two = [&](uint32_t i) {
    return vpaddq_u8(vcntq_u8((uint8x16_t)vectors[i]), vcntq_u8((uint8x16_t)vectors[i + 1]));
  };
  const uint16x8_t zeros = {};
  for (uint32_t half = 0; half < 2; ++half) {
    const uint16x8_t ones = vpaddlq_u8(vpaddq_u8(count_two(4 * half), count_two(4 * half + 2)));
    uint16x8_t sums = ones + vextq_u16(zeros, ones, 7);
    sums += vextq_u16(zeros, sums, 6);
    sums += vextq_u16(zeros, sums, 4);
    vst1q_u16(out + 8 * half, sums - ones + static_cast<uint16_t>(count));
    count += sums[7];
  }
  return count;
}

constexpr Longs kBitWeights = {0x8040201008040201, 0x8040201008040201};

// Packs bytes that are 0 or 255 into a mask. Byte i keeps its bit i % 8. Bytes i and i + 8 then form a 16-bit lane, and
// the lanes are added up.
DANCE_HD Mask mask_of(Bytes set) {
  const uint8x16_t bits = (uint8x16_t)(set & (Bytes)kBitWeights);
  return vaddvq_u16((uint16x8_t)vzip1q_u8(bits, vextq_u8(bits, bits, 8)));
}
DANCE_HD Mask extract_bit(Bytes bytes, uint32_t b) { return mask_of((Bytes)vtstq_u8(bytes, vdupq_n_u8(1 << b))); }
DANCE_HD Mask equal(Bytes bytes, uint8_t byte) { return mask_of((Bytes)(bytes == byte)); }

template <class T>
DANCE_HD Bytes low_bytes(const Vector<T>* vectors) {
  const auto even_bytes = [](auto a, auto b) { return (Bytes)vuzp1q_u8((uint8x16_t)a, (uint8x16_t)b); };
  if constexpr (sizeof(T) == 1) return vectors[0];
  if constexpr (sizeof(T) == 2) return even_bytes(vectors[0], vectors[1]);
  if constexpr (sizeof(T) == 4) {
    return even_bytes(even_bytes(vectors[0], vectors[1]), even_bytes(vectors[2], vectors[3]));
  }
}

template <class T>
DANCE_HD Mask compare_unequal(const Vector<T>* a, const Vector<T>* b) {
  Vector<T> same[sizeof(T)];
  for (uint32_t i = 0; i < sizeof(T); ++i) same[i] = (Vector<T>)(a[i] == b[i]);
  return mask_of(~low_bytes<T>(same));
}

DANCE_HD Bytes clamped_differences(Bytes bytes, Bytes tops, Bytes limit) {
  return vminq_u8(vqsubq_u8(tops, bytes), limit);
}

// Copies byte i / 8 of the mask into byte i of a vector, and tests its bit i % 8 there.
DANCE_HD Bytes select(Mask mask, Bytes a, Bytes b) {
  const uint8x16_t spread = vqtbl1q_u8((uint8x16_t)vdupq_n_u16(mask), (uint8x16_t)Longs{0, 0x0101010101010101});
  return vbslq_u8(vtstq_u8(spread, (uint8x16_t)kBitWeights), a, b);
}

// Compresses eight bytes at a time, with the shuffle that a table gives for their byte of the mask.
DANCE_HD void compress(Bytes bytes, Mask mask, uint8_t* out) {
  vst1_u8(out, vqtbl1_u8(bytes, load<uint8x8_t>(kShuffles.compress + (mask & 255))));
  vst1_u8(out + count_ones(mask & 255), vqtbl1_u8(bytes, load<uint8x8_t>(kShuffles.compress + (mask >> 8)) + 8));
}

// A table gives the source indices for each byte of the mask; those of the second skip what the first has taken.
DANCE_HD Bytes expand(Mask mask, const uint8_t* source) {
  const uint8x8_t before = vcnt_u8(vdup_n_u8(static_cast<uint8_t>(mask)));
  return vqtbl1q_u8(vld1q_u8(source), vcombine_u8(load<uint8x8_t>(kShuffles.expand + (mask & 255)),
                                                  load<uint8x8_t>(kShuffles.expand + (mask >> 8)) + before));
}

DANCE_HD Longs multiply_pairs(Words words) { return vmull_u32(vmovn_u64((Longs)words), vshrn_n_u64((Longs)words, 32)); }

DANCE_HD Words widen(const uint16_t* source) { return vmovl_u16(load<uint16x4_t>(source)); }
DANCE_HD Words widen(const uint8_t* source) {
  return vmovl_u16(vget_low_u16(vmovl_u8(vcreate_u8(load<uint32_t>(source)))));
}

DANCE_HD Words gather(const uint32_t* table, Words indices) {
  return Words{table[indices[0]], table[indices[1]], table[indices[2]], table[indices[3]]};
}

// For each mask of four words: the bytes that emit writes, and those that refill reads. Only the two low bytes
// of a word are transferred. The index 255 is out of range, for which a table lookup gives zero.
struct WordShuffles {
  uint8_t out[16][8], in[16][16], nbytes[16];

  constexpr WordShuffles() : out(), in(), nbytes() {
    for (uint32_t mask = 0; mask < 16; ++mask) {
      for (uint8_t byte = 0; byte < 16; ++byte) {
        const bool is_transferred = byte % 4 < 2 && (mask >> byte / 4 & 1);
        in[mask][byte] = is_transferred ? nbytes[mask] : 255;
        if (is_transferred) out[mask][nbytes[mask]++] = byte;
      }
    }
  }
};
constexpr WordShuffles kWordShuffles;

// Renormalizes one rANS coder per lane before it takes a symbol. A state at or above its limit would overflow, so its
// low 16 bits are appended to `out`, in the order of the lanes.
DANCE_HD void emit(Words& states, Words limits, uint8_t*& out) {
  const Ints must_emit = states >= limits;
  const uint32_t mask = vaddvq_u32((Words)must_emit & Words{1, 2, 4, 8});  // one bit per lane
  vst1_u8(out, vqtbl1_u8((Bytes)states, vld1_u8(kWordShuffles.out[mask])));
  out += kWordShuffles.nbytes[mask];
  states = must_emit ? states >> 16 : states;
}

// Undoes emit while decoding, which reads the stream backwards: each state below 2^kStateBits gets 16 new low bits.
// In a damaged stream the cursor stops at `begin`.
DANCE_HD void refill(Words& states, const uint8_t*& cursor, const uint8_t* begin) {
  const Ints must_refill = (Ints)states < 1 << kStateBits;
  const uint32_t mask = vaddvq_u32((Words)must_refill & Words{1, 2, 4, 8});
  const long nbytes = kWordShuffles.nbytes[mask];
  cursor = cursor - begin < nbytes ? begin : cursor - nbytes;
  states = must_refill ? states << 16 | (Words)vqtbl1q_u8(vld1q_u8(cursor), vld1q_u8(kWordShuffles.in[mask])) : states;
}

// A true comparison is -1, so the sum of all comparisons is minus the count.
DANCE_HD uint32_t count_at_most(const uint16_t* values, uint32_t limit) {
  const auto compare_eight = [&](uint32_t i) {
    return vcleq_u16(vld1q_u16(values + i), vdupq_n_u16(static_cast<uint16_t>(limit)));
  };
  return -vaddvq_s16((int16x8_t)(compare_eight(0) + compare_eight(8) + compare_eight(16) + compare_eight(24)));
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
