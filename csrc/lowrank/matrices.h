// Products of small float32 matrices on one CPU thread. Compiled once for each CPU target.
//
// A product adds its terms in order, by fused multiply-add where the target has it. So its bits are the same on all
// targets only if its terms are small integers.
//
// Oracle: dance/lowrank/products.py. Test: tests/lowrank/test_lowrank_algorithm.py.
#pragma once

#include <cstdint>
#include <cstring>

#if defined(__AVX2__)
#include <immintrin.h>
#elif defined(__aarch64__)
#include <arm_neon.h>
#endif

namespace dance::lowrank {
namespace {

// A product keeps the sums of a panel, kPanelRows by kPanelVectors vectors, in registers.
#if defined(__AVX512F__)
constexpr uint32_t kVectorLanes = 16, kPanelVectors = 4;
#elif defined(__AVX2__)
constexpr uint32_t kVectorLanes = 8, kPanelVectors = 2;
#elif defined(__aarch64__)
constexpr uint32_t kVectorLanes = 4, kPanelVectors = 4;
#else
constexpr uint32_t kVectorLanes = 4, kPanelVectors = 2;
#endif
constexpr uint32_t kPanelRows = 6;
constexpr uint32_t kPanelDepth = 96;  // so many rows of the right operand stay in the first-level cache
constexpr uint32_t kLineNbytes = 64;
constexpr uint32_t kLineNumel = kLineNbytes / sizeof(float);

using FloatVector = float __attribute__((vector_size(kVectorLanes * sizeof(float)), may_alias));

inline FloatVector multiply_add(float a, FloatVector b, FloatVector c) {
#if defined(__AVX512F__)
  return _mm512_fmadd_ps(_mm512_set1_ps(a), b, c);
#elif defined(__AVX2__)
  return _mm256_fmadd_ps(_mm256_set1_ps(a), b, c);
#elif defined(__aarch64__)
  return vfmaq_n_f32(c, b, a);
#else
  return a * b + c;
#endif
}

inline uint32_t at_most(uint32_t value, uint32_t limit) { return value < limit ? value : limit; }

// A matrix whose rows are `stride` floats apart.
struct View {
  float* data;
  uint32_t rows, columns;
  uint64_t stride;

  float* row(uint32_t index) const { return data + index * stride; }
  // These return up to `count` rows or columns.
  View take_rows(uint32_t first, uint32_t count) const {
    return {row(first), at_most(count, rows - first), columns, stride};
  }
  View take_columns(uint32_t first, uint32_t count) const {
    return {data + first, rows, at_most(count, columns - first), stride};
  }
};

// Hands out matrices that are padded to whole panels. `next` is aligned to a cache line.
struct Scratch {
  float* next;

  View take(uint32_t rows, uint32_t columns) {
    const uint32_t num_lines = (columns + kLineNumel - 1) / kLineNumel;
    // With an odd number of lines, the rows fall into different sets of the cache.
    const View view{next, rows, columns, uint64_t{num_lines | 1} * kLineNumel};
    next += (rows + kPanelRows - 1) * view.stride;
    // Old values in the padding could be subnormal, which is slow.
    for (uint32_t i = 0; i < rows; ++i) std::memset(view.row(i) + (num_lines - 1) * kLineNumel, 0, kLineNbytes);
    return view;
  }
};

inline void copy(const View& source, const View& target) {
  for (uint32_t i = 0; i < source.rows; ++i) std::memcpy(target.row(i), source.row(i), source.columns * sizeof(float));
}

inline void transpose(const View& source, const View& target) {
  for (uint32_t first = 0; first < source.columns; first += kLineNumel) {
    const uint32_t last = at_most(first + kLineNumel, source.columns);
    for (uint32_t i = 0; i < source.rows; ++i) {
      for (uint32_t j = first; j < last; ++j) target.row(j)[i] = source.row(i)[j];
    }
  }
}

// Cache lines that a product requests one by one between its terms, so that memory and arithmetic overlap.
struct Prefetches {
  const char* const* next = nullptr;
  const char* const* end = nullptr;
};

template <uint32_t kVectors>
void multiply_panel(const View& left, const View& right, const View& out, bool adds, Prefetches& prefetches) {
  const float* left_rows[kPanelRows];
  FloatVector sums[kPanelRows][kVectors];
#pragma GCC unroll 6
  for (uint32_t i = 0; i < kPanelRows; ++i) {
    left_rows[i] = left.row(at_most(i, left.rows - 1));
#pragma GCC unroll 4
    for (uint32_t j = 0; j < kVectors; ++j) {
      sums[i][j] = adds ? reinterpret_cast<const FloatVector*>(out.row(i))[j] : FloatVector{};
    }
  }
  Prefetches lines = prefetches;
  const float* right_row = right.data;
  for (uint64_t k = 0; k < right.rows; ++k, right_row += right.stride) {
    if (lines.next != lines.end) __builtin_prefetch(*lines.next++, /*write=*/0, /*locality=*/2);
#pragma GCC unroll 6
    for (uint32_t i = 0; i < kPanelRows; ++i) {
#pragma GCC unroll 4
      for (uint32_t j = 0; j < kVectors; ++j) {
        sums[i][j] = multiply_add(left_rows[i][k], reinterpret_cast<const FloatVector*>(right_row)[j], sums[i][j]);
      }
    }
  }
  prefetches = lines;
  const View target = out;  // a store of a vector may alias the original
#pragma GCC unroll 6
  for (uint32_t i = 0; i < kPanelRows; ++i) {
#pragma GCC unroll 4
    for (uint32_t j = 0; j < kVectors; ++j) reinterpret_cast<FloatVector*>(target.row(i))[j] = sums[i][j];
  }
}

// Multiplies by a `right` of at most kVectors vectors per row, with the narrowest panels that hold it.
template <uint32_t kVectors>
void multiply_strip(const View& left, const View& right, const View& out, bool adds, Prefetches& prefetches) {
  if constexpr (kVectors > 1) {
    if (right.columns <= (kVectors - 1) * kVectorLanes) {
      return multiply_strip<kVectors - 1>(left, right, out, adds, prefetches);
    }
  }
  for (uint32_t i = 0; i < left.rows; i += kPanelRows) {
    multiply_panel<kVectors>(left.take_rows(i, kPanelRows), right, out.take_rows(i, kPanelRows), adds, prefetches);
  }
}

// out = left * right, or out += left * right. Both `right` and `out` come from a Scratch.
inline void multiply(const View& left, const View& right, const View& out, bool adds, Prefetches& prefetches) {
  constexpr uint32_t kWidth = kPanelVectors * kVectorLanes;
  for (uint32_t j = 0; j < right.columns; j += kWidth) {
    for (uint32_t k = 0; k < right.rows; k += kPanelDepth) {
      const View strip = right.take_columns(j, kWidth).take_rows(k, kPanelDepth);
      multiply_strip<kPanelVectors>(left.take_columns(k, kPanelDepth), strip, out.take_columns(j, kWidth),
                                    adds || k > 0, prefetches);
    }
  }
}

}  // namespace
}  // namespace dance::lowrank
