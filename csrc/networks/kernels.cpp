// The layers of `dance fit`. Compiled, and so vectorised, once for each CPU target.
//
// Oracle: torch's layers in tests/gan/fitting/test_core_layers.py. Test: tests/gan/fitting/test_core_layers.py.
#include "networks/kernels.h"

#include "cpu/target.h"
#include "networks/norms.h"
#include "networks/patches.h"
#include "networks/tiles.h"

namespace dance::networks {
namespace {

// `count` is a multiple of 16.
float dot(const float* left, const float* right, uint32_t count) {
  FloatVector sums{};
  for (uint32_t i = 0; i < count; i += kVectorLanes) sums += load<FloatVector>(left + i) * load<FloatVector>(right + i);
  float sum = 0;
  for (uint32_t lane = 0; lane < kVectorLanes; ++lane) sum += sums[lane];
  return sum;
}

float score_image(const Scoring& scoring) {
  const auto [all_hidden, weight, all_grads, weight_grad, positions, width, sign, share, slope] = scoring;
  std::memset(weight_grad, 0, width * sizeof(float));
  float loss = 0;
  for (uint64_t start = 0; start < uint64_t{positions} * width; start += width) {
    const float* __restrict hidden = all_hidden + start;
    float* __restrict hidden_grad = all_grads + start;
    const float logit = dot(hidden, weight, width);
    float term = -logit, grad = -share;
    if (sign != 0) {
      const bool is_clear = sign * logit >= 1;
      term = is_clear ? 0 : 1 - sign * logit;
      grad = is_clear ? 0 : -sign * share;
    }
    loss += share * term;
    for (uint32_t i = 0; i < width; ++i) weight_grad[i] += grad * hidden[i];
    for (uint32_t i = 0; i < width; ++i) hidden_grad[i] = grad * weight[i] * (hidden[i] > 0 ? 1.0f : slope);
  }
  return loss;
}

}  // namespace

Kernels DANCE_TARGET_FUNCTION(kernels_)() {
  return {kPanelWidth,       convolve_images, backpropagate_images, convolve_tiles,
          find_weight_grads, score_image,     normalize_image,      find_norm_grads};
}

}  // namespace dance::networks
