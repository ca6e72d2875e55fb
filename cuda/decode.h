// How a warp decodes dense payloads. It works on one span at a time, row by row, and each lane holds eight elements of
// the row (elements.h).
//
// Oracle: csrc/cpu/decode.h. Test: tests/codecs/test_ptx.py.
#pragma once

#include "cuda/dense.h"
#include "cuda/elements.h"
#include "cuda/packing.h"

namespace dance::cuda {

// A span is the unit of work of a warp: one row if several blocks fit into it exactly, and otherwise one block.
struct Span {
  uint32_t block, size;  // elements in a block, and in a span
  uint32_t shift;        // log2(block) if has_many_blocks, when a block has 32, 64 or 128 elements
  bool has_many_blocks;

  __device__ __forceinline__ explicit Span(uint32_t block_)
      : block(block_),
        size(kRowSize % block_ == 0 ? kRowSize : block_),
        shift(block_ == 32   ? 5
              : block_ == 64 ? 6
                             : 7),
        has_many_blocks(block_ < kRowSize && kRowSize % block_ == 0) {}
  // The block of element e of the span.
  __device__ __forceinline__ uint32_t block_of(uint32_t e) const { return has_many_blocks ? e >> shift : 0u; }
  __device__ __forceinline__ uint64_t count_tasks(uint64_t numel) const { return divide_up(numel, size); }
};

// One span of an array: elements [start, start + n), which begin with block `first_block`.
struct Task {
  uint64_t start, first_block;
  uint32_t n, num_full_blocks;

  __device__ __forceinline__ Task(const Span& span, uint64_t span_index, uint64_t numel)
      : start(span_index * span.size),
        first_block(span.has_many_blocks ? span_index * (kRowSize >> span.shift) : span_index) {
    const uint64_t remaining = numel - start;
    n = remaining < span.size ? static_cast<uint32_t>(remaining) : span.size;
    num_full_blocks = span.has_many_blocks ? n >> span.shift : n / span.size;
  }
};

__device__ __forceinline__ uint32_t min_of(uint32_t a, uint32_t b) { return a < b ? a : b; }

// If the device holds the count of values, sets `numel` to it, and moves `codes` and `scales` past the indices.
template <class Codec>
__device__ __forceinline__ void locate_values(const DeviceCount& values, uint32_t block, uint32_t bits, uint8_t*& codes,
                                              void*& scales, uint64_t& numel) {
  if (values.count == nullptr) return;
  const uint64_t count = *values.count;
  numel = count < numel ? count : numel;
  codes += EliasFano(values.numel, numel).num_bytes();
  scales = codes + codes_nbytes<Codec>(numel, block, bits);
}

// Decodes the rows of one payload.
template <class Codec>
struct Decoder {
  const uint8_t* codes;
  const void* scales;
  Span span;
  WordLayout full_layout;  // of a full block
  uint32_t bits;

  __device__ __forceinline__ Decoder(const uint8_t* codes_, const void* scales_, uint32_t block, uint32_t bits_)
      : codes(codes_), scales(scales_), span(block), full_layout(block, bits_), bits(bits_) {}

  // Whether codes have less than a byte, and lie in words as packing.h describes.
  __device__ __forceinline__ bool is_packed() const {
    return packs_words<Codec> && (!Codec::kVariableBits || bits < 8);
  }

  // Decodes this lane's elements of row r into v, with zeros past the end of the task.
  __device__ __forceinline__ void decode_row(const Warp& warp, const Task& task, uint32_t r,
                                             float (&v)[kElementsPerLane]) const {
    const uint32_t row_begin = r * kRowSize;
    uint32_t code[kElementsPerLane];
    if (is_packed()) {
      load_packed(warp, task, row_begin, code);
    } else {
      load_unpacked(warp, task.start + row_begin, task.n - row_begin, code);
    }
#pragma unroll
    for (uint32_t t = 0; t < kElementsPerLane; t += kRunLength) {
      const uint32_t e = row_begin + position_in_row(warp.lane, t);
      float scale = 1.0f;
      if constexpr (has_scales<Codec>) {
        // All four elements lie in one block.
        const auto* task_scales = static_cast<const typename Codec::Scale*>(scales) + task.first_block;
        if (e < task.n) scale = scale_value(task_scales[span.block_of(e)]);
      }
#pragma unroll
      for (uint32_t i = 0; i < kRunLength; ++i) v[t + i] = e + i < task.n ? Codec::decode(code[t + i], scale) : 0.0f;
    }
  }

 private:
  // Loads codes of less than a byte, for the row that starts at element `first` of the task.
  __device__ __forceinline__ void load_packed(const Warp& warp, const Task& task, uint32_t first,
                                              uint32_t (&code)[kElementsPerLane]) const {
    // There is no staging: the words of a row lie in a few cache lines, which the first access brings to L1.
    const uint32_t words_per_block = static_cast<uint32_t>(count_code_words(span.block, bits));
    const uint32_t* words = reinterpret_cast<const uint32_t*>(codes) + task.first_block * words_per_block;
    const uint32_t tail_numel = task.n - task.num_full_blocks * span.block;
    const WordLayout tail_layout = tail_numel == 0 ? full_layout : WordLayout(tail_numel, bits);
#pragma unroll
    for (uint32_t t = 0; t < kElementsPerLane; ++t) {
      const uint32_t e = first + position_in_row(warp.lane, t);
      const uint32_t block = span.block_of(e);
      code[t] = 0;
      if (e >= task.n) continue;
      const uint32_t* block_words = words + block * words_per_block;
      const uint32_t index_in_block = e - block * span.block;
      code[t] = block < task.num_full_blocks ? full_layout.code(block_words, index_in_block)
                                             : tail_layout.code(block_words, index_in_block);
      if constexpr (Codec::kVariableBits) {
        // Extends the sign of the code to 32 bits.
        code[t] = static_cast<uint32_t>(static_cast<int32_t>(code[t] << (32 - bits)) >> (32 - bits));
      }
    }
  }

  // Loads codes of one, two or four bytes, for the row that starts at element `start` of the payload.
  __device__ __forceinline__ void load_unpacked(const Warp& warp, uint64_t start, uint32_t n,
                                                uint32_t (&code)[kElementsPerLane]) const {
    constexpr uintptr_t alignment = Codec::bits > 8 ? Codec::bits / 2 : 4;  // the bytes of a run of four codes
    const bool aligned = span.block % kRunLength == 0 && reinterpret_cast<uintptr_t>(codes) % alignment == 0;
    // Wide codes are loaded like floats of the same size, but not converted.
    if constexpr (Codec::bits == 32) {
      const RawRow raw = load_raw_row(warp, codes, Dtype::float32, start, n < kRowSize ? n : kRowSize, aligned);
#pragma unroll
      for (uint32_t t = 0; t < kElementsPerLane; ++t) code[t] = raw.word[t];
    } else if constexpr (Codec::bits == 16) {
      const RawRow raw = load_raw_row(warp, codes, Dtype::float16, start, n < kRowSize ? n : kRowSize, aligned);
#pragma unroll
      for (uint32_t t = 0; t < kElementsPerLane; ++t) code[t] = raw.word[t / 2] >> (16 * (t % 2)) & 0xffffu;
    } else if (aligned && n >= kRowSize) {
      const uint32_t* words = reinterpret_cast<const uint32_t*>(codes + start);
      const uint32_t code_words[kRunsPerLane] = {words[warp.lane], words[warp.lane + kLanes]};
#pragma unroll
      for (uint32_t t = 0; t < kElementsPerLane; ++t) {
        code[t] = code_words[t / kRunLength] >> (8 * (t % kRunLength)) & 0xffu;
      }
    } else {
#pragma unroll
      for (uint32_t t = 0; t < kElementsPerLane; ++t) {
        const uint32_t e = position_in_row(warp.lane, t);
        code[t] = e < n ? codes[start + e] : 0u;
      }
    }
  }
};

// Sets v to the weighted sum of row r of all packets. Unless `addend` is null, the sum starts from those elements,
// which are of `dtype`.
template <class Codec>
__device__ __forceinline__ void sum_row(const Warp& warp, const Packets& packets, Decoder<Codec>& decoder,
                                        const Task& task, uint32_t r, const RawRow* addend, Dtype dtype,
                                        float (&v)[kElementsPerLane]) {
  // Unrolling keeps the loads of two packets in flight. Packed codes need too many registers for that.
#pragma unroll(packs_words<Codec> ? 1 : 2)
  for (uint32_t packet = 0; packet < packets.count; ++packet) {
    decoder.codes = packets.payload[packet];
    decoder.scales = decoder.codes + packets.codes_nbytes;
    float decoded[kElementsPerLane];
    if (packet == packets.uncompressed_index) {
      const bool aligned =
          decoder.span.block % kRunLength == 0 && is_vector_aligned(decoder.codes, packets.uncompressed_dtype);
      const uint32_t n = min_of(task.n - r * kRowSize, kRowSize);
      load_row(warp, decoder.codes, packets.uncompressed_dtype, task.start + r * kRowSize, n, aligned, decoded);
    } else {
      decoder.decode_row(warp, task, r, decoded);
    }
    // The addend is converted only now, so that its load overlaps with that of the codes.
    if (packet == 0 && addend != nullptr) convert(*addend, dtype, v);
#pragma unroll
    for (uint32_t t = 0; t < kElementsPerLane; ++t) {
      v[t] = packet == 0 && addend == nullptr ? accumulate</*add=*/false>(0.0f, packets.weight, decoded[t])
                                              : accumulate</*add=*/true>(v[t], packets.weight, decoded[t]);
    }
  }
}

// Applies the decoded value i of a sparse packet to its element.
__device__ __forceinline__ void scatter_value(const ScatterJob& job, uint64_t i, float weight, float decoded) {
  const uint32_t index = job.indices[i];
  if (index >= job.numel) return;
  const float old_value = job.sink == Sink::write ? 0.0f : load_element(job.out, job.dtype, index);
  float new_value = accumulate</*add=*/true>(old_value, weight, decoded);
  if (job.sink == Sink::write) new_value = accumulate</*add=*/false>(0.0f, weight, decoded);
  if (job.sink == Sink::feedback) {
    const float v = job.values[i];
    if (!is_finite(v)) return;
    new_value = saturate(next_state<Operation::feedback>(0.0f, v, decoded));
  }
  if (job.sink == Sink::difference) {
    // This also runs where v was not finite and a zero was sent, since that need not decode to zero. A reference that
    // is NaN or infinite is left as it is.
    if (!is_finite(old_value)) return;
    new_value = next_state<Operation::difference>(old_value, 0.0f, decoded);
  }
  store_element(job.out, job.dtype, index, new_value);
}

}  // namespace dance::cuda
