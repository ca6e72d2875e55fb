// Radix select within a thread block: finds the k-th largest of 31-bit keys, one digit at a time from the top. Each
// thread holds some keys in registers. For each digit, the threads count the keys that match the digits found so far
// into a histogram in shared memory, and pick the bin that holds the k-th key.
//
// Oracle: csrc/cpu/select.cpp. Test: tests/codecs/test_ptx.py.
#pragma once

#include "cuda/warp.h"

namespace dance::cuda {

constexpr uint32_t kKeyBits = 31;
// Pads a thread's keys. Its bit 31 is set, so it matches no prefix, and is above no key.
constexpr uint32_t kNoKey = 0xffffffffu;
// Whether `key`, which may be kNoKey, is larger than `other`.
__device__ __forceinline__ bool is_above(uint32_t key, uint32_t other) {
  return static_cast<int32_t>(key) > static_cast<int32_t>(other);
}

// A thread block must clear and sum all bins of each digit. Small thread blocks are therefore faster with narrow
// digits, although these take more passes.
constexpr uint32_t kNarrowDigitBits = 8;
constexpr uint32_t kWideDigitBits = 11;

// Digit `number` of a key, counted from the top. It has `width` bits, except that the last may have fewer.
template <uint32_t width>
struct Digit {
  static constexpr uint32_t bins = 1u << width;
  static constexpr uint32_t kDigitsPerKey = (kKeyBits + width - 1) / width;
  uint32_t shift, bits;

  __device__ __forceinline__ explicit Digit(uint32_t number) {
    const uint32_t remaining_bits = kKeyBits - number * width;
    bits = remaining_bits < width ? remaining_bits : width;
    shift = remaining_bits - bits;
  }
  // Whether a key has the same higher digits as `prefix`.
  __device__ __forceinline__ bool matches_prefix(uint32_t key, uint32_t prefix) const {
    return key >> (shift + bits) == prefix >> (shift + bits);
  }
  __device__ __forceinline__ uint32_t bin(uint32_t key) const { return key >> shift & ((1u << bits) - 1u); }
};

// Returns the sum of `value` over the earlier threads of the thread block, and sets *total to the sum over all. Two
// 16-bit counts may be packed into `value` if neither sum overflows. All threads must call it, with a __syncthreads
// between two calls.
__device__ __forceinline__ uint32_t sum_earlier_threads(const Warp& warp, uint32_t value, uint32_t* total) {
  __shared__ uint32_t warp_totals[kLanes];
  const uint32_t warp_index = threadIdx.x / kLanes;
  const uint32_t num_warps = blockDim.x / kLanes;
  const uint32_t prefix = warp.prefix_sum(value);
  if (warp.lane == kLanes - 1) warp_totals[warp_index] = prefix;
  __syncthreads();
  uint32_t before = prefix - value;
  *total = 0;
  for (uint32_t w = 0; w < num_warps; ++w) {
    before += w < warp_index ? warp_totals[w] : 0;
    *total += warp_totals[w];
  }
  return before;
}

// Finds the bin that holds the key of `rank`, where the largest key has rank 1, and that key's rank within the bin. All
// threads of the thread block must call it.
template <uint32_t num_bins>
__device__ __forceinline__ void pick_bin(const Warp& warp, const uint32_t (&bins)[num_bins], uint32_t rank,
                                         uint32_t* bin, uint32_t* rank_in_bin) {
  __shared__ uint32_t shared_result[2];  // the bin, and the rank in it
  // Thread 0 takes the highest bins, so that a prefix sum over threads counts the larger keys.
  const uint32_t bins_per_thread = num_bins / blockDim.x;
  const uint32_t bins_end = num_bins - threadIdx.x * bins_per_thread;
  // Lanes start at different offsets in their bins, whose number is a power of two, to avoid bank conflicts.
  const uint32_t rotation = threadIdx.x / (bins_per_thread < kLanes ? kLanes / bins_per_thread : 1);
  uint32_t thread_count = 0, total;
  for (uint32_t j = 0; j < bins_per_thread; ++j) {
    thread_count += bins[bins_end - 1 - ((j + rotation) & (bins_per_thread - 1))];
  }
  uint32_t above = sum_earlier_threads(warp, thread_count, &total);
  // `above` counts the keys in higher bins. One thread finds the rank among its own bins, and walks down to it.
  if (above < rank && above + thread_count >= rank) {
    uint32_t candidate_bin = bins_end - 1;
    while (above + bins[candidate_bin] < rank) above += bins[candidate_bin--];
    shared_result[0] = candidate_bin;
    shared_result[1] = rank - above;
  }
  __syncthreads();
  *bin = shared_result[0];
  *rank_in_bin = shared_result[1];
}

// The `keys_per_thread` keys of one thread. Those that do not fit into registers are kept in shared memory, where
// the keys with the same t of all `threads` lie side by side. The inner conditions on t keep the index within
// `in_registers` even in a branch that is not taken.
template <uint32_t keys_per_thread, uint32_t threads>
struct Keys {
  static constexpr uint32_t kMaxInRegisters = 24;
  static constexpr uint32_t kInRegisters = keys_per_thread < kMaxInRegisters ? keys_per_thread : kMaxInRegisters;
  static constexpr uint32_t shared_nbytes = (keys_per_thread - kInRegisters) * threads * sizeof(uint32_t);
  uint32_t in_registers[kInRegisters];
  uint32_t* spilled;  // shared_nbytes for the whole thread block

  __device__ __forceinline__ uint32_t operator[](uint32_t t) const {
    return t < kInRegisters ? in_registers[t < kInRegisters ? t : 0]
                            : spilled[(t - kInRegisters) * threads + threadIdx.x];
  }
  __device__ __forceinline__ void set(uint32_t t, uint32_t key) {
    if (t < kInRegisters) {
      in_registers[t < kInRegisters ? t : 0] = key;
    } else {
      spilled[(t - kInRegisters) * threads + threadIdx.x] = key;
    }
  }
};

// Finds the rank-th largest key of the thread block, in which each thread has `keys_per_thread` keys. *ties is the
// number of keys equal to it that belong to the `rank` largest. All threads must call it. The caller may write to its
// own shared memory or call it again without a barrier: after the last one here, only the result of pick_bin is read.
template <uint32_t width, uint32_t keys_per_thread, class Key>
__device__ __forceinline__ void find_kth_key(const Warp& warp, const Key& key, uint32_t rank, uint32_t* kth_key,
                                             uint32_t* ties) {
  __shared__ uint32_t bins[Digit<width>::bins];
  uint32_t prefix = 0;
  for (uint32_t number = 0; number < Digit<width>::kDigitsPerKey; ++number) {
    const Digit<width> digit(number);
    for (uint32_t b = threadIdx.x; b < digit.bins; b += blockDim.x) bins[b] = 0;
    __syncthreads();
#pragma unroll
    for (uint32_t t = 0; t < keys_per_thread; ++t) {
      if (digit.matches_prefix(key[t], prefix)) atomicAdd(&bins[digit.bin(key[t])], 1u);
    }
    __syncthreads();
    uint32_t bin;
    // From here on, `rank` counts only among the keys in the picked bin.
    pick_bin(warp, bins, rank, &bin, &rank);
    prefix |= bin << digit.shift;
  }
  *kth_key = prefix;
  *ties = rank;
}

// Like find_kth_key, for the keys of one warp. It fixes one bit at a time by ballots, which is less work than a
// histogram when keys are few, and needs no shared memory.
template <uint32_t keys_per_thread, class Key>
__device__ __forceinline__ void find_kth_key_in_warp(const Warp& warp, const Key& key, uint32_t rank, uint32_t* kth_key,
                                                     uint32_t* ties) {
  const auto count_above = [&](uint32_t other) {
    uint32_t count = 0;
#pragma unroll
    for (uint32_t t = 0; t < keys_per_thread; ++t) {
      count += static_cast<uint32_t>(__popc(warp.ballot(is_above(key[t], other))));
    }
    return count;
  };
  // Invariant: at least `rank` keys are `lower_bound` or larger. If there are exactly `rank`, no further bit is needed.
  uint32_t lower_bound = 0;
  for (uint32_t bit = 1u << (kKeyBits - 1); bit > 0; bit /= 2) {
    const uint32_t count = count_above((lower_bound | bit) - 1);
    if (count >= rank) lower_bound |= bit;
    if (count == rank) break;
  }
  // The smallest of those keys is the k-th. It is found as the largest distance from kMagnitudeMask.
  uint32_t max_distance = 0;
#pragma unroll
  for (uint32_t t = 0; t < keys_per_thread; ++t) {
    const uint32_t distance = kMagnitudeMask - key[t];
    max_distance = key[t] != kNoKey && key[t] >= lower_bound && distance > max_distance ? distance : max_distance;
  }
  *kth_key = kMagnitudeMask - warp.max(max_distance);
  *ties = rank - count_above(*kth_key);
}

}  // namespace dance::cuda
