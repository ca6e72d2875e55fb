// The operations of other codecs for `lossless` packets on the CPU, in slices that stay in the cache. Each gives the
// bits of that operation on uncompressed copies.
//
// Oracle: tests/reference/operations.py. Test: tests/codecs/test_sums.py.
#pragma once

#include <vector>

#include "cpu/backend.h"

namespace dance::patches {

// The untrusted payload of a packet, which is `lossless` and has passed `check`, or else is `none`.
struct Addend {
  const uint8_t* payload;
  uint64_t nbytes;
  Dtype dtype;
  bool is_lossless;
};

struct Encoded {
  int64_t first_nonfinite = -1;  // such elements are sent as zeros
  uint64_t nbytes = 0;
};

// Writes the weighted sum of the addends to `out`; or with `add`, adds each of them to it.
void decode_sum(const std::vector<Addend>& addends, uint64_t numel, float weight, void* out, Dtype dtype, bool add);

// Does what `request` asks of the codec `none`, but writes a lossless payload, for whose bound it must have room. If
// there are addends, their weighted sum stands in for request.x.
Encoded encode_values(const EncodeRequest& request, const std::vector<Addend>& addends, float weight);

}  // namespace dance::patches
