// The sum of packets of one dense codec, encoded again with it, in one pass: what one rank of an all-reduce does.
//
// Oracle: csrc/cpu/reduce.cpp. Test: tests/codecs/test_ptx.py.
#include "cuda/check.h"
#include "cuda/encode.h"

namespace dance::cuda {

void reduce_dense(const DenseLayout& layout, Operation operation, EncodeJob job, const Packets& packets,
                  uint8_t* payload, int64_t* nonfinite, cudaStream_t stream) {
  // whole.cu takes what it can, and the kernel of encode.h begins where that has ended.
  const EncodeArgs args{job, /*values=*/{}, /*zero_nonfinite=*/false, nonfinite,
                        reduce_whole(layout, operation, job, packets, payload, nonfinite, stream)};
  if (args.begin == job.numel) return;
  if (operation == Operation::encode) {
    launch_encode<Operation::encode>(layout, args, packets, payload, stream);
  } else {
    launch_encode<Operation::feedback>(layout, args, packets, payload, stream);
  }
}

}  // namespace dance::cuda
