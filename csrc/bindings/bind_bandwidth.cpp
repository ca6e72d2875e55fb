// Binds the link meter. Its state is the dictionary of LinkMeter.state_dict, which dance/_core.pyi describes.
#include <pybind11/stl.h>

#include <array>
#include <mutex>
#include <tuple>
#include <vector>

#include "bandwidth/meter.h"
#include "bindings/bindings.h"

namespace py = pybind11;
using namespace pybind11::literals;

namespace dance {
namespace {

using bandwidth::Deliveries;
using bandwidth::Line;
using bandwidth::Meter;
using bandwidth::MeterState;
using bandwidth::Run;
using Lock = std::lock_guard<std::mutex>;

// The stored table of runs has a row for each of these fields.
constexpr std::array kRunFields{&Run::length, &Run::probability, &Run::weight, &Run::mean, &Run::squares};
using RunTable = std::array<std::vector<double>, kRunFields.size()>;

// One thread may observe while another reads, also in a Python without the GIL.
struct SharedMeter {
  Meter meter;
  std::mutex mutex;

  explicit SharedMeter(std::size_t window_size) : meter(window_size) {
    if (window_size < 2) throw ArgumentError("a meter needs a window of at least 2 deliveries");
  }
};

MeterState copy_state(SharedMeter& shared) {
  const Lock lock(shared.mutex);
  return shared.meter.state();
}

void write_deliveries(const Deliveries& deliveries, py::dict& target) {
  py::list sizes;
  py::list seconds;
  for (const auto& delivery : deliveries) {
    sizes.append(delivery.num_bytes);
    seconds.append(delivery.seconds);
  }
  target["sizes"] = sizes;
  target["seconds"] = seconds;
}

Deliveries read_deliveries(const py::object& source) {
  const auto sizes = source["sizes"].cast<std::vector<uint64_t>>();
  const auto seconds = source["seconds"].cast<std::vector<double>>();
  if (sizes.size() != seconds.size())
    throw ArgumentError("the state of a meter has unequal numbers of sizes and times");
  Deliveries deliveries;
  for (std::size_t i = 0; i < sizes.size(); ++i) {
    if (sizes[i] == 0 || !(seconds[i] > 0.0)) throw ArgumentError("the state of a meter has an empty delivery");
    deliveries.push_back({sizes[i], seconds[i]});
  }
  return deliveries;
}

RunTable tabulate_runs(const std::vector<Run>& runs) {
  RunTable table;
  for (std::size_t row = 0; row < table.size(); ++row) {
    for (const Run& run : runs) table[row].push_back(run.*kRunFields[row]);
  }
  return table;
}

std::vector<Run> read_runs(const RunTable& table) {
  std::vector<Run> runs(table[0].size());
  for (std::size_t row = 0; row < table.size(); ++row) {
    if (table[row].size() != runs.size()) throw ArgumentError("the state of a meter has rows of unequal length");
    for (std::size_t column = 0; column < runs.size(); ++column) runs[column].*kRunFields[row] = table[row][column];
  }
  for (const Run& run : runs) {
    if (!(run.length >= 1.0)) throw ArgumentError("the state of a meter has an empty run");
  }
  return runs;
}

py::dict state_dict(SharedMeter& shared) {
  const MeterState state = copy_state(shared);
  py::dict snapshot;
  write_deliveries(state.window, snapshot);
  py::dict doubtful;
  write_deliveries(state.doubtful, doubtful);
  snapshot["doubtful"] = doubtful;
  snapshot["reference"] = py::none();
  if (const auto& line = state.reference) {
    snapshot["reference"] =
        py::dict("intercept_s"_a = line->intercept_s, "slope_s"_a = line->slope_s, "least_s"_a = line->least_s);
  }
  snapshot["latency_s"] = state.latency_s;
  snapshot["detector"] = py::dict("runs"_a = tabulate_runs(state.detector.runs), "length"_a = state.detector.length);
  snapshot["num_observations"] = state.num_observations;
  snapshot["num_changes"] = state.num_changes;
  snapshot["changed_at"] = state.changed_at;
  return snapshot;
}

void load_state_dict(SharedMeter& shared, const py::object& snapshot) {
  MeterState state;
  state.window = read_deliveries(snapshot);
  if (snapshot.contains("doubtful")) state.doubtful = read_deliveries(snapshot["doubtful"]);  // since version 0.6
  const py::object line = snapshot["reference"];
  if (!line.is_none()) {
    state.reference =
        Line{line["intercept_s"].cast<double>(), line["slope_s"].cast<double>(), line["least_s"].cast<double>()};
  }
  state.latency_s = snapshot["latency_s"].cast<double>();
  state.detector.runs = read_runs(snapshot["detector"]["runs"].cast<RunTable>());
  state.detector.length = snapshot["detector"]["length"].cast<std::size_t>();
  state.num_observations = snapshot["num_observations"].cast<uint64_t>();
  state.num_changes = snapshot["num_changes"].cast<uint64_t>();
  state.changed_at = snapshot["changed_at"].cast<uint64_t>();
  const Lock lock(shared.mutex);
  shared.meter = Meter(shared.meter.window_size(), std::move(state));
}

void observe(SharedMeter& shared, uint64_t num_bytes, double seconds) {
  const Lock lock(shared.mutex);
  shared.meter.observe({num_bytes, seconds});
}

// Returns the number of observations, including the doubtful ones, the number of changes, and MeterState::changed_at.
std::tuple<uint64_t, uint64_t, uint64_t> get_counts(SharedMeter& shared) {
  const Lock lock(shared.mutex);
  const MeterState& state = shared.meter.state();
  return {state.num_observations + state.doubtful.size(), state.num_changes, state.changed_at};
}

bool is_provisional(SharedMeter& shared) {
  const Lock lock(shared.mutex);
  return shared.meter.is_provisional();
}

bool is_lower_bound(SharedMeter& shared) {
  const Lock lock(shared.mutex);
  return shared.meter.state().window.empty() || shared.meter.is_lower_bound();
}

// Returns the line and its uncertainty, in the order of their fields; nothing before the first delivery.
std::optional<std::array<double, 7>> estimate(SharedMeter& shared, double min_intercept_s) {
  const Lock lock(shared.mutex);
  const Deliveries& window = shared.meter.state().window;
  if (window.empty()) return std::nullopt;
  Line line = shared.meter.estimate_line();
  line.intercept_s = std::max(line.intercept_s, min_intercept_s);
  const auto [delivery, slope_s, center_s, center_bytes] = bandwidth::estimate_uncertainty(window, line);
  return std::array{line.intercept_s, line.slope_s, line.least_s, delivery, slope_s, center_s, center_bytes};
}

}  // namespace

void bind_bandwidth(py::module_& module) {
  py::class_<SharedMeter>(module, "Meter", py::module_local())
      .def(py::init<std::size_t>(), py::arg("window"))
      .def("observe", observe, py::arg("num_bytes"), py::arg("seconds"))
      .def("estimate", estimate, py::arg("min_intercept_s"))
      .def("get_counts", get_counts)
      .def("is_lower_bound", is_lower_bound)
      .def("is_provisional", is_provisional)
      .def("state_dict", state_dict)
      .def("load_state_dict", load_state_dict, py::arg("snapshot"));
}

}  // namespace dance
