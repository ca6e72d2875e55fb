// The passes that scale the columns of a tensor, for each CPU target.
#pragma once

#include <cstdint>

namespace dance::messages {

enum class Form : uint8_t {
  raw = 0,     // the tensor's memory
  int8 = 1,    // whole numbers, one byte each
  scaled = 2,  // each column is divided by its largest magnitude
  ranged = 3,  // each column's minimum and maximum become -1 and 1
};

// An array of the shape (before, count, after), which is not empty. A row is the elements with the same first index,
// and a column those with the same second index.
struct Columns {
  float* values;
  uint64_t before;
  uint64_t count;
  uint64_t after;
  bool is_interleaved;  // whether its memory has the order (before, after, count), as under channels_last
};

// For each column. In the scaled form both point to the largest magnitudes.
struct Ranges {
  float* lows;
  float* highs;
};

// `normalized` has the values mapped into [-1, 1], and is never interleaved. It may be the array's own memory.
struct ScalingKernels {
  void (*find_ranges)(const Columns& columns, Ranges ranges);
  void (*normalize)(const Columns& columns, Form form, Ranges ranges, float* normalized);
  void (*denormalize)(const Columns& columns, Form form, Ranges ranges, const float* normalized);
};

ScalingKernels kernels_baseline();
ScalingKernels kernels_avx2();
ScalingKernels kernels_avx512();
ScalingKernels kernels_neon();

}  // namespace dance::messages
