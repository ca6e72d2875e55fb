// The one pass over a chunk's memory: digests, classes and the places of changes.
#pragma once

#include "patches/kernels.h"
#include "patches/vectors.h"

namespace dance::patches {
namespace {

struct alignas(64) Keys {
  uint32_t of[kBlock];

  constexpr Keys() : of() {
    for (uint32_t i = 0; i < kBlock; ++i) of[i] = static_cast<uint32_t>(key_of(i / 2) >> 32 * (i % 2));
  }
};
constexpr Keys kKeys;

// Asks for the next `lines` cache lines of both arrays.
DANCE_HD void fetch(Ahead& ahead, int lines) {
  if (ahead.at >= ahead.end) return;
  for (int i = 0; i < lines; ++i, ahead.at += 64) {
    __builtin_prefetch(ahead.first + ahead.at, 0, 2);
    __builtin_prefetch(ahead.second + ahead.at, 0, 2);
  }
}

template <class T>
uint32_t top_of(const T* old, uint32_t n, Layout layout) {
  uint32_t top = 0;
  for (uint32_t i = 0; i < kTopSamples; ++i) {
    const uint32_t exponent = layout.exponent(old[sample_at(i, n)]);
    top = exponent > top ? exponent : top;
  }
  return top;
}

DANCE_HD uint64_t sum_of(Longs sums) {
  uint64_t sum = 0;
  for (uint32_t i = 0; i < kVector / 8; ++i) sum += sums[i];
  return sum;
}

// The first element of the aligned eight bytes with element `place`.
template <class T>
DANCE_HD uint32_t word_of(uint32_t place) {
  return place - place % (8 / sizeof(T));
}

// What the eight bytes from element `place` on add to the sum of their block.
template <class T>
DANCE_HD uint64_t product_of(uint64_t word, uint32_t place) {
  const uint32_t* keys = kKeys.of + place % kBlock * sizeof(T) / 8 * 2;
  return uint64_t{static_cast<uint32_t>(word) + keys[0]} * (static_cast<uint32_t>(word >> 32) + keys[1]);
}

uint64_t digest_of_sums(const Chunk& chunk, const Scratch& scratch) {
  uint64_t digest = 0;
  for (uint32_t b = 0; b < padded(chunk.n) / kBlock; ++b) digest += block_digest(scratch.sums[b], chunk.block + b);
  return digest;
}

enum Scanned { kDigest, kClassed, kCompared };

// Returns the digest of `old`, and leaves its sums in the scratch memory. kClassed also fills scratch.planes; kCompared
// also scratch.places and chunk.changed.
template <Scanned kWhat, class T>
uint64_t scan(Chunk& chunk, const T* old, const T* now, uint32_t top, Scratch& scratch, Ahead& shared) {
  constexpr uint32_t kEach = kVector / sizeof(T);
  Ahead ahead = shared;
  const uint32_t shift = chunk.layout.shift(), n = padded(chunk.n);
  const T mask = static_cast<T>(chunk.layout.mask());
  const Bytes tops = Bytes{} + static_cast<uint8_t>(top), last = Bytes{} + uint8_t{kClasses - 1};
  uint32_t changed = 0;
  for (size_t start = 0; start < n; start += kBlock) {
    Longs sums = {};
    [[maybe_unused]] uint64_t differing_of[kBlock / 64];
    // At the speed of reading while that is close behind; else slower, so that requests stay spread over the chunk's
    // time.
    const auto here = static_cast<int64_t>(start * sizeof(T));
    if (ahead.at < here) ahead.at = here;
    const int64_t pace = ahead.at >= ahead.end ? 0 : ahead.at - here < 8192 ? 72 : 48;
    for (size_t word = start; word < start + kBlock; word += 64) {
      for (size_t i = 0; i < sizeof(T); ++i, ahead.at += pace) {
        __builtin_prefetch(ahead.first + ahead.at, 0, 2);
        if (kWhat == kCompared) __builtin_prefetch(ahead.second + ahead.at, 0, 2);
      }
      uint64_t differ = 0;
#pragma GCC unroll 4
      for (uint32_t part = 0; part < 64; part += kVector) {
        const size_t at = word + part;
        Vector<T> a[sizeof(T)], b[sizeof(T)];
#pragma GCC unroll 4
        for (uint32_t i = 0; i < sizeof(T); ++i) {
          const Words keys = load<Words>(kKeys.of + (at - start + i * kEach) * sizeof(T) / 4);
          a[i] = load<Vector<T>>(old + at + i * kEach);
          sums += products((Words)a[i] + keys);
          if constexpr (kWhat == kCompared) b[i] = load<Vector<T>>(now + at + i * kEach);
        }
        if constexpr (kWhat == kCompared) differ |= uint64_t{differing<T>(a, b)} << part;
        if constexpr (kWhat != kDigest) {
          for (Vector<T>& each : a) each = (Vector<T>)((Words)each >> (Words{} + shift)) & mask;
          const Bytes classes = distances(low_bytes<T>(a), tops, last);
          for (uint32_t bit = 0; bit < 4; ++bit) {
            store(reinterpret_cast<char*>(scratch.planes[bit]) + at / 8, bit_of(classes, bit));
          }
        }
      }
      if constexpr (kWhat == kCompared) differing_of[word % kBlock / 64] = differ;
    }
    // In a loop of its own: stores to addresses that depend on the arrays would hold up the next loads from them.
    if constexpr (kWhat == kCompared) {
      for (uint32_t i = 0; i < kBlock / 64; ++i) {
        const uint64_t differ = differing_of[i];
        if (changed <= kMostSparse)
          append_ones(differ, static_cast<uint32_t>(start + 64 * i), scratch.places + changed);
        changed += count_ones(differ);
      }
    }
    scratch.sums[start / kBlock] = sum_of(sums);
  }
  if constexpr (kWhat == kCompared) chunk.changed = changed;
  shared = ahead;
  return digest_of_sums(chunk, scratch);
}

}  // namespace
}  // namespace dance::patches
