// Binds the tiles, layouts and passes of low-rank gradients.
#include <pybind11/stl.h>

#include <array>

#include "bindings/bindings.h"
#include "cuda/lowrank.h"
#include "lowrank/kernels.h"
#include "lowrank/layout.h"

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

void check_count_bits(uint32_t count_bits) {
  if (count_bits == 0 || count_bits > lowrank::kExactBits) {
    throw ArgumentError("lowrank: expected counts of 1 to 24 bits");
  }
}

lowrank::Source make_lowrank_source(const lowrank::Tiling& tiling, double density, double wait, uint64_t bucket,
                                    uint64_t dtype, uint64_t grad_offset, uintptr_t residual, uintptr_t histories,
                                    uintptr_t powers, uintptr_t lifetimes, uintptr_t codes, uint64_t debt_rank,
                                    uintptr_t debts, uintptr_t debt_codes, uintptr_t debt_scales) {
  return {tiling,
          density,
          wait,
          bucket,
          dtype,
          grad_offset,
          as_pointer<float>(residual),
          as_pointer<lowrank::History>(histories),
          as_pointer<float>(powers),
          as_pointer<float>(lifetimes),
          as_pointer<int8_t>(codes),
          debt_rank,
          as_pointer<lowrank::Debt>(debts),
          as_pointer<int8_t>(debt_codes),
          as_pointer<float>(debt_scales)};
}

lowrank::Layout make_lowrank_layout(const std::vector<lowrank::Source>& sources, uint64_t parity, uint32_t count_bits) {
  check_count_bits(count_bits);
  return {sources, parity, count_bits};
}

py::bytearray copy_tile_table(const lowrank::Layout& layout) {
  return {reinterpret_cast<const char*>(layout.table.data()), layout.table.size() * sizeof(lowrank::TileRecord)};
}

py::list list_tiles(const lowrank::Tiling& tiling) {
  py::list tiles;
  for (const auto& tile : tiling.tiles) tiles.append(py::make_tuple(tile.offset, tile.stride, tile.rows, tile.columns));
  return tiles;
}

py::list list_tile_runs(const lowrank::Layout& layout) {
  py::list runs;
  for (const lowrank::Run& run : layout.runs) {
    runs.append(py::make_tuple(run.rows, run.columns, run.rank, run.prompt_rank, run.debt_rank, run.sends_rows,
                               run.first_tile, run.num_tiles, run.start.basis, run.start.factor, run.start.prompt));
  }
  return runs;
}

py::tuple read_tile_verdicts(const lowrank::Layout& layout, uintptr_t verdicts) {
  const lowrank::Findings findings = layout.read_verdicts(as_pointer<const lowrank::Verdict>(verdicts));
  return py::make_tuple(findings.num_outliers, findings.has_unused_matrix, findings.fully_used);
}

PlacedMessage make_message(uint64_t num_tiles, uint64_t numel, uint32_t count_bits, uint32_t seed, float weight,
                           float share, uintptr_t tiles, uintptr_t grads, uintptr_t verdicts, uintptr_t reports,
                           uintptr_t scales, uintptr_t row_peaks, uintptr_t bases, uintptr_t local_factors,
                           uintptr_t mean_factors, uintptr_t errors, uintptr_t late_factors, uintptr_t late_errors,
                           uintptr_t late_scales, uintptr_t late_bases, int device, uintptr_t stream) {
  if (num_tiles == 0 || numel < num_tiles) throw ArgumentError("lowrank: expected tiles with elements");
  check_count_bits(count_bits);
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
                        as_pointer<const float>(errors),
                        as_pointer<float>(late_factors),
                        as_pointer<const float>(late_errors),
                        as_pointer<float>(late_scales),
                        as_pointer<int8_t>(late_bases)};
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

template <lowrank::ProductPass pass>
void run_products(const PlacedMessage& placed) {
  if (placed.device.ordinal >= 0) throw ArgumentError("lowrank: the core multiplies only on the CPU");
  lowrank::run(pass, placed.message);
}

bool is_side(uint32_t length) { return length >= 1 && length <= lowrank::kMaxSide; }

void run_on_rows(RowPass pass, const PlacedMessage& placed, const Stack& stack) {
  const bool has_tiles = uint64_t{stack.first_tile} + stack.num_tiles <= placed.message.num_tiles;
  const uint32_t side = pass == RowPass::unpack ? stack.columns / 2 : stack.columns;  // that pass takes both sides
  if (!has_tiles || !is_side(stack.rows) || !is_side(side)) {
    throw ArgumentError("lowrank: expected a stack of the message's tiles, with sides of 1 to 1024");
  }
  if (placed.device.ordinal < 0) {
    lowrank::run(pass, placed.message, stack);
  } else {
    cuda::run_lowrank(pass, placed.message, stack, placed.device);
  }
}

template <RowPass pass>
void run_on_matrix(const PlacedMessage& placed, uint32_t first_tile, const StackShape& shape, uintptr_t local_matrix) {
  run_on_rows(pass, placed,
              {first_tile, shape[0], shape[1], shape[2], as_pointer<float>(local_matrix), nullptr, nullptr});
}

void scatter(const PlacedMessage& placed, uint32_t first_tile, const StackShape& shape, uintptr_t local_matrix,
             uintptr_t mean_matrix, uintptr_t debt_matrix) {
  run_on_rows(RowPass::scatter, placed,
              {first_tile, shape[0], shape[1], shape[2], as_pointer<float>(local_matrix),
               as_pointer<float>(mean_matrix), as_pointer<float>(debt_matrix)});
}

void bind_lowrank_layout(py::module_& module) {
  using lowrank::Layout;
  using lowrank::Tiling;
  py::class_<Tiling>(module, "LowRankTiling", py::module_local())
      .def(py::init<const std::vector<uint64_t>&>(), py::arg("shape"))
      .def("__len__", [](const Tiling& tiling) { return tiling.tiles.size(); })
      .def_readonly("num_positions", &Tiling::num_positions)
      .def_property_readonly("is_matrix", &Tiling::is_matrix)
      .def("list_tiles", list_tiles)
      .def("count_values", &Tiling::count_values, py::arg("density"))
      .def("count_values_per_direction", &Tiling::count_values_per_direction)
      .def("find_max_rank", &Tiling::find_max_rank, py::arg("density"));
  py::class_<lowrank::Source>(module, "LowRankSource", py::module_local())
      .def(py::init(&make_lowrank_source), py::kw_only(), py::arg("tiling"), py::arg("density"), py::arg("wait"),
           py::arg("bucket"), py::arg("dtype"), py::arg("grad_offset"), py::arg("residual"), py::arg("histories"),
           py::arg("powers"), py::arg("lifetimes"), py::arg("codes"), py::arg("debt_rank") = 0, py::arg("debts") = 0,
           py::arg("debt_codes") = 0, py::arg("debt_scales") = 0);
  module.def("choose_prompt_rank", lowrank::choose_prompt_rank, py::arg("rank"), py::arg("wait"));
  py::class_<Layout>(module, "LowRankLayout", py::module_local())
      .def(py::init(&make_lowrank_layout), py::arg("sources"), py::kw_only(), py::arg("parity"), py::arg("count_bits"))
      .def_readonly("numel", &Layout::numel)
      .def_property_readonly("num_tiles", [](const Layout& layout) { return layout.table.size(); })
      .def_property_readonly("num_positions", [](const Layout& layout) { return layout.sizes.position; })
      .def_property_readonly("report_numel", [](const Layout& layout) { return layout.sizes.report; })
      .def_property_readonly("basis_numel", [](const Layout& layout) { return layout.sizes.basis; })
      .def_property_readonly("factor_numel", [](const Layout& layout) { return layout.sizes.factor; })
      .def_property_readonly("late_numel", [](const Layout& layout) { return layout.sizes.late; })
      .def("copy_table", copy_tile_table)
      .def("list_runs", list_tile_runs)
      .def("read_verdicts", read_tile_verdicts, py::arg("verdicts"));
}

}  // namespace

void bind_lowrank(py::module_& module) {
  bind_lowrank_layout(module);
  const py::call_guard<py::gil_scoped_release> without_gil;
  py::class_<PlacedMessage>(module, "LowRankPasses", py::module_local())
      .def(py::init(&make_message), py::kw_only(), py::arg("num_tiles"), py::arg("numel"), py::arg("count_bits"),
           py::arg("seed"), py::arg("weight"), py::arg("share"), py::arg("tiles"), py::arg("grads"),
           py::arg("verdicts"), py::arg("reports"), py::arg("scales"), py::arg("row_peaks"), py::arg("bases"),
           py::arg("local_factors"), py::arg("mean_factors"), py::arg("errors"), py::arg("late_factors") = 0,
           py::arg("late_errors") = 0, py::arg("late_scales") = 0, py::arg("late_bases") = 0, py::arg("device"),
           py::arg("stream"))
      .def("prepare", run_on_tiles<TilePass::prepare>, without_gil)
      .def("orthonormalize", run_on_tiles<TilePass::orthonormalize>, without_gil)
      .def("report", run_on_tiles<TilePass::report>, without_gil)
      .def("accept", run_on_tiles<TilePass::accept>, without_gil)
      .def("accept_late", run_on_tiles<TilePass::accept_late>, without_gil)
      .def("compute_grams", run_products<lowrank::ProductPass::grams>, without_gil)
      .def("compute_factors", run_products<lowrank::ProductPass::factors>, without_gil)
      .def("expand_factors", run_products<lowrank::ProductPass::expand>, without_gil)
      .def("deduct_late", run_products<lowrank::ProductPass::deduct>, without_gil)
      .def("gather", run_on_matrix<RowPass::gather>, py::arg("first_tile"), py::arg("shape"), py::arg("local_matrix"),
           without_gil)
      .def("deduct", run_on_matrix<RowPass::deduct>, py::arg("first_tile"), py::arg("shape"), py::arg("local_matrix"),
           without_gil)
      .def("unpack", run_on_matrix<RowPass::unpack>, py::arg("first_tile"), py::arg("shape"), py::arg("local_matrix"),
           without_gil)
      .def("scatter", scatter, py::arg("first_tile"), py::arg("shape"), py::arg("local_matrix"), py::arg("mean_matrix"),
           py::arg("debt_matrix"), without_gil);
}

}  // namespace dance
