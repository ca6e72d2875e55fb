// The kernels that write and read the indices of sparse packets (elias_fano.h).
//
// An Elias-Fano code (codecs/sparse.h) is the packed low bits of all indices, followed by a bit vector for their high
// bits. To write it, each thread computes one whole word. To read it, each warp counts the ones in one part of the bit
// vector, a scan ranks the parts, and each lane then decodes the ones of one word. No result depends on thread order.
//
// The file also has the kernels for indices that are sent as offsets in blocks, or drawn from a seed.
//
// Oracle: csrc/cpu/elias_fano.cpp. Test: tests/codecs/test_ptx.py.
#include "cuda/elias_fano.h"

#include "cuda/check.h"
#include "cuda/scan.h"
#include "cuda/warp.h"

namespace dance::cuda {
namespace {

constexpr uint32_t kWordBits = 32;
// The size of a part: the words of the bit vector that one warp reads.
constexpr uint32_t kPartWords = 256;
// Stands for an index that a corrupt payload does not define. It is out of range, so its value is skipped.
constexpr uint32_t kInvalidIndex = 0xffffffffu;

__device__ __forceinline__ uint64_t first_thread() { return uint64_t{blockIdx.x} * blockDim.x + threadIdx.x; }
__device__ __forceinline__ uint64_t num_threads() { return uint64_t{gridDim.x} * blockDim.x; }

Launch plan_thread_per_item(uint64_t num_items, cudaStream_t stream) {
  return {num_items / kThreads + 1, kThreads, stream};
}

// Computes one word of the packed low bits, in which index i begins at bit i * low_bits. The first and the last index
// of a word may lie partly in its neighbours.
__device__ __forceinline__ uint32_t compute_low_word(const uint32_t* indices, const EliasFano& code,
                                                     uint64_t word_index) {
  const uint32_t bits = code.low_bits, mask = (1u << bits) - 1u;  // bits < 32, as numel < 2^32
  const uint64_t first_bit = kWordBits * word_index;
  uint32_t word = 0;
  for (uint64_t i = first_bit / bits; i < code.count && i * bits < first_bit + kWordBits; ++i) {
    const uint32_t low = indices[i] & mask;
    word |= i * bits >= first_bit ? low << (i * bits - first_bit) : low >> (first_bit - i * bits);
  }
  return word;
}

// Computes one word of the bit vector, in which bit (indices[i] >> low_bits) + i is set for each i.
__device__ __forceinline__ uint32_t compute_high_word(const uint32_t* indices, const EliasFano& code,
                                                      uint64_t word_index) {
  const auto position = [&](uint64_t i) { return uint64_t{indices[i] >> code.low_bits} + i; };
  // Binary search for the first index whose bit lies in this word or a later one.
  uint64_t first = 0;
  uint64_t last = code.count;
  while (first < last) {
    const uint64_t middle = (first + last) / 2;
    if (position(middle) < kWordBits * word_index) {
      first = middle + 1;
    } else {
      last = middle;
    }
  }
  uint32_t word = 0;
  for (uint64_t i = first; i < code.count && position(i) < kWordBits * word_index + kWordBits; ++i) {
    word |= 1u << (position(i) - kWordBits * word_index);
  }
  return word;
}

// Each thread writes one word of the code.
__global__ void __launch_bounds__(kThreads)
    write_words(const uint32_t* indices, uint64_t numel, uint64_t count, DeviceCount values, uint32_t* words) {
  if (values.count != nullptr) count = *values.count < count ? *values.count : count;
  const EliasFano code(numel, count);
  for (uint64_t word_index = first_thread(); word_index < code.low_words + code.high_words;
       word_index += num_threads()) {
    words[word_index] = word_index < code.low_words ? compute_low_word(indices, code, word_index)
                                                    : compute_high_word(indices, code, word_index - code.low_words);
  }
}

// Each warp counts the ones in one part of the bit vector. The scan works on pairs of counts (scan.h), of which only
// the first, `above`, is used here.
__global__ void __launch_bounds__(kThreads) count_ones(const uint32_t* high, EliasFano code, Counts* part_counts) {
  const Warp warp;
  for (uint64_t part = Warp::first(); part * kPartWords < code.high_words; part += Warp::stride()) {
    uint32_t ones = 0;
#pragma unroll
    for (uint32_t offset = 0; offset < kPartWords; offset += kLanes) {
      const uint64_t word_index = part * kPartWords + offset + warp.lane;
      ones += word_index < code.high_words ? static_cast<uint32_t>(__popc(high[word_index])) : 0u;
    }
    ones = warp.sum(ones);
    if (warp.lane == 0) part_counts[part] = {ones, 0};
  }
}

// Each warp decodes the indices of one part, 32 words at a time with one word in each lane. The i-th one of the bit
// vector gives index i: the one's position minus i is the high part, and entry i of the packed low bits the low part.
// If there are too few ones, the remaining indices become kInvalidIndex.
__global__ void __launch_bounds__(kThreads)
    read_words(const uint32_t* low, EliasFano code, const Counts* scanned_counts, uint32_t* indices) {
  const Warp warp;
  const uint32_t* high = low + code.low_words;
  const uint32_t low_mask = (1u << code.low_bits) - 1u;
  for (uint64_t part = Warp::first(); part * kPartWords < code.high_words; part += Warp::stride()) {
    // The scan has left the number of ones in all earlier parts in `above`.
    uint64_t ones_before = scanned_counts[part].above;
    for (uint32_t offset = 0; offset < kPartWords; offset += kLanes) {
      const uint64_t word_index = part * kPartWords + offset + warp.lane;
      uint32_t word = word_index < code.high_words ? high[word_index] : 0u;
      const uint32_t ones = static_cast<uint32_t>(__popc(word));
      const uint32_t ones_through_lane = warp.prefix_sum(ones);
      uint64_t i = ones_before + ones_through_lane - ones;
      // Takes the ones of the word from the lowest on, and clears each in turn.
      for (; word != 0 && i < code.count; word &= word - 1, ++i) {
        const uint64_t high_part =
            kWordBits * word_index + static_cast<uint32_t>(__ffs(static_cast<int>(word)) - 1) - i;
        uint32_t low_part = 0;
        if (code.low_bits > 0) {
          // Reading one word further is safe, because the bit vector follows the low words.
          const uint64_t bit = i * code.low_bits;
          const uint64_t word_pair = low[bit / kWordBits] | uint64_t{low[bit / kWordBits + 1]} << kWordBits;
          low_part = static_cast<uint32_t>(word_pair >> (bit % kWordBits)) & low_mask;
        }
        const uint64_t index = high_part << code.low_bits | low_part;
        indices[i] = index < code.numel ? static_cast<uint32_t>(index) : kInvalidIndex;
      }
      ones_before += warp.shuffle(ones_through_lane, kLanes - 1);
    }
    const bool is_last_part = (part + 1) * kPartWords >= code.high_words;
    for (uint64_t i = ones_before + warp.lane; is_last_part && i < code.count; i += kLanes) indices[i] = kInvalidIndex;
  }
}

// Each thread turns one 16-bit offset within a block into an index of the array.
__global__ void __launch_bounds__(kThreads) offsets_to_indices(const uint16_t* block_offsets, uint32_t scope,
                                                               uint32_t count, uint64_t total, uint32_t* indices) {
  for (uint64_t i = first_thread(); i < total; i += num_threads()) {
    const uint64_t index = i / count * scope + block_offsets[i];
    indices[i] = block_offsets[i] < scope && index <= 0xffffffffu ? static_cast<uint32_t>(index) : kInvalidIndex;
  }
}

// Each thread draws one index of randk. Its block of n elements is cut into k strata, each of which gives one index.
// With a `scope` of 0, the whole array is one block.
__global__ void __launch_bounds__(kThreads)
    draw_strata(uint64_t seed, uint64_t numel, uint32_t scope, uint32_t count, uint64_t total, uint32_t* indices) {
  for (uint64_t i = first_thread(); i < total; i += num_threads()) {
    const uint64_t block = scope == 0 ? 0 : i / count;
    const uint64_t begin = block * scope;
    const uint64_t remaining = numel - begin;
    const uint64_t n = scope == 0 || remaining < scope ? remaining : scope;
    const uint64_t k = scope == 0 ? total : count_of_block(n, scope, count);
    indices[i] = static_cast<uint32_t>(begin + stratified_index(seed_of_block(seed, block), i - block * count, k, n));
  }
}

}  // namespace

void write_elias_fano(const uint32_t* indices, uint64_t numel, uint64_t count, DeviceCount values, uint8_t* payload,
                      cudaStream_t stream) {
  Launch config = plan_thread_per_item(EliasFano(numel, count).num_bytes() / 4, stream);
  if (values.count != nullptr && config.grid > kFullGrid) config.grid = kFullGrid;
  launch("dance indices", write_words, config, indices, numel, count, values, reinterpret_cast<uint32_t*>(payload));
}

uint64_t elias_fano_scratch_nbytes(uint64_t numel, uint64_t count) {
  return divide_up(EliasFano(numel, count).high_words, kPartWords) * sizeof(Counts);
}

void read_elias_fano(const uint8_t* payload, uint64_t numel, uint64_t count, uint32_t* indices, void* scratch,
                     cudaStream_t stream) {
  const EliasFano code(numel, count);
  const auto* low = reinterpret_cast<const uint32_t*>(payload);
  auto* parts = static_cast<Counts*>(scratch);
  const uint64_t num_parts = divide_up(code.high_words, kPartWords);
  const Launch config{num_parts / (kThreads / kLanes) + 1, kThreads, stream};
  launch("dance indices", count_ones, config, low + code.low_words, code, parts);
  scan_counts(parts, num_parts, stream);
  launch("dance indices", read_words, config, low, code, parts, indices);
}

void read_block_indices(const uint16_t* block_offsets, uint32_t scope, uint32_t count, uint64_t total,
                        uint32_t* indices, cudaStream_t stream) {
  launch("dance indices", offsets_to_indices, plan_thread_per_item(total, stream), block_offsets, scope, count, total,
         indices);
}

void draw_indices(uint64_t seed, uint64_t numel, uint32_t scope, uint32_t count, uint64_t total, uint32_t* indices,
                  cudaStream_t stream) {
  launch("dance indices", draw_strata, plan_thread_per_item(total, stream), seed, numel, scope, count, total, indices);
}

}  // namespace dance::cuda
