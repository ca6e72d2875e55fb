// Sums `lossless` packets on the CPU, in slices that stay in the cache.
//
// Oracle: tests/reference/operations.py. Test: tests/codecs/test_sums.py.
#pragma once

#include <vector>

#include "base/dtype.h"

namespace dance::patches {

// The untrusted payload of a packet, which is `lossless` or else `none`.
struct Addend {
  const uint8_t* payload;
  uint64_t nbytes;
  Dtype dtype;
  bool is_lossless;
};

// An array of `dtype`, or with `is_lossless` room for the largest payload of such an array.
struct Destination {
  uint8_t* memory;
  Dtype dtype;
  bool is_lossless;
};

struct SumResult {
  int64_t first_nonfinite = -1;  // of a payload, in which such elements are zeros
  uint64_t nbytes = 0;
};

// Gives the bits of `reduce` on uncompressed copies. The lossless payloads must have passed `check`.
SumResult sum(const std::vector<Addend>& addends, uint64_t numel, float weight, const Destination& out);

}  // namespace dance::patches
