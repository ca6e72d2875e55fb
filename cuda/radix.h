// Radix select within a thread group: the r-th largest of keys of 31 bits, digit by digit.
#pragma once

#include "cuda/warp.h"

namespace dance::cuda {

constexpr uint32_t kKeyBits = 31;
// No key: it shares no digit with any.
constexpr uint32_t kNoKey = 0xffffffffu;
// Whether a key, or kNoKey, is above a key.
__device__ __forceinline__ bool is_above(uint32_t key, uint32_t other) {
  return static_cast<int32_t>(key) > static_cast<int32_t>(other);
}

// Digit `number` from the top, of `width` bits or what is left. Wide digits are fewer, but a group clears and adds up
// all their bins: small groups do better with 8 bits than with 11.
template <uint32_t width>
struct Digit {
  static constexpr uint32_t bins = 1u << width;
  static constexpr uint32_t in_key = (kKeyBits + width - 1) / width;
  uint32_t shift, bits;

  __device__ __forceinline__ explicit Digit(uint32_t number) {
    const uint32_t below = kKeyBits - number * width;
    bits = below < width ? below : width;
    shift = below - bits;
  }
  // Whether a key shares the digits before this one, and its bin.
  __device__ __forceinline__ bool counts(uint32_t key, uint32_t found) const {
    return key >> (shift + bits) == found >> (shift + bits);
  }
  __device__ __forceinline__ uint32_t bin(uint32_t key) const { return key >> shift & ((1u << bits) - 1u); }
};

// Called by all threads of the group: the sum over the threads before this one and, in *total, over all. Sums of packed
// halves work as long as none overflows. Between two calls there must be a __syncthreads, so that all have read the
// totals of the first.
__device__ __forceinline__ uint32_t group_prefix(const Warp& warp, uint32_t value, uint32_t* total) {
  __shared__ uint32_t totals[kLanes];
  const uint32_t own = threadIdx.x / kLanes, num_warps = blockDim.x / kLanes;
  const uint32_t prefix = warp.prefix_sum(value);
  if (warp.lane == kLanes - 1) totals[own] = prefix;
  __syncthreads();
  uint32_t before = prefix - value;
  *total = 0;
  for (uint32_t w = 0; w < num_warps; ++w) {
    before += w < own ? totals[w] : 0;
    *total += totals[w];
  }
  return before;
}

// Called by all threads of the group: the bin that holds the want-th key from the top, and which of its keys that is.
template <uint32_t num_bins>
__device__ __forceinline__ void pick_bin(const Warp& warp, const uint32_t (&bins)[num_bins], uint32_t want,
                                         uint32_t* bin, uint32_t* remaining) {
  __shared__ uint32_t found[2];
  // Thread 0 has the highest bins, so that those before a thread are those above it.
  const uint32_t each = num_bins / blockDim.x, top = num_bins - threadIdx.x * each;
  // Lanes begin at different ones of their bins, a power of two, so that they read from all banks at once.
  const uint32_t turn = threadIdx.x / (each < kLanes ? kLanes / each : 1);
  uint32_t mine = 0, total;
  for (uint32_t j = 0; j < each; ++j) mine += bins[top - 1 - ((j + turn) & (each - 1))];
  uint32_t above = group_prefix(warp, mine, &total);
  if (above < want && above + mine >= want) {
    uint32_t b = top - 1;
    while (above + bins[b] < want) above += bins[b--];
    found[0] = b;
    found[1] = want - above;
  }
  __syncthreads();
  *bin = found[0];
  *remaining = found[1];
}

// The keys of a thread: as many as the compiler can keep in registers, and the others in shared memory.
template <uint32_t depth, uint32_t threads>
struct Keys {
  static constexpr uint32_t kept = depth < 24 ? depth : 24, shared_nbytes = (depth - kept) * threads * 4;
  uint32_t own[kept];
  uint32_t* others;  // shared_nbytes of the group

  __device__ __forceinline__ uint32_t operator[](uint32_t t) const {
    return t < kept ? own[t < kept ? t : 0] : others[(t - kept) * threads + threadIdx.x];
  }
  __device__ __forceinline__ void set(uint32_t t, uint32_t key) {
    if (t < kept) {
      own[t < kept ? t : 0] = key;
    } else {
      others[(t - kept) * threads + threadIdx.x] = key;
    }
  }
};

// Called by all threads of the group, each with `depth` keys: the rank-th largest of all, and how many of those that
// equal it are among the `rank` largest. The last __syncthreads comes before `found` is read: what follows may write to
// other shared memory at once, and to `bins` and `totals`, of which all is read by then.
template <uint32_t width, uint32_t depth, class Key>
__device__ __forceinline__ void nth_key(const Warp& warp, const Key& key, uint32_t rank, uint32_t* nth,
                                        uint32_t* ties) {
  __shared__ uint32_t bins[Digit<width>::bins];
  uint32_t found = 0;
  for (uint32_t number = 0; number < Digit<width>::in_key; ++number) {
    const Digit<width> digit(number);
    for (uint32_t b = threadIdx.x; b < digit.bins; b += blockDim.x) bins[b] = 0;
    __syncthreads();
#pragma unroll
    for (uint32_t t = 0; t < depth; ++t) {
      if (digit.counts(key[t], found)) atomicAdd(&bins[digit.bin(key[t])], 1u);
    }
    __syncthreads();
    uint32_t bin;
    pick_bin(warp, bins, rank, &bin, &rank);
    found |= bin << digit.shift;
  }
  *nth = found;
  *ties = rank;
}

// The same among the keys of one warp, bit by bit: less work than bins for few keys, and nothing is shared.
template <uint32_t depth, class Key>
__device__ __forceinline__ void nth_key_of_warp(const Warp& warp, const Key& key, uint32_t rank, uint32_t* nth,
                                                uint32_t* ties) {
  const auto count_above = [&](uint32_t other) {
    uint32_t count = 0;
#pragma unroll
    for (uint32_t t = 0; t < depth; ++t) count += static_cast<uint32_t>(__popc(warp.ballot(is_above(key[t], other))));
    return count;
  };
  // At least `rank` keys are `found` or more.
  uint32_t found = 0;
  for (uint32_t bit = 1u << (kKeyBits - 1); bit > 0; bit /= 2) {
    const uint32_t count = count_above((found | bit) - 1);
    if (count >= rank) found |= bit;
    if (count == rank) break;
  }
  uint32_t rest = 0;  // how far the least of them lies from the largest key there can be
#pragma unroll
  for (uint32_t t = 0; t < depth; ++t) {
    const uint32_t below = kMagnitudeMask - key[t];
    rest = key[t] != kNoKey && key[t] >= found && below > rest ? below : rest;
  }
  *nth = kMagnitudeMask - warp.max(rest);
  *ties = rank - count_above(*nth);
}

}  // namespace dance::cuda
