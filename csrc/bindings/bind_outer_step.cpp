// Binds the fused passes of local SGD.
#include <pybind11/stl.h>

#include <tuple>
#include <utility>

#include "bindings/bindings.h"
#include "cpu/outer_step.h"

namespace py = pybind11;

namespace dance {
namespace {

using Tensors = std::vector<std::pair<uintptr_t, uint64_t>>;           // address and elements
using Payload = std::tuple<CodecSpec, uint64_t, uintptr_t, uint64_t>;  // codec, seed, address and bytes

cpu::Runs runs_of(const Tensors& tensors) {
  cpu::Runs runs;
  runs.reserve(tensors.size());
  for (const auto& [address, numel] : tensors) runs.push_back({reinterpret_cast<float*>(address), numel});
  return runs;
}

// Calls cpu::encode_update, with error feedback unless `residual` is 0. `packet` says where and how to encode.
int64_t encode_update(const Payload& packet, uintptr_t start, uintptr_t residual, uint64_t numel,
                      const Tensors& weights) {
  EncodeRequest request;
  uintptr_t payload = 0;
  std::tie(request.codec, request.seed, payload, request.payload_size) = packet;
  request.operation = residual == 0 ? Operation::encode : Operation::feedback;
  request.x = reinterpret_cast<const void*>(start);
  request.state = reinterpret_cast<void*>(residual);
  request.numel = numel;
  request.payload = reinterpret_cast<uint8_t*>(payload);
  return cpu::encode_update(request, runs_of(weights));
}

// Calls cpu::outer_step on the float32 packets in `payloads`.
void outer_step(const std::vector<Payload>& payloads, float weight, float rate, float lr, uintptr_t start,
                uint64_t numel, const Tensors& weights) {
  std::vector<DecodeRequest> packets;
  packets.reserve(payloads.size());
  for (const auto& [codec, seed, address, size] : payloads) {
    packets.push_back({codec, Dtype::float32, seed, reinterpret_cast<const uint8_t*>(address), size,
                       /*out=*/nullptr, /*out_dtype=*/Dtype::float32, numel, /*add=*/false, /*weight=*/1.0f,
                       /*device=*/{}});
  }
  ReduceRequest request;
  request.packets = packets.data();
  request.num_packets = static_cast<uint32_t>(packets.size());
  request.numel = numel;
  request.weight = weight;
  request.out = reinterpret_cast<void*>(start);
  cpu::outer_step(request, rate, lr, runs_of(weights));
}

}  // namespace

void bind_outer_step(py::module_& module) {
  module.def("encode_update", encode_update, py::call_guard<py::gil_scoped_release>());
  module.def("outer_step", outer_step, py::call_guard<py::gil_scoped_release>());
}

}  // namespace dance
