// A convolution and its gradients, as matrix products with blocks of patches.
//
// Oracle: torch's layers in tests/gan/fitting/test_core_layers.py. Test: tests/gan/fitting/test_core_layers.py.
#pragma once

#include "lowrank/matrices.h"
#include "networks/kernels.h"

namespace dance::networks {
namespace {

using lowrank::at_most;
using lowrank::FloatVector;
using lowrank::kVectorLanes;
using lowrank::Scratch;
using lowrank::View;

constexpr uint32_t kPanelWidth = lowrank::kPanelVectors * kVectorLanes;

inline uint64_t count_pixels(uint32_t side) { return uint64_t{side} * side; }
inline uint32_t count_patch_numel(const Geometry& conv) { return conv.kernel * conv.kernel * conv.in_width; }
inline uint32_t count_rows(uint64_t top, uint64_t end, uint32_t limit) {
  return end - top < limit ? static_cast<uint32_t>(end - top) : limit;
}

inline View view_rows(const float* data, uint64_t first, uint32_t rows, uint32_t columns) {
  return {const_cast<float*>(data) + first * columns, rows, columns, columns};
}

// product = left * matrix. Returns the end of the matrix. Weights are seldom in the cache, so the next piece of a panel
// arrives during the products with this one.
inline const float* multiply_panels(const View& left, const float* matrix, const View& product) {
  const char* lines[kPieceNumel / lowrank::kLineNumel];
  static_assert(lowrank::kPanelDepth * kPanelWidth <= kPieceNumel);
  for (uint32_t j = 0; j < product.columns; j += kPanelWidth) {
    const View strip = product.take_columns(j, kPanelWidth);
    for (uint32_t k = 0; k < left.columns; k += lowrank::kPanelDepth) {
      const View factors = left.take_columns(k, lowrank::kPanelDepth);
      const View piece{const_cast<float*>(matrix), factors.columns, strip.columns, kPanelWidth};
      const uint64_t numel = uint64_t{piece.rows} * kPanelWidth, num_lines = numel / lowrank::kLineNumel;
      matrix += numel;
      for (uint64_t i = 0; i < num_lines; ++i)
        lines[i] = reinterpret_cast<const char*>(matrix + i * lowrank::kLineNumel);
      lowrank::Prefetches next_piece{lines, lines + num_lines};
      lowrank::multiply(factors, piece, strip, /*adds=*/k > 0, next_piece);
    }
  }
  return matrix;
}

template <class Value>
Value load(const float* values) {
  Value value;
  std::memcpy(&value, values, sizeof(value));
  return value;
}

// Calls step(index, zero) for each whole vector of `count` floats, and then for each other float. Both are too few for
// the loops that a compiler would vectorise. `zero` has the type.
template <class Step>
void visit_floats(uint32_t count, Step&& step) {
  uint32_t index = 0;
  for (; index + kVectorLanes <= count; index += kVectorLanes) step(index, FloatVector{});
  for (; index < count; ++index) step(index, 0.0f);
}

inline void add(const float* terms, uint32_t count, float* sums) {
  visit_floats(count, [=](uint32_t i, auto sum) {
    sum = load<decltype(sum)>(sums + i) + load<decltype(sum)>(terms + i);
    std::memcpy(sums + i, &sum, sizeof(sum));
  });
}

// Writes one pixel of the pass's target. `sums` may be that pixel.
inline void finish_pixel(const Pass& pass, uint64_t pixel, uint32_t width, const float* sums) {
  const uint64_t start = pixel * width;
  visit_floats(width, [=, finish = pass.finish, target = pass.target](uint32_t i, auto zero) {
    using Value = decltype(zero);
    Value sum = load<Value>(sums + i);
    if (finish.bias != nullptr) sum += load<Value>(finish.bias + i);
    if (finish.addend != nullptr) sum += load<Value>(finish.addend + start + i);
    const Value sign = finish.gate == nullptr ? sum : load<Value>(finish.gate + start + i);
    sum = sign > zero ? sum : finish.slope * sum;
    std::memcpy(target + start + i, &sum, sizeof(sum));
  });
}

// Calls visit(index in the patch, index in the maps, count) for each line of a patch, without the padding.
template <class Visit>
void visit_patch(const Geometry& conv, uint64_t position, Visit&& visit) {
  const auto narrow_position = static_cast<uint32_t>(position);  // divisions of 64 bits are slow
  const uint32_t line = narrow_position / conv.out_side;
  const int64_t side = conv.in_side, kernel = conv.kernel, width = conv.in_width;
  const int64_t image_line = static_cast<int64_t>(line / conv.out_side) * side;
  const int64_t top = static_cast<int64_t>(line % conv.out_side * conv.stride) - conv.padding;
  const int64_t left = static_cast<int64_t>(narrow_position % conv.out_side * conv.stride) - conv.padding;
  const int64_t first = left < 0 ? -left : 0;
  const int64_t last = left + kernel > side ? side - left : kernel;
  for (int64_t y = top < 0 ? -top : 0; y < kernel && top + y < side; ++y) {
    visit((y * kernel + first) * width, ((image_line + top + y) * side + left + first) * width,
          static_cast<uint32_t>((last - first) * width));
  }
}

inline View gather_patches(const Geometry& conv, const float* maps, uint64_t top, const View& patches) {
  for (uint32_t i = 0; i < patches.rows; ++i) {
    float* patch = patches.row(i);
    int64_t end = 0;
    visit_patch(conv, top + i, [&](int64_t place, int64_t start, uint32_t count) {
      if (place > end) std::memset(patch + end, 0, (place - end) * sizeof(float));
      std::memcpy(patch + place, maps + start, count * sizeof(float));
      end = place + count;
    });
    if (patches.columns > end) std::memset(patch + end, 0, (patches.columns - end) * sizeof(float));
  }
  return patches;
}

// The matrix has a row for each value of a patch.
inline void convolve_images(const Pass& pass, uint64_t first, uint64_t last, float* memory) {
  const Geometry& conv = pass.geometry;
  Scratch scratch{memory};
  const View block = scratch.take(kBlockRows, count_patch_numel(conv));
  const View sums = scratch.take(kBlockRows, conv.out_width);
  const uint64_t end = last * count_pixels(conv.out_side);
  for (uint64_t top = first * count_pixels(conv.out_side); top < end; top += kBlockRows) {
    const uint32_t rows = count_rows(top, end, kBlockRows);
    multiply_panels(gather_patches(conv, pass.source, top, block.take_rows(0, rows)), pass.matrix, sums);
    for (uint32_t i = 0; i < rows; ++i) finish_pixel(pass, top + i, conv.out_width, sums.row(i));
  }
}

// The source is the gradient of the convolution's output. The matrix has a column for each value of a patch.
inline void backpropagate_images(const Pass& pass, uint64_t first, uint64_t last, float* memory) {
  const Geometry& conv = pass.geometry;
  const View patches = Scratch{memory}.take(kBlockRows, count_patch_numel(conv));
  const uint64_t pixels = count_pixels(conv.in_side);
  std::memset(pass.target + first * pixels * conv.in_width, 0, (last - first) * pixels * conv.in_width * sizeof(float));
  const uint64_t end = last * count_pixels(conv.out_side);
  for (uint64_t top = first * count_pixels(conv.out_side); top < end; top += kBlockRows) {
    const uint32_t rows = count_rows(top, end, kBlockRows);
    multiply_panels(view_rows(pass.source, top, rows, conv.out_width), pass.matrix, patches);
    for (uint32_t i = 0; i < rows; ++i) {
      visit_patch(conv, top + i, [&](int64_t place, int64_t start, uint32_t count) {
        add(patches.row(i) + place, count, pass.target + start);
      });
    }
  }
  const Finish& finish = pass.finish;
  if (finish.bias == nullptr && finish.addend == nullptr && finish.slope == 1) return;
  for (uint64_t pixel = first * pixels; pixel < last * pixels; ++pixel) {
    finish_pixel(pass, pixel, conv.in_width, pass.target + pixel * conv.in_width);
  }
}

// Writes the gradients of the output channels [first, last), in torch's layout.
inline void find_weight_grads(const Geometry& conv, uint64_t count, const float* maps, const float* grad,
                              float* weight_grad, float* bias_grad, uint32_t first, uint32_t last, float* memory) {
  Scratch scratch{memory};
  const uint32_t width = last - first;
  const View block = scratch.take(kBlockRows, count_patch_numel(conv));
  const View turned_grad = scratch.take(width, kBlockRows);
  const View sums = scratch.take(width, block.columns);
  std::memset(bias_grad + first, 0, width * sizeof(float));
  const uint64_t end = count * count_pixels(conv.out_side);
  for (uint64_t top = 0; top < end; top += kBlockRows) {
    const uint32_t rows = count_rows(top, end, kBlockRows);
    const View grad_rows = view_rows(grad, top, rows, conv.out_width).take_columns(first, width);
    for (uint32_t i = 0; i < rows; ++i) add(grad_rows.row(i), width, bias_grad + first);
    lowrank::transpose(grad_rows, turned_grad);
    lowrank::Prefetches none;
    const View patches = gather_patches(conv, maps, top, block.take_rows(0, rows));
    lowrank::multiply(turned_grad.take_columns(0, rows), patches, sums, /*adds=*/top > 0, none);
  }
  const uint32_t taps = conv.kernel * conv.kernel;
  for (uint32_t i = 0; i < width; ++i) {
    const View by_channel = view_rows(weight_grad, uint64_t{first + i} * conv.in_width, conv.in_width, taps);
    lowrank::transpose(view_rows(sums.row(i), 0, taps, conv.in_width), by_channel);
  }
}

}  // namespace
}  // namespace dance::networks
