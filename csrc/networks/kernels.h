// The layers of the networks of `dance fit` on the CPU, where a site's few images leave torch's operators little to do.
//
// All maps are square, in float32, with their channels last. Unlike packets, their last bits depend on the CPU target.
#pragma once

#include <cstdint>

namespace dance::networks {

constexpr uint32_t kBlockRows = 66;  // of the patches that are multiplied at once
constexpr uint32_t kBlockTiles = 18;
constexpr uint32_t kPieceNumel = 96 * 64;  // so many floats follow a matrix, for its prefetches
constexpr uint32_t kTileSide = 4, kTileSpan = kTileSide + 2, kTileTerms = kTileSpan * kTileSpan;
constexpr uint32_t kNormRows = 6;  // of scratch, each as long as a row of the maps

// A convolution. A patch is the input under one position of its kernel.
struct Geometry {
  uint32_t in_side, out_side, in_width, out_width, kernel, stride, padding;
};

// What happens to a result: it gets a bias for each channel and an addend, and is multiplied by `slope` wherever `gate`
// is not positive. Without a gate the sum itself decides. Each pointer may be null.
struct Finish {
  const float* bias;
  const float* addend;
  const float* gate;
  float slope;
};

// `matrix` is stored in panels of Kernels::panel_width columns.
struct Pass {
  Geometry geometry;
  const float* matrix;
  const float* source;
  float* target;
  Finish finish;
};

// The last layer of a head. Each logit adds share * max(0, 1 - sign * logit) to the loss, or -share * logit if the sign
// is 0.
struct Scoring {
  const float* hidden;
  const float* weight;
  float* hidden_grad;  // before the activation
  float* weight_grad;
  uint32_t positions, width;
  float sign, share, slope;
};

// silu(gain * group_norm(maps) + offset), with a gain and an offset for each image and channel.
struct Norm {
  uint32_t side, width, groups;
  float epsilon;
  const float* maps;
  const float* gain;
  const float* offset;
};

struct NormGrads {
  const float* output;
  float* maps;
  float* gain;
  float* offset;
};

// The kernels of one CPU target, on the items [first, last). `scratch` is aligned to a cache line.
struct Kernels {
  using PassKernel = void (*)(const Pass& pass, uint64_t first, uint64_t last, float* scratch);

  uint32_t panel_width;
  PassKernel convolve_images;
  PassKernel backpropagate_images;
  PassKernel convolve_tiles;
  void (*find_weight_grads)(const Geometry& geometry, uint64_t count, const float* maps, const float* grad,
                            float* weight_grad, float* bias_grad, uint32_t first, uint32_t last, float* scratch);
  float (*score_image)(const Scoring& scoring);
  void (*normalize_image)(const Norm& norm, uint64_t image, float* output, float* scratch);
  void (*find_norm_grads)(const Norm& norm, uint64_t image, const NormGrads& grads, float* scratch);
};

Kernels kernels_baseline();
Kernels kernels_avx2();
Kernels kernels_avx512();
Kernels kernels_neon();

}  // namespace dance::networks
