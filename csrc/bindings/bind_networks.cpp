// Binds the layers of `dance fit`; dance/_core.pyi describes the arguments.
#include <pybind11/stl.h>

#include <array>
#include <tuple>

#include "bindings/bindings.h"
#include "networks/heads.h"
#include "networks/layers.h"

namespace py = pybind11;

namespace dance {
namespace {

using ConvolutionFields = std::array<uint32_t, 4>;  // outputs, kernel, stride, padding
using Addresses = std::array<uintptr_t, 4>;
using NormFields = std::tuple<uint32_t, uint32_t, uint32_t, float, uintptr_t, uintptr_t, uintptr_t>;

float* floats_at(uintptr_t address) { return reinterpret_cast<float*>(address); }

networks::Geometry to_geometry(uint32_t side, uint32_t width, const ConvolutionFields& fields) {
  const auto [out_width, kernel, stride, padding] = fields;
  return networks::make_geometry(side, width, out_width, kernel, stride, padding);
}

networks::Norm to_norm(const NormFields& fields) {
  const auto [side, width, groups, epsilon, maps, gain, offset] = fields;
  return {side, width, groups, epsilon, floats_at(maps), floats_at(gain), floats_at(offset)};
}

networks::Filter make_filter(uint32_t side, uint32_t width, const ConvolutionFields& fields, uintptr_t weight,
                             bool is_backward) {
  return {to_geometry(side, width, fields), floats_at(weight), is_backward};
}

void apply_filter(const networks::Filter& filter, uint64_t count, uintptr_t source, uintptr_t target, uintptr_t bias,
                  uintptr_t addend, uintptr_t gate, float slope) {
  py::gil_scoped_release release;
  filter.apply(count, floats_at(source), floats_at(target),
               {floats_at(bias), floats_at(addend), floats_at(gate), slope});
}

float judge_maps(uint64_t count, uint32_t side, uint32_t width,
                 const std::vector<std::pair<ConvolutionFields, Addresses>>& layers, float slope,
                 const Addresses& addresses) {
  const auto [maps, maps_grad, last, last_grad] = addresses;
  networks::Head head{{}, slope, floats_at(last), floats_at(last_grad)};
  for (const auto& [fields, parameters] : layers) {
    const auto [weight, bias, weight_grad, bias_grad] = parameters;
    const networks::Geometry geometry = to_geometry(side, width, fields);
    head.layers.push_back({geometry, floats_at(weight), floats_at(bias), floats_at(weight_grad), floats_at(bias_grad)});
    side = geometry.out_side;
    width = geometry.out_width;
  }
  py::gil_scoped_release release;
  return networks::judge(head, count, floats_at(maps), floats_at(maps_grad));
}

void normalize_maps(uint64_t count, const NormFields& norm, uintptr_t output) {
  py::gil_scoped_release release;
  networks::normalize(to_norm(norm), count, floats_at(output));
}

void find_norm_grads(uint64_t count, const NormFields& norm, const Addresses& grads) {
  py::gil_scoped_release release;
  const auto [output, maps, gain, offset] = grads;
  networks::find_norm_grads(to_norm(norm), count,
                            {floats_at(output), floats_at(maps), floats_at(gain), floats_at(offset)});
}

}  // namespace

void bind_networks(py::module_& module) {
  py::class_<networks::Filter>(module, "Filter").def(py::init(&make_filter)).def("apply", apply_filter);
  module.def("judge_maps", judge_maps);
  module.def("normalize_maps", normalize_maps);
  module.def("find_norm_grads", find_norm_grads);
}

}  // namespace dance
