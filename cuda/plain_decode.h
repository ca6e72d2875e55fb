// Decodes an untrusted plain chunk, as csrc/patches/plain.h does. All threads of a group call these functions together.
#pragma once

#include <cstdint>

#include "cuda/plain_chunks.h"

namespace dance::cuda::plain {

// One level of a plane, with n bytes.
struct Level {
  uint32_t begin;  // in the chunk, behind the byte of its kind
  uint32_t n, low;
};

__device__ __forceinline__ uint32_t load_bits(const uint8_t* column) { return column[0] | uint32_t{column[1]} << 8; }

// Moves bit i of a byte to bit 4 i.
__device__ __forceinline__ uint32_t spread_to_nibbles(uint32_t bits) {
  bits = (bits * 0x1001) & 0x000f000f;
  bits = (bits * 0x41) & 0x03030303;
  return (bits * 9) & 0x11111111;
}

__device__ __forceinline__ uint32_t count_escapes(const uint8_t* rows, uint32_t stride) {
  uint32_t count = 0;
  for (uint32_t first = threadIdx.x * kPackBytes; first < stride; first += blockDim.x * kPackBytes) {
    const BytePack odd = load_pack(rows, stride, first), upper = load_pack(rows + stride, stride, first);
#pragma unroll
    for (uint32_t w = 0; w < kPackWords; ++w) count += __popc(odd.words[w] & upper.words[w]);
  }
  return sum_over_group(count).total;
}

// The bytes of sixteen codes, whose escapes begin at `position`. One permutation looks up four codes: its places 0 to 2
// are the common bytes, and 4 to 7 the next four escapes.
__device__ __forceinline__ BytePack look_up(uint32_t odd, uint32_t upper, uint32_t common, const Slot& escapes,
                                            uint32_t position) {
  BytePack pack;
#pragma unroll
  for (uint32_t w = 0; w < kPackWords; ++w) {
    const uint32_t odd_nibbles = spread_to_nibbles(odd >> w / 2 * 8 & 0xff);
    const uint32_t upper_nibbles = spread_to_nibbles(upper >> w / 2 * 8 & 0xff);
    const uint32_t codes = (odd_nibbles + 2 * upper_nibbles) >> w % 2 * 16;
    const uint32_t escaped = (odd_nibbles & upper_nibbles) >> w % 2 * 16 & 0xffff;
    const uint32_t escape_numbers = (escaped * 0x1111) & (escaped * 15);  // from 1 on
    const auto* words = reinterpret_cast<const uint32_t*>(escapes.bytes) + position / 4;
    pack.words[w] = __byte_perm(common, straddle(words[0], words[1], position % 4), codes + escape_numbers);
    position += __popc(escaped);
  }
  return pack;
}

__device__ __forceinline__ void expand_level(const uint8_t* chunk, Level level, const Slot& escapes, Slot& out) {
  const uint8_t* head = chunk + level.begin;
  const uint32_t common = load_bits(head) | uint32_t{head[2]} << 16;
  const uint32_t stride = patches::plane_nbytes(level.n);
  uint32_t num_escapes = 0;
  for (uint32_t tile = 0; tile < level.n; tile += blockDim.x * kPackBytes) {
    const uint32_t first = tile + threadIdx.x * kPackBytes;
    const uint8_t* column = head + 3 + first / 8;
    uint32_t odd = 0, upper = 0;
    if (first < level.n) {
      odd = load_bits(column);
      upper = load_bits(column + stride);
    }
    const GroupSum sum = sum_over_group(__popc(odd & upper));
    const uint32_t position = num_escapes + sum.before;
    num_escapes += sum.total;
    if (first >= level.n) continue;
    BytePack pack = look_up(odd, upper, common, escapes, position);
#pragma unroll 1
    for (uint32_t bit = 0; bit < level.low; ++bit) {
      const uint32_t bits = load_bits(column + (2 + bit) * stride);
#pragma unroll
      for (uint32_t w = 0; w < kPackWords; ++w)
        pack.words[w] |= ((bits >> 4 * w & 15) * 0x00204081 & kEveryByte) << bit;
    }
    store_aligned_pack(out.bytes + first, pack);
  }
}

__device__ __forceinline__ void fill(Slot& out, uint32_t n, uint32_t byte) {
  const uint32_t word = byte * kEveryByte;
  for (uint32_t first = threadIdx.x * kPackBytes; first < n; first += blockDim.x * kPackBytes) {
    store_aligned_pack(out.bytes + first, {{word, word, word, word}});
  }
}

// Decodes the plane at `offset` of the chunk into `out`, and moves `offset` behind it; false if it is invalid.
__device__ __forceinline__ bool decode_plane(const patches::Frame& frame, uint32_t& offset, uint32_t n, uint32_t low,
                                             Slot& out, Slot& spare) {
  __shared__ Level levels[kLevels];
  // Levels take turns in the two slots, so that the first one ends in `out`.
  const auto slot_of = [&](uint32_t depth) -> Slot& { return depth % 2 == 0 ? out : spare; };
  __syncthreads();
  uint32_t depth = 0;
  for (;; ++depth) {
    if (offset == frame.nbytes) return false;
    const uint32_t kind = frame.bytes[offset++];
    if (!patches::is_valid_kind(kind, low, depth)) return false;
    if (kind > kCoded) low += kind - kCoded;
    const uint32_t begin = offset;
    offset += patches::level_nbytes(kind, n, low);
    if (offset > frame.nbytes) return false;
    if (kind == kRaw) copy_bytes(slot_of(depth).bytes, frame.bytes + begin, n);
    if (kind == kConstant) fill(slot_of(depth), n, frame.bytes[begin]);
    if (kind < kCoded) break;
    if (threadIdx.x == 0) levels[depth] = {begin, n, low};
    const uint32_t num_escapes = count_escapes(frame.bytes + begin + 3, patches::plane_nbytes(n));
    if (num_escapes > n) return false;
    n = num_escapes;
    low = 0;
  }
  while (depth-- > 0) {
    __syncthreads();
    expand_level(frame.bytes, levels[depth], slot_of(depth + 1), slot_of(depth));
  }
  return true;
}

// Turns a word of each plane into the words of four elements.
template <uint32_t kWidth>
__device__ __forceinline__ void interleave(uint32_t* planes, bool is_float, uint32_t* words) {
  if (is_float) {
    constexpr uint32_t kTop = kWidth - 1, kPartner = kWidth == 1 ? 0 : kWidth - 2;
    const uint32_t top = planes[kTop], partner = planes[kPartner];
    planes[kTop] = blend(0x80808080, partner << 7, top >> 1);
    planes[kPartner] = blend(0x80808080, top << 7, partner >> 1);
  }
  if constexpr (kWidth == 1) {
    words[0] = planes[0];
  } else {
#pragma unroll
    for (uint32_t pair = 0; pair < 2; ++pair) {
      const uint32_t places = 0x5140 + 0x2222 * pair;
      const uint32_t low_halves = __byte_perm(planes[0], planes[1], places);
      if constexpr (kWidth == 2) {
        words[pair] = low_halves;
      } else {
        const uint32_t high_halves = __byte_perm(planes[2], planes[3], places);
        words[2 * pair] = __byte_perm(low_halves, high_halves, 0x5410);
        words[2 * pair + 1] = __byte_perm(low_halves, high_halves, 0x7632);
      }
    }
  }
}

template <uint32_t kWidth>
__device__ __forceinline__ void merge_planes(const Slot* slots, uint32_t n, bool is_float, uint8_t* elements) {
  for (uint32_t first = threadIdx.x * kPackBytes; first < n; first += blockDim.x * kPackBytes) {
    BytePack planes[kWidth], merged[kWidth];
#pragma unroll
    for (uint32_t i = 0; i < kWidth; ++i) planes[i] = load_aligned_pack(slots[i].bytes + first);
#pragma unroll
    for (uint32_t w = 0; w < kPackWords; ++w) {
      uint32_t words[kWidth];
#pragma unroll
      for (uint32_t i = 0; i < kWidth; ++i) words[i] = planes[i].words[w];
      interleave<kWidth>(words, is_float, merged[w * kWidth / kPackWords].words + w * kWidth % kPackWords);
    }
#pragma unroll
    for (uint32_t i = 0; i < kWidth; ++i) store_pack(elements, n * kWidth, first * kWidth + i * kPackBytes, merged[i]);
  }
}

// Returns false, and writes no element, if the chunk is invalid.
__device__ __forceinline__ bool decode_chunk(const patches::Frame& frame, uint32_t n, Layout layout, Slot* slots,
                                             uint8_t* elements) {
  uint32_t offset = 0;
  for (uint32_t index = 0; index < layout.width; ++index) {
    if (!decode_plane(frame, offset, n, low_bits_of_plane(layout, index), slots[index], slots[layout.width])) {
      return false;
    }
  }
  if (offset != frame.nbytes) return false;
  __syncthreads();
  const bool is_float = layout.exponent_bits != 0;
  if (layout.width == 1) merge_planes<1>(slots, n, is_float, elements);
  if (layout.width == 2) merge_planes<2>(slots, n, is_float, elements);
  if (layout.width == 4) merge_planes<4>(slots, n, is_float, elements);
  return true;
}

}  // namespace dance::cuda::plain
