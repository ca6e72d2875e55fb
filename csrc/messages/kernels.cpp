// Scales the columns of a tensor. Compiled, and so vectorised, once for each CPU target.
//
// Oracle: dance/gan/attached/coding/torch_columns.py. Test: tests/gan/test_attach_messages.py.
#include "messages/kernels.h"

#include "base/host_device.h"
#include "cpu/target.h"

namespace dance::messages {
namespace {

constexpr float kMinScale = 1e-37f;  // avoids a division by zero in a constant column
constexpr uint64_t kLanes = 48;      // whole vectors, and whole pixels of 1, 2, 3 or 4 channels

DANCE_HD float lesser(float a, float b) { return b < a ? b : a; }
DANCE_HD float greater(float a, float b) { return a < b ? b : a; }

// It accepts the bounds of a peer, which may be in the wrong order.
DANCE_HD float limit(float value, float low, float high) { return lesser(greater(value, low), high); }

DANCE_HD void widen(float* __restrict lows, float* __restrict highs, const float* new_lows, const float* new_highs,
                    uint64_t count) {
  for (uint64_t i = 0; i < count; ++i) {
    lows[i] = lesser(lows[i], new_lows[i]);
    highs[i] = greater(highs[i], new_highs[i]);
  }
}

// Widens the ranges of `count` columns, whose elements take turns in `values`.
void widen_in_turns(const float* values, uint64_t numel, uint64_t count, Ranges ranges) {
  uint64_t start = 0;
  if (numel >= kLanes && kLanes % count == 0) {
    float lows[kLanes];
    float highs[kLanes];
    std::memcpy(lows, values, sizeof lows);
    std::memcpy(highs, values, sizeof highs);
    for (; start + kLanes <= numel; start += kLanes) widen(lows, highs, values + start, values + start, kLanes);
    for (uint64_t lane = 0; lane < kLanes; lane += count)
      widen(ranges.lows, ranges.highs, lows + lane, highs + lane, count);
  }
  for (; start < numel; start += count) widen(ranges.lows, ranges.highs, values + start, values + start, count);
}

void find_ranges(const Columns& columns, Ranges ranges) {
  const auto [values, before, count, after, is_interleaved] = columns;
  for (uint64_t column = 0; column < count; ++column) {
    ranges.lows[column] = values[is_interleaved ? column : column * after];
    ranges.highs[column] = ranges.lows[column];
  }
  if (is_interleaved || after == 1 || count == 1) return widen_in_turns(values, before * count * after, count, ranges);
  for (uint64_t line = 0; line < before * count; ++line) {
    widen_in_turns(values + line * after, after, 1, {ranges.lows + line % count, ranges.highs + line % count});
  }
}

// Visits one interleaved row. With a fixed count, compilers turn the strided accesses into shuffles.
template <uint64_t count, class Visit>
DANCE_HD void visit_pixels(uint64_t start, uint64_t after, Ranges ranges, Visit visit) {
  float lows[count];
  float highs[count];
  std::memcpy(lows, ranges.lows, sizeof lows);
  std::memcpy(highs, ranges.highs, sizeof highs);
  for (uint64_t i = 0; i < after; ++i) {
#pragma GCC unroll 4
    for (uint64_t column = 0; column < count; ++column) {
      visit(start + i * count + column, start + column * after + i, lows[column], highs[column]);
    }
  }
}

template <class Visit>
DANCE_HD void visit_lines(const Columns& columns, uint64_t start, Ranges ranges, Visit visit) {
  for (uint64_t column = 0; column < columns.count; ++column) {
    const uint64_t line = start + column * columns.after;
    const float low = ranges.lows[column];
    const float high = ranges.highs[column];
    if (columns.is_interleaved) {
      for (uint64_t i = 0; i < columns.after; ++i) visit(start + i * columns.count + column, line + i, low, high);
    } else {
      for (uint64_t i = line; i < line + columns.after; ++i) visit(i, i, low, high);
    }
  }
}

// Calls visit(index in the array, index among the normalized values, low, high) for all elements.
template <class Visit>
void visit_elements(const Columns& columns, Ranges ranges, Visit visit) {
  for (uint64_t row = 0; row < columns.before; ++row) {
    const uint64_t start = row * columns.count * columns.after;
    if (columns.after == 1) {
      for (uint64_t i = 0; i < columns.count; ++i) visit(start + i, start + i, ranges.lows[i], ranges.highs[i]);
    } else if (columns.is_interleaved && columns.count == 3) {
      visit_pixels<3>(start, columns.after, ranges, visit);
    } else if (columns.is_interleaved && columns.count == 4) {
      visit_pixels<4>(start, columns.after, ranges, visit);
    } else {
      visit_lines(columns, start, ranges, visit);
    }
  }
}

void normalize(const Columns& columns, Form form, Ranges ranges, float* normalized) {
  const float* values = columns.values;
  if (form == Form::scaled) {
    return visit_elements(columns, ranges, [=](uint64_t from, uint64_t to, float, float largest) {
      normalized[to] = values[from] / greater(largest, kMinScale);
    });
  }
  visit_elements(columns, ranges, [=](uint64_t from, uint64_t to, float low, float high) {
    normalized[to] = (values[from] - low) / greater(high - low, kMinScale) * 2.0f - 1.0f;
  });
}

// In the ranged form, values are limited to the range of their column.
void denormalize(const Columns& columns, Form form, Ranges ranges, const float* normalized) {
  float* values = columns.values;
  const volatile float hidden_one = 1.0f;  // GCC turns a limit between known constants into slow branches
  const float one = hidden_one;
  if (form == Form::scaled) {
    return visit_elements(columns, ranges, [=](uint64_t to, uint64_t from, float, float largest) {
      values[to] = normalized[from] * largest;
    });
  }
  visit_elements(columns, ranges, [=](uint64_t to, uint64_t from, float low, float high) {
    const float fraction = (limit(normalized[from], -one, one) + 1.0f) * 0.5f;
    values[to] = limit((1.0f - fraction) * low + fraction * high, low, high);
  });
}

}  // namespace

ScalingKernels DANCE_TARGET_FUNCTION(kernels_)() { return {find_ranges, normalize, denormalize}; }

}  // namespace dance::messages
