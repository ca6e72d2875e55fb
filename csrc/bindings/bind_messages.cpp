// Binds the calls that encode or decode whole messages; dance/_core.pyi describes their arguments.
#include <pybind11/stl.h>

#include <array>
#include <cstring>
#include <tuple>
#include <vector>

#include "bindings/bindings.h"
#include "messages/call.h"
#include "messages/columns.h"
#include "messages/strided.h"

namespace py = pybind11;

namespace dance {
namespace {

using messages::CallCoder;
using messages::Form;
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

// The fields of messages::Slot, messages::Copy and messages::Input.
using SlotRow =
    std::tuple<uint32_t, uint32_t, uint64_t, uint32_t, CodecSpec, bool, uint64_t, uint32_t, uint64_t, int64_t>;
using CopyRow = std::array<uint64_t, 3>;
using InputRow = std::tuple<uintptr_t, uintptr_t, uint8_t>;
using AddressList = std::vector<uintptr_t>;

std::vector<uint8_t*> to_pointers(const AddressList& addresses) {
  std::vector<uint8_t*> pointers;
  pointers.reserve(addresses.size());
  for (const uintptr_t address : addresses) pointers.push_back(reinterpret_cast<uint8_t*>(address));
  return pointers;
}

CallCoder make_call_coder(uint8_t dtype, uint32_t rank, const std::vector<SlotRow>& rows, const CopyRow& copy,
                          std::vector<float> weights, uint32_t nonfinite_flag) {
  std::vector<messages::Slot> slots;
  slots.reserve(rows.size());
  for (const SlotRow& row : rows)
    slots.push_back(std::apply([](auto... field) { return messages::Slot{field...}; }, row));
  return {dtype_of(dtype), rank, std::move(slots), {copy[0], copy[1], copy[2]}, std::move(weights), nonfinite_flag};
}

std::tuple<std::vector<uint64_t>, uint32_t, int64_t> encode_call(const CallCoder& coder, uint32_t phase,
                                                                 const std::vector<InputRow>& rows,
                                                                 const std::vector<uint64_t>& seeds, uint32_t round,
                                                                 const AddressList& addresses) {
  std::vector<messages::Input> inputs;
  inputs.reserve(rows.size());
  for (const auto& [values, residual, dtype] : rows) {
    inputs.push_back({reinterpret_cast<const uint8_t*>(values), reinterpret_cast<uint8_t*>(residual), dtype_of(dtype)});
  }
  messages::Encoded encoded = coder.encode(phase, inputs, seeds, round, to_pointers(addresses));
  return {std::move(encoded.sizes), encoded.nonfinite_vector, encoded.nonfinite_index};
}

int64_t check_call(const CallCoder& coder, uint32_t phase, uint32_t round, const AddressList& addresses) {
  return coder.check(phase, round, to_pointers(addresses));
}

void store_call(const CallCoder& coder, const AddressList& addresses, uintptr_t input, const AddressList& outputs,
                uint8_t dtype) {
  coder.store(to_pointers(addresses), reinterpret_cast<const uint8_t*>(input), to_pointers(outputs), dtype_of(dtype));
}

void copy_strided_array(uintptr_t target, uintptr_t source, const std::vector<std::array<int64_t, 3>>& rows,
                        uint32_t width) {
  std::vector<messages::Dimension> dimensions;
  dimensions.reserve(rows.size());
  for (const auto& [size, target_stride, source_stride] : rows)
    dimensions.push_back({size, target_stride, source_stride});
  messages::copy_strided(reinterpret_cast<void*>(target), reinterpret_cast<const void*>(source), dimensions, width);
}

}  // namespace

void bind_messages(py::module_& module) {
  module.def("encode_tensors", encode_tensors, py::arg("jobs"));
  module.def("decode_tensors", decode_tensors, py::arg("jobs"));
  const py::call_guard<py::gil_scoped_release> released;
  module.def("copy_strided", copy_strided_array, released);
  py::class_<CallCoder>(module, "CallCoder")
      .def(py::init(&make_call_coder))
      .def("encode", encode_call, released)
      .def("check", check_call, released)
      .def("store", store_call, released);
}

}  // namespace dance
