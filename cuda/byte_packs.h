// Reads and writes byte arrays of any alignment in packs of sixteen bytes per thread, and sums over a thread block.
#pragma once

#include <cstdint>

#include "cuda/warp.h"

namespace dance::cuda {

constexpr uint32_t kPackBytes = 16;
constexpr uint32_t kPackWords = 4;
constexpr uint32_t kEveryByte = 0x01010101;  // a byte times this fills a word with copies of it

struct BytePack {
  uint32_t words[kPackWords];

  __device__ __forceinline__ uint8_t byte(uint32_t i) const { return static_cast<uint8_t>(words[i / 4] >> i % 4 * 8); }
};

__device__ __forceinline__ uint32_t misalignment(const void* address, uint32_t alignment) {
  return static_cast<uint32_t>(reinterpret_cast<uintptr_t>(address)) % alignment;
}

// Returns the four bytes that begin `offset` bytes (0 to 3) into `low` and continue in `high`.
__device__ __forceinline__ uint32_t read_unaligned_word(uint32_t low, uint32_t high, uint32_t offset) {
  // The digits of the selector number the bytes to take: offset, offset + 1, offset + 2 and offset + 3.
  return __byte_perm(low, high, 0x3210 + 0x1111 * offset);
}

__device__ __forceinline__ BytePack load_aligned_pack(const uint8_t* bytes) {
  const uint4 vector = *reinterpret_cast<const uint4*>(bytes);
  return {{vector.x, vector.y, vector.z, vector.w}};
}

__device__ __forceinline__ void store_aligned_pack(uint8_t* bytes, const BytePack& pack) {
  *reinterpret_cast<uint4*>(bytes) = make_uint4(pack.words[0], pack.words[1], pack.words[2], pack.words[3]);
}

// Loads sixteen bytes from `first` on. Bytes past the end of the array are not read, and are returned as zeros.
__device__ __forceinline__ BytePack load_pack(const uint8_t* bytes, uint32_t nbytes, uint32_t first) {
  const uint8_t* begin = bytes + first;
  if (misalignment(begin, kPackBytes) == 0 && first + kPackBytes <= nbytes) return load_aligned_pack(begin);
  BytePack pack = {};
  // Away from the ends of the array, five aligned words cover the pack. Near them, it is read byte by byte.
  if (first >= 4 && first + kPackBytes + 4 <= nbytes) {
    const uint32_t offset = misalignment(begin, 4);
    const auto* words = reinterpret_cast<const uint32_t*>(begin - offset);
#pragma unroll
    for (uint32_t w = 0; w < kPackWords; ++w) pack.words[w] = read_unaligned_word(words[w], words[w + 1], offset);
    return pack;
  }
#pragma unroll
  for (uint32_t i = 0; i < kPackBytes; ++i) {
    if (first + i < nbytes) pack.words[i / 4] |= uint32_t{begin[i]} << i % 4 * 8;
  }
  return pack;
}

// Writes the part of the pack that lies within the array.
__device__ __forceinline__ void store_pack(uint8_t* bytes, uint32_t nbytes, uint32_t first, const BytePack& pack) {
  uint8_t* begin = bytes + first;
  if (misalignment(begin, kPackBytes) == 0 && first + kPackBytes <= nbytes) return store_aligned_pack(begin, pack);
#pragma unroll
  for (uint32_t i = 0; i < kPackBytes; ++i) {
    if (first + i < nbytes) begin[i] = pack.byte(i);
  }
}

// All threads of the thread block copy together. The first few bytes go one per thread, to align the stores of packs.
__device__ __forceinline__ void copy_bytes(uint8_t* target, const uint8_t* source, uint32_t nbytes) {
  const uint32_t head = (kPackBytes - misalignment(target, kPackBytes)) % kPackBytes;
  if (threadIdx.x < head && threadIdx.x < nbytes) target[threadIdx.x] = source[threadIdx.x];
  for (uint32_t first = head + threadIdx.x * kPackBytes; first < nbytes; first += blockDim.x * kPackBytes) {
    store_pack(target, nbytes, first, load_pack(source, nbytes, first));
  }
}

struct ThreadBlockSum {
  uint32_t before, total;  // the sum over the earlier threads, and over all
};

// All threads of the thread block must call it. It also acts as a barrier.
__device__ __forceinline__ ThreadBlockSum sum_over_thread_block(uint32_t value) {
  __shared__ uint32_t warp_totals[kLanes];
  const Warp warp;
  const uint32_t warp_index = threadIdx.x / kLanes;
  const uint32_t prefix = warp.prefix_sum(value);
  if (warp.lane == kLanes - 1) warp_totals[warp_index] = prefix;
  __syncthreads();
  const uint32_t warp_total = warp.lane < blockDim.x / kLanes ? warp_totals[warp.lane] : 0;
  __syncthreads();
  const uint32_t earlier_warps = warp.sum(warp.lane < warp_index ? warp_total : 0u);
  return {earlier_warps + prefix - value, warp.sum(warp_total)};
}

}  // namespace dance::cuda
