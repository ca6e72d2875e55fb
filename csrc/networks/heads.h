// A head of the discriminator: its loss and the gradients, in one call.
#pragma once

#include <vector>

#include "networks/kernels.h"

namespace dance::networks {

// A convolution with a leaky ReLU. Its gradients are null unless the head trains.
struct HeadLayer {
  Geometry geometry;
  const float* weight;
  const float* bias;
  float* weight_grad;
  float* bias_grad;
};

struct Head {
  std::vector<HeadLayer> layers;
  float slope;
  const float* last;  // the weights of the last layer, for each image
  float* last_grad;
};

// Returns the hinge loss of `count` maps, of which the first half is real, and writes the head's gradients.
// With `maps_grad` it returns the generator's loss instead, and writes its gradient there.
// Throws ArgumentError without images or layers, or unless the last width is a multiple of 16.
float judge(const Head& head, uint64_t count, const float* maps, float* maps_grad);

}  // namespace dance::networks
