// The single pass over a chunk's memory, which computes its digest, its classes, and the positions of its changes.
//
// Oracle: tests/reference/lossless.py. Test: tests/patches/test_payloads.py.
#pragma once

#include "patches/kernels.h"
#include "patches/vectors.h"

namespace dance::patches {
namespace {

// The keys of the hash, two 32-bit halves for each eight bytes of a block.
struct alignas(64) Keys {
  uint32_t values[kBlock];

  constexpr Keys() : values() {
    for (uint32_t i = 0; i < kBlock; ++i) values[i] = static_cast<uint32_t>(key_of(i / 2) >> 32 * (i % 2));
  }
};
constexpr Keys kKeys;

// Prefetches the next `lines` cache lines of both arrays.
DANCE_HD void prefetch_lines(Prefetcher& prefetcher, int lines) {
  if (prefetcher.offset >= prefetcher.end) return;
  for (int i = 0; i < lines; ++i, prefetcher.offset += 64) {
    __builtin_prefetch(prefetcher.first + prefetcher.offset, 0, 2);
    __builtin_prefetch(prefetcher.second + prefetcher.offset, 0, 2);
  }
}

// The largest exponent in a sample of the chunk, from which classes are counted.
template <class T>
uint32_t sample_top_exponent(const T* old, uint32_t n, Layout layout) {
  uint32_t top_exponent = 0;
  for (uint32_t i = 0; i < kTopSamples; ++i) {
    const uint32_t exponent = layout.exponent(old[sample_at(i, n)]);
    top_exponent = exponent > top_exponent ? exponent : top_exponent;
  }
  return top_exponent;
}

DANCE_HD uint64_t sum_lanes(Longs sums) {
  uint64_t sum = 0;
  for (uint32_t i = 0; i < kVectorNbytes / 8; ++i) sum += sums[i];
  return sum;
}

// The first element of the aligned eight bytes that contain element `position`.
template <class T>
DANCE_HD uint32_t word_start(uint32_t position) {
  return position - position % (8 / sizeof(T));
}

// What the eight bytes at element `position` add to the sum of their block.
template <class T>
DANCE_HD uint64_t hash_word(uint64_t word, uint32_t position) {
  // Each half of the word is added to its key modulo 2^32, and the two sums are multiplied.
  const uint32_t* keys = kKeys.values + position % kBlock * sizeof(T) / 8 * 2;
  return uint64_t{static_cast<uint32_t>(word) + keys[0]} * (static_cast<uint32_t>(word >> 32) + keys[1]);
}

// Returns the chunk's share of the digest, from scratch.sums.
uint64_t combine_block_sums(const Chunk& chunk, const Scratch& scratch) {
  uint64_t digest = 0;
  for (uint32_t b = 0; b < padded(chunk.n) / kBlock; ++b) digest += block_digest(scratch.sums[b], chunk.block + b);
  return digest;
}

// For every 64 bytes that the scan reads, the prefetcher advances by kFastPace bytes while its lead is below
// kPrefetchLead bytes, and by kSlowPace otherwise.
constexpr int kPrefetchLead = 8192;
constexpr int kFastPace = 72;
constexpr int kSlowPace = 48;

enum ScanDepth { kDigest, kClassed, kCompared };

// Returns the digest of `old`, and leaves the sum of each block in scratch.sums. With kClassed it also writes the class
// of each element to scratch.planes. With kCompared it does both, and also sets scratch.positions and chunk.changed.
template <ScanDepth kDepth, class T>
uint64_t scan(Chunk& chunk, const T* old, const T* now, uint32_t top_exponent, Scratch& scratch,
              Prefetcher& caller_prefetcher) {
  constexpr uint32_t kPerVector = kVectorNbytes / sizeof(T);
  Prefetcher prefetcher = caller_prefetcher;
  const uint32_t exponent_shift = chunk.layout.shift();
  const uint32_t n = padded(chunk.n);
  const T exponent_mask = static_cast<T>(chunk.layout.mask());
  const Bytes top_exponents = Bytes{} + static_cast<uint8_t>(top_exponent);
  const Bytes last_class = Bytes{} + uint8_t{kClasses - 1};
  uint32_t changed = 0;
  for (size_t start = 0; start < n; start += kBlock) {
    Longs sums = {};
    [[maybe_unused]] uint64_t changed_masks[kBlock / 64];
    // The prefetcher keeps up with the reads while it is only slightly ahead of them. Further ahead it slows down, so
    // that its requests are spread over the time that the chunk takes.
    const auto read_offset = static_cast<int64_t>(start * sizeof(T));
    if (prefetcher.offset < read_offset) prefetcher.offset = read_offset;
    const int64_t pace = prefetcher.offset >= prefetcher.end               ? 0
                         : prefetcher.offset - read_offset < kPrefetchLead ? kFastPace
                                                                           : kSlowPace;
    // A group of 64 elements gives one word of each bitmap. It is read kVectorNbytes elements at a time, which fill
    // sizeof(T) vectors, and whose classes fill one vector of bytes.
    for (size_t group_start = start; group_start < start + kBlock; group_start += 64) {
      for (size_t i = 0; i < sizeof(T); ++i, prefetcher.offset += pace) {
        __builtin_prefetch(prefetcher.first + prefetcher.offset, 0, 2);
        if (kDepth == kCompared) __builtin_prefetch(prefetcher.second + prefetcher.offset, 0, 2);
      }
      uint64_t changed_mask = 0;
#pragma GCC unroll 4
      for (uint32_t in_group = 0; in_group < 64; in_group += kVectorNbytes) {
        const size_t index = group_start + in_group;
        Vector<T> old_vectors[sizeof(T)], new_vectors[sizeof(T)];
#pragma GCC unroll 4
        for (uint32_t i = 0; i < sizeof(T); ++i) {
          const Words keys = load<Words>(kKeys.values + (index - start + i * kPerVector) * sizeof(T) / 4);
          old_vectors[i] = load<Vector<T>>(old + index + i * kPerVector);
          sums += multiply_pairs((Words)old_vectors[i] + keys);
          if constexpr (kDepth == kCompared) new_vectors[i] = load<Vector<T>>(now + index + i * kPerVector);
        }
        if constexpr (kDepth == kCompared)
          changed_mask |= uint64_t{compare_unequal<T>(old_vectors, new_vectors)} << in_group;
        if constexpr (kDepth != kDigest) {
          // Reduces the elements to their exponents and these to classes, and stores each bit in its plane.
          for (Vector<T>& vector : old_vectors) {
            vector = (Vector<T>)((Words)vector >> (Words{} + exponent_shift)) & exponent_mask;
          }
          const Bytes classes = clamped_differences(low_bytes<T>(old_vectors), top_exponents, last_class);
          for (uint32_t bit = 0; bit < 4; ++bit) {
            store(reinterpret_cast<char*>(scratch.planes[bit]) + index / 8, extract_bit(classes, bit));
          }
        }
      }
      if constexpr (kDepth == kCompared) changed_masks[group_start % kBlock / 64] = changed_mask;
    }
    // This is a separate loop, because stores to data-dependent addresses would delay the following loads.
    if constexpr (kDepth == kCompared) {
      for (uint32_t i = 0; i < kBlock / 64; ++i) {
        const uint64_t changed_mask = changed_masks[i];
        // With more changes the chunk will be dense, and needs only their number.
        if (changed <= kMaxSparseChanges) {
          append_ones(changed_mask, static_cast<uint32_t>(start + 64 * i), scratch.positions + changed);
        }
        changed += count_ones(changed_mask);
      }
    }
    scratch.sums[start / kBlock] = sum_lanes(sums);
  }
  if constexpr (kDepth == kCompared) chunk.changed = changed;
  caller_prefetcher = prefetcher;
  return combine_block_sums(chunk, scratch);
}

}  // namespace
}  // namespace dance::patches
