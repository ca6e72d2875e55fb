// Encodes blocks of fp8, mxfp8 and mxfp4 with AVX2. It gives the bits of MiniFloat::round in half of the instructions,
// because exponents are shifted and signs are added after the codes have been narrowed.
//
// Oracle: tests/reference/fp8.py, tests/reference/mx.py. Test: tests/codecs/test_bits.py.
#pragma once

#include "cpu/encode_vectors.h"

namespace dance::cpu {
namespace {

// AVX-512 keeps the plain loops, whose vectors are twice as wide.
#if defined(DANCE_HAS_VECTORS) && defined(__FMA__) && !defined(__AVX512F__)
template <class Codec>
constexpr bool encodes_minifloats = has_minifloats<Codec>;

// NOLINTBEGIN(portability-simd-intrinsics): narrowing has no portable form
// Encodes kFixedSize finite elements, and updates their state.
template <class Codec, Operation op, uint32_t kFixedSize>
inline __attribute__((always_inline)) void encode_minifloats(typename Codec::Coder coder, const float* x, float* state,
                                                             uint8_t* codes) {
  using Format = typename Codec::Minifloat;
  // The high half of a float32 has 7 bits of mantissa, of which this many are dropped.
  constexpr int kSpareBits = Format::kDropped - 16;
  const __m256 unit = _mm256_set1_ps(1 << Format::kDropped);
  const uint32_t sign_mask = coder.mask & ~kMagnitudeMask;
#pragma GCC unroll 2
  for (uint32_t i = 0; i < kFixedSize; i += kStepFloats) {
    FloatsBits signs[kStepVectors];
    __m256i joined[kStepVectors];
#pragma GCC unroll 4
    for (uint32_t k = 0; k < kStepVectors; ++k) {
      const uint32_t offset = i + k * kFloats;
      const Floats old_state = op == Operation::encode ? Floats{} : load_floats(state + offset);
      const Floats v = combine<op>(load_floats(x + offset), old_state);
      signs[k] = float_bits(v);
      auto size = (__m256i)magnitude(v * coder.inverse);
      // Only a scale that is a power of two can leave a value beyond the largest code.
      if (sizeof coder.scale == 1) size = _mm256_min_epi32(size, _mm256_set1_epi32(Format::kLargestBits));
      const auto power =
          (__m256)_mm256_max_epi32(size & _mm256_set1_epi32(kInfinityBits), _mm256_set1_epi32(Format::kNormal));
      // The product is exact. The sum has the exponent in its high half, and the rounded mantissa in its low half.
      const __m256 sum = _mm256_fmadd_ps(power, unit, (__m256)size);
      joined[k] = _mm256_madd_epi16((__m256i)sum, _mm256_set1_epi32(1 << 16 | 1 << kSpareBits));
      if constexpr (op != Operation::encode) {
        const Floats decoded_size = (Floats)_mm256_fnmadd_ps(power, unit, sum) * scale_value(coder.scale);
        const Floats new_state =
            next_state<op>(old_state, v, bits_float(float_bits(decoded_size) | (signs[k] & sign_mask)));
        std::memcpy(state + offset, &new_state, sizeof new_state);
      }
    }
    const auto narrow_pair = [](__m256i first, __m256i second) {
      const __m256i biased = _mm256_srli_epi16(_mm256_packs_epi32(first, second), kSpareBits);
      return _mm256_sub_epi16(biased, _mm256_set1_epi16(Format::kMagic >> Format::kDropped));
    };
    const __m256i sizes = _mm256_packus_epi16(narrow_pair(joined[0], joined[1]), narrow_pair(joined[2], joined[3]));
    // Narrowing saturates, and so keeps the sign of each float.
    const __m256i sign_bits = _mm256_srli_epi16(narrow(signs), 8 - Codec::bits) & _mm256_set1_epi8(char(Format::kSign));
    const __m256i bytes = (sizes | sign_bits) & _mm256_set1_epi32(static_cast<int>(coder.mask));
    if constexpr (Codec::bits == 8) {
      store_bytes(bytes, codes + i);
    } else {
      // Byte 4 k + w of the halves holds elements 8 k + w and 8 k + 4 + w, which make byte k of word w.
      const __m128i pairs = _mm256_castsi256_si128(bytes) | _mm_slli_epi16(_mm256_extracti128_si256(bytes, 1), 4);
      const __m128i order = _mm_setr_epi8(0, 4, 8, 12, 1, 5, 9, 13, 2, 6, 10, 14, 3, 7, 11, 15);
      _mm_storeu_si128(reinterpret_cast<__m128i*>(codes + i / 2), _mm_shuffle_epi8(pairs, order));
    }
  }
}
// NOLINTEND(portability-simd-intrinsics)
#else
template <class Codec>
constexpr bool encodes_minifloats = false;

template <class Codec, Operation op, uint32_t kFixedSize>
void encode_minifloats(typename Codec::Coder coder, const float* x, float* state, uint8_t* codes);
#endif

}  // namespace
}  // namespace dance::cpu
