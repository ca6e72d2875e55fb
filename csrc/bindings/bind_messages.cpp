// Binds the calls that encode or decode whole messages; dance/_core.pyi describes their arguments.
#include <pybind11/stl.h>

#include <cstring>
#include <tuple>
#include <vector>

#include "bindings/bindings.h"
#include "messages/columns.h"
#include "messages/pair.h"

namespace py = pybind11;

namespace dance {
namespace {

using messages::Form;
using messages::PairCoder;
using Shape = std::tuple<uint64_t, uint64_t, uint64_t, bool>;  // the fields of messages::Columns after its address
using EncodeTensorJob = std::tuple<uintptr_t, Shape, uint8_t, bool, CodecSpec, uint64_t>;
using DecodeTensorJob = std::tuple<uintptr_t, Shape, uint8_t, py::buffer>;

messages::Columns view_columns(uintptr_t address, const Shape& shape) {
  const auto [before, count, after, is_interleaved] = shape;
  const messages::Columns columns{reinterpret_cast<float*>(address), before, count, after, is_interleaved};
  if (address == 0 || count_elements(columns) == 0) throw ArgumentError("a tensor has no memory");
  return columns;
}

py::list encode_tensors(const std::vector<EncodeTensorJob>& jobs) {
  std::vector<messages::Encoding> encodings;
  encodings.reserve(jobs.size());
  {
    py::gil_scoped_release release;
    for (const auto& [address, shape, form, may_have_labels, codec, seed] : jobs) {
      encodings.push_back(encode_columns(view_columns(address, shape), Form{form}, may_have_labels, codec, seed));
    }
  }
  py::list results;
  for (const auto& [form, bytes] : encodings) results.append(py::make_tuple(static_cast<int>(form), py::bytes(bytes)));
  return results;
}

// Fills a tensor from untrusted bytes. Returns false if they or their form are invalid.
bool decode_tensor(const DecodeTensorJob& job, std::string_view bytes) {
  const auto& [address, shape, form, data] = job;
  try {
    const messages::Columns columns = view_columns(address, shape);
    switch (Form{form}) {
      case Form::scaled:
      case Form::ranged:
        decode_columns(bytes, Form{form}, columns);
        return true;
      case Form::raw:
        if (bytes.size() != count_elements(columns) * sizeof(float)) return false;
        std::memcpy(columns.values, bytes.data(), bytes.size());
        return true;
      case Form::int8:
        if (bytes.size() != count_elements(columns)) return false;
        for (std::size_t i = 0; i < bytes.size(); ++i) columns.values[i] = static_cast<int8_t>(bytes[i]);
        return true;
    }
    return false;
  } catch (const FrameError&) {
    return false;
  } catch (const ArgumentError&) {
    return false;
  }
}

std::vector<bool> decode_tensors(const std::vector<DecodeTensorJob>& jobs) {
  std::vector<py::buffer_info> buffers;
  buffers.reserve(jobs.size());
  for (const DecodeTensorJob& job : jobs) buffers.push_back(std::get<py::buffer>(job).request());
  py::gil_scoped_release release;
  std::vector<bool> successes;
  successes.reserve(jobs.size());
  for (std::size_t i = 0; i < jobs.size(); ++i) successes.push_back(decode_tensor(jobs[i], view_bytes(buffers[i])));
  return successes;
}

PairCoder make_pair_coder(const CodecSpec& codec, uint8_t dtype, uint64_t numel, uint32_t rank, bool mean) {
  return {codec, dtype_of(dtype), numel, rank, mean};
}

int64_t encode_message(PairCoder& coder, uintptr_t x, uint64_t seed, uint32_t round, uintptr_t message) {
  py::gil_scoped_release release;
  return coder.encode(reinterpret_cast<const void*>(x), seed, round, reinterpret_cast<uint8_t*>(message));
}

bool add_messages(const PairCoder& coder, uintptr_t message, uintptr_t peer_message, uintptr_t out) {
  py::gil_scoped_release release;
  return coder.add(reinterpret_cast<const uint8_t*>(message), reinterpret_cast<const uint8_t*>(peer_message),
                   reinterpret_cast<void*>(out));
}

}  // namespace

void bind_messages(py::module_& module) {
  module.def("encode_tensors", encode_tensors, py::arg("jobs"));
  module.def("decode_tensors", decode_tensors, py::arg("jobs"));
  py::class_<PairCoder>(module, "PairCoder")
      .def(py::init(&make_pair_coder), py::arg("codec"), py::arg("dtype"), py::arg("numel"), py::arg("rank"),
           py::arg("mean"))
      .def("encode", encode_message, py::arg("x"), py::arg("seed"), py::arg("round"), py::arg("message"))
      .def("add", add_messages, py::arg("message"), py::arg("peer_message"), py::arg("out"));
}

}  // namespace dance
