// The rounds of the queue of quotients (codecs/rice.h). Compiled per CPU target.
//
// Bytes are compacted and spread by tables of shuffles, eight at a time. That needs neither pext nor pdep, which are
// slow on AMD before Zen 3, and which ARM lacks.
#pragma once

#include "codecs/rice.h"

#if defined(__aarch64__)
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
DANCE_INLINE void store(void* target, const T& value) {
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

// Shuffles for each mask of 8 bits. A further row lets 16 bytes be loaded from any.
struct Shuffles {
  uint8_t compact[2][257][8];  // the places of its ones; in the second table plus 8
  uint8_t spread[257][8];      // for each place the ones before it, or 0x80 at a zero
};

constexpr Shuffles make_shuffles() {
  Shuffles shuffles{};
  for (uint32_t mask = 0; mask < 256; ++mask) {
    uint8_t ones = 0;
    for (uint8_t place = 0; place < 8; ++place) {
      const bool is_set = (mask >> place & 1) != 0;
      shuffles.spread[mask][place] = is_set ? ones : 0x80;
      if (!is_set) continue;
      shuffles.compact[0][mask][ones] = place;
      shuffles.compact[1][mask][ones++] = place + 8;
    }
  }
  return shuffles;
}

alignas(64) constexpr Shuffles kShuffles = make_shuffles();

// run_round(head, tail, mask) writes the 4 bytes of a mask, of the 32 bytes at `head` that are above 0. It appends
// these, less one, at `tail`, and may write 8 bytes beyond them.
//
// undo_round(mask, tail, head) is the inverse, on bytes that are one larger. It may read 8 bytes from `tail` on.

// NOLINTBEGIN(portability-simd-intrinsics)
#if defined(DANCE_HAS_VECTORS)
DANCE_INLINE __m128i load_eight(const void* source) { return _mm_loadl_epi64(static_cast<const __m128i*>(source)); }
DANCE_INLINE void store_eight(void* target, __m128i bytes) { _mm_storel_epi64(static_cast<__m128i*>(target), bytes); }

DANCE_INLINE void run_round(const uint8_t* head, uint8_t*& tail, uint8_t* mask) {
  const __m256i lowered = _mm256_add_epi8(load<__m256i>(head), _mm256_set1_epi8(-1));
  const uint32_t bits = ~static_cast<uint32_t>(_mm256_movemask_epi8(lowered));  // quotients are below 128
  store(mask, bits);
  const __m128i halves[] = {_mm256_castsi256_si128(lowered), _mm256_extracti128_si256(lowered, 1)};
  for (uint32_t i = 0; i < 4; ++i) {
    const uint64_t eight = bits >> 8 * i & 0xff;
    store_eight(tail, _mm_shuffle_epi8(halves[i / 2], load<__m128i>(kShuffles.compact[i % 2][eight])));
    tail += __builtin_popcountll(eight);
  }
}

DANCE_INLINE void undo_round(const uint8_t* mask, const uint8_t*& tail, uint8_t* head) {
  __m128i parts[4];
  for (uint32_t i = 4; i-- > 0;) {
    const uint64_t eight = mask[i];
    tail -= __builtin_popcountll(eight);
    parts[i] = _mm_shuffle_epi8(load_eight(tail), load<__m128i>(kShuffles.spread[eight]));
  }
  for (uint32_t i = 0; i < 4; i += 2) {
    store(head + 8 * i, _mm_add_epi8(_mm_unpacklo_epi64(parts[i], parts[i + 1]), _mm_set1_epi8(1)));
  }
}
#elif defined(__aarch64__)
DANCE_INLINE void run_round(const uint8_t* head, uint8_t*& tail, uint8_t* mask) {
  const uint8x16_t values = {1, 2, 4, 8, 16, 32, 64, 128, 1, 2, 4, 8, 16, 32, 64, 128};
  const uint8x16_t halves[] = {vld1q_u8(head), vld1q_u8(head + 16)};
  uint8x16_t sums = vpaddq_u8(vtstq_u8(halves[0], halves[0]) & values, vtstq_u8(halves[1], halves[1]) & values);
  sums = vpaddq_u8(sums, sums);
  sums = vpaddq_u8(sums, sums);
  const uint32_t bits = vgetq_lane_u32((uint32x4_t)sums, 0);
  const uint32_t counts = vgetq_lane_u32((uint32x4_t)vcntq_u8(sums), 0);
  store(mask, bits);
  for (uint32_t i = 0; i < 4; ++i) {
    vst1_u8(tail, vqtbl1_u8(halves[i / 2] - 1, vld1_u8(kShuffles.compact[i % 2][bits >> 8 * i & 0xff])));
    tail += counts >> 8 * i & 0xff;
  }
}

DANCE_INLINE void undo_round(const uint8_t* mask, const uint8_t*& tail, uint8_t* head) {
  const auto bits = load<uint32_t>(mask);
  const uint32_t counts = vget_lane_u32((uint32x2_t)vcnt_u8(vcreate_u8(bits)), 0);
  for (uint32_t i = 4; i-- > 0;) {
    tail -= counts >> 8 * i & 0xff;
    vst1_u8(head + 8 * i, vtbl1_u8(vld1_u8(tail), vld1_u8(kShuffles.spread[bits >> 8 * i & 0xff])) + 1);
  }
}
#else
DANCE_INLINE void run_round(const uint8_t* head, uint8_t*& tail, uint8_t* mask) {
  uint32_t bits = 0;
#pragma GCC unroll 32
  for (uint32_t i = 0; i < kRound; ++i) {
    const uint8_t quotient = head[i];
    const uint32_t goes_on = quotient != 0 ? 1 : 0;
    *tail = static_cast<uint8_t>(quotient - 1);
    tail += goes_on;
    bits |= goes_on << i;
  }
  store(mask, bits);
}

DANCE_INLINE void undo_round(const uint8_t* mask, const uint8_t*& tail, uint8_t* head) {
  auto bits = load<uint32_t>(mask);
  tail -= count_ones(bits);
  std::memset(head, 1, kRound);
  for (const uint8_t* next = tail; bits != 0; bits &= bits - 1) {
    head[__builtin_ctz(bits)] = static_cast<uint8_t>(*next++ + 1);
  }
}
#endif
// NOLINTEND(portability-simd-intrinsics)

}  // namespace
}  // namespace dance::rice
