// How one warp reads and writes a row: 256 neighbouring elements, of which each lane holds two runs of four.
//
// Lane l holds elements 4 l to 4 l + 3 of each half of the row. One access of the warp thus covers 512 contiguous bytes
// of float32, and the four 8-bit codes of a run fill one word. With striped elements (l, l + 32, ...), sums and packed
// words would need no exchange between lanes, but loads would take four times as many instructions, and int8 would
// store single bytes. Steps that need the striped order therefore go through shared memory, with few bank conflicts.
//
// Each lane has two loads in flight, or four with a state. Whether more would help has not been measured.
#pragma once

#include "base/dtype.h"
#include "codecs/operation.h"
#include "cuda/warp.h"

namespace dance::cuda {

constexpr uint32_t kRowSize = 256;
constexpr uint32_t kHalfRowSize = 128;
constexpr uint32_t kElementsPerLane = kRowSize / kLanes;
constexpr uint32_t kRunLength = 4;
constexpr uint32_t kRunsPerLane = 2;
static_assert(kElementsPerLane == kRunsPerLane * kRunLength);
// Masks with one bit for each element of a lane: all its elements, and those of its first run.
constexpr uint32_t kAllElements = 0xffu;
constexpr uint32_t kRunMask = 0xfu;

// The position in the row of a lane's element t, for t from 0 to 7.
__device__ __forceinline__ uint32_t position_in_row(uint32_t lane, uint32_t t) {
  return t / kRunLength * kHalfRowSize + kRunLength * lane + t % kRunLength;
}

// Whether the array is aligned for vector accesses to runs of four elements.
DANCE_HD bool is_vector_aligned(const void* array, Dtype dtype) {
  return reinterpret_cast<uintptr_t>(array) % (dtype == Dtype::float32 ? 16 : 8) == 0;
}

// A lane's elements of a row as they lie in memory, with two 16-bit elements in a word. Conversion is a separate step,
// so that all loads can be in flight before the first result is needed.
struct RawRow {
  uint32_t word[kElementsPerLane];
};

// Loads a full row of a vector-aligned array. `start` is a multiple of 4.
__device__ __forceinline__ RawRow load_full_row(const Warp& warp, const void* array, Dtype dtype, uint64_t start) {
  if (dtype == Dtype::float32) {
    const auto* source = reinterpret_cast<const uint4*>(static_cast<const float*>(array) + start);
    const uint4 low = source[warp.lane];
    const uint4 high = source[warp.lane + kLanes];
    return {{low.x, low.y, low.z, low.w, high.x, high.y, high.z, high.w}};
  }
  const auto* source = reinterpret_cast<const uint2*>(static_cast<const uint16_t*>(array) + start);
  const uint2 low = source[warp.lane];
  const uint2 high = source[warp.lane + kLanes];
  return {{low.x, low.y, high.x, high.y, 0, 0, 0, 0}};
}

// Loads elements [start, start + n) of the array, where n <= 256, and pads the row with zeros. `aligned` promises that
// the array is vector-aligned and that `start` is a multiple of 4.
__device__ __forceinline__ RawRow load_raw_row(const Warp& warp, const void* array, Dtype dtype, uint64_t start,
                                               uint32_t n, bool aligned) {
  if (aligned && n == kRowSize) return load_full_row(warp, array, dtype, start);
  RawRow raw;
  if (dtype == Dtype::float32) {
    const uint32_t* source = static_cast<const uint32_t*>(array) + start;
#pragma unroll
    for (uint32_t t = 0; t < kElementsPerLane; ++t) {
      const uint32_t e = position_in_row(warp.lane, t);
      raw.word[t] = e < n ? source[e] : 0u;
    }
    return raw;
  }
  const uint16_t* source = static_cast<const uint16_t*>(array) + start;
#pragma unroll
  for (uint32_t t = 0; t < kElementsPerLane; t += 2) {
    const uint32_t e = position_in_row(warp.lane, t);
    const uint32_t even = e < n ? source[e] : 0u;
    const uint32_t odd = e + 1 < n ? source[e + 1] : 0u;
    raw.word[t / 2] = even | odd << 16;
    raw.word[t / 2 + kElementsPerLane / 2] = 0;  // 16-bit elements fill only half of the words
  }
  return raw;
}

// Converts a lane's loaded elements to float32.
__device__ __forceinline__ void convert(const RawRow& raw, Dtype dtype, float (&v)[kElementsPerLane]) {
  if (dtype == Dtype::float32) {
#pragma unroll
    for (uint32_t t = 0; t < kElementsPerLane; ++t) v[t] = bits_float(raw.word[t]);
  } else if (dtype == Dtype::float16) {
#pragma unroll
    for (uint32_t t = 0; t < kElementsPerLane; ++t) v[t] = half_to_float(raw.word[t / 2] >> (16 * (t % 2)) & 0xffffu);
  } else {
#pragma unroll
    for (uint32_t t = 0; t < kElementsPerLane; ++t) v[t] = bfloat_to_float(raw.word[t / 2] >> (16 * (t % 2)));
  }
}

__device__ __forceinline__ void load_row(const Warp& warp, const void* array, Dtype dtype, uint64_t start, uint32_t n,
                                         bool aligned, float (&v)[kElementsPerLane]) {
  convert(load_raw_row(warp, array, dtype, start, n, aligned), dtype, v);
}

// Loads a single element as float32, for scattered accesses.
__device__ __forceinline__ float load_element(const void* array, Dtype dtype, uint64_t i) {
  if (dtype == Dtype::float32) return static_cast<const float*>(array)[i];
  const uint32_t bits = static_cast<const uint16_t*>(array)[i];
  return dtype == Dtype::float16 ? half_to_float(bits) : bfloat_to_float(bits);
}

// Loads v of element i: x, combined with the state as the operation demands.
template <Operation op>
__device__ __forceinline__ float load_input_element(const SelectJob& job, uint64_t i) {
  const float x = load_element(job.x, job.dtype, i);
  return op == Operation::encode ? x : combine<op>(x, load_element(job.state, job.state_dtype, i));
}

__device__ __forceinline__ void store_element(void* array, Dtype dtype, uint64_t i, float value) {
  if (dtype == Dtype::float32) {
    static_cast<float*>(array)[i] = value;
  } else {
    static_cast<uint16_t*>(array)[i] =
        static_cast<uint16_t>(dtype == Dtype::float16 ? store_half(value) : store_bfloat(value));
  }
}

// Stores v[first] to v[first + 3] as elements 4 run to 4 run + 3 of a vector-aligned array.
__device__ __forceinline__ void store_run(void* array, Dtype dtype, uint64_t run, const float (&v)[kElementsPerLane],
                                          uint32_t first) {
  if (dtype == Dtype::float32) {
    static_cast<float4*>(array)[run] = make_float4(v[first], v[first + 1], v[first + 2], v[first + 3]);
    return;
  }
  uint32_t narrowed[kRunLength];
#pragma unroll
  for (uint32_t i = 0; i < kRunLength; ++i) {
    narrowed[i] = dtype == Dtype::float16 ? store_half(v[first + i]) : store_bfloat(v[first + i]);
  }
  static_cast<uint2*>(array)[run] = make_uint2(narrowed[0] | narrowed[1] << 16, narrowed[2] | narrowed[3] << 16);
}

// Stores each element t of this lane for which bit t of `store_mask` is set. n and `aligned` are as in load_raw_row.
__device__ __forceinline__ void store_row(const Warp& warp, void* array, Dtype dtype, uint64_t start, uint32_t n,
                                          bool aligned, uint32_t store_mask, const float (&v)[kElementsPerLane]) {
#pragma unroll
  for (uint32_t run_begin = 0; run_begin < kElementsPerLane; run_begin += kRunLength) {
    // A complete run takes one vector store. Any other is stored element by element.
    if (aligned && n == kRowSize && (store_mask >> run_begin & kRunMask) == kRunMask) {
      store_run(array, dtype, start / kRunLength + run_begin / kRunLength * kLanes + warp.lane, v, run_begin);
      continue;
    }
#pragma unroll
    for (uint32_t t = run_begin; t < run_begin + kRunLength; ++t) {
      const uint32_t e = position_in_row(warp.lane, t);
      if (e < n && store_mask >> t & 1u) store_element(array, dtype, start + e, v[t]);
    }
  }
}

}  // namespace dance::cuda
