// The two passes of a round of local SGD over float32 weights, with dense codecs.
//
// Oracle: the separate operations of csrc/codec_api.h. Test: tests/codecs/test_outer_step.py.
#pragma once

#include <cstdint>
#include <vector>

#include "codec_api.h"

namespace dance::cpu {

// The weights of one tensor. A list of runs is treated as one flat vector.
struct Run {
  float* data;
  uint64_t numel;
};
using Runs = std::vector<Run>;

// Encodes the update start - weights without storing it, where `start` is request.x. All arrays are float32. Returns
// the first non-finite index, or -1.
int64_t encode_update(const EncodeRequest& request, const Runs& weights);

// Computes start -= lr * (rate * sum), where `start` is request.out and `sum` is the weighted sum of the packets. It
// then copies `start` to the weights, if any are given. The packets must have been checked, or encoded locally.
void outer_step(const ReduceRequest& request, float rate, float lr, const Runs& weights);

}  // namespace dance::cpu
