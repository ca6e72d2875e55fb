// Halves the arrays until a block fits into the first cache, and copies it through a buffer. So each array is passed
// in its own order, which is several times faster for strides that are powers of two.
#include "messages/strided.h"

#include <algorithm>
#include <string>
#include <utility>

#include "base/error.h"

namespace dance::messages {
namespace {

constexpr int64_t kBlockNumel = 4096;
constexpr int64_t kMinRun = 8;  // the fewest elements that are worth an innermost loop

using Dimensions = std::vector<Dimension>;

// Copies along the dimensions from `first` to `last`, of which the last is the innermost loop.
template <class T>
void copy_loops(T* __restrict target, const T* __restrict source, const Dimension* first, const Dimension* last) {
  const auto [size, target_stride, source_stride] = *first;
  if (first != last) {
    for (int64_t i = 0; i < size; ++i)
      copy_loops(target + i * target_stride, source + i * source_stride, first + 1, last);
  } else if (target_stride == 1 && source_stride == 1) {
    std::copy_n(source, size, target);
  } else {
#pragma GCC unroll 8
    // NOLINTNEXTLINE(clang-analyzer-core.uninitialized.Assign): copy_block fills all that it reads of its buffer
    for (int64_t i = 0; i < size; ++i) target[i * target_stride] = source[i * source_stride];
  }
}

// Orders the loops as the array with `stride` lies in memory, but with short dimensions outermost.
void order_loops(Dimensions& dimensions, int64_t Dimension::* stride) {
  std::sort(dimensions.begin(), dimensions.end(), [stride](const Dimension& a, const Dimension& b) {
    return std::pair(a.size < kMinRun, a.*stride) > std::pair(b.size < kMinRun, b.*stride);
  });
}

template <class T>
void copy_block(T* target, const T* source, Dimensions writes) {
  order_loops(writes, &Dimension::source_stride);
  Dimensions reads = writes;
  int64_t buffer_stride = 1;
  for (std::size_t i = reads.size(); i-- > 0; buffer_stride *= reads[i].size) {
    reads[i].target_stride = writes[i].source_stride = buffer_stride;
  }
  order_loops(writes, &Dimension::target_stride);
  T buffer[kBlockNumel];
  copy_loops(buffer, source, &reads.front(), &reads.back());
  copy_loops(target, buffer, &writes.front(), &writes.back());
}

// How far a dimension reaches in the array in which it is denser. Halving the widest keeps the runs of both long.
int64_t measure_width(const Dimension& dimension) {
  return (dimension.size - 1) * std::min(dimension.target_stride, dimension.source_stride);
}

template <class T>
void copy_halves(T* target, const T* source, Dimensions& dimensions, int64_t numel) {
  if (numel <= kBlockNumel) return copy_block(target, source, dimensions);
  Dimension& widest =
      *std::max_element(dimensions.begin(), dimensions.end(),
                        [](const Dimension& a, const Dimension& b) { return measure_width(a) < measure_width(b); });
  const auto [size, target_stride, source_stride] = widest;
  const int64_t half = size / 2;
  widest.size = half;
  copy_halves(target, source, dimensions, numel / size * half);
  widest.size = size - half;
  copy_halves(target + half * target_stride, source + half * source_stride, dimensions, numel / size * (size - half));
  widest.size = size;
}

}  // namespace

void copy_strided(void* target, const void* source, const std::vector<Dimension>& dimensions, uint32_t width) {
  // Neighbours that are one dimension in both arrays are merged, which makes the innermost loop longer.
  Dimensions merged = {Dimension{}};
  int64_t numel = 1;
  for (const Dimension& dimension : dimensions) {
    numel *= dimension.size;
    Dimension& outer = merged.back();
    const bool continues = outer.target_stride == dimension.size * dimension.target_stride &&
                           outer.source_stride == dimension.size * dimension.source_stride;
    if (outer.size == 1 || continues) {
      outer = {outer.size * dimension.size, dimension.target_stride, dimension.source_stride};
    } else if (dimension.size != 1) {
      merged.push_back(dimension);
    }
  }
  if (width == 2)
    return copy_halves(static_cast<uint16_t*>(target), static_cast<const uint16_t*>(source), merged, numel);
  if (width == 4)
    return copy_halves(static_cast<uint32_t*>(target), static_cast<const uint32_t*>(source), merged, numel);
  throw ArgumentError("expected elements of 2 or 4 bytes, got " + std::to_string(width));
}

}  // namespace dance::messages
