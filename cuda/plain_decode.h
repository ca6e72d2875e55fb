// Decodes an untrusted plain chunk, as csrc/patches/plain.h does. All threads of a thread block call these functions
// together, and each takes packs of sixteen bytes. plain_chunks.h describes planes, levels and rows.
//
// Oracle: csrc/patches/plain.h. Test: tests/patches/test_patches_cuda.py.
#pragma once

#include <cstdint>

#include "cuda/plain_chunks.h"

namespace dance::cuda::plain {

// One coded level of a plane. It has n bytes, whose `num_low_bits` lowest bits are stored in rows of their own.
struct Level {
  uint32_t begin;  // its offset in the chunk, after the byte that gives its kind
  uint32_t n, num_low_bits;
};

// Loads the sixteen bits that one row holds for a pack.
__device__ __forceinline__ uint32_t load_bits(const uint8_t* column) { return column[0] | uint32_t{column[1]} << 8; }

// Moves bit i of a byte to bit 4 i. Each product adds a shifted copy, from which the mask keeps the upper half of each
// group of bits: the byte is split into groups of four, of two, and of one.
__device__ __forceinline__ uint32_t spread_to_nibbles(uint32_t bits) {
  bits = (bits * 0x1001) & 0x000f000f;
  bits = (bits * 0x41) & 0x03030303;
  return (bits * 9) & 0x11111111;
}

// Counts the codes of a level that have both bits set. `stride` is the size of a row.
__device__ __forceinline__ uint32_t count_escapes(const uint8_t* rows, uint32_t stride) {
  uint32_t count = 0;
  for (uint32_t first = threadIdx.x * kPackBytes; first < stride; first += blockDim.x * kPackBytes) {
    const BytePack code_bit0 = load_pack(rows, stride, first);
    const BytePack code_bit1 = load_pack(rows + stride, stride, first);
#pragma unroll
    for (uint32_t w = 0; w < kPackWords; ++w) count += __popc(code_bit0.words[w] & code_bit1.words[w]);
  }
  return sum_over_thread_block(count).total;
}

// Turns sixteen codes into bytes. Their escapes begin at `position`. One byte permutation looks up four codes: its
// inputs 0 to 2 are the common bytes, and 4 to 7 are the next four escapes.
__device__ __forceinline__ BytePack look_up_codes(uint32_t code_bit0, uint32_t code_bit1, uint32_t common,
                                                  const Slot& escapes, uint32_t position) {
  BytePack pack;
#pragma unroll
  for (uint32_t w = 0; w < kPackWords; ++w) {
    // The low four nibbles of `codes` become the codes of word w, and `escaped` has a 1 in those that are 3.
    const uint32_t bit0_nibbles = spread_to_nibbles(code_bit0 >> w / 2 * 8 & 0xff);
    const uint32_t bit1_nibbles = spread_to_nibbles(code_bit1 >> w / 2 * 8 & 0xff);
    const uint32_t codes = (bit0_nibbles + 2 * bit1_nibbles) >> w % 2 * 16;
    const uint32_t escaped = (bit0_nibbles & bit1_nibbles) >> w % 2 * 16 & 0xffff;
    // Numbers the escapes among the four codes from 1 on, so that code 3 becomes input 4, 5, 6 or 7. The first
    // product is a prefix sum over the nibbles, and the second a mask of the escaped ones.
    const uint32_t escape_numbers = (escaped * 0x1111) & (escaped * 15);
    const auto* words = reinterpret_cast<const uint32_t*>(escapes.bytes) + position / 4;
    pack.words[w] = __byte_perm(common, read_unaligned_word(words[0], words[1], position % 4), codes + escape_numbers);
    position += __popc(escaped);
  }
  return pack;
}

// Decodes one level into `out`, given its decoded escapes. A prefix sum tells each thread where its escapes begin.
__device__ __forceinline__ void expand_level(const uint8_t* chunk, Level level, const Slot& escapes, Slot& out) {
  const uint8_t* head = chunk + level.begin;
  const uint32_t common = load_bits(head) | uint32_t{head[2]} << 16;
  const uint32_t row_nbytes = patches::plane_nbytes(level.n);
  uint32_t num_escapes = 0;
  for (uint32_t tile_begin = 0; tile_begin < level.n; tile_begin += blockDim.x * kPackBytes) {
    const uint32_t first = tile_begin + threadIdx.x * kPackBytes;
    // The two bytes of the first row that belong to this thread's pack.
    const uint8_t* column = head + kNumCommon + first / 8;
    uint32_t code_bit0 = 0;
    uint32_t code_bit1 = 0;
    if (first < level.n) {
      code_bit0 = load_bits(column);
      code_bit1 = load_bits(column + row_nbytes);
    }
    const ThreadBlockSum tile_escapes = sum_over_thread_block(__popc(code_bit0 & code_bit1));
    const uint32_t first_escape = num_escapes + tile_escapes.before;
    num_escapes += tile_escapes.total;
    if (first >= level.n) continue;
    BytePack pack = look_up_codes(code_bit0, code_bit1, common, escapes, first_escape);
    // Each further row gives one low bit of every byte; four of its bits are spread over the bytes of a word.
#pragma unroll 1
    for (uint32_t bit = 0; bit < level.num_low_bits; ++bit) {
      const uint32_t bits = load_bits(column + (kCodeRows + bit) * row_nbytes);
#pragma unroll
      for (uint32_t w = 0; w < kPackWords; ++w) {
        pack.words[w] |= ((bits >> 4 * w & 15) * kEverySeventhBit & kEveryByte) << bit;
      }
    }
    store_aligned_pack(out.bytes + first, pack);
  }
}

// Sets the first n bytes of the slot to `byte`, rounded up to whole packs.
__device__ __forceinline__ void fill(Slot& out, uint32_t n, uint32_t byte) {
  const uint32_t word = byte * kEveryByte;
  for (uint32_t first = threadIdx.x * kPackBytes; first < n; first += blockDim.x * kPackBytes) {
    store_aligned_pack(out.bytes + first, {{word, word, word, word}});
  }
}

// Decodes the plane at `offset` of the chunk into `out`, and advances `offset`. Returns false if the plane is invalid.
// It first walks down to the last level, which is raw or constant, and then expands the levels in reverse.
__device__ __forceinline__ bool decode_plane(const patches::Frame& frame, uint32_t& offset, uint32_t n,
                                             uint32_t num_low_bits, Slot& out, Slot& spare) {
  __shared__ Level levels[kLevels];
  // Levels take turns in the two slots, so that the first one ends in `out`.
  const auto slot_of = [&](uint32_t depth) -> Slot& { return depth % 2 == 0 ? out : spare; };
  __syncthreads();
  uint32_t depth = 0;
  for (;; ++depth) {
    if (offset == frame.nbytes) return false;
    const uint32_t kind = frame.bytes[offset++];
    if (!patches::is_valid_kind(kind, num_low_bits, depth)) return false;
    // Kind kCoded + e is a coded level with e extra rows of low bits.
    if (kind > kCoded) num_low_bits += kind - kCoded;
    const uint32_t begin = offset;
    offset += patches::level_nbytes(kind, n, num_low_bits);
    if (offset > frame.nbytes) return false;
    if (kind == kRaw) copy_bytes(slot_of(depth).bytes, frame.bytes + begin, n);
    if (kind == kConstant) fill(slot_of(depth), n, frame.bytes[begin]);
    if (kind < kCoded) break;
    if (threadIdx.x == 0) levels[depth] = {begin, n, num_low_bits};
    const uint32_t num_escapes = count_escapes(frame.bytes + begin + kNumCommon, patches::plane_nbytes(n));
    if (num_escapes > n) return false;
    n = num_escapes;
    num_low_bits = 0;
  }
  while (depth-- > 0) {
    __syncthreads();
    expand_level(frame.bytes, levels[depth], slot_of(depth + 1), slot_of(depth));
  }
  return true;
}

// Turns one word of each plane into four elements of kWidth bytes. For floats it undoes the encoder's rotation.
template <uint32_t kWidth>
__device__ __forceinline__ void interleave(uint32_t* planes, bool is_float, uint32_t* words) {
  if (is_float) {
    // The two highest bytes each shift right, and take the lowest bit of the other as their highest. A single byte is
    // its own partner.
    constexpr uint32_t kTop = kWidth - 1;
    constexpr uint32_t kPartner = kWidth == 1 ? 0 : kWidth - 2;
    const uint32_t top = planes[kTop];
    const uint32_t partner = planes[kPartner];
    planes[kTop] = blend(kTopBits, partner << 7, top >> 1);
    planes[kPartner] = blend(kTopBits, top << 7, partner >> 1);
  }
  if constexpr (kWidth == 1) {
    words[0] = planes[0];
  } else {
#pragma unroll
    for (uint32_t pair = 0; pair < 2; ++pair) {
      // Takes bytes 0 and 1, or 2 and 3, of two planes in turn, which gives 16 bits of each of two elements.
      const uint32_t selector = 0x5140 + 0x2222 * pair;
      const uint32_t low_halves = __byte_perm(planes[0], planes[1], selector);
      if constexpr (kWidth == 2) {
        words[pair] = low_halves;
      } else {
        const uint32_t high_halves = __byte_perm(planes[2], planes[3], selector);
        // Joins the low and the high half of the pair's first element, and then of its second.
        words[2 * pair] = __byte_perm(low_halves, high_halves, 0x5410);
        words[2 * pair + 1] = __byte_perm(low_halves, high_halves, 0x7632);
      }
    }
  }
}

// Interleaves the decoded planes into the n elements of the chunk. A thread turns one pack of each plane into sixteen
// elements, which fill kWidth packs.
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

// Decodes the n elements of a chunk. If it is invalid, returns false and writes none.
__device__ __forceinline__ bool decode_chunk(const patches::Frame& frame, uint32_t n, Layout layout, Slot* slots,
                                             uint8_t* elements) {
  uint32_t offset = 0;
  for (uint32_t plane = 0; plane < layout.width; ++plane) {
    if (!decode_plane(frame, offset, n, low_bits_of_plane(layout, plane), slots[plane], slots[layout.width])) {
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
