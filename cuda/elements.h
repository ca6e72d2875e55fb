// How one warp reads and writes a row: 256 neighbouring elements, eight a lane, as two runs of four.
//
// Lane l holds elements 4 l to 4 l + 3 of each half of the row, so that a warp's access is one run of 512 bytes (256 of
// a 16-bit type): whole lines, 16 bytes a lane, and four codes of a lane make one word. Striped elements (l, l + 32,
// ...) would need no exchange for sums and words, but four times as many instructions for the same lines, and stores of
// one byte for int8; what needs the striped order goes through shared memory, where neither order has many conflicts.
// An array has two such loads under way in each lane, four with a state: whether more would help is still to be
// measured.
#pragma once

#include "base/dtype.h"
#include "codecs/operation.h"
#include "cuda/warp.h"

namespace dance::cuda {

constexpr uint32_t kRow = 256;
constexpr uint32_t kHalfRow = 128;
constexpr uint32_t kElementsPerLane = kRow / kLanes;
static_assert(kElementsPerLane == 8, "two runs of four");

// The place in the row of element t of those a lane holds.
__device__ __forceinline__ uint32_t place_of(uint32_t lane, uint32_t t) { return t / 4 * kHalfRow + 4 * lane + t % 4; }

// Whether runs of four elements that start at multiples of four may be accessed as a whole.
DANCE_HD bool is_wide(const void* array, Dtype dtype) {
  return reinterpret_cast<uintptr_t>(array) % (dtype == Dtype::float32 ? 16 : 8) == 0;
}

// Elements of a row as they lie in memory, two 16-bit ones in a word. They are converted only when all loads of a row
// are under way.
struct Raw {
  uint32_t word[kElementsPerLane];
};

// A whole row of an array that is_wide; `start` is a multiple of 4.
__device__ __forceinline__ Raw load_whole(const Warp& warp, const void* array, Dtype dtype, uint64_t start) {
  if (dtype == Dtype::float32) {
    const auto* from = reinterpret_cast<const uint4*>(static_cast<const float*>(array) + start);
    const uint4 low = from[warp.lane], high = from[warp.lane + kLanes];
    return {{low.x, low.y, low.z, low.w, high.x, high.y, high.z, high.w}};
  }
  const auto* from = reinterpret_cast<const uint2*>(static_cast<const uint16_t*>(array) + start);
  const uint2 low = from[warp.lane], high = from[warp.lane + kLanes];
  return {{low.x, low.y, high.x, high.y, 0, 0, 0, 0}};
}

// Elements [start, start + n) of the array, n <= 256; zeros behind them. `wide`: start is a multiple of 4 and is_wide.
__device__ __forceinline__ Raw load_raw(const Warp& warp, const void* array, Dtype dtype, uint64_t start, uint32_t n,
                                        bool wide) {
  if (wide && n == kRow) return load_whole(warp, array, dtype, start);
  Raw raw;
  if (dtype == Dtype::float32) {
    const uint32_t* from = static_cast<const uint32_t*>(array) + start;
#pragma unroll
    for (uint32_t t = 0; t < kElementsPerLane; ++t) {
      const uint32_t e = place_of(warp.lane, t);
      raw.word[t] = e < n ? from[e] : 0u;
    }
    return raw;
  }
  const uint16_t* from = static_cast<const uint16_t*>(array) + start;
#pragma unroll
  for (uint32_t t = 0; t < kElementsPerLane; t += 2) {
    const uint32_t e = place_of(warp.lane, t);
    const uint32_t even = e < n ? from[e] : 0u, odd = e + 1 < n ? from[e + 1] : 0u;
    raw.word[t / 2] = even | odd << 16;
    raw.word[t / 2 + 4] = 0;
  }
  return raw;
}

__device__ __forceinline__ void convert(const Raw& raw, Dtype dtype, float (&v)[kElementsPerLane]) {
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
                                         bool wide, float (&v)[kElementsPerLane]) {
  convert(load_raw(warp, array, dtype, start, n, wide), dtype, v);
}

// One element, for accesses that have no neighbours.
__device__ __forceinline__ float load_element(const void* array, Dtype dtype, uint64_t i) {
  if (dtype == Dtype::float32) return static_cast<const float*>(array)[i];
  const uint32_t half = static_cast<const uint16_t*>(array)[i];
  return dtype == Dtype::float16 ? half_to_float(half) : bfloat_to_float(half);
}

template <Operation op>
__device__ __forceinline__ float value_at(const SelectJob& job, uint64_t i) {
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

// Four elements from v[first] on to elements 4 run to 4 run + 3 of an array that is_wide.
__device__ __forceinline__ void store_run(void* array, Dtype dtype, uint64_t run, const float (&v)[kElementsPerLane],
                                          uint32_t first) {
  if (dtype == Dtype::float32) {
    static_cast<float4*>(array)[run] = make_float4(v[first], v[first + 1], v[first + 2], v[first + 3]);
    return;
  }
  uint32_t half[4];
#pragma unroll
  for (uint32_t c = 0; c < 4; ++c) {
    half[c] = dtype == Dtype::float16 ? store_half(v[first + c]) : store_bfloat(v[first + c]);
  }
  static_cast<uint2*>(array)[run] = make_uint2(half[0] | half[1] << 16, half[2] | half[3] << 16);
}

// Writes those elements of a row whose bit t of `chosen` is set; n and `wide` as in load_raw.
__device__ __forceinline__ void store_row(const Warp& warp, void* array, Dtype dtype, uint64_t start, uint32_t n,
                                          bool wide, uint32_t chosen, const float (&v)[kElementsPerLane]) {
#pragma unroll
  for (uint32_t t = 0; t < kElementsPerLane; t += 4) {
    if (wide && n == kRow && (chosen >> t & 15u) == 15u) {
      store_run(array, dtype, start / 4 + t / 4 * kLanes + warp.lane, v, t);
      continue;
    }
#pragma unroll
    for (uint32_t c = t; c < t + 4; ++c) {
      const uint32_t e = place_of(warp.lane, c);
      if (e < n && chosen >> c & 1u) store_element(array, dtype, start + e, v[c]);
    }
  }
}

}  // namespace dance::cuda
