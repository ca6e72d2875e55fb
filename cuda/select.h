// Which elements a sparse codec sends: selectors for the whole array, for its blocks, and by the seed.
#pragma once

#include <cuda_runtime.h>

#include "codecs/operation.h"
#include "codecs/sparse.h"

namespace dance::cuda {

// The output of a selection, in order of index: device arrays with room for `capacity` entries. The values are v, and
// may be non-finite. With feedback, a selection also stores v as the state of every finite element.
struct Chosen {
  uint32_t* indices;
  float* values;
  uint64_t capacity;
};

// The rule of a selection. It takes all elements whose key is above `threshold`, or with `includes_ties` equal to it.
// If these are fewer than `min_count` or more than `max_count`, it takes that many of the largest instead. If
// `sample_rank` is not 0, the threshold is the key of that rank in a sample drawn from `sample_seed`.
struct Cut {
  uint64_t min_count, max_count;
  bool includes_ties;
  uint32_t threshold;
  uint64_t sample_seed;
  uint32_t sample_rank, sample_size;
};

// The size of dgc's sample.
constexpr uint32_t kMaxSample = 32768;
constexpr uint32_t dgc_sample(uint64_t numel) { return numel < kMaxSample ? static_cast<uint32_t>(numel) : kMaxSample; }
// The size of topk's sample, about 4 sqrt(numel). It only serves to guess the k-th key, and a larger one would cost
// more than it saves.
constexpr uint32_t topk_sample(uint64_t numel) {
  uint32_t size = 1024;
  while (size < kMaxSample && uint64_t{size} * size < 16 * numel) size *= 2;
  return numel < size ? static_cast<uint32_t>(numel) : size;
}

// Selects from the whole array. `scratch` is device memory of select_scratch_nbytes, aligned to 16. Returns the device
// address of the number of chosen elements, which is also written to `count` unless that is null.
const uint32_t* select_global(Operation operation, const SelectJob& job, const Cut& cut, const Chosen& chosen,
                              int64_t* nonfinite, uint32_t* count, void* scratch, uint64_t expected,
                              cudaStream_t stream);
// `expected` is a guess at the number of elements above the threshold. A bad guess only costs time.
uint64_t select_scratch_nbytes(uint64_t numel, uint64_t expected);

// Selects the `count` largest of each block of `scope` elements, and proportionally fewer of a shorter last block.
// Their offsets within their blocks are written to `block_offsets`.
void select_blocks(Operation operation, const SelectJob& job, uint32_t scope, uint32_t count, const Chosen& chosen,
                   uint16_t* block_offsets, int64_t* nonfinite, cudaStream_t stream);

// Fills chosen.values for the indices that `chosen` already lists.
void gather(Operation operation, const SelectJob& job, const Chosen& chosen, int64_t* nonfinite, cudaStream_t stream);

}  // namespace dance::cuda
