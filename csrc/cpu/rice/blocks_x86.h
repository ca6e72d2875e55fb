// The functions of blocks.h for AVX2 and AVX-512. Included only by that file.
//
// Packing and unpacking work within each 128 bits. So two vectors of floats become one of codes in which their groups
// alternate, and four become one of bytes whose order one permutation repairs.
#pragma once

// NOLINTBEGIN(portability-simd-intrinsics)
namespace dance::rice {
namespace {

#if defined(__AVX512F__)
#define DANCE_X86(name) _mm512_##name
using Vector = __m512i;

DANCE_INLINE U8s order_packed(Vector packed) {
  return (U8s)_mm512_permutexvar_epi32(_mm512_setr_epi32(0, 4, 8, 12, 1, 5, 9, 13, 2, 6, 10, 14, 3, 7, 11, 15), packed);
}
DANCE_INLINE Vector prepare_unpacking(U8s bytes) { return (Vector)order_packed((Vector)bytes); }
DANCE_INLINE U32s load_widened(const uint16_t* source) { return (U32s)_mm512_cvtepu16_epi32(load<__m256i>(source)); }
DANCE_INLINE __m256i fold_to_256(Vector sums) {
  return _mm256_add_epi32(_mm512_castsi512_si256(sums), _mm512_extracti64x4_epi64(sums, 1));
}

// In each stage a word takes half of its bits from its partner, rotated.
DANCE_INLINE Bytes transpose(const Bytes& bytes) {
  auto words = (U64s)bytes.of[0];
  const U64s places = {0, 1, 2, 3, 4, 5, 6, 7};
  for (uint32_t stage = 0; stage < 3; ++stage) {
    const uint64_t distance = 1u << stage;
    const auto is_high = (U64s)((places & distance) != 0);
    const U64s kept = is_high ^ kStageMasks[stage];
    const Vector partners = _mm512_permutexvar_epi64((Vector)(places ^ distance), (Vector)words);
    const auto rotated = (U64s)_mm512_rolv_epi64(partners, (Vector)(((distance ^ is_high) - is_high) & 63));
    words = ((words ^ rotated) & kept) ^ rotated;
  }
  return {{(U8s)words}};
}

DANCE_INLINE uint32_t find_groups(const Bytes& bytes) {
  return _mm512_test_epi32_mask((Vector)bytes.of[0], (Vector)bytes.of[0]);
}

DANCE_INLINE void store_groups(const Bytes& bytes, uint32_t mask, uint8_t* target) {
  const auto groups = (Vector)bytes.of[0];
  store(target, _mm512_mask_compress_epi32(groups, static_cast<__mmask16>(mask), groups));
}

DANCE_INLINE Bytes load_groups(const uint8_t* source, uint32_t mask) {
  return {{(U8s)_mm512_mask_expand_epi32(_mm512_set1_epi8(1), static_cast<__mmask16>(mask), load<Vector>(source))}};
}
#else
#define DANCE_X86(name) _mm256_##name
using Vector = __m256i;

DANCE_INLINE U8s order_packed(Vector packed) {
  return (U8s)_mm256_permutevar8x32_epi32(packed, _mm256_setr_epi32(0, 4, 1, 5, 2, 6, 3, 7));
}
DANCE_INLINE Vector prepare_unpacking(U8s bytes) {
  return _mm256_permutevar8x32_epi32((Vector)bytes, _mm256_setr_epi32(0, 2, 4, 6, 1, 3, 5, 7));
}
DANCE_INLINE U32s load_widened(const uint16_t* source) { return (U32s)_mm256_cvtepu16_epi32(load<__m128i>(source)); }
DANCE_INLINE __m256i fold_to_256(Vector sums) { return sums; }

// The comments give the words of 8 bytes that a vector holds.
DANCE_INLINE Bytes transpose(const Bytes& bytes) {
  auto a = (U64s)bytes.of[0];  // 0 1 2 3
  auto b = (U64s)bytes.of[1];  // 4 5 6 7
  swap_bits(a, b, 4, kStageMasks[2]);
  auto c = (U64s)_mm256_unpacklo_epi64((Vector)a, (Vector)b);  // 0 4 2 6
  auto d = (U64s)_mm256_unpackhi_epi64((Vector)a, (Vector)b);  // 1 5 3 7
  swap_bits(c, d, 1, kStageMasks[0]);
  a = (U64s)_mm256_permute2x128_si256((Vector)c, (Vector)d, 0x20);  // 0 4 1 5
  b = (U64s)_mm256_permute2x128_si256((Vector)c, (Vector)d, 0x31);  // 2 6 3 7
  swap_bits(a, b, 2, kStageMasks[1]);
  const Vector even = _mm256_permute2x128_si256((Vector)a, (Vector)b, 0x20);  // 0 4 2 6
  const Vector odd = _mm256_permute2x128_si256((Vector)a, (Vector)b, 0x31);   // 1 5 3 7
  return {{(U8s)_mm256_unpacklo_epi64(even, odd), (U8s)_mm256_unpackhi_epi64(even, odd)}};
}

DANCE_INLINE uint32_t find_groups(const Bytes& bytes) {
  const auto find_zeros = [](U8s groups) { return _mm256_movemask_ps((__m256)((U32s)groups == 0)); };
  return static_cast<uint32_t>(find_zeros(bytes.of[0]) | find_zeros(bytes.of[1]) << 8) ^ kAllGroups;
}

DANCE_INLINE void store_groups(const Bytes& bytes, uint32_t mask, uint8_t* target) {
  const auto compact = [](U8s groups, uint32_t eight) {
    return _mm256_permutevar8x32_epi32((Vector)groups, _mm256_cvtepu8_epi32(load_eight(kShuffles.compact[0][eight])));
  };
  store(target, compact(bytes.of[0], mask & 0xff));
  store(target + kGroup * count_ones(mask & 0xff), compact(bytes.of[1], mask >> 8));
}

DANCE_INLINE Bytes load_groups(const uint8_t* source, uint32_t mask) {
  const auto spread = [](const uint8_t* groups, uint32_t eight) {
    const Vector places = _mm256_cvtepi8_epi32(load_eight(kShuffles.spread[eight]));
    const Vector moved = _mm256_permutevar8x32_epi32(load<Vector>(groups), places);
    return (U8s)_mm256_blendv_ps((__m256)moved, (__m256)_mm256_set1_epi8(1), (__m256)places);
  };
  return {{spread(source, mask & 0xff), spread(source + kGroup * count_ones(mask & 0xff), mask >> 8)}};
}
#endif

DANCE_INLINE uint32_t place_of(uint32_t i) {
  const uint32_t in_pair = i % (2 * kFloatsPerVector);
  return i - in_pair + in_pair % kFloatsPerVector / kGroup * 2 * kGroup + in_pair / kFloatsPerVector * kGroup +
         i % kGroup;
}

DANCE_INLINE Bytes narrow(const Codes& codes) {
  Bytes bytes;
  for (uint32_t v = 0; v < kVectorsPerBlock; ++v) {
    bytes.of[v] = order_packed(DANCE_X86(packus_epi16)((Vector)codes.of[2 * v], (Vector)codes.of[2 * v + 1]));
  }
  return bytes;
}

DANCE_INLINE Codes widen(const Bytes& low, const Bytes& high) {
  Codes codes;
  for (uint32_t v = 0; v < kVectorsPerBlock; ++v) {
    const Vector lows = prepare_unpacking(low.of[v]);
    const Vector highs = prepare_unpacking(high.of[v]);
    codes.of[2 * v] = (U16s)DANCE_X86(unpacklo_epi8)(lows, highs);
    codes.of[2 * v + 1] = (U16s)DANCE_X86(unpackhi_epi8)(lows, highs);
  }
  return codes;
}

DANCE_INLINE uint32_t sum_lanes(U32s lanes) {
  const __m256i folded = fold_to_256((Vector)lanes);
  __m128i sums = _mm_add_epi32(_mm256_castsi256_si128(folded), _mm256_extracti128_si256(folded, 1));
  sums = _mm_add_epi32(sums, _mm_unpackhi_epi64(sums, sums));
  sums = _mm_add_epi32(sums, _mm_srli_epi64(sums, 32));
  return static_cast<uint32_t>(_mm_cvtsi128_si32(sums));
}

// The instruction adds signed pairs, so each code is lowered by 2^15 first.
DANCE_INLINE uint32_t sum_codes(const Codes& codes) {
  U32s sums = {};
  for (const U16s vector : codes.of)
    sums += (U32s)DANCE_X86(madd_epi16)((Vector)(vector ^ 0x8000), (Vector)(U16s{} + 1));
  return sum_lanes(sums) + kBlock * 0x8000;
}

// The steps are those of codecs/rice.h, in 16 bits where they can be.
template <bool stochastic, bool sums_errors>
class Rounder {
 public:
  explicit Rounder(Grid grid) : inverse_(grid.inverse), centre_(static_cast<uint32_t>(grid.centre)) {}

  DANCE_INLINE Codes round(const float* values, const uint16_t* noise) {
    Codes codes;
#pragma GCC unroll 4
    for (uint32_t v = 0; v < 2 * kVectorsPerBlock; ++v)
      codes.of[v] = round_pair(values, noise, 2 * kFloatsPerVector * v);
    return codes;
  }

  uint32_t squared_errors() const { return sum_lanes(squared_errors_); }

 private:
  // Returns the offsets of the elements from i on, less the centre.
  DANCE_INLINE U32s load_offsets(const uint16_t* noise, uint32_t i) const {
    if (!stochastic) return kHalfStep - (centre_ << 16) + U32s{};
    const U32s offsets = load_widened(noise + i % (kBlock / 2)) - (centre_ << 16);
    if (i < kBlock / 2) return offsets;
    U32s swap = {};
    for (uint32_t lane = 0; lane < kFloatsPerVector; ++lane) swap[lane] = 0x03020001u + lane % 4 * 0x04040404u;
    return (U32s)DANCE_X86(shuffle_epi8)((Vector)offsets, (Vector)swap);
  }

  // Returns the packed codes of two vectors of values, from element i on.
  DANCE_INLINE U16s round_pair(const float* values, const uint16_t* noise, uint32_t i) {
    U32s fixed[2];
    I32s distances[2];
#pragma GCC unroll 2
    for (uint32_t v = 0; v < 2; ++v, i += kFloatsPerVector) {
      fixed[v] = (U32s) __builtin_convertvector(load<F32s>(values + i) * inverse_, I32s);
      distances[v] = (I32s)(fixed[v] + load_offsets(noise, i)) >> 16;
    }
    const U16s fractions = join_low_halves(fixed[0], fixed[1]);
    const auto left = stochastic ? (Vector)(fractions >> 6) : (Vector)((I16s)fractions >> 6);
    const auto right = stochastic ? (Vector)(1024 - (U16s)left) : left;
    if (sums_errors) squared_errors_ += (U32s)DANCE_X86(madd_epi16)(left, right);
    const auto packed = (I16s)DANCE_X86(packs_epi32)((Vector)distances[0], (Vector)distances[1]);
    return ((U16s)packed + (U16s)packed) ^ (U16s)(packed < 0);
  }

  static DANCE_INLINE U16s join_low_halves(U32s a, U32s b) {
#if defined(__AVX512F__)
    return (U16s)((a & 0xffff) | b << 16);
#else
    return (U16s)_mm256_blend_epi16((Vector)a, (Vector)(b << 16), 0xaa);
#endif
  }

  float inverse_;
  uint32_t centre_;
  U32s squared_errors_ = {};
};

// A multiple is unpacked into the high half of its lane, and the step makes up for that.
DANCE_INLINE void decode_block(const Codes& codes, int32_t centre, float step, float* values) {
  const float unit = step * 0x1p-16f;
  for (const U16s pair : codes.of) {
    const auto multiples = (Vector)((pair >> 1 ^ -(pair & 1)) + static_cast<uint16_t>(centre));
    store(values, __builtin_convertvector((I32s)DANCE_X86(unpacklo_epi16)(Vector{}, multiples), F32s) * unit);
    values += kFloatsPerVector;
    store(values, __builtin_convertvector((I32s)DANCE_X86(unpackhi_epi16)(Vector{}, multiples), F32s) * unit);
    values += kFloatsPerVector;
  }
}

}  // namespace
}  // namespace dance::rice
// NOLINTEND(portability-simd-intrinsics)
