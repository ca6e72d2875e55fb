// The prefix sum of a stream compaction, which tells each part of an array where its output begins.
#pragma once

#include <cuda_runtime.h>

#include <cstdint>

namespace dance::cuda {

// How many keys of a part are above the k-th key, and equal to it.
struct Counts {
  uint32_t above, equal;
};

// Replaces the counts of each part by the sums over the parts before it.
void scan_counts(Counts* parts, uint64_t num_parts, cudaStream_t stream);

}  // namespace dance::cuda
