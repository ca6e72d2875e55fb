// The table of selection loops that each CPU target provides, for select.cpp and sparse.cpp.
#pragma once

#include <cstdint>

#include "codecs/list.h"
#include "codecs/operation.h"

namespace dance::cpu {

// The number of elements that are collected in one call, and the spare room that the loops need after their outputs.
constexpr uint32_t kSelectChunk = 4096;
constexpr uint32_t kSelectSlack = 64;

struct SelectKernels {
  const char* target;

  // Appends the index and v of every element in [first, last) whose magnitude is `threshold` or more, including
  // non-finite ones, in order of index. Returns their number. The outputs need room for last - first + kSelectSlack.
  // With feedback and `writes_state`, it also stores the state of every finite element: v, or 0 from `sent_threshold`
  // on.
  uint64_t (*collect[kNumOperations])(const SelectJob&, uint64_t first, uint64_t last, uint32_t threshold,
                                      bool writes_state, uint32_t sent_threshold, uint32_t* indices, float* values);

  // Writes the index that is drawn from each of the strata [first, last), like stratified_index in codecs/sparse.h.
  void (*draw_strata)(uint64_t seed, uint64_t count, uint64_t numel, uint64_t first, uint64_t last, uint32_t* indices);

  // Finds a selection key that between rank and rank + slack of the n values reach, and then sets *ties to n. If ties
  // prevent that, it returns the rank-th largest key, and *ties is how many values with this key are among the `rank`
  // largest. It requires 1 <= rank <= n, at least `rank` keys of `threshold` or more, and a `scratch` of n floats.
  uint32_t (*find_kth_key)(const float* values, uint64_t n, uint64_t rank, uint64_t slack, uint32_t threshold,
                           float* scratch, uint64_t* ties);

  // Keeps the elements whose selection key is above `key`, and the first `ties` that equal it, in place and in order.
  // Returns their number. `key` is below kInfinityBits.
  uint64_t (*keep_largest)(uint32_t* indices, float* values, uint64_t n, uint32_t key, uint64_t ties);

  // Both set state[index] for those of n elements whose magnitude, as bits, is in [low, high): to their value, or to 0.
  using Scatter = void (*)(const uint32_t* indices, const float* values, uint64_t n, uint32_t low, uint32_t high,
                           float* state);
  Scatter restore_between, zero_between;

  // Writes the indices and values of the `count` largest among n <= kMaxScope elements from `first` on, in order of
  // index. With feedback it stores v as the state of every finite element. Returns the first non-finite index, or -1.
  // `scratch` has room for kBlockScratch floats.
  int64_t (*topk_of_block[kNumOperations])(const SelectJob&, uint64_t first, uint32_t n, uint32_t count, float* scratch,
                                           uint32_t* indices, float* values);
};

constexpr uint64_t kBlockScratch = 4 * (uint64_t{kMaxScope} + kSelectSlack);

const SelectKernels& select_kernels_baseline();
const SelectKernels& select_kernels_avx2();
const SelectKernels& select_kernels_avx512();
const SelectKernels& select_kernels_neon();

}  // namespace dance::cpu
