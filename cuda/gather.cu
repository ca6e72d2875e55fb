// The kernels of randk, whose indices are known in advance. One gathers the values at those indices. The other passes
// over the whole array, to update the residual and to report non-finite values.
//
// Oracle: csrc/cpu/sparse.cpp. Test: tests/codecs/test_ptx.py.
#include "cuda/check.h"
#include "cuda/elements.h"
#include "cuda/select.h"

namespace dance::cuda {
namespace {

// Each thread loads v of one index.
template <Operation op>
__global__ void __launch_bounds__(kThreads) read_chosen(SelectJob job, Chosen chosen) {
  const uint64_t stride = uint64_t{gridDim.x} * blockDim.x;
  for (uint64_t i = uint64_t{blockIdx.x} * blockDim.x + threadIdx.x; i < chosen.capacity; i += stride) {
    chosen.values[i] = load_input_element<op>(job, chosen.indices[i]);
  }
}

// Each warp takes one row (elements.h). It reports non-finite elements and, with feedback, stores v as the state of the
// others.
template <Operation op>
__global__ void __launch_bounds__(kThreads) check_and_store_rows(SelectJob job, int64_t* nonfinite) {
  const Warp warp;
  const bool x_aligned = is_vector_aligned(job.x, job.dtype);
  const bool state_aligned = is_vector_aligned(job.state, job.state_dtype);
  for (uint64_t start = Warp::first() * kRowSize; start < job.numel; start += Warp::stride() * kRowSize) {
    const uint32_t n = job.numel - start < kRowSize ? static_cast<uint32_t>(job.numel - start) : kRowSize;
    RawRow raw_state{};
    const RawRow raw_x = load_raw_row(warp, job.x, job.dtype, start, n, x_aligned);
    if (op != Operation::encode) raw_state = load_raw_row(warp, job.state, job.state_dtype, start, n, state_aligned);
    float v[kElementsPerLane], state[kElementsPerLane];
    convert(raw_x, job.dtype, v);
    convert(raw_state, job.state_dtype, state);
    uint32_t finite_mask = 0;
#pragma unroll
    for (uint32_t t = 0; t < kElementsPerLane; ++t) {
      v[t] = combine<op>(v[t], state[t]);
      if (is_finite(v[t])) {
        finite_mask |= 1u << t;
      } else {
        atomic_min_index(nonfinite, start + position_in_row(warp.lane, t));
      }
    }
    if (op == Operation::feedback) store_row(warp, job.state, job.state_dtype, start, n, state_aligned, finite_mask, v);
  }
}

template <Operation op>
void launch_gather(const SelectJob& job, const Chosen& chosen, int64_t* nonfinite, cudaStream_t stream) {
  launch("dance gather", read_chosen<op>, {chosen.capacity / kThreads + 1, kThreads, stream}, job, chosen);
  if (op == Operation::feedback || nonfinite != nullptr) {
    launch("dance pass over", check_and_store_rows<op>,
           plan_warp_per_span(job.numel, kRowSize, /*numel_is_exact=*/true, stream), job, nonfinite);
  }
}

}  // namespace

void gather(Operation operation, const SelectJob& job, const Chosen& chosen, int64_t* nonfinite, cudaStream_t stream) {
  switch (operation) {
    case Operation::encode:
      return launch_gather<Operation::encode>(job, chosen, nonfinite, stream);
    case Operation::feedback:
      return launch_gather<Operation::feedback>(job, chosen, nonfinite, stream);
    case Operation::difference:
      return launch_gather<Operation::difference>(job, chosen, nonfinite, stream);
  }
}

}  // namespace dance::cuda
