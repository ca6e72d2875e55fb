// The layers of kernels.h, on the threads and the CPU target in use.
#include "networks/layers.h"

#include <algorithm>
#include <utility>

#include "base/error.h"
#include "cpu/dispatch.h"
#include "cpu/parallel.h"

namespace dance::networks {
namespace {

constexpr uint32_t kLineNumel = sizeof(CacheLine) / sizeof(float);
constexpr uint32_t kMinTiledSide = 8;        // smaller maps do not pay for reading four times the weights
constexpr uint64_t kProductGrain = 1 << 22;  // the fewest products that are worth a thread

// Takes a line of a 3 x 3 kernel to the terms of tiles.h.
constexpr float kTermWeights[kTileSpan][3] = {{1.0f / 4, 0, 0},
                                              {-1.0f / 6, -1.0f / 6, -1.0f / 6},
                                              {-1.0f / 6, 1.0f / 6, -1.0f / 6},
                                              {1.0f / 24, 1.0f / 12, 1.0f / 6},
                                              {1.0f / 24, -1.0f / 12, 1.0f / 6},
                                              {0, 0, 1}};

uint64_t divide_up(uint64_t dividend, uint64_t divisor) { return (dividend + divisor - 1) / divisor; }
uint64_t count_patch_numel(const Geometry& conv) { return uint64_t{conv.kernel} * conv.kernel * conv.in_width; }
uint64_t count_positions(const Geometry& conv) { return uint64_t{conv.out_side} * conv.out_side; }

void check_count(const Geometry& conv, uint64_t count) {
  if (count > UINT32_MAX / count_positions(conv)) throw ArgumentError("a batch has over 2^32 pixels; divide it");
}

// Bounds what a Scratch takes for a matrix.
uint64_t count_lines(uint64_t rows, uint64_t columns) { return (rows + 8) * (columns / kLineNumel + 2); }

// Runs body(first, last, scratch) on one range of the items for each thread.
template <class Body>
void divide(uint64_t num_items, uint64_t grain, uint64_t scratch_lines, Body&& body) {
  thread_local std::vector<CacheLine> memory;  // kept, since page faults would cost as much as the kernels
  const uint32_t num_threads = cpu::num_threads_for(num_items, grain);
  if (memory.size() < num_threads * scratch_lines) memory.resize(num_threads * scratch_lines);
  CacheLine* scratch = memory.data();
  cpu::parallel_for(num_threads, /*grain=*/1, [&](uint32_t, uint64_t thread, uint64_t end) {
    auto* thread_scratch = reinterpret_cast<float*>(scratch + thread * scratch_lines);
    body(thread * num_items / num_threads, end * num_items / num_threads, thread_scratch);
  });
}

template <class Body>
void divide_norm(const Norm& norm, uint64_t count, Body&& body) {
  if (norm.side == 0 || norm.width == 0 || norm.groups == 0 || norm.width % norm.groups != 0) {
    throw ArgumentError("a normalization needs pixels, and groups that divide its channels");
  }
  const uint64_t length = uint64_t{norm.side} * norm.width;
  divide(count, divide_up(cpu::kGrain, norm.side * length), count_lines(kNormRows, length),
         [&](uint64_t first, uint64_t last, float* scratch) {
           for (uint64_t image = first; image < last; ++image) body(image, scratch);
         });
}

// Matrices in the panels that `Pass` describes.
class Panels {
 public:
  Panels(std::vector<CacheLine>& memory, uint64_t count, uint64_t rows, uint64_t columns)
      : width_(choose_kernels().panel_width), rows_(rows), numel_(divide_up(columns, width_) * width_ * rows) {
    memory.resize(divide_up(count * numel_ + kPieceNumel, kLineNumel));
    values_ = reinterpret_cast<float*>(memory.data());
  }

  // Sets `count` values of a row from `column` on, to values that are `stride` apart.
  void set(uint64_t matrix, uint64_t row, uint64_t column, const float* values, uint64_t count, uint64_t stride) {
    while (count > 0) {
      const uint64_t lane = column & (width_ - 1), length = std::min(count, width_ - lane);
      float* target = values_ + matrix * numel_ + (column - lane) * rows_ + row * width_ + lane;
      for (uint64_t i = 0; i < length; ++i, values += stride) target[i] = *values;
      column += length;
      count -= length;
    }
  }

 private:
  uint64_t width_, rows_, numel_;  // the width is a power of two
  float* values_;
};

}  // namespace

const Kernels& choose_kernels() {
  static const Kernels kernels = DANCE_CHOSEN(kernels_)();
  return kernels;
}

Geometry make_geometry(uint32_t in_side, uint32_t in_width, uint32_t out_width, uint32_t kernel, uint32_t stride,
                       uint32_t padding) {
  if (std::min({in_side, in_width, out_width, stride}) == 0 || padding >= kernel || in_side + 2 * padding < kernel) {
    throw ArgumentError("a convolution needs channels, a stride, and a kernel that fits its maps and their padding");
  }
  return {in_side, (in_side + 2 * padding - kernel) / stride + 1, in_width, out_width, kernel, stride, padding};
}

Filter::Filter(const Geometry& geometry, const float* weight, bool is_backward)
    : geometry_(geometry), is_backward_(is_backward) {
  const bool keeps_side = geometry.kernel == 3 && geometry.stride == 1 && geometry.padding == 1;
  const bool has_whole_lines = geometry.in_width % kLineNumel == 0 && geometry.out_width % kLineNumel == 0;
  has_tiles_ = keeps_side && has_whole_lines && geometry.in_side >= kMinTiledSide && geometry.in_side % kTileSide == 0;
  if (has_tiles_) {
    pack_tiles(weight);
  } else {
    pack_patches(weight);
  }
}

void Filter::pack_patches(const float* weight) {
  const uint64_t numel = count_patch_numel(geometry_), inputs = geometry_.in_width, outputs = geometry_.out_width;
  const uint64_t taps = numel / inputs;
  Panels panels(matrix_, 1, is_backward_ ? outputs : numel, is_backward_ ? numel : outputs);
  for (uint64_t index = 0; index < (is_backward_ ? outputs : inputs); ++index) {
    for (uint64_t tap = 0; tap < taps; ++tap) {
      if (is_backward_) {
        panels.set(0, index, tap * inputs, weight + index * numel + tap, inputs, taps);
      } else {
        panels.set(0, tap * inputs + index, 0, weight + index * taps + tap, outputs, numel);
      }
    }
  }
}

// The backward direction is a convolution too, with a turned kernel and with inputs and outputs swapped.
void Filter::pack_tiles(const float* weight) {
  const uint64_t inputs = geometry_.in_width;
  if (is_backward_) std::swap(geometry_.in_width, geometry_.out_width);
  Panels panels(matrix_, kTileTerms, geometry_.in_width, geometry_.out_width);
  for (uint64_t row = 0; row < geometry_.in_width; ++row) {
    for (uint64_t column = 0; column < geometry_.out_width; ++column) {
      const float* taps = weight + 9 * (is_backward_ ? row * inputs + column : column * inputs + row);
      for (uint32_t term = 0; term < kTileTerms; ++term) {
        const float* by_line = kTermWeights[term / kTileSpan];
        const float* by_column = kTermWeights[term % kTileSpan];
        float sum = 0;
        for (uint32_t i = 0; i < 9; ++i) sum += by_line[i / 3] * by_column[i % 3] * taps[is_backward_ ? 8 - i : i];
        panels.set(term, row, column, &sum, 1, 0);
      }
    }
  }
}

void Filter::apply(uint64_t count, const float* source, float* target, const Finish& finish) const {
  check_count(geometry_, count);
  const Kernels& kernels = choose_kernels();
  const Pass pass{geometry_, reinterpret_cast<const float*>(matrix_.data()), source, target, finish};
  const uint64_t in_width = geometry_.in_width, out_width = geometry_.out_width, numel = count_patch_numel(geometry_);
  if (has_tiles_) {
    const uint64_t rows = uint64_t{kTileTerms} * (kBlockTiles + 1);
    divide(count * count_positions(geometry_) / kTileSide / kTileSide,
           divide_up(kProductGrain, kTileTerms * in_width * out_width),
           count_lines(rows, in_width) + count_lines(rows, out_width) + count_lines(kTileTerms, out_width),
           [&](uint64_t first, uint64_t last, float* scratch) { kernels.convolve_tiles(pass, first, last, scratch); });
    return;
  }
  const Kernels::PassKernel run = is_backward_ ? kernels.backpropagate_images : kernels.convolve_images;
  divide(count, divide_up(kProductGrain, count_positions(geometry_) * numel * out_width),
         count_lines(kBlockRows, numel) + count_lines(kBlockRows, out_width),
         [&](uint64_t first, uint64_t last, float* scratch) { run(pass, first, last, scratch); });
}

void find_weight_grads(const Geometry& geometry, uint64_t count, const float* maps, const float* grad,
                       float* weight_grad, float* bias_grad) {
  check_count(geometry, count);
  const Kernels& kernels = choose_kernels();
  const uint64_t numel = count_patch_numel(geometry), width = geometry.out_width;
  divide(width, divide_up(kProductGrain, count * count_positions(geometry) * numel),
         count_lines(kBlockRows, numel) + count_lines(width, kBlockRows) + count_lines(width, numel),
         [&](uint64_t first, uint64_t last, float* scratch) {
           kernels.find_weight_grads(geometry, count, maps, grad, weight_grad, bias_grad, static_cast<uint32_t>(first),
                                     static_cast<uint32_t>(last), scratch);
         });
}

void normalize(const Norm& norm, uint64_t count, float* output) {
  const Kernels& kernels = choose_kernels();
  divide_norm(norm, count, [&](uint64_t image, float* rows) { kernels.normalize_image(norm, image, output, rows); });
}

void find_norm_grads(const Norm& norm, uint64_t count, const NormGrads& grads) {
  const Kernels& kernels = choose_kernels();
  divide_norm(norm, count, [&](uint64_t image, float* rows) { kernels.find_norm_grads(norm, image, grads, rows); });
}

}  // namespace dance::networks
