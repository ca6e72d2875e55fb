// Binds the passes of low-rank gradients.
#include <pybind11/stl.h>

#include <array>

#include "bindings/bindings.h"
#include "cuda/lowrank.h"
#include "lowrank/kernels.h"

namespace py = pybind11;

namespace dance {
namespace {

using lowrank::Message;
using lowrank::RowPass;
using lowrank::Stack;
using lowrank::TilePass;
using StackShape = std::array<uint32_t, 3>;  // tiles, rows and columns

// A message on the CPU (device < 0), or on a GPU, where all of its passes are enqueued in one stream.
struct PlacedMessage {
  Message message;
  Device device;
};

template <class Value>
Value* as_pointer(uintptr_t address) {
  return reinterpret_cast<Value*>(address);
}

PlacedMessage make_message(uint64_t num_tiles, uint64_t numel, uint32_t count_bits, uint32_t seed, float weight,
                           float share, uintptr_t tiles, uintptr_t grads, uintptr_t verdicts, uintptr_t reports,
                           uintptr_t scales, uintptr_t row_peaks, uintptr_t bases, uintptr_t local_factors,
                           uintptr_t mean_factors, uintptr_t errors, int device, uintptr_t stream) {
  if (num_tiles == 0 || numel < num_tiles || count_bits == 0 || count_bits > lowrank::kExactBits) {
    throw ArgumentError("lowrank: expected tiles with elements, and counts of 1 to 24 bits");
  }
  const Message message{num_tiles,
                        numel,
                        count_bits,
                        seed,
                        weight,
                        share,
                        as_pointer<const lowrank::TileRecord>(tiles),
                        as_pointer<void* const>(grads),
                        as_pointer<lowrank::Verdict>(verdicts),
                        as_pointer<float>(reports),
                        as_pointer<float>(scales),
                        as_pointer<float>(row_peaks),
                        as_pointer<float>(bases),
                        as_pointer<float>(local_factors),
                        as_pointer<float>(mean_factors),
                        as_pointer<const float>(errors)};
  return {message, {device, stream}};
}

template <TilePass pass>
void run_on_tiles(const PlacedMessage& placed) {
  if (placed.device.ordinal < 0) {
    lowrank::run(pass, placed.message);
  } else {
    cuda::run_lowrank(pass, placed.message, placed.device);
  }
}

bool is_side(uint32_t length) { return length >= 1 && length <= lowrank::kMaxSide; }

void run_on_rows(RowPass pass, const PlacedMessage& placed, const Stack& stack) {
  const bool has_tiles = uint64_t{stack.first_tile} + stack.num_tiles <= placed.message.num_tiles;
  if (!has_tiles || !is_side(stack.rows) || !is_side(stack.columns)) {
    throw ArgumentError("lowrank: expected a stack of the message's tiles, with sides of 1 to 1024");
  }
  if (placed.device.ordinal < 0) {
    lowrank::run(pass, placed.message, stack);
  } else {
    cuda::run_lowrank(pass, placed.message, stack, placed.device);
  }
}

void gather(const PlacedMessage& placed, uint32_t first_tile, const StackShape& shape, uintptr_t local_matrix) {
  run_on_rows(RowPass::gather, placed,
              {first_tile, shape[0], shape[1], shape[2], as_pointer<float>(local_matrix), nullptr});
}

void scatter(const PlacedMessage& placed, uint32_t first_tile, const StackShape& shape, uintptr_t local_matrix,
             uintptr_t mean_matrix) {
  run_on_rows(
      RowPass::scatter, placed,
      {first_tile, shape[0], shape[1], shape[2], as_pointer<float>(local_matrix), as_pointer<float>(mean_matrix)});
}

}  // namespace

void bind_lowrank(py::module_& module) {
  const py::call_guard<py::gil_scoped_release> without_gil;
  py::class_<PlacedMessage>(module, "LowRankPasses", py::module_local())
      .def(py::init(&make_message), py::kw_only(), py::arg("num_tiles"), py::arg("numel"), py::arg("count_bits"),
           py::arg("seed"), py::arg("weight"), py::arg("share"), py::arg("tiles"), py::arg("grads"),
           py::arg("verdicts"), py::arg("reports"), py::arg("scales"), py::arg("row_peaks"), py::arg("bases"),
           py::arg("local_factors"), py::arg("mean_factors"), py::arg("errors"), py::arg("device"), py::arg("stream"))
      .def("prepare", run_on_tiles<TilePass::prepare>, without_gil)
      .def("orthonormalize", run_on_tiles<TilePass::orthonormalize>, without_gil)
      .def("report", run_on_tiles<TilePass::report>, without_gil)
      .def("accept", run_on_tiles<TilePass::accept>, without_gil)
      .def("gather", gather, py::arg("first_tile"), py::arg("shape"), py::arg("local_matrix"), without_gil)
      .def("scatter", scatter, py::arg("first_tile"), py::arg("shape"), py::arg("local_matrix"), py::arg("mean_matrix"),
           without_gil);
}

}  // namespace dance
