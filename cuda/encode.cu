// Encoding arrays with the dense codecs.
#include "cuda/check.h"
#include "cuda/encode.h"

namespace dance::cuda {

void encode_dense(const DenseLayout& layout, Operation operation, EncodeJob job, uint8_t* payload, Values values,
                  bool clean, int64_t* nonfinite, cudaStream_t stream) {
  EncodeLaunch what{job, values, clean, nonfinite, 0};
  if (values.count == nullptr && !clean) {
    what.begin = encode_whole(layout, operation, job, payload, nonfinite, stream);
    if (what.begin == job.numel) return;
  }
  switch (operation) {
    case Operation::encode:
      return launch_encode<Operation::encode>(layout, what, NoPackets{}, payload, stream);
    case Operation::feedback:
      return launch_encode<Operation::feedback>(layout, what, NoPackets{}, payload, stream);
    case Operation::difference:
      return launch_encode<Operation::difference>(layout, what, NoPackets{}, payload, stream);
  }
}

}  // namespace dance::cuda
