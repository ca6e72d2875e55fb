// Binds the passes of low-rank gradients and of the look-ahead.
#include <pybind11/stl.h>

#include <array>
#include <tuple>
#include <vector>

#include "bindings/bindings.h"
#include "cuda/lowrank.h"
#include "lowrank/kernels.h"
#include "lowrank/look_ahead.h"

namespace py = pybind11;

namespace dance {
namespace {

// The numbers and the addresses of a lowrank::Stack, in the order of its fields.
using Numbers =
    std::tuple<uint32_t, uint32_t, uint32_t, uint32_t, uint32_t, bool, uint32_t, uint32_t, uint8_t, float, float>;
using Addresses = std::array<uintptr_t, 13>;

// Sets each pointer to the address in the same position.
template <class... Pointers>
void assign(const Addresses& addresses, Pointers&... pointers) {
  static_assert(sizeof...(Pointers) == std::tuple_size_v<Addresses>);
  size_t index = 0;
  ((pointers = reinterpret_cast<Pointers>(addresses[index++])), ...);
}

bool is_side(uint32_t length) { return length >= 1 && length <= lowrank::kMaxSide; }

// Builds and checks a Stack, and runs the pass on the CPU (device < 0) or on a CUDA stream.
void run_pass(uint8_t pass_number, const Numbers& numbers, const Addresses& addresses, int device, uintptr_t stream) {
  lowrank::Stack stack{};
  uint8_t dtype = 0;
  std::tie(stack.num_tiles, stack.rows, stack.columns, stack.rank, stack.next_rank, stack.sends_rows, stack.count_bits,
           stack.seed, dtype, stack.weight, stack.share) = numbers;
  stack.dtype = dtype_of(dtype);
  assign(addresses, stack.tiles, stack.grads, stack.reports, stack.verdicts, stack.scales, stack.row_peaks, stack.basis,
         stack.local_factor, stack.mean_factor, stack.gram, stack.errors, stack.local_matrix, stack.mean_matrix);
  const bool counts_fit = stack.count_bits >= 1 && stack.count_bits <= lowrank::kExactBits;
  if (pass_number >= lowrank::kNumPasses || !is_side(stack.rows) || !is_side(stack.columns) || !counts_fit) {
    throw ArgumentError("lowrank: expected a known pass, tiles with sides of 1 to 1024, and counts of 1 to 24 bits");
  }
  const auto pass = static_cast<lowrank::Pass>(pass_number);
  if (device < 0) {
    lowrank::run(pass, stack);
  } else {
    cuda::run_lowrank(pass, stack, {device, stream});
  }
}

// Each array is the address of weights, that of their buffer, and their number.
void move_weights(uint8_t move, const std::vector<std::tuple<uintptr_t, uintptr_t, uint64_t>>& arrays, float length) {
  for (const auto& [weights, buffer, numel] : arrays) {
    lowrank::move_weights(static_cast<lowrank::Move>(move), reinterpret_cast<float*>(weights),
                          reinterpret_cast<float*>(buffer), numel, length);
  }
}

// Each array is the address of weights, of their buffer and of their residual, and their number.
void measure_and_steer(const std::vector<std::tuple<uintptr_t, uintptr_t, uintptr_t, uint64_t>>& arrays, float length,
                       float steering) {
  for (const auto& [weights, buffer, residual, numel] : arrays) {
    lowrank::measure_and_steer(reinterpret_cast<const float*>(weights), reinterpret_cast<float*>(buffer),
                               reinterpret_cast<const float*>(residual), numel, length, steering);
  }
}

}  // namespace

void bind_lowrank(py::module_& module) {
  module.def("move_weights", move_weights, py::call_guard<py::gil_scoped_release>());
  module.def("measure_and_steer", measure_and_steer, py::call_guard<py::gil_scoped_release>());
  module.def("lowrank_pass", run_pass, py::call_guard<py::gil_scoped_release>());
}

}  // namespace dance
