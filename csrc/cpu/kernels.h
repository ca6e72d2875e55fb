// The table of loops that each CPU target provides, and the plain structs they take.
#pragma once

#include <cstdint>

#include "codecs/list.h"
#include "codecs/operation.h"

namespace dance::cpu {

constexpr int kNumDense = DenseCodecs::size;

// Returns the lower of two indices, of which -1 stands for none.
constexpr int64_t earlier_index(int64_t a, int64_t b) {
  return static_cast<uint64_t>(a) < static_cast<uint64_t>(b) ? a : b;
}

// Encodes blocks [first, last). Returns the index of the first non-finite element, or -1.
using EncodeBlocks = int64_t (*)(const EncodeJob&, uint64_t first, uint64_t last);
// Decodes blocks [first, last). In DenseKernels, decode[0] overwrites the output and decode[1] adds to it.
using DecodeBlocks = void (*)(const DecodeJob&, uint64_t first, uint64_t last);
// Whether every code of the blocks is one that an encoder makes (and, without scales, every value is finite).
using CheckBlocks = bool (*)(const DecodeJob&, uint32_t levels, uint64_t first, uint64_t last);

// A packet in a sum. Its codec is that of the kernel, or one without scales, as for a rank's own share.
struct Addend {
  uint8_t id;
  const uint8_t* codes;
  const void* scales;
};
// The addends with scales have blocks of `block` elements, a power of two.
struct SumJob {
  const Addend* addends;
  uint32_t num_addends;
  uint32_t block;
  float weight;
  bool prefetches_output;
};
// The elements whose sums fit into registers.
constexpr uint32_t kSumTile = 64;
// Writes the sums of n elements from `begin` on, which are whole blocks and whole tiles. It does not saturate, so its
// result counts only if it returns true, which says that all sums are finite.
using SumBlocks = bool (*)(const SumJob&, uint64_t begin, uint64_t n, float* out);

struct DenseKernels {
  uint8_t id, mode;
  EncodeBlocks encode[kNumOperations];
  DecodeBlocks decode[2];
  CheckBlocks check;
  SumBlocks sum;           // null if this codec has none on this target
  uint32_t min_sum_block;  // the smallest block that `sum` takes
};

struct Kernels {
  const char* target;
  DenseKernels dense[kNumDense];
  // The gossip step (codec_api.h) for elements [first, last).
  void (*mix)(void* x, const void* neighbour_sum, const void* reference, Dtype dtype, float step_size, uint64_t first,
              uint64_t last);
};

const Kernels& kernels_baseline();
const Kernels& kernels_avx2();
const Kernels& kernels_avx512();
const Kernels& kernels_neon();

}  // namespace dance::cpu
