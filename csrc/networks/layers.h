// The layers of kernels.h, on the threads and the CPU target in use.
#pragma once

#include <vector>

#include "networks/kernels.h"

namespace dance::networks {

struct alignas(64) CacheLine {
  float values[16];
};

const Kernels& choose_kernels();

// Throws ArgumentError unless each patch has a pixel of the input.
Geometry make_geometry(uint32_t in_side, uint32_t in_width, uint32_t out_width, uint32_t kernel, uint32_t stride,
                       uint32_t padding);

// The weights of a convolution, arranged for one direction: to its output, or from there back to its input.
class Filter {
 public:
  // Copies `weight`, which has torch's contiguous layout.
  Filter(const Geometry& geometry, const float* weight, bool is_backward);

  void apply(uint64_t count, const float* source, float* target, const Finish& finish) const;

 private:
  void pack_patches(const float* weight);
  void pack_tiles(const float* weight);

  Geometry geometry_;
  bool is_backward_, has_tiles_;
  std::vector<CacheLine> matrix_;
};

void find_weight_grads(const Geometry& geometry, uint64_t count, const float* maps, const float* grad,
                       float* weight_grad, float* bias_grad);

// These throw ArgumentError unless the groups divide the channels.
void normalize(const Norm& norm, uint64_t count, float* output);
void find_norm_grads(const Norm& norm, uint64_t count, const NormGrads& grads);

}  // namespace dance::networks
