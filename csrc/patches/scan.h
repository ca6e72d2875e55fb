// The one pass over a chunk's memory: digests, classes and the places of changes.
#pragma once

#include "patches/kernels.h"
#include "patches/vectors.h"

namespace dance::patches {
namespace {

struct alignas(64) Keys {
  uint64_t of[kBlock / 2];

  constexpr Keys() : of() {
    for (uint32_t i = 0; i < kBlock / 2; ++i) of[i] = key_of(i);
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

enum Scanned { kDigest, kClassed, kCompared };

// Returns the digest of `old`. kClassed also fills scratch.planes; kCompared also scratch.places, chunk.changed and
// chunk.result.
template <Scanned kWhat, class T>
uint64_t scan(Chunk& chunk, const T* old, const T* now, uint32_t top, Scratch* scratch, Ahead& shared) {
  constexpr uint32_t kEach = kVector / sizeof(T);
  Ahead ahead = shared;
  const uint32_t shift = chunk.layout.shift(), n = padded(chunk.n);
  const T mask = static_cast<T>(chunk.layout.mask());
  const Bytes tops = Bytes{} + static_cast<uint8_t>(top), last = Bytes{} + uint8_t{kClasses - 1};
  uint64_t base = 0, result = 0;
  uint32_t changed = 0;
  for (uint32_t start = 0; start < n; start += kBlock) {
    Longs old_sums = {}, new_sums = {};
    const int64_t lead = ahead.at - int64_t{start} * static_cast<int64_t>(sizeof(T));
    if (lead < 0) ahead.at -= lead;
    const bool hurry = lead < 8192;
    for (uint32_t word = start; word < start + kBlock; word += 64) {
      if (hurry) fetch(ahead, sizeof(T));
      if (kWhat != kDigest || !hurry) fetch(ahead, 1);
      uint64_t differ = 0;
#pragma GCC unroll 4
      for (uint32_t part = 0; part < 64; part += kVector) {
        const uint32_t at = word + part;
        Vector<T> a[sizeof(T)], b[sizeof(T)];
#pragma GCC unroll 4
        for (uint32_t i = 0; i < sizeof(T); ++i) {
          const Words keys = load<Words>(kKeys.of + (at - start + i * kEach) * sizeof(T) / 8);
          a[i] = load<Vector<T>>(old + at + i * kEach);
          old_sums += products((Words)a[i] + keys);
          if constexpr (kWhat == kCompared) {
            b[i] = load<Vector<T>>(now + at + i * kEach);
            new_sums += products((Words)b[i] + keys);
          }
        }
        if constexpr (kWhat == kCompared) differ |= uint64_t{differing<T>(a, b)} << part;
        if constexpr (kWhat != kDigest) {
          for (Vector<T>& each : a) each = (Vector<T>)((Words)each >> (Words{} + shift)) & mask;
          const Bytes exponents = low_bytes<T>(a);
          const Bytes distances = tops - (exponents < tops ? exponents : tops);
          const Bytes classes = distances < last ? distances : last;
          for (uint32_t bit = 0; bit < 4; ++bit) {
            store(reinterpret_cast<char*>(scratch->planes[bit]) + at / 8, bit_of(classes, bit));
          }
        }
      }
      if constexpr (kWhat == kCompared) {
        if (changed <= kMostSparse) append_ones(differ, word, scratch->places + changed);
        changed += count_ones(differ);
      }
    }
    base += block_digest(sum_of(old_sums), chunk.block + start / kBlock);
    if constexpr (kWhat == kCompared) result += block_digest(sum_of(new_sums), chunk.block + start / kBlock);
  }
  if constexpr (kWhat == kCompared) {
    chunk.result = result;
    chunk.changed = changed;
  }
  shared = ahead;
  return base;
}

}  // namespace
}  // namespace dance::patches
