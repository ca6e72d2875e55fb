// Encodes arrays with the dense codecs: whole.cu takes what it can, and the kernel of encode.h takes the remainder.
//
// Oracle: csrc/cpu/encode.h. Test: tests/codecs/test_ptx.py.
#include "cuda/check.h"
#include "cuda/encode.h"

namespace dance::cuda {

void encode_dense(const DenseLayout& layout, Operation operation, EncodeJob job, uint8_t* payload, DeviceCount values,
                  bool zero_nonfinite, int64_t* nonfinite, cudaStream_t stream) {
  EncodeArgs args{job, values, zero_nonfinite, nonfinite, /*begin=*/0};
  if (values.count == nullptr && !zero_nonfinite) {
    args.begin = encode_whole(layout, operation, job, payload, nonfinite, stream);
    if (args.begin == job.numel) return;
  }
  switch (operation) {
    case Operation::encode:
      return launch_encode<Operation::encode>(layout, args, NoPackets{}, payload, stream);
    case Operation::feedback:
      return launch_encode<Operation::feedback>(layout, args, NoPackets{}, payload, stream);
    case Operation::difference:
      return launch_encode<Operation::difference>(layout, args, NoPackets{}, payload, stream);
  }
}

}  // namespace dance::cuda
