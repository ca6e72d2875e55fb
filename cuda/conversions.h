// Conversions of several values at once. They use the GPU's instructions where these give the same bits as
// base/minifloat.h and base/half.h, and those functions otherwise.
#pragma once

#include <cmath>

#include "codecs/fp8.h"
#include "cuda/elements.h"
#include "cuda/packing.h"

// Compute capability 8.9 has the conversions of fp8 too, but CUDA 12.0 does not know them there.
#if defined(__CUDA_ARCH__)
#if __CUDA_ARCH__ >= 900 || (__CUDA_ARCH__ == 890 && __CUDACC_VER_MAJOR__ * 100 + __CUDACC_VER_MINOR__ >= 1201)
#define DANCE_CONVERTS_FP8
#endif
#endif

namespace dance::cuda {

// Whether narrow_pair may convert these values. Its instructions overflow to infinity, whereas stores must saturate.
// NaN stays NaN either way.
template <Dtype dtype, uint32_t count>
__device__ __forceinline__ bool is_in_range(const float (&v)[count]) {
  float largest = fabsf(v[0]);
#pragma unroll
  for (uint32_t i = 1; i < count; ++i) largest = fmaxf(largest, fabsf(v[i]));
  return largest < bits_float(dtype == Dtype::float16 ? Binary16::kLargestBits : kBfloatOverflow);
}

// Rounds two floats to a 16-bit type, and packs them into one word.
template <Dtype dtype>
__device__ __forceinline__ uint32_t narrow_pair(float low, float high) {
#if defined(__CUDA_ARCH__) && __CUDA_ARCH__ >= 800
  uint32_t pair;
  if constexpr (dtype == Dtype::float16) {
    asm("cvt.rn.f16x2.f32 %0, %1, %2;" : "=r"(pair) : "f"(high), "f"(low));
  } else {
    asm("cvt.rn.bf16x2.f32 %0, %1, %2;" : "=r"(pair) : "f"(high), "f"(low));
  }
  return pair;
#else
  return uint32_t{Element<dtype>::store(high)} << 16 | Element<dtype>::store(low);
#endif
}

// Writes this lane's part of a full row (elements.h) to a vector-aligned array. `run` is the index in the array of the
// lane's first run of four elements.
template <Dtype dtype>
__device__ __forceinline__ void store_full_row(void* array, uint64_t run, const float (&v)[kElementsPerLane]) {
  if constexpr (dtype != Dtype::float32) {
    if (is_in_range<dtype>(v)) {
      uint2* runs = static_cast<uint2*>(array) + run;
      runs[0] = make_uint2(narrow_pair<dtype>(v[0], v[1]), narrow_pair<dtype>(v[2], v[3]));
      runs[kLanes] = make_uint2(narrow_pair<dtype>(v[4], v[5]), narrow_pair<dtype>(v[6], v[7]));
      return;
    }
  }
  store_run(array, dtype, run, v, 0);
  store_run(array, dtype, run + kLanes, v, kRunLength);
}

__device__ __forceinline__ void store_full_row(void* array, Dtype dtype, uint64_t run,
                                               const float (&v)[kElementsPerLane]) {
  if (dtype == Dtype::float32) return store_full_row<Dtype::float32>(array, run, v);
  if (dtype == Dtype::float16) return store_full_row<Dtype::float16>(array, run, v);
  store_full_row<Dtype::bfloat16>(array, run, v);
}

// Converts between four finite values of one block and their 8-bit codes, which are packed into one word. encode
// also sets `decoded` to what receivers will get.
template <class Codec>
struct FourBytes {
  static __device__ __forceinline__ uint32_t encode(const typename Codec::Coder& coder, const float* v,
                                                    float* decoded) {
    uint32_t code[4];
#pragma unroll
    for (uint32_t i = 0; i < 4; ++i) {
      const Coded coded = Codec::encode(coder, v[i], /*noise=*/0);
      code[i] = coded.code;
      decoded[i] = coded.decoded;
    }
    return join_bytes(code[0], code[1], code[2], code[3]);
  }

  static __device__ __forceinline__ void decode(uint32_t codes, float scale, float* decoded) {
#pragma unroll
    for (uint32_t i = 0; i < 4; ++i) decoded[i] = Codec::decode(codes >> (8 * i), scale);
  }
};

#if defined(DANCE_CONVERTS_FP8)
// The version for fp8 on GPUs that convert two values in one instruction.
template <class Format, uint8_t mode>
struct FourBytes<Fp8<Format, mode>> {
  using Coder = typename Fp8<Format, mode>::Coder;

  static __device__ __forceinline__ uint32_t encode(const Coder& coder, const float* v, float* decoded) {
    const uint32_t low = narrow(v[0] * coder.inverse, v[1] * coder.inverse);
    const uint32_t high = narrow(v[2] * coder.inverse, v[3] * coder.inverse);
    const uint32_t codes = (high << 16 | low) & coder.mask;
    decode(codes, coder.scale, decoded);
    return codes;
  }

  static __device__ __forceinline__ void decode(uint32_t codes, float scale, float* decoded) {
#pragma unroll
    for (uint32_t i = 0; i < 4; i += 2) {
      const uint32_t halves = widen(static_cast<uint16_t>(codes >> (8 * i)));
      decoded[i] = half_to_float(halves) * scale;
      decoded[i + 1] = half_to_float(halves >> 16) * scale;
    }
  }

 private:
  // Rounds two floats to fp8 with saturation, and returns the code of `low` in the low byte.
  static __device__ __forceinline__ uint16_t narrow(float low, float high) {
    uint16_t codes;
    if constexpr (mode == Fp8E4m3::mode) {
      asm("cvt.rn.satfinite.e4m3x2.f32 %0, %1, %2;" : "=h"(codes) : "f"(high), "f"(low));
    } else {
      asm("cvt.rn.satfinite.e5m2x2.f32 %0, %1, %2;" : "=h"(codes) : "f"(high), "f"(low));
    }
    return codes;
  }

  // Converts two codes to two float16 in one word. float16 holds all values of both formats exactly.
  static __device__ __forceinline__ uint32_t widen(uint16_t codes) {
    uint32_t halves;
    if constexpr (mode == Fp8E4m3::mode) {
      asm("cvt.rn.f16x2.e4m3x2 %0, %1;" : "=r"(halves) : "h"(codes));
    } else {
      asm("cvt.rn.f16x2.e5m2x2 %0, %1;" : "=r"(halves) : "h"(codes));
    }
    return halves;
  }
};
#endif

}  // namespace dance::cuda
