// The gossip step on the GPU: x += step_size * (neighbour_sum - reference).
//
// Oracle: csrc/cpu/kernels.cpp. Test: tests/codecs/test_ptx.py.
#include "cuda/backend.h"
#include "cuda/check.h"
#include "cuda/elements.h"

namespace dance::cuda {
namespace {

// Each warp updates one row of x at a time, with eight elements in each lane (elements.h).
__global__ void __launch_bounds__(kThreads)
    mix_rows(void* x, const void* neighbour_sum, const void* reference, Dtype dtype, float step_size, uint64_t numel) {
  const Warp warp;
  const bool aligned =
      is_vector_aligned(x, dtype) && is_vector_aligned(neighbour_sum, dtype) && is_vector_aligned(reference, dtype);
  for (uint64_t start = Warp::first() * kRowSize; start < numel; start += Warp::stride() * kRowSize) {
    const uint32_t n = numel - start < kRowSize ? static_cast<uint32_t>(numel - start) : kRowSize;
    const RawRow raw_x = load_raw_row(warp, x, dtype, start, n, aligned);
    const RawRow raw_sum = load_raw_row(warp, neighbour_sum, dtype, start, n, aligned);
    const RawRow raw_reference = load_raw_row(warp, reference, dtype, start, n, aligned);
    float x_row[kElementsPerLane], sum_row[kElementsPerLane], reference_row[kElementsPerLane];
    convert(raw_x, dtype, x_row);
    convert(raw_sum, dtype, sum_row);
    convert(raw_reference, dtype, reference_row);
#pragma unroll
    for (uint32_t t = 0; t < kElementsPerLane; ++t) x_row[t] = x_row[t] + step_size * (sum_row[t] - reference_row[t]);
    store_row(warp, x, dtype, start, n, aligned, kAllElements, x_row);
  }
}

}  // namespace

void mix(void* x, const void* neighbour_sum, const void* reference, Dtype dtype, float step_size, uint64_t numel,
         Device device) {
  const DeviceGuard guard(device.ordinal);
  launch("dance mix", mix_rows, plan_warp_per_span(numel, kRowSize, /*numel_is_exact=*/true, stream_of(device)), x,
         neighbour_sum, reference, dtype, step_size, numel);
}

// Launches a kernel on zero elements, which touches no memory.
std::string launch_problem() {
  try {
    Device device{};
    check(cudaGetDevice(&device.ordinal), "cudaGetDevice");
    cuda::mix(nullptr, nullptr, nullptr, Dtype::float32, 0.0f, 0, device);
  } catch (const std::exception& error) {
    return error.what();
  }
  return "";
}

}  // namespace dance::cuda
