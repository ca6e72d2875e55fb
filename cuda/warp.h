// Shuffles and reductions over the 32 lanes of a warp, and helpers for thread blocks. In this directory "block" alone
// means the elements that share a scale or a selection; CUDA's blocks are always called "thread blocks".
#pragma once

#include <cuda_runtime.h>

#include <cstdint>

#include "base/reduce.h"

namespace dance::cuda {

constexpr uint32_t kAllLanes = 0xffffffffu;

// The dynamic shared memory of the thread block. tests/emulated_cuda defines its own version.
#if defined(__CUDACC__)
__device__ __forceinline__ uint8_t* dynamic_shared() {
  extern __shared__ uint4 dance_dynamic_shared[];
  return reinterpret_cast<uint8_t*>(dance_dynamic_shared);
}
#endif

// Every function is called by all lanes of the warp together.
struct Warp {
  uint32_t lane;

  __device__ __forceinline__ Warp() : lane(threadIdx.x % kLanes) {}

  // The index of this warp in the grid, and the number of warps: the start and the stride of a grid-stride loop.
  static __device__ __forceinline__ uint64_t first() {
    return uint64_t{blockIdx.x} * (blockDim.x / kLanes) + threadIdx.x / kLanes;
  }
  static __device__ __forceinline__ uint64_t stride() { return uint64_t{gridDim.x} * (blockDim.x / kLanes); }

  template <class T>
  __device__ __forceinline__ T shuffle(T value, uint32_t source) const {
    return __shfl_sync(kAllLanes, value, static_cast<int>(source));
  }
  template <class T>
  __device__ __forceinline__ T shuffle_down(T value, uint32_t distance) const {
    return __shfl_down_sync(kAllLanes, value, distance);
  }
  template <class T>
  __device__ __forceinline__ T shuffle_up(T value, uint32_t distance) const {
    return __shfl_up_sync(kAllLanes, value, distance);
  }
  template <class T>
  __device__ __forceinline__ T shuffle_xor(T value, uint32_t mask) const {
    return __shfl_xor_sync(kAllLanes, value, static_cast<int>(mask));
  }
  __device__ __forceinline__ uint32_t ballot(bool vote) const { return __ballot_sync(kAllLanes, vote); }
  __device__ __forceinline__ void sync() const { __syncwarp(); }

  // The sum over all lanes, in every lane: lane l adds lane l + half for half = 16, 8, 4, 2, 1.
  template <class T>
  __device__ __forceinline__ T sum(T value) const {
#pragma unroll
    for (uint32_t half = kLanes / 2; half > 0; half /= 2) value += shuffle_down(value, half);
    return shuffle(value, 0);
  }

  // Integers may be added in any order, which takes one instruction from compute capability 8.0 on.
  __device__ __forceinline__ uint32_t sum(uint32_t value) const {
#if !defined(__CUDA_ARCH__) || __CUDA_ARCH__ >= 800  // on the emulated device, too
    return __reduce_add_sync(kAllLanes, value);
#else
    return sum<uint32_t>(value);
#endif
  }

  // The inclusive prefix sum over the lanes. It is for integers only, since its order is not that of base/reduce.h.
  template <class T>
  __device__ __forceinline__ T prefix_sum(T value) const {
#pragma unroll
    for (uint32_t distance = 1; distance < kLanes; distance *= 2) {
      const T other = shuffle_up(value, distance);
      value += lane >= distance ? other : T{0};
    }
    return value;
  }

  // The maximum over groups of `width` neighbouring lanes, a power of two, in every lane of the group.
  __device__ __forceinline__ uint32_t max_within(uint32_t value, uint32_t width) const {
    for (uint32_t half = width / 2; half > 0; half /= 2) {
      const uint32_t other = shuffle_xor(value, half);
      value = other > value ? other : value;
    }
    return value;
  }
  __device__ __forceinline__ uint32_t max(uint32_t value) const {
#if !defined(__CUDA_ARCH__) || __CUDA_ARCH__ >= 800  // on the emulated device, too
    return __reduce_max_sync(kAllLanes, value);
#else
    return max_within(value, kLanes);
#endif
  }
};

// Returns true in the thread block that arrives last, which then sees all that the others wrote before their call.
// `tickets` counts the arrivals, and must be 0 at the launch. All threads must call it.
__device__ __forceinline__ bool is_last_thread_block(uint32_t* tickets) {
  __shared__ uint32_t ticket;
  __threadfence();
  __syncthreads();
  if (threadIdx.x == 0) ticket = atomicAdd(tickets, 1u);
  __syncthreads();
  __threadfence();
  return ticket == gridDim.x - 1;
}

// Lowers *lowest to `index`. Kernels report the first non-finite element this way; a null pointer skips the report.
__device__ __forceinline__ void atomic_min_index(int64_t* lowest, uint64_t index) {
  static_assert(sizeof(long long) == sizeof(int64_t), "atomicMin takes long long");
  const auto value = static_cast<long long>(index);
  // The plain read comes first, so that an array full of NaN does not serialize on one atomic.
  if (lowest != nullptr && *static_cast<volatile int64_t*>(lowest) > value) {
    atomicMin(reinterpret_cast<long long*>(lowest), value);
  }
}

}  // namespace dance::cuda
