// Splits float32 into the planes of plain.h, and merges them, with AVX2. GCC 12 widens or narrows each plane on its
// own, in three times as many instructions.
//
// Oracle: tests/reference/lossless.py. Test: tests/patches/test_payloads.py.
#pragma once

#include "cpu/prefetch.h"
#include "patches/scan.h"

namespace dance::patches {
namespace {

#if defined(DANCE_HAS_VECTORS) && !defined(__AVX512F__)
template <class T, bool kFloat>
constexpr bool has_plane_shuffles = sizeof(T) == 4 && kFloat;

// NOLINTBEGIN(portability-simd-intrinsics): plain.h has the portable form
// Both transpose 32 elements. The instructions work within halves of a vector, so vector k holds the elements from 4 k
// and from 16 + 4 k on.
inline void split_floats(const uint32_t* data, uint32_t n, Scratch::Plain& plain, const uint8_t* out) {
  const __m256i by_byte =
      _mm256_broadcastsi128_si256(_mm_setr_epi8(0, 4, 8, 12, 1, 5, 9, 13, 2, 6, 10, 14, 3, 7, 11, 15));
  for (size_t i = 0; i < n; i += 32) {
    cpu::prefetch_ahead(data + i, 32);
    // The three planes of the mantissa will most likely be copied to `out` as they are.
    __builtin_prefetch(out + 3 * i, /*rw=*/1, /*locality=*/2);
    __builtin_prefetch(out + 3 * i + 48, /*rw=*/1, /*locality=*/2);
    __m256i v[4];
    for (size_t k = 0; k < 4; ++k) {
      const __m256i floats = _mm256_set_m128i(load<__m128i>(data + i + 16 + 4 * k), load<__m128i>(data + i + 4 * k));
      const __m256i rotated = _mm256_slli_epi16(floats, 1) | _mm256_srli_epi16(floats, 15);
      v[k] = _mm256_shuffle_epi8(_mm256_blend_epi16(floats, rotated, 0xaa), by_byte);
    }
    const __m256i low[2] = {_mm256_unpacklo_epi32(v[0], v[1]), _mm256_unpacklo_epi32(v[2], v[3])};
    const __m256i high[2] = {_mm256_unpackhi_epi32(v[0], v[1]), _mm256_unpackhi_epi32(v[2], v[3])};
    store(plain.planes[0] + i, _mm256_unpacklo_epi64(low[0], low[1]));
    store(plain.planes[1] + i, _mm256_unpackhi_epi64(low[0], low[1]));
    store(plain.planes[2] + i, _mm256_unpacklo_epi64(high[0], high[1]));
    store(plain.planes[3] + i, _mm256_unpackhi_epi64(high[0], high[1]));
  }
}

// Merges the 64 elements from `start` on.
DANCE_HD void merge_floats(const uint8_t* const* planes, size_t start, uint32_t* data) {
  cpu::prefetch_ahead(data + start, 64);
  for (size_t p = 0; p < 4; ++p) cpu::prefetch_ahead(planes[p] + start, 64);
  const auto rotate = [](__m256i halves) { return _mm256_srli_epi16(halves, 1) | _mm256_slli_epi16(halves, 15); };
  for (size_t i = start; i < start + 64; i += 32) {
    __m256i v[4];
    for (size_t p = 0; p < 4; ++p) v[p] = load<__m256i>(planes[p] + i);
    const __m256i low[2] = {_mm256_unpacklo_epi8(v[0], v[1]), _mm256_unpackhi_epi8(v[0], v[1])};
    const __m256i high[2] = {rotate(_mm256_unpacklo_epi8(v[2], v[3])), rotate(_mm256_unpackhi_epi8(v[2], v[3]))};
    for (size_t k = 0; k < 2; ++k) {
      v[2 * k] = _mm256_unpacklo_epi16(low[k], high[k]);
      v[2 * k + 1] = _mm256_unpackhi_epi16(low[k], high[k]);
    }
    store(data + i, _mm256_permute2x128_si256(v[0], v[1], 0x20));
    store(data + i + 8, _mm256_permute2x128_si256(v[2], v[3], 0x20));
    store(data + i + 16, _mm256_permute2x128_si256(v[0], v[1], 0x31));
    store(data + i + 24, _mm256_permute2x128_si256(v[2], v[3], 0x31));
  }
}
// NOLINTEND(portability-simd-intrinsics)
#else
template <class T, bool kFloat>
constexpr bool has_plane_shuffles = false;

template <class T>
void split_floats(const T* data, uint32_t n, Scratch::Plain& plain, const uint8_t* out);
template <class T>
void merge_floats(const uint8_t* const* planes, size_t start, T* data);
#endif

}  // namespace
}  // namespace dance::patches
