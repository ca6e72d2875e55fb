// Moves the bytes of codes: into planes, groups and the queue, and back. Compiled per CPU target.
//
// Bytes are compacted and spread by tables of shuffles, eight at a time. That needs neither pext nor pdep, which are
// slow on AMD before Zen 3, and which ARM lacks.
#pragma once

#include "codecs/rice.h"

#if defined(DANCE_HAS_VECTORS)
#include <immintrin.h>
#elif defined(__aarch64__)
#include <arm_neon.h>
#endif

#define DANCE_INLINE inline __attribute__((always_inline))

namespace dance::rice {
namespace {

template <class T>
DANCE_INLINE T load(const void* source) {
  T value;
  std::memcpy(&value, source, sizeof value);
  return value;
}

template <class T>
DANCE_INLINE void store(void* target, T value) {
  std::memcpy(target, &value, sizeof value);
}

DANCE_INLINE uint32_t count_ones(uint32_t bits) {
#if defined(__POPCNT__) || defined(__aarch64__)
  return static_cast<uint32_t>(__builtin_popcount(bits));
#else
  bits -= bits >> 1 & 0x55555555u;
  bits = (bits & 0x33333333u) + (bits >> 2 & 0x33333333u);
  return ((bits + (bits >> 4)) & 0x0f0f0f0fu) * 0x01010101u >> 24;
#endif
}

// For each mask of 8 bits: the places of its ones; and for each place, the ones before it, or 0x80 at a zero. A further
// row lets 16 bytes be loaded from any.
struct Shuffles {
  uint8_t compact[257][8], spread[257][8];
};

constexpr Shuffles make_shuffles() {
  Shuffles shuffles{};
  for (uint32_t mask = 0; mask < 256; ++mask) {
    uint8_t ones = 0;
    for (uint8_t place = 0; place < 8; ++place) {
      const bool is_set = (mask >> place & 1) != 0;
      shuffles.spread[mask][place] = is_set ? ones : 0x80;
      if (is_set) shuffles.compact[mask][ones++] = place;
    }
  }
  return shuffles;
}

alignas(64) constexpr Shuffles kShuffles = make_shuffles();

// Exchanges the bits `mask` of `high` with the bits `mask << distance` of `low`.
template <class Words>
DANCE_INLINE void swap_bits(Words& low, Words& high, uint32_t distance, uint64_t mask) {
  const Words difference = (low >> distance ^ high) & mask;
  high ^= difference;
  low ^= difference << distance;
}

constexpr uint64_t kLowBits[] = {0x5555555555555555u, 0x3333333333333333u, 0x0f0f0f0f0f0f0f0fu};

// Each target defines these:
//
// - Bytes: one byte for each element of a block
// - take_bytes(codes, shift): bits `shift` to `shift + 7` of each code
// - transpose(bytes): exchanges bit j of byte 8 r + b with bit r of byte 8 j + b, so that values become planes and back
// - join_codes(low, high, quotients, k, codes): the k lowest bits of low + 256 high, below the quotients less one
// - find_groups(codes): the mask of the groups that are not zero
// - store_groups(bytes, mask, target) and load_groups(source, mask): those groups one after the other; the others load
//   as ones
// - run_round(head, tail): returns the mask of the 32 bytes at `head` that are above 0, and writes these, less one, to
//   `tail`, followed by up to 8 others
// - undo_round(mask, tail, head): the inverse, on bytes that are one larger; it reads up to 16 bytes too many

// NOLINTBEGIN(portability-simd-intrinsics)
#if defined(DANCE_HAS_VECTORS)

typedef uint64_t Quads __attribute__((vector_size(32)));

struct Bytes {
  __m256i front, back;
};

DANCE_INLINE __m256i load_vector(const void* source) { return _mm256_loadu_si256(static_cast<const __m256i*>(source)); }
DANCE_INLINE void store_vector(void* target, __m256i vector) {
  _mm256_storeu_si256(static_cast<__m256i*>(target), vector);
}
DANCE_INLINE __m128i load_half(const void* source) { return _mm_loadu_si128(static_cast<const __m128i*>(source)); }
DANCE_INLINE __m128i load_eight(const void* source) { return _mm_loadl_epi64(static_cast<const __m128i*>(source)); }
DANCE_INLINE void store_eight(void* target, __m128i bytes) { _mm_storel_epi64(static_cast<__m128i*>(target), bytes); }

DANCE_INLINE Bytes load_bytes(const uint8_t* source) { return {load_vector(source), load_vector(source + 32)}; }
DANCE_INLINE void store_bytes(uint8_t* target, Bytes bytes) {
  store_vector(target, bytes.front);
  store_vector(target + 32, bytes.back);
}

// Packing and unpacking work within halves of vectors. This restores the order after the first, or prepares the second.
DANCE_INLINE __m256i swap_middle(__m256i vector) { return _mm256_permute4x64_epi64(vector, 0xd8); }

DANCE_INLINE Bytes take_bytes(const uint16_t* codes, uint32_t shift) {
  const __m128i count = _mm_cvtsi32_si128(static_cast<int>(shift));
  const auto take = [&](uint32_t i) {
    return _mm256_and_si256(_mm256_srl_epi16(load_vector(codes + i), count), _mm256_set1_epi16(0xff));
  };
  return {swap_middle(_mm256_packus_epi16(take(0), take(16))), swap_middle(_mm256_packus_epi16(take(32), take(48)))};
}

DANCE_INLINE Bytes transpose(Bytes bytes) {
  // The comments give the words of 8 bytes that a and b hold.
  auto a = (Quads)bytes.front;  // 0 1 2 3
  auto b = (Quads)bytes.back;   // 4 5 6 7
  swap_bits(a, b, 4, kLowBits[2]);
  auto c = (Quads)_mm256_permute2x128_si256((__m256i)a, (__m256i)b, 0x20);  // 0 1 4 5
  auto d = (Quads)_mm256_permute2x128_si256((__m256i)a, (__m256i)b, 0x31);  // 2 3 6 7
  swap_bits(c, d, 2, kLowBits[1]);
  a = (Quads)_mm256_unpacklo_epi64((__m256i)c, (__m256i)d);  // 0 2 4 6
  b = (Quads)_mm256_unpackhi_epi64((__m256i)c, (__m256i)d);  // 1 3 5 7
  swap_bits(a, b, 1, kLowBits[0]);
  const __m256i even = _mm256_unpacklo_epi64((__m256i)a, (__m256i)b);  // 0 1 4 5
  const __m256i odd = _mm256_unpackhi_epi64((__m256i)a, (__m256i)b);   // 2 3 6 7
  return {_mm256_permute2x128_si256(even, odd, 0x20), _mm256_permute2x128_si256(even, odd, 0x31)};
}

DANCE_INLINE void join_codes(Bytes low, Bytes high, Bytes quotients, uint32_t k, uint16_t* codes) {
  const __m128i count = _mm_cvtsi32_si128(static_cast<int>(k));
  const __m256i ones = _mm256_set1_epi8(-1);
  const __m256i above = _mm256_sll_epi16(ones, count);
  const auto join = [&](__m256i low_bytes, __m256i high_bytes, __m256i quotient_bytes, uint16_t* target) {
    low_bytes = swap_middle(low_bytes);
    high_bytes = swap_middle(high_bytes);
    quotient_bytes = swap_middle(_mm256_add_epi8(quotient_bytes, ones));
    const auto combine = [&](__m256i bits, __m256i quotient) {
      return _mm256_or_si256(_mm256_andnot_si256(above, bits), _mm256_sll_epi16(quotient, count));
    };
    const __m256i zeros = _mm256_setzero_si256();
    store_vector(target,
                 combine(_mm256_unpacklo_epi8(low_bytes, high_bytes), _mm256_unpacklo_epi8(quotient_bytes, zeros)));
    store_vector(target + 16,
                 combine(_mm256_unpackhi_epi8(low_bytes, high_bytes), _mm256_unpackhi_epi8(quotient_bytes, zeros)));
  };
  join(low.front, high.front, quotients.front, codes);
  join(low.back, high.back, quotients.back, codes + 32);
}

DANCE_INLINE uint32_t find_groups(const uint16_t* codes) {
  const auto find_zeros = [&](uint32_t i) {
    const __m256i bytes = swap_middle(_mm256_packs_epi16(load_vector(codes + i), load_vector(codes + i + 16)));
    return _mm256_movemask_ps(_mm256_castsi256_ps(_mm256_cmpeq_epi32(bytes, _mm256_setzero_si256())));
  };
  return static_cast<uint32_t>(find_zeros(0) | find_zeros(32) << 8) ^ kAllGroups;
}

DANCE_INLINE void store_groups(Bytes bytes, uint32_t mask, uint8_t* target) {
  const auto compact = [](__m256i groups, uint32_t eight) {
    return _mm256_permutevar8x32_epi32(groups, _mm256_cvtepu8_epi32(load_eight(kShuffles.compact[eight])));
  };
  store_vector(target, compact(bytes.front, mask & 0xff));
  store_vector(target + kGroup * count_ones(mask & 0xff), compact(bytes.back, mask >> 8));
}

DANCE_INLINE Bytes load_groups(const uint8_t* source, uint32_t mask) {
  const auto spread = [](const uint8_t* groups, uint32_t eight) {
    const __m256i places = _mm256_cvtepi8_epi32(load_eight(kShuffles.spread[eight]));
    const __m256 moved = _mm256_castsi256_ps(_mm256_permutevar8x32_epi32(load_vector(groups), places));
    const __m256 ones = _mm256_castsi256_ps(_mm256_set1_epi8(1));
    return _mm256_castps_si256(_mm256_blendv_ps(moved, ones, _mm256_castsi256_ps(places)));
  };
  return {spread(source, mask & 0xff), spread(source + kGroup * count_ones(mask & 0xff), mask >> 8)};
}

DANCE_INLINE uint32_t run_round(const uint8_t* head, uint8_t* tail) {
  const __m256i lowered = _mm256_add_epi8(load_vector(head), _mm256_set1_epi8(-1));
  const uint32_t mask = ~static_cast<uint32_t>(_mm256_movemask_epi8(lowered));
  const __m128i halves[] = {_mm256_castsi256_si128(lowered), _mm256_extracti128_si256(lowered, 1)};
  for (uint32_t i = 0; i < 4; ++i) {
    const __m128i bytes = i % 2 == 0 ? halves[i / 2] : _mm_unpackhi_epi64(halves[i / 2], halves[i / 2]);
    const uint32_t eight = mask >> 8 * i & 0xff;
    store_eight(tail, _mm_shuffle_epi8(bytes, load_half(kShuffles.compact[eight])));
    tail += count_ones(eight);
  }
  return mask;
}

DANCE_INLINE void undo_round(uint32_t mask, const uint8_t* tail, uint8_t* head) {
  for (uint32_t i = 0; i < 4; ++i) {
    const uint32_t eight = mask >> 8 * i & 0xff;
    const __m128i bytes = _mm_shuffle_epi8(load_eight(tail), load_half(kShuffles.spread[eight]));
    store_eight(head + 8 * i, _mm_add_epi8(bytes, _mm_set1_epi8(1)));
    tail += count_ones(eight);
  }
}

#else

struct Bytes {
  uint8_t of[kBlock];
};

DANCE_INLINE Bytes load_bytes(const uint8_t* source) { return load<Bytes>(source); }
DANCE_INLINE void store_bytes(uint8_t* target, Bytes bytes) { store(target, bytes); }

DANCE_INLINE Bytes take_bytes(const uint16_t* codes, uint32_t shift) {
  Bytes bytes;
  for (uint32_t i = 0; i < kBlock; ++i) bytes.of[i] = static_cast<uint8_t>(codes[i] >> (shift & 15));
  return bytes;
}

DANCE_INLINE Bytes transpose(Bytes bytes) {
  uint64_t words[8];
  std::memcpy(words, bytes.of, sizeof words);
#pragma GCC unroll 3
  for (uint32_t stage = 0; stage < 3; ++stage) {
#pragma GCC unroll 8
    for (uint32_t r = 0; r < 8; ++r) {
      if ((r >> stage & 1) == 0) swap_bits(words[r], words[r + (1u << stage)], 1u << stage, kLowBits[stage]);
    }
  }
  return load<Bytes>(words);
}

DANCE_INLINE void join_codes(Bytes low, Bytes high, Bytes quotients, uint32_t k, uint16_t* codes) {
  const auto unit = static_cast<uint16_t>(1u << k);
  for (uint32_t i = 0; i < kBlock; ++i) {
    const auto quotient = static_cast<uint8_t>(quotients.of[i] - 1);
    codes[i] = static_cast<uint16_t>(((low.of[i] | high.of[i] << 8) & (unit - 1)) + quotient * unit);
  }
}

DANCE_INLINE uint32_t find_groups(const uint16_t* codes) {
  uint32_t mask = 0;
  for (uint32_t g = 0; g < kBlock / kGroup; ++g) mask |= (load<uint64_t>(codes + kGroup * g) != 0 ? 1u : 0u) << g;
  return mask;
}

DANCE_INLINE void store_groups(Bytes bytes, uint32_t mask, uint8_t* target) {
  if (mask == kAllGroups) return store_bytes(target, bytes);
  for (; mask != 0; mask &= mask - 1, target += kGroup) {
    std::memcpy(target, bytes.of + kGroup * __builtin_ctz(mask), kGroup);
  }
}

DANCE_INLINE Bytes load_groups(const uint8_t* source, uint32_t mask) {
  if (mask == kAllGroups) return load_bytes(source);
  Bytes bytes;
  std::memset(bytes.of, 1, kBlock);
  for (; mask != 0; mask &= mask - 1, source += kGroup) {
    std::memcpy(bytes.of + kGroup * __builtin_ctz(mask), source, kGroup);
  }
  return bytes;
}

#if defined(__aarch64__)
DANCE_INLINE uint32_t run_round(const uint8_t* head, uint8_t* tail) {
  const uint8x8_t place_values = {1, 2, 4, 8, 16, 32, 64, 128};
  uint32_t mask = 0;
  for (uint32_t i = 0; i < 4; ++i) {
    const uint8x8_t bytes = vld1_u8(head + 8 * i);
    const uint8x8_t is_left = vtst_u8(bytes, bytes);  // -1 or 0
    const uint32_t eight = vaddv_u8(is_left & place_values);
    vst1_u8(tail, vtbl1_u8(bytes + is_left, vld1_u8(kShuffles.compact[eight])));
    tail += count_ones(eight);
    mask |= eight << 8 * i;
  }
  return mask;
}

DANCE_INLINE void undo_round(uint32_t mask, const uint8_t* tail, uint8_t* head) {
  const auto counts = vget_lane_u32((uint32x2_t)vcnt_u8(vcreate_u8(mask)), 0);
  for (uint32_t i = 0; i < 4; ++i) {
    vst1_u8(head + 8 * i, vtbl1_u8(vld1_u8(tail), vld1_u8(kShuffles.spread[mask >> 8 * i & 0xff])) + 1);
    tail += counts >> 8 * i & 0xff;
  }
}
#else
DANCE_INLINE uint32_t run_round(const uint8_t* head, uint8_t* tail) {
  uint32_t mask = 0;
#pragma GCC unroll 32
  for (uint32_t i = 0; i < kRound; ++i) {
    const uint32_t is_left = head[i] != 0 ? 1 : 0;
    *tail = static_cast<uint8_t>(head[i] - 1);
    tail += is_left;
    mask |= is_left << i;
  }
  return mask;
}

DANCE_INLINE void undo_round(uint32_t mask, const uint8_t* tail, uint8_t* head) {
  std::memset(head, 1, kRound);
  for (; mask != 0; mask &= mask - 1) head[__builtin_ctz(mask)] = static_cast<uint8_t>(*tail++ + 1);
}
#endif

#endif
// NOLINTEND(portability-simd-intrinsics)

}  // namespace
}  // namespace dance::rice
