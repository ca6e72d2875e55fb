// The exclusive prefix sum of scan.h. There are few parts, so a single thread block scans them all.
//
// Oracle: csrc/cpu/sparse.cpp. Test: tests/codecs/test_ptx.py.
#include "cuda/scan.h"

#include "cuda/check.h"
#include "cuda/warp.h"

namespace dance::cuda {
namespace {

constexpr uint32_t kScanThreads = 1024;
constexpr uint32_t kPartsPerThread = 4;

// In each round, a thread takes kPartsPerThread neighbouring parts. Its offset is the sum over the earlier rounds
// (`carry`), the earlier warps, and the earlier lanes of its warp.
__global__ void __launch_bounds__(kScanThreads) scan_parts(Counts* parts, uint64_t num_parts) {
  __shared__ Counts warp_totals[kScanThreads / kLanes];
  const Warp warp;
  const uint32_t warp_index = threadIdx.x / kLanes;
  Counts carry = {0, 0};
  for (uint64_t base = 0; base < num_parts; base += kScanThreads * kPartsPerThread) {
    const uint64_t first = base + uint64_t{threadIdx.x} * kPartsPerThread;
    Counts part[kPartsPerThread];
    Counts thread_sum = {0, 0};
#pragma unroll
    for (uint32_t t = 0; t < kPartsPerThread; ++t) {
      part[t] = first + t < num_parts ? parts[first + t] : Counts{0, 0};
      thread_sum.above += part[t].above;
      thread_sum.equal += part[t].equal;
    }
    Counts offset = {warp.prefix_sum(thread_sum.above), warp.prefix_sum(thread_sum.equal)};
    if (warp.lane == kLanes - 1) warp_totals[warp_index] = offset;
    __syncthreads();
    offset = {carry.above + offset.above - thread_sum.above, carry.equal + offset.equal - thread_sum.equal};
    for (uint32_t w = 0; w < kScanThreads / kLanes; ++w) {
      const Counts total = warp_totals[w];
      offset.above += w < warp_index ? total.above : 0;
      offset.equal += w < warp_index ? total.equal : 0;
      carry.above += total.above;
      carry.equal += total.equal;
    }
#pragma unroll
    for (uint32_t t = 0; t < kPartsPerThread; ++t) {
      if (first + t < num_parts) parts[first + t] = offset;
      offset.above += part[t].above;
      offset.equal += part[t].equal;
    }
    __syncthreads();  // before the next round writes totals
  }
}

}  // namespace

void scan_counts(Counts* parts, uint64_t num_parts, cudaStream_t stream) {
  launch("dance scan", scan_parts, {1, kScanThreads, stream}, parts, num_parts);
}

}  // namespace dance::cuda
