// The loops over one chunk that each CPU target provides, and the plain structs that they take.
#pragma once

#include "codecs/operation.h"
#include "codecs/rice_search.h"

namespace dance::rice {

// A chunk to encode. `x` and `state` point at its first element.
struct EncodeJob {
  const void* x;
  void* state;
  Dtype dtype, state_dtype;
  Operation operation;
  uint64_t index;  // of the chunk
  uint32_t n;
  uint64_t seed;
  bool stochastic;
  float relative_step;
  float error;        // the step is refined until this holds; 0 keeps it
  uint32_t stride;    // the chunk this many further on is prefetched
  uint32_t* out;      // null if the chunk is only measured; the state is then unchanged
  uint32_t capacity;  // the words that may be written; a chunk of more is sent as zeros
};

struct EncodeReport {
  uint32_t words;  // that the chunk needs
  uint32_t slope;  // see Cost
  int32_t first_nonfinite;
};

// An untrusted chunk, which has passed is_chunk_in_range and is_valid_start unless it is empty.
struct DecodeJob {
  const uint32_t* words;
  uint32_t num_words;
  bool has_margin;  // whether kMarginWords after the chunk may be read
  uint32_t n;
  void* out;  // points at the chunk's first element
  Dtype dtype;
  bool add;
  float weight;
};

// Vectors are loaded and stored up to this far beyond their data.
constexpr uint32_t kMarginWords = 16;
// With this capacity any chunk is written in place.
constexpr uint32_t kRoomyWords = kMaxChunkWords + 2 * kMarginWords;

struct Kernels {
  EncodeReport (*encode)(const EncodeJob&);
  // A chunk that fails `check` decodes to zeros.
  void (*decode)(const DecodeJob&);
  // Whether the parts of a chunk fill exactly its words. It reads only the first four fields of the job.
  bool (*check)(const DecodeJob&);
};

const Kernels& rice_kernels_baseline();
const Kernels& rice_kernels_avx2();
const Kernels& rice_kernels_avx512();
const Kernels& rice_kernels_neon();

}  // namespace dance::rice
