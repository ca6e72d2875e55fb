// A head of the discriminator: its loss and the gradients, in one call.
//
// Oracle: the losses in dance/gan/styled/discriminator.py. Test: tests/gan/fitting/test_critic.py.
#include "networks/heads.h"

#include <memory>

#include "base/error.h"
#include "networks/layers.h"

namespace dance::networks {
namespace {

using Maps = std::unique_ptr<float[]>;

Maps allocate_output(const Geometry& conv, uint64_t count) {
  return Maps(new float[count * conv.out_side * conv.out_side * conv.out_width]);
}

float score(const Head& head, uint64_t count, bool trains, const float* hidden, float* grad) {
  const Geometry& conv = head.layers.back().geometry;
  const uint32_t positions = conv.out_side * conv.out_side, width = conv.out_width;
  const uint64_t batch_size = trains ? count / 2 : count;
  const float share = 1 / static_cast<float>(batch_size * positions);
  float loss = 0;
  for (uint64_t image = 0; image < count; ++image) {
    const float sign = !trains ? 0.0f : image < batch_size ? 1.0f : -1.0f;
    const uint64_t start = image * positions * width;
    loss += choose_kernels().score_image({hidden + start, head.last + image * width, grad + start,
                                          head.last_grad + image * width, positions, width, sign, share, head.slope});
  }
  return loss;
}

}  // namespace

float judge(const Head& head, uint64_t count, const float* maps, float* maps_grad) {
  if (count == 0 || head.layers.empty() || head.layers.back().geometry.out_width % 16 != 0) {
    throw ArgumentError("a head needs images, and a last layer whose width is a multiple of 16");
  }
  const bool trains = maps_grad == nullptr;
  std::vector<Maps> outputs;
  const auto find_input = [&](size_t index) { return index == 0 ? maps : outputs[index - 1].get(); };
  for (size_t index = 0; index < head.layers.size(); ++index) {
    const HeadLayer& layer = head.layers[index];
    outputs.push_back(allocate_output(layer.geometry, count));
    const Filter filter(layer.geometry, layer.weight, /*is_backward=*/false);
    filter.apply(count, find_input(index), outputs.back().get(), {layer.bias, nullptr, nullptr, head.slope});
  }
  Maps grad = allocate_output(head.layers.back().geometry, count);
  const float loss = score(head, count, trains, outputs.back().get(), grad.get());
  for (size_t index = head.layers.size(); index-- > 0;) {
    const HeadLayer& layer = head.layers[index];
    const float* input = find_input(index);
    if (trains) find_weight_grads(layer.geometry, count, input, grad.get(), layer.weight_grad, layer.bias_grad);
    if (trains && index == 0) break;
    const Filter filter(layer.geometry, layer.weight, /*is_backward=*/true);
    if (index == 0) {
      filter.apply(count, grad.get(), maps_grad, {nullptr, nullptr, nullptr, 1});
    } else {
      Maps input_grad = allocate_output(head.layers[index - 1].geometry, count);
      filter.apply(count, grad.get(), input_grad.get(), {nullptr, nullptr, input, head.slope});
      grad = std::move(input_grad);
    }
  }
  return loss;
}

}  // namespace dance::networks
