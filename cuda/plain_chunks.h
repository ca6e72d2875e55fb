// What the encoder and the decoder of plain chunks share (spec/format.md).
//
// A chunk is split into planes, one for each byte of its elements. A coded level of a plane gives each byte a 2-bit
// code: one of three common bytes, or an escape. It is stored as rows of one bit per byte: the low bits of the codes,
// their high bits, and then any low bits of the bytes themselves. The escaped bytes form the next level.
//
// A thread block of any size codes one chunk. Each thread takes a pack of sixteen neighbouring bytes of a plane, and
// works on four at a time.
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

// A level begins with a byte for its kind. In a coded level, the common bytes follow, and then the rows.
constexpr uint32_t kNumCommon = 3;
constexpr uint32_t kCodedHeadNbytes = 1 + kNumCommon;
constexpr uint32_t kCodeRows = 2;

// The highest bit of each byte of a word.
constexpr uint32_t kTopBits = 0x80808080;
// Bits 0, 7, 14 and 21. A product with it moves four neighbouring bits to one bit of each byte, or the other way.
constexpr uint32_t kEverySeventhBit = 0x00204081;

// A chunk's scratch memory is an array of slots: one for each plane, and one more for escapes.
struct alignas(kPackBytes) Slot {
  uint32_t begin, nbytes;  // of the encoded plane in `bytes`
  alignas(kPackBytes) uint8_t bytes[kChunk + kPackBytes];
};

// The bits of `ones` where the mask is set, elsewhere those of `zeros`.
__device__ __forceinline__ uint32_t blend(uint32_t mask, uint32_t ones, uint32_t zeros) {
  return (ones & mask) | (zeros & ~mask);
}

// How many low bits of a plane's bytes get rows of their own in any case: the mantissa's bits in the highest plane.
__device__ __forceinline__ uint32_t low_bits_of_plane(Layout layout, uint32_t plane) {
  return plane + 1 == layout.width ? layout.low_bits() : 0;
}

// Returns a mask with a bit for each byte of the pack at `first` that lies within a plane of n bytes.
__device__ __forceinline__ uint32_t valid_bits(uint32_t first, uint32_t n) {
  return first < n ? (1u << patches::min_of(n - first, kPackBytes)) - 1 : 0;
}

}  // namespace dance::cuda::plain
