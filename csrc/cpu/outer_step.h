// The two passes of a round of local SGD over float32 weights, with dense codecs.
#pragma once

#include <cstdint>
#include <vector>

#include "codec_api.h"

namespace dance::cpu {

// The weights of several tensors, which count as one vector.
struct Run {
  float* data;
  uint64_t numel;
};
using Runs = std::vector<Run>;

// `encode` of start - weights, where start is request.x and all arrays are float32. The difference is never stored.
// Returns the first non-finite index or -1.
int64_t encode_update(const EncodeRequest& request, const Runs& weights);

// start -= lr * (rate * sum), where start is request.out and the sum that of `reduce`; then weights = start, if there
// are any. The packets must have been checked or encoded here.
void outer_step(const ReduceRequest& request, float rate, float lr, const Runs& weights);

}  // namespace dance::cpu
