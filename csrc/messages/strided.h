// Copies between arrays whose dimensions lie in different orders in memory, such as a matrix and its transpose.
//
// Oracle: torch's copy_ in tests/distributed/test_repeated_calls.py. Test: tests/distributed/test_repeated_calls.py.
#pragma once

#include <cstdint>
#include <vector>

namespace dance::messages {

// A dimension of both arrays; strides count elements, and are positive.
struct Dimension {
  int64_t size = 1;
  int64_t target_stride = 0;
  int64_t source_stride = 0;
};

// The arrays must not overlap. Elements have a `width` of 2 or 4 bytes.
void copy_strided(void* target, const void* source, const std::vector<Dimension>& dimensions, uint32_t width);

}  // namespace dance::messages
