// The operations of vectors.h with AVX-512 and its extensions for bytes.
#pragma once

#include <immintrin.h>

#include "patches/vector_types.h"

namespace dance::patches {
namespace {

// NOLINTBEGIN(portability-simd-intrinsics,portability-no-assembler): vectors_portable.h is the portable form
// pdep moves bit n to the place of the one that has n ones below it.
DANCE_HD uint32_t nth_one(uint64_t bits, uint32_t n) { return _tzcnt_u64(_pdep_u64(uint64_t{1} << n, bits)); }

DANCE_HD uint32_t count_before(const Longs* vectors, const uint64_t*, uint32_t count, uint16_t* out) {
  // Counts the ones of the sixteen words, and collects the counts from the 16-bit lanes 0, 4, 8, ... of both vectors.
  const __m512i every_fourth = (__m512i)(Longs{0, 1, 2, 3} * 0x0010001000100010 + 0x000c000800040000);
  const __m512i packed_counts = _mm512_permutex2var_epi16(_mm512_popcnt_epi64((__m512i)vectors[0]), every_fourth,
                                                          _mm512_popcnt_epi64((__m512i)vectors[1]));
  const __m256i ones = load<__m256i>(&packed_counts);
  // Takes the prefix sums within each 128-bit half, and then adds the total of the low half (lane 7) to the high half.
  __m256i sums = _mm256_add_epi16(ones, _mm256_slli_si256(ones, 2));
  sums = _mm256_add_epi16(sums, _mm256_slli_si256(sums, 4));
  sums = _mm256_add_epi16(sums, _mm256_slli_si256(sums, 8));
  sums = _mm256_mask_add_epi16(sums, 0xff00, sums, _mm256_permutexvar_epi16(_mm256_set1_epi16(7), sums));
  store(out, _mm256_add_epi16(_mm256_sub_epi16(sums, ones), _mm256_set1_epi16(static_cast<short>(count))));
  return count + _mm256_extract_epi16(sums, 15);
}

DANCE_HD Mask extract_bit(Bytes bytes, uint32_t b) {
  return _mm512_test_epi8_mask((__m512i)bytes, _mm512_set1_epi8(static_cast<char>(1 << b)));
}
DANCE_HD Mask equal(Bytes bytes, uint8_t byte) {
  return _mm512_cmpeq_epi8_mask((__m512i)bytes, _mm512_set1_epi8(static_cast<char>(byte)));
}

template <class T>
DANCE_HD Mask compare_unequal(const Vector<T>* a, const Vector<T>* b) {
  if constexpr (sizeof(T) == 1) return _mm512_cmpneq_epi8_mask((__m512i)a[0], (__m512i)b[0]);
  // The mask of 32 elements, which fill one vector of 16-bit elements or two of 32-bit ones.
  const auto half = [&](int i) -> __mmask32 {
    if constexpr (sizeof(T) == 2) return _mm512_cmpneq_epi16_mask((__m512i)a[i], (__m512i)b[i]);
    return _mm512_kunpackw(_mm512_cmpneq_epi32_mask((__m512i)a[2 * i + 1], (__m512i)b[2 * i + 1]),
                           _mm512_cmpneq_epi32_mask((__m512i)a[2 * i], (__m512i)b[2 * i]));
  };
  return _mm512_kunpackd(half(1), half(0));
}

// Returns the bytes 0, 1, ..., 63.
DANCE_HD Bytes make_byte_indices() {
  return (Bytes)(Longs{0, 1, 2, 3, 4, 5, 6, 7} * 0x0808080808080808 + 0x0706050403020100);
}

template <class T>
DANCE_HD Bytes low_bytes(const Vector<T>* vectors) {
  const auto even_bytes = [](auto a, auto b) {
    return _mm512_permutex2var_epi8((__m512i)a, (__m512i)(make_byte_indices() + make_byte_indices()), (__m512i)b);
  };
  if constexpr (sizeof(T) == 1) return vectors[0];
  if constexpr (sizeof(T) == 2) return (Bytes)even_bytes(vectors[0], vectors[1]);
  if constexpr (sizeof(T) == 4) {
    return (Bytes)even_bytes(even_bytes(vectors[0], vectors[1]), even_bytes(vectors[2], vectors[3]));
  }
}

DANCE_HD Bytes clamped_differences(Bytes bytes, Bytes tops, Bytes limit) {
  return (Bytes)_mm512_min_epu8(_mm512_subs_epu8((__m512i)tops, (__m512i)bytes), (__m512i)limit);
}

DANCE_HD Bytes select(Mask mask, Bytes a, Bytes b) {
  return (Bytes)_mm512_mask_blend_epi8(mask, (__m512i)b, (__m512i)a);
}

// Compresses in a register, because Zen 4 takes over a hundred cycles to compress into memory.
DANCE_HD void compress(Bytes bytes, Mask mask, uint8_t* out) {
  store(out, _mm512_mask_compress_epi8((__m512i)bytes, mask, (__m512i)bytes));
}
DANCE_HD Bytes expand(Mask mask, const uint8_t* source) {
  __m512i bytes = load<__m512i>(source);
  asm("" : "+v"(bytes));  // keeps the compiler from merging the load into the expansion
  return (Bytes)_mm512_mask_expand_epi8(bytes, mask, bytes);
}

DANCE_HD Longs multiply_pairs(Words words) {
  return (Longs)_mm512_maskz_mul_epu32(0xff, (__m512i)words, (__m512i)((Longs)words >> 32));
}

DANCE_HD Words widen(const uint8_t* source) { return (Words)_mm512_maskz_cvtepu8_epi32(0xffff, load<__m128i>(source)); }
DANCE_HD Words widen(const uint16_t* source) {
  return (Words)_mm512_maskz_cvtepu16_epi32(0xffff, load<__m256i>(source));
}

DANCE_HD Words gather(const uint32_t* table, Words indices) {
  __mmask16 all_lanes = 0xffff;
  // Hides the constant mask. GCC would otherwise omit the zeros, and the gather would wait for its register's last
  // value.
  asm("" : "+k"(all_lanes));
  return (Words)_mm512_mask_i32gather_epi32(_mm512_setzero_si512(), all_lanes, (__m512i)indices, table, 4);
}

// Renormalizes one rANS coder per lane before it takes a symbol. A state at or above its limit would overflow, so its
// low 16 bits are appended to `out`, in the order of the lanes.
DANCE_HD void emit(Words& states, Words limits, uint8_t*& out) {
  const __m512i x = (__m512i)states;
  const __mmask16 mask = _mm512_cmpge_epu32_mask(x, (__m512i)limits);
  store(out, _mm512_maskz_cvtepi32_epi16(0xffff, _mm512_mask_compress_epi32(x, mask, x)));
  out += 2 * count_ones(mask);
  states = (Words)_mm512_mask_srli_epi32(x, mask, x, 16);
}

// With reversed lanes the words can be loaded before it is known how many are needed.
DANCE_HD Words for_refill(Words words) {
  const Words reversed = {15, 14, 13, 12, 11, 10, 9, 8, 7, 6, 5, 4, 3, 2, 1, 0};
  return (Words)_mm512_maskz_permutexvar_epi32(0xffff, (__m512i)reversed, (__m512i)words);
}

// Undoes emit while decoding, which reads the stream backwards: each state below 2^kStateBits gets 16 new low bits.
// In a damaged stream the cursor stops at `begin`.
DANCE_HD void refill(Words& states, const uint8_t*& cursor, const uint8_t* begin) {
  const __m512i words = (__m512i)for_refill(widen(reinterpret_cast<const uint16_t*>(cursor) - kWords));
  const __mmask16 mask = _mm512_cmplt_epu32_mask((__m512i)states, _mm512_set1_epi32(1 << kStateBits));
  const long nbytes = 2 * count_ones(mask);
  cursor = cursor - begin < nbytes ? begin : cursor - nbytes;
  states = (Words)_mm512_mask_or_epi32((__m512i)states, mask, (__m512i)(states << 16),
                                       _mm512_mask_expand_epi32(words, mask, words));
}

DANCE_HD uint32_t count_at_most(const uint16_t* values, uint32_t limit) {
  return count_ones(_mm512_cmple_epu16_mask(load<__m512i>(values), _mm512_set1_epi16(static_cast<short>(limit))));
}

// Compresses the indices 0 to 63 by `bits`, and widens them to 16 bits. It writes 16 positions, or all 64 if there are
// more.
DANCE_HD void append_ones(uint64_t bits, uint32_t base, uint16_t* out) {
  const __m512i byte_indices = (__m512i)make_byte_indices();
  const __m512i positions = _mm512_mask_compress_epi8(byte_indices, bits, byte_indices);
  const short first = static_cast<short>(base);
  store(out, _mm256_add_epi16(_mm256_cvtepu8_epi16(load<__m128i>(&positions)), _mm256_set1_epi16(first)));
  if (count_ones(bits) <= 16) return;
  for (int half = 0; half < 2; ++half) {
    const __m256i half_positions = load<__m256i>(reinterpret_cast<const char*>(&positions) + 32 * half);
    store(out + 32 * half, _mm512_add_epi16(_mm512_cvtepu8_epi16(half_positions), _mm512_set1_epi16(first)));
  }
}

// NOLINTEND(portability-simd-intrinsics,portability-no-assembler)

}  // namespace
}  // namespace dance::patches
