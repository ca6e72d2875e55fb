// Selects the largest elements of each block of an array.
//
// One thread block takes one block. With T threads, thread i holds the keys of elements i, i + T, i + 2 T, ... They
// stay on the chip, so that x and the state are read once, and the state is written in the same pass. The threads find
// the k-th key (radix.h), and prefix sums of their ballots give each chosen element its position in the output.
//
// Oracle: csrc/cpu/sparse.cpp. Test: tests/codecs/test_ptx.py.
#include "cuda/check.h"
#include "cuda/elements.h"
#include "cuda/radix.h"
#include "cuda/select.h"

namespace dance::cuda {
namespace {

constexpr uint32_t kMaxThreads = 1024;
// Thread blocks up to this size use narrow digits.
constexpr uint32_t kMaxNarrowThreads = 256;
// The digit width that stands for a single warp, which selects without a histogram.
constexpr uint32_t kSingleWarp = 0;

// Keys per thread: for the two smallest block sizes, for most, and for blocks that kMaxThreads could not hold
// otherwise.
constexpr uint32_t kTinyBlockKeys = 2;
constexpr uint32_t kSmallBlockKeys = 4;
constexpr uint32_t kDefaultKeys = 16;
constexpr uint32_t kLargeBlockKeys = 32;

// Each thread block selects the `count` largest of one block of `scope` elements, or k of a shorter last block.
template <Operation op, uint32_t keys_per_thread, uint32_t digit_width>
__global__ void __launch_bounds__(digit_width == kSingleWarp ? kLanes : kMaxThreads)
    topk_per_block(SelectJob job, uint32_t scope, uint32_t count, Chosen chosen, uint16_t* block_offsets,
                   int64_t* nonfinite) {
  // One word for each part: 32 neighbouring elements, which are key t of one warp. Its low half counts the keys above
  // the k-th key, and its high half those equal to it. The counts are later replaced by their exclusive prefix sums.
  __shared__ uint32_t part_counts[keys_per_thread * (digit_width == kSingleWarp ? 1 : kMaxThreads / kLanes)];
  const Warp warp;
  const uint32_t warp_index = threadIdx.x / kLanes;
  const uint32_t num_warps = blockDim.x / kLanes;
  const uint32_t num_parts = keys_per_thread * num_warps;
  const uint32_t lower_lanes_mask = (1u << warp.lane) - 1u;
  const uint64_t num_blocks = divide_up(job.numel, scope);
  for (uint64_t block = blockIdx.x; block < num_blocks; block += gridDim.x) {
    const uint64_t begin = block * scope;
    const uint64_t remaining = job.numel - begin;
    const uint32_t n = remaining < scope ? static_cast<uint32_t>(remaining) : scope;
    const uint32_t k = static_cast<uint32_t>(count_of_block(n, scope, count));
    // A finite v is rebuilt from its key and one bit of `sign_mask`, which saves a register per element. Non-finite
    // values all become the same NaN.
    Keys<keys_per_thread, kMaxThreads> key;
    key.spilled = reinterpret_cast<uint32_t*>(dynamic_shared());
    uint32_t sign_mask = 0;
    uint32_t nonfinite_mask = 0;
#pragma unroll
    for (uint32_t t = 0; t < keys_per_thread; ++t) {
      const uint32_t e = t * blockDim.x + threadIdx.x;
      const float v = e < n ? load_input_element<op>(job, begin + e) : 0.0f;
      key.set(t, e < n ? selection_key(v) : kNoKey);
      sign_mask |= float_bits(v) >> 31 << t;
      nonfinite_mask |= is_finite(v) ? 0u : 1u << t;
    }
    uint32_t kth_key, ties;
    if constexpr (digit_width == kSingleWarp) {
      find_kth_key_in_warp<keys_per_thread>(warp, key, k, &kth_key, &ties);
      // Waits until all lanes have read the counts of the previous block. find_kth_key has barriers of its own.
      warp.sync();
    } else {
      find_kth_key<digit_width, keys_per_thread>(warp, key, k, &kth_key, &ties);
    }
    // Counts the keys of each part, and then scans the parts with one thread for each.
#pragma unroll
    for (uint32_t t = 0; t < keys_per_thread; ++t) {
      const uint32_t above_lanes = warp.ballot(is_above(key[t], kth_key));
      const uint32_t equal_lanes = warp.ballot(key[t] == kth_key);
      if (warp.lane == 0) {
        part_counts[t * num_warps + warp_index] =
            static_cast<uint32_t>(__popc(above_lanes)) | static_cast<uint32_t>(__popc(equal_lanes)) << 16;
      }
    }
    __syncthreads();
    uint32_t total;
    const uint32_t part_count = threadIdx.x < num_parts ? part_counts[threadIdx.x] : 0u;
    const uint32_t before = sum_earlier_threads(warp, part_count, &total);
    if (threadIdx.x < num_parts) part_counts[threadIdx.x] = before;
    __syncthreads();
    // Writes the elements above the k-th key and the first `ties` equal to it, in order of index, and updates the
    // state.
#pragma unroll
    for (uint32_t t = 0; t < keys_per_thread; ++t) {
      const uint32_t e = t * blockDim.x + threadIdx.x;
      const uint32_t above_lanes = warp.ballot(is_above(key[t], kth_key));
      const uint32_t equal_lanes = warp.ballot(key[t] == kth_key);
      const uint32_t before_part = part_counts[t * num_warps + warp_index];
      const uint32_t equal_before = (before_part >> 16) + static_cast<uint32_t>(__popc(equal_lanes & lower_lanes_mask));
      const uint32_t above_before =
          (before_part & 0xffffu) + static_cast<uint32_t>(__popc(above_lanes & lower_lanes_mask));
      if (e >= n) continue;
      const bool finite = (nonfinite_mask >> t & 1u) == 0;
      const float v = bits_float(finite ? key[t] | sign_mask >> t << 31 : kMagnitudeMask);
      if (key[t] > kth_key || (key[t] == kth_key && equal_before < ties)) {
        const uint64_t position = block * count + above_before + (equal_before < ties ? equal_before : ties);
        block_offsets[position] = static_cast<uint16_t>(e);
        chosen.indices[position] = static_cast<uint32_t>(begin + e);
        chosen.values[position] = v;
      }
      if (!finite) {
        atomic_min_index(nonfinite, begin + e);
      } else if (op == Operation::feedback) {
        store_element(job.state, job.state_dtype, begin + e, v);
      }
    }
    // Pads the 16-bit offsets to a whole word.
    if (block == num_blocks - 1 && threadIdx.x == 0 && chosen.capacity % 2 != 0) block_offsets[chosen.capacity] = 0;
  }
}

// Chooses the smallest thread block that holds a block of `scope` elements, and launches the kernel for it.
template <Operation op>
void launch_topk(const SelectJob& job, uint32_t scope, uint32_t count, const Chosen& chosen, uint16_t* block_offsets,
                 int64_t* nonfinite, cudaStream_t stream) {
  uint32_t threads = kLanes;
  while (threads < kMaxThreads && threads * kDefaultKeys < scope) threads *= 2;
  const bool is_large = threads * kDefaultKeys < scope;
  const auto kernel = scope <= kTinyBlockKeys * kLanes    ? topk_per_block<op, kTinyBlockKeys, kSingleWarp>
                      : scope <= kSmallBlockKeys * kLanes ? topk_per_block<op, kSmallBlockKeys, kSingleWarp>
                      : threads <= kMaxNarrowThreads      ? topk_per_block<op, kDefaultKeys, kNarrowDigitBits>
                      : is_large                          ? topk_per_block<op, kLargeBlockKeys, kWideDigitBits>
                                                          : topk_per_block<op, kDefaultKeys, kWideDigitBits>;
  const uint32_t shared_nbytes = is_large ? Keys<kLargeBlockKeys, kMaxThreads>::shared_nbytes : 0;
  launch("dance topk of blocks", kernel, {divide_up(job.numel, scope), threads, stream, shared_nbytes}, job, scope,
         count, chosen, block_offsets, nonfinite);
}

}  // namespace

void select_blocks(Operation operation, const SelectJob& job, uint32_t scope, uint32_t count, const Chosen& chosen,
                   uint16_t* block_offsets, int64_t* nonfinite, cudaStream_t stream) {
  switch (operation) {
    case Operation::encode:
      return launch_topk<Operation::encode>(job, scope, count, chosen, block_offsets, nonfinite, stream);
    case Operation::feedback:
      return launch_topk<Operation::feedback>(job, scope, count, chosen, block_offsets, nonfinite, stream);
    case Operation::difference:
      return launch_topk<Operation::difference>(job, scope, count, chosen, block_offsets, nonfinite, stream);
  }
}

}  // namespace dance::cuda
