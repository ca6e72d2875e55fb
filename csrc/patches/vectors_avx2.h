// The operations of vectors.h with AVX2.
#pragma once

#include <immintrin.h>

#include "patches/vector_types.h"

namespace dance::patches {
namespace {

// NOLINTBEGIN(portability-simd-intrinsics,portability-no-assembler): vectors_portable.h is the portable form
// pdep moves bit n to the place of the one that has n ones below it.
DANCE_HD uint32_t nth_one(uint64_t bits, uint32_t n) { return _tzcnt_u64(_pdep_u64(uint64_t{1} << n, bits)); }

DANCE_HD Words for_refill(Words words) { return words; }

// Counts the ones of each nibble with a table, and takes the prefix sums of sixteen counts in one vector.
DANCE_HD uint32_t count_before(const Longs* vectors, const uint64_t*, uint32_t count, uint16_t* out) {
  const auto nibble_ones =
      (__m256i)Longs{0x0302020102010100, 0x0403030203020201, 0x0302020102010100, 0x0403030203020201};
  const auto ones_of = [&](Longs words) {
    const __m256i low = _mm256_shuffle_epi8(nibble_ones, (__m256i)((Bytes)words & 15));
    const __m256i high = _mm256_shuffle_epi8(nibble_ones, (__m256i)((Bytes)(words >> 4) & 15));
    return _mm256_sad_epu8(_mm256_add_epi8(low, high), __m256i{});
  };
  // Packs the counts to 16 bits. Packing works within 128-bit halves, so a permutation restores their order.
  const __m256i interleaved = _mm256_packus_epi32(_mm256_packus_epi32(ones_of(vectors[0]), ones_of(vectors[1])),
                                                  _mm256_packus_epi32(ones_of(vectors[2]), ones_of(vectors[3])));
  const __m256i ones = _mm256_permutevar8x32_epi32(interleaved, _mm256_setr_epi32(0, 4, 1, 5, 2, 6, 3, 7));
  // Takes the prefix sums within each half, and then adds the total of the low half (its bytes 14 and 15) to the high
  // half.
  __m256i sums = _mm256_add_epi16(ones, _mm256_slli_si256(ones, 2));
  sums = _mm256_add_epi16(sums, _mm256_slli_si256(sums, 4));
  sums = _mm256_add_epi16(sums, _mm256_slli_si256(sums, 8));
  const __m256i half_totals = _mm256_shuffle_epi8(sums, _mm256_set1_epi16(0x0f0e));
  sums = _mm256_add_epi16(sums, _mm256_permute2x128_si256(half_totals, half_totals, 0x08));
  store(out, _mm256_add_epi16(_mm256_sub_epi16(sums, ones), _mm256_set1_epi16(static_cast<short>(count))));
  return count + _mm256_extract_epi16(sums, 15);
}

DANCE_HD __m128i load_eight(const void* source) { return _mm_cvtsi64_si128(load<long long>(source)); }

DANCE_HD Mask extract_bit(Bytes bytes, uint32_t b) { return _mm256_movemask_epi8((__m256i)((Words)bytes << (7 - b))); }
DANCE_HD Mask equal(Bytes bytes, uint8_t byte) { return _mm256_movemask_epi8((__m256i)(bytes == byte)); }

// The elements must lie in [-128, 127] if kSigned is set, and otherwise in [0, 255], because packing saturates.
// It also works within 128-bit halves, so a permutation restores the order of the elements.
template <class T, bool kSigned = false>
DANCE_HD Bytes low_bytes(const Vector<T>* vectors) {
  const auto pack = [](auto a, auto b) {
    return kSigned ? _mm256_packs_epi16((__m256i)a, (__m256i)b) : _mm256_packus_epi16((__m256i)a, (__m256i)b);
  };
  if constexpr (sizeof(T) == 1) return vectors[0];
  if constexpr (sizeof(T) == 2) return (Bytes)_mm256_permute4x64_epi64(pack(vectors[0], vectors[1]), 0xd8);
  if constexpr (sizeof(T) == 4) {
    const __m256i bytes = pack(_mm256_packs_epi32((__m256i)vectors[0], (__m256i)vectors[1]),
                               _mm256_packs_epi32((__m256i)vectors[2], (__m256i)vectors[3]));
    return (Bytes)_mm256_permutevar8x32_epi32(bytes, _mm256_setr_epi32(0, 4, 1, 5, 2, 6, 3, 7));
  }
}

template <class T>
DANCE_HD Mask compare_unequal(const Vector<T>* a, const Vector<T>* b) {
  Vector<T> same[sizeof(T)];
  for (uint32_t i = 0; i < sizeof(T); ++i) same[i] = (Vector<T>)(a[i] == b[i]);
  return ~extract_bit(low_bytes<T, /*kSigned=*/true>(same), 7);
}

DANCE_HD Bytes clamped_differences(Bytes bytes, Bytes tops, Bytes limit) {
  return (Bytes)_mm256_min_epu8(_mm256_subs_epu8((__m256i)tops, (__m256i)bytes), (__m256i)limit);
}

// Copies byte i / 8 of the mask into byte i of a vector, and tests its bit i % 8 there.
DANCE_HD Bytes select(Mask mask, Bytes a, Bytes b) {
  const Longs byte_indices = Longs{0, 1, 2, 3} * 0x0101010101010101;
  const Longs bit_weights = Longs{} + 0x8040201008040201;
  const Bytes spread = (Bytes)_mm256_shuffle_epi8(_mm256_set1_epi32(static_cast<int>(mask)), (__m256i)byte_indices);
  return (spread & (Bytes)bit_weights) == 0 ? b : a;
}

// Compresses eight bytes at a time, with the shuffle that a table gives for their byte of the mask.
DANCE_HD void compress(Bytes bytes, Mask mask, uint8_t* out) {
  const __m128i low = _mm256_castsi256_si128((__m256i)bytes);
  const __m128i high = _mm256_extracti128_si256((__m256i)bytes, 1);
  const __m128i parts[4] = {low, _mm_srli_si128(low, 8), high, _mm_srli_si128(high, 8)};
  for (const __m128i& part : parts) {
    _mm_storel_epi64(reinterpret_cast<__m128i*>(out),
                     _mm_shuffle_epi8(part, load_eight(kShuffles.compress + (mask & 255))));
    out += count_ones(mask & 255);
    mask >>= 8;
  }
}

// Each eight bytes load their own part of the source, and a table gives the indices for their byte of the mask. Vectors
// are put together from broadcasts, which need no shuffle.
DANCE_HD Bytes expand(Mask mask, const uint8_t* source) {
  __m256i bytes[4], places[4];
  for (uint32_t part = 0; part < 4; ++part) {
    const uint32_t eight = mask >> 8 * part & 255;
    bytes[part] = _mm256_broadcastq_epi64(load_eight(source));
    places[part] = _mm256_broadcastq_epi64(load_eight(kShuffles.expand + eight));
    source += count_ones(eight);
  }
  const auto join = [](const __m256i* parts) {
    const __m256i low = _mm256_blend_epi32(parts[0], parts[1], 0x0c);
    return _mm256_blend_epi32(low, _mm256_blend_epi32(parts[2], parts[3], 0xc0), 0xf0);
  };
  const auto second_eights = (__m256i)(Longs{0, 1, 0, 1} * 0x0808080808080808);
  return (Bytes)_mm256_shuffle_epi8(join(bytes), join(places) | second_eights);
}

DANCE_HD Longs multiply_pairs(Words words) {
  return (Longs)_mm256_mul_epu32((__m256i)words, (__m256i)((Longs)words >> 32));
}

DANCE_HD Words widen(const uint8_t* source) { return (Words)_mm256_cvtepu8_epi32(load_eight(source)); }
DANCE_HD Words widen(const uint16_t* source) { return (Words)_mm256_cvtepu16_epi32(load<__m128i>(source)); }

DANCE_HD Words gather(const uint32_t* table, Words indices) {
  __m256i all_lanes = _mm256_set1_epi32(-1);
  // Hides the constant mask. GCC would otherwise omit the zeros, and the gather would wait for its register's last
  // value.
  asm("" : "+x"(all_lanes));
  return (Words)_mm256_mask_i32gather_epi32(__m256i{}, reinterpret_cast<const int*>(table), (__m256i)indices, all_lanes,
                                            4);
}

// Lane i of the result is the lane of `words` that byte i of `permutation` names.
DANCE_HD Words permute(Words words, const uint64_t& permutation) {
  return (Words)_mm256_permutevar8x32_epi32((__m256i)words,
                                            (__m256i)widen(reinterpret_cast<const uint8_t*>(&permutation)));
}

// Renormalizes one rANS coder per lane before it takes a symbol. A state at or above its limit would overflow, so its
// low 16 bits are appended to `out`, in the order of the lanes.
DANCE_HD void emit(Words& states, Words limits, uint8_t*& out) {
  const Ints must_emit = (Ints)states > (Ints)(limits - 1);  // AVX2 compares signed words, and a limit may be 2^31
  const uint32_t mask = _mm256_movemask_ps((__m256)must_emit);
  // Moves the emitting lanes to the front, and packs their halves. What is stored behind them is overwritten later.
  const __m256i low = (__m256i)permute(states & 0xffff, kShuffles.compress[mask]);
  store(out, _mm_packus_epi32(_mm256_castsi256_si128(low), _mm256_extracti128_si256(low, 1)));
  out += 2 * count_ones(mask);
  states >>= (Words)must_emit & 16;
}

// Undoes emit while decoding, which reads the stream backwards: each state below 2^kStateBits gets 16 new low bits.
// In a damaged stream the cursor stops at `begin`.
DANCE_HD void refill(Words& states, const uint8_t*& cursor, const uint8_t* begin) {
  const Ints must_refill = (Ints)states < 1 << kStateBits;
  const uint32_t mask = _mm256_movemask_ps((__m256)must_refill);
  const long nbytes = 2 * count_ones(mask);
  cursor = cursor - begin < nbytes ? begin : cursor - nbytes;
  states = must_refill
               ? states << 16 | permute(widen(reinterpret_cast<const uint16_t*>(cursor)), kShuffles.expand[mask])
               : states;
}

// A saturating subtraction leaves zero exactly where a value is at most the limit.
DANCE_HD uint32_t count_at_most(const uint16_t* values, uint32_t limit) {
  const __m256i limits = _mm256_set1_epi16(static_cast<short>(limit));
  const __m256i above = _mm256_packs_epi16(_mm256_subs_epu16(load<__m256i>(values), limits),
                                           _mm256_subs_epu16(load<__m256i>(values + 16), limits));
  return count_ones(equal((Bytes)above, 0));
}

// Writes four positions at a time even if there are fewer, because a branch for each would be mispredicted.
DANCE_HD void append_ones(uint64_t bits, uint32_t base, uint16_t* out) {
  do {
    for (int i = 0; i < 4; ++i, bits = _blsr_u64(bits)) {
      // Without volatile, GCC merges the four stores into one, with three times as many instructions.
      *static_cast<volatile uint16_t*>(out++) = static_cast<uint16_t>(base + _tzcnt_u64(bits));
    }
  } while (bits != 0);
}

// NOLINTEND(portability-simd-intrinsics,portability-no-assembler)

}  // namespace
}  // namespace dance::patches
