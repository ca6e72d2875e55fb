// What the encoder and the decoder of plain chunks share (docs/format.md). A thread group of any size codes one
// chunk. A thread takes sixteen neighbouring bytes of a plane, and works on four at a time.
#pragma once

#include <cstdint>

#include "cuda/byte_packs.h"
#include "patches/format.h"

namespace dance::cuda::plain {

using patches::kChunk;
using patches::kCoded;
using patches::kConstant;
using patches::kLevels;
using patches::kRaw;
using patches::Layout;

// The scratch memory of a chunk is an array of these: one for each plane, and then one for escapes.
struct alignas(kPackBytes) Slot {
  uint32_t begin, nbytes;  // of the encoded plane in `bytes`
  alignas(kPackBytes) uint8_t bytes[kChunk + kPackBytes];
};

// The bits of `ones` where the mask is set, elsewhere those of `zeros`.
__device__ __forceinline__ uint32_t blend(uint32_t mask, uint32_t ones, uint32_t zeros) {
  return (ones & mask) | (zeros & ~mask);
}

__device__ __forceinline__ uint32_t low_bits_of_plane(Layout layout, uint32_t plane) {
  return plane + 1 == layout.width ? layout.low_bits() : 0;
}

// A bit for each byte of the pack at `first` that is among the n of its plane.
__device__ __forceinline__ uint32_t valid_bits(uint32_t first, uint32_t n) {
  return first < n ? (1u << patches::least(n - first, kPackBytes)) - 1 : 0;
}

}  // namespace dance::cuda::plain
