// Encodes a plain chunk, with the bytes of csrc/patches/plain.h. All threads of a thread block call these functions
// together, and each takes packs of sixteen bytes. plain_chunks.h describes planes, levels and rows.
//
// Oracle: csrc/patches/plain.h. Test: tests/patches/test_patches_cuda.py.
#pragma once

#include <cstdint>

#include "cuda/plain_chunks.h"

namespace dance::cuda::plain {

// A view of byte `index` of each of n elements. The escapes of a level are viewed as elements of one byte.
struct Plane {
  const uint8_t* elements;
  uint32_t n;
  Layout layout;
  uint32_t index;

  // The two highest bytes of a float are each shifted left, and take in the highest bit of the other. This puts the
  // exponent into one byte.
  __device__ __forceinline__ bool is_rotated() const { return layout.exponent_bits != 0 && index + 2 >= layout.width; }
  __device__ __forceinline__ uint32_t partner() const { return layout.width == 1 ? 0 : index ^ 1; }

  __device__ __forceinline__ uint32_t byte_at(uint32_t i) const {
    const uint8_t* element = elements + i * layout.width;
    return is_rotated() ? (element[index] << 1 | element[partner()] >> 7) & 0xff : element[index];
  }

  __device__ __forceinline__ BytePack pack_at(uint32_t first) const {
    if (layout.width == 1) return gather<1>(first);
    return layout.width == 2 ? gather<2>(first) : gather<4>(first);
  }

 private:
  // Returns byte number `byte` of each of the four elements in `words`. The digits of a selector of __byte_perm number
  // the bytes to take from its two words, so adding `byte` to each digit moves from the lowest byte to the wanted one.
  template <uint32_t kWidth>
  static __device__ __forceinline__ uint32_t extract_bytes(const uint32_t* words, uint32_t byte) {
    if constexpr (kWidth == 1) {
      return words[0];
    } else if constexpr (kWidth == 2) {
      return __byte_perm(words[0], words[1], 0x6420 + 0x1111 * byte);
    } else {
      const uint32_t selector = 0x40 + 0x11 * byte;
      return __byte_perm(__byte_perm(words[0], words[1], selector), __byte_perm(words[2], words[3], selector), 0x5410);
    }
  }

  // Loads sixteen elements from `first` on, which fill kWidth packs, and returns this plane's byte of each.
  template <uint32_t kWidth>
  __device__ __forceinline__ BytePack gather(uint32_t first) const {
    BytePack loaded[kWidth], pack;
    const uint8_t* begin = elements + first * kWidth;
    if (misalignment(elements, kPackBytes) == 0 && first + kPackBytes <= n) {  // one check for all loads
#pragma unroll
      for (uint32_t i = 0; i < kWidth; ++i) loaded[i] = load_aligned_pack(begin + i * kPackBytes);
    } else {
#pragma unroll
      for (uint32_t i = 0; i < kWidth; ++i) {
        loaded[i] = load_pack(elements, n * kWidth, first * kWidth + i * kPackBytes);
      }
    }
#pragma unroll
    for (uint32_t w = 0; w < kPackWords; ++w) {
      const uint32_t* words = loaded[w * kWidth / kPackWords].words + w * kWidth % kPackWords;
      pack.words[w] = extract_bytes<kWidth>(words, index);
      if (is_rotated()) {
        pack.words[w] = blend(kEveryByte, extract_bytes<kWidth>(words, partner()) >> 7, pack.words[w] << 1);
      }
    }
    return pack;
  }
};

// Sets the highest bit of each byte that differs from `byte`; the other bits mean nothing.
__device__ __forceinline__ uint32_t mark_differing(uint32_t word, uint32_t byte) {
  const uint32_t difference = word ^ byte * kEveryByte;
  // The sum carries into the highest bit of a byte if any of its lower seven bits is set.
  return ((difference & 0x7f7f7f7f) + 0x7f7f7f7f) | difference;
}

// Gathers the highest bits of the four bytes into a 4-bit mask.
__device__ __forceinline__ uint32_t collect_marks(uint32_t word) { return (word & kTopBits) * kEverySeventhBit >> 28; }

// The statistics of a sample of a plane.
struct Survey {
  uint32_t common;      // the three commonest bytes, the commonest in the lowest byte
  uint32_t covered;     // samples that are among them
  uint32_t extra_bits;  // low bits that get rows, beyond those of the layout
};

// One warp builds a histogram of the sample and picks its three commonest bytes, like patches::choose_common.
__device__ __forceinline__ Survey count_samples(const Plane& plane, uint32_t num_low_bits) {
  constexpr uint32_t kByteValues = 256;
  constexpr uint32_t kBinsPerLane = kByteValues / kLanes;
  __shared__ uint32_t counts[kByteValues];
  const Warp warp;
#pragma unroll
  for (uint32_t i = 0; i < kBinsPerLane; ++i) counts[i * kLanes + warp.lane] = 0;
  warp.sync();
#pragma unroll
  for (uint32_t i = 0; i < patches::kPlainSamples; i += kLanes) {
    atomicAdd(&counts[plane.byte_at(patches::sample_at(i + warp.lane, plane.n)) >> num_low_bits << num_low_bits], 1u);
  }
  warp.sync();
  Survey survey = {};
  // A key has a byte's count in its high bits and the byte's complement in its low bits, so that the smaller byte wins
  // a tie. Each round finds the largest key below that of the round before.
  uint32_t previous_key = ~0u;
#pragma unroll
  for (uint32_t rank = 0; rank < kNumCommon; ++rank) {
    uint32_t best_key = 0;
#pragma unroll
    for (uint32_t i = 0; i < kBinsPerLane; ++i) {
      const uint32_t byte = i * kLanes + warp.lane;
      const uint32_t key = counts[byte] << 8 | (255 - byte);
      if (key < previous_key && key > best_key) best_key = key;
    }
    previous_key = warp.max(best_key);
    survey.common |= (~previous_key & 0xff) << 8 * rank;
    survey.covered += previous_key >> 8;
  }
  return survey;
}

// The first warp surveys a non-empty plane for the thread block. While the sample is too spread out, it moves one more
// low bit into a row of its own.
__device__ __forceinline__ Survey survey_plane(const Plane& plane, uint32_t num_low_bits, uint32_t level) {
  __shared__ Survey shared_survey;
  if (threadIdx.x < kLanes) {
    Survey survey;
    uint32_t extra_bits = 0;
    for (;; ++extra_bits) {
      survey = count_samples(plane, num_low_bits + extra_bits);
      if (extra_bits == patches::max_extra_bits(num_low_bits, level) || !patches::is_spread(survey.covered)) break;
    }
    survey.extra_bits = extra_bits;
    if (threadIdx.x == 0) shared_survey = survey;
  }
  __syncthreads();
  return shared_survey;
}

// Whether all bytes of the plane are equal.
__device__ __forceinline__ bool is_constant(const Plane& plane) {
  const uint32_t byte = plane.byte_at(0);
  uint32_t differing = 0;
  for (uint32_t first = threadIdx.x * kPackBytes; first < plane.n && differing == 0; first += blockDim.x * kPackBytes) {
    const BytePack pack = plane.pack_at(first);
#pragma unroll
    for (uint32_t w = 0; w < kPackWords; ++w) differing |= collect_marks(mark_differing(pack.words[w], byte)) << 4 * w;
    differing &= valid_bits(first, plane.n);
  }
  return sum_over_thread_block(differing).total == 0;
}

// Writes the 16 bits that a pack has in each row, unless `column` is null. Clears the low bits of the pack, and returns
// the mask of its escapes.
__device__ __forceinline__ uint32_t encode_pack(BytePack& pack, uint32_t valid_mask, uint32_t common,
                                                uint32_t num_low_bits, uint8_t* column, uint32_t row_nbytes) {
  const auto store_bits = [&](uint32_t row, uint32_t bits) {
    if (column != nullptr) {
      *reinterpret_cast<uint16_t*>(column + row * row_nbytes) = static_cast<uint16_t>(bits & valid_mask);
    }
  };
#pragma unroll 1
  for (uint32_t bit = 0; bit < num_low_bits; ++bit) {
    uint32_t bits = 0;
#pragma unroll
    for (uint32_t w = 0; w < kPackWords; ++w) bits += collect_marks(pack.words[w] << (7 - bit)) << 4 * w;
    store_bits(kCodeRows + bit, bits);
  }
  // The common bytes get the codes 0, 1 and 2, and all others 3. So bit 0 is set unless a byte is the first or the
  // third common one, and bit 1 unless it is the first or the second.
  uint32_t code_bit0 = 0;
  uint32_t code_bit1 = 0;
#pragma unroll
  for (uint32_t w = 0; w < kPackWords; ++w) {
    pack.words[w] &= (0xff << num_low_bits & 0xff) * kEveryByte;
    const uint32_t not_commonest = mark_differing(pack.words[w], common & 0xff);
    code_bit0 += collect_marks(not_commonest & mark_differing(pack.words[w], common >> 16)) << 4 * w;
    code_bit1 += collect_marks(not_commonest & mark_differing(pack.words[w], common >> 8 & 0xff)) << 4 * w;
  }
  store_bits(0, code_bit0);
  store_bits(1, code_bit1);
  return code_bit0 & code_bit1 & valid_mask;
}

// Writes the rows of one level, unless `rows` is null, and its escapes, and returns the number of escapes. These may
// overwrite the plane, because the barrier in the sum separates the reads of a tile from the writes to it.
__device__ __forceinline__ uint32_t encode_level(const Plane& plane, uint32_t common, uint32_t num_low_bits,
                                                 uint8_t* rows, uint8_t* escapes) {
  const uint32_t row_nbytes = patches::plane_nbytes(plane.n);
  uint32_t num_escapes = 0;
  for (uint32_t tile_begin = 0; tile_begin < plane.n; tile_begin += blockDim.x * kPackBytes) {
    const uint32_t first = tile_begin + threadIdx.x * kPackBytes;
    BytePack pack = {};
    uint32_t escaped = 0;
    // Packs beyond the plane still write zeros to the padding of the rows.
    if (first < 8 * row_nbytes) {
      pack = plane.pack_at(first);
      uint8_t* column = rows == nullptr ? nullptr : rows + first / 8;
      escaped = encode_pack(pack, valid_bits(first, plane.n), common, num_low_bits, column, row_nbytes);
    }
    const ThreadBlockSum tile_escapes = sum_over_thread_block(__popc(escaped));
    uint8_t* next_escape = escapes + num_escapes + tile_escapes.before;
    num_escapes += tile_escapes.total;
    if (escaped == 0) continue;
#pragma unroll
    for (uint32_t i = 0; i < kPackBytes; ++i) {
      if ((escaped & 1u << i) != 0) *next_escape++ = pack.byte(i);
    }
  }
  return num_escapes;
}

// Writes a raw level: its kind, and the bytes of the plane.
__device__ __forceinline__ void write_raw(const Plane& plane, uint8_t* out) {
  if (threadIdx.x == 0) out[0] = kRaw;
  for (uint32_t first = threadIdx.x * kPackBytes; first < plane.n; first += blockDim.x * kPackBytes) {
    store_pack(out + 1, plane.n, first, plane.pack_at(first));
  }
}

// Encodes a plane with at most `max_levels` coded levels. Returns `max_levels` if every level is shorter than its raw
// form, and otherwise a smaller limit to try again with. A failed attempt skips writes that would overflow the slot.
__device__ __forceinline__ uint32_t try_encode_plane(Plane plane, uint32_t max_levels, Slot& slot, uint8_t* escapes) {
  __shared__ uint32_t raw_ends[kLevels];  // where the plane would end if that level were raw
  uint32_t num_low_bits = low_bits_of_plane(plane.layout, plane.index);
  uint32_t level = 0;
  uint32_t begin = 0;
  uint32_t end = 0;
  // Each round appends one level to bytes [begin, end) of the slot. A constant or raw level is the last. After a coded
  // one, its escapes become the plane.
  for (;; ++level) {
    __syncthreads();
    const Survey survey = plane.n > 1 ? survey_plane(plane, num_low_bits, level) : Survey{};
    if (survey.covered == patches::kPlainSamples && is_constant(plane)) {
      // A constant level has two bytes: its kind and its value.
      if (threadIdx.x == 0 && end + 2 <= sizeof slot.bytes) {
        slot.bytes[end] = kConstant;
        slot.bytes[end + 1] = static_cast<uint8_t>(plane.byte_at(0));
      }
      end += 2;
      break;
    }
    if (plane.n < patches::kMinCodedBytes || level == max_levels || survey.covered < patches::kMinCoveredSamples) {
      // A raw plane starts at an offset that aligns the bytes after its kind.
      if (level == 0) begin = end = kPackBytes - 1;
      if (end + 1 + plane.n <= sizeof slot.bytes) write_raw(plane, slot.bytes + end);
      end += 1 + plane.n;
      break;
    }
    num_low_bits += survey.extra_bits;
    const uint32_t nbytes = kCodedHeadNbytes + (kCodeRows + num_low_bits) * patches::plane_nbytes(plane.n);
    const bool fits = end + nbytes <= sizeof slot.bytes;
    if (threadIdx.x == 0) {
      raw_ends[level] = end + 1 + plane.n;
      if (fits) *reinterpret_cast<uint32_t*>(slot.bytes + end) = survey.common << 8 | (kCoded + survey.extra_bits);
    }
    const uint32_t num_escapes =
        encode_level(plane, survey.common, num_low_bits, fits ? slot.bytes + end + kCodedHeadNbytes : nullptr, escapes);
    plane = {escapes, num_escapes, {/*width=*/1, /*exponent_bits=*/0}, /*index=*/0};
    num_low_bits = 0;
    end += nbytes;
  }
  if (threadIdx.x == 0) {
    slot.begin = begin;
    slot.nbytes = end - begin;
  }
  // Finds the first level that would have been no longer in raw form.
  while (level-- > 0) {
    if (end < raw_ends[level]) continue;
    end = raw_ends[level];
    max_levels = level;
  }
  return max_levels;
}

// Encodes n elements into `slots`. A plane is encoded again with fewer levels until each of them makes it shorter.
__device__ __forceinline__ void encode_chunk(const void* elements, uint32_t n, Layout layout, Slot* slots) {
  for (uint32_t index = 0; index < layout.width; ++index) {
    const Plane plane = {static_cast<const uint8_t*>(elements), n, layout, index};
    for (uint32_t max_levels = kLevels;;) {
      const uint32_t useful_levels = try_encode_plane(plane, max_levels, slots[index], slots[layout.width].bytes);
      if (useful_levels == max_levels) break;
      max_levels = useful_levels;
    }
  }
  __syncthreads();
}

// The size of the chunk in `slots`, without its frame. Any thread may ask alone.
__device__ __forceinline__ uint32_t encoded_nbytes(const Slot* slots, uint32_t width) {
  uint32_t nbytes = 0;
  for (uint32_t index = 0; index < width; ++index) nbytes += slots[index].nbytes;
  return nbytes;
}

// Copies the planes that encode_chunk has left in `slots` to `out`, one after the other.
__device__ __forceinline__ void join_planes(const Slot* slots, uint32_t width, uint8_t* out) {
  for (uint32_t index = 0; index < width; ++index) {
    const Slot& slot = slots[index];
    copy_bytes(out, slot.bytes + slot.begin, slot.nbytes);
    out += slot.nbytes;
  }
}

}  // namespace dance::cuda::plain
