// The parts of the extension module dance._core, each defined in bind_<noun>.cpp.
#pragma once

#include <pybind11/pybind11.h>

#include <exception>
#include <string>
#include <string_view>

#include "base/dtype.h"
#include "base/error.h"
#include "codec_api.h"

namespace dance {

inline Dtype dtype_of(uint8_t number) {
  if (number >= kNumDtypes) throw ArgumentError("dtype " + std::to_string(number) + " is unknown; choose 0 to 2");
  return static_cast<Dtype>(number);
}

inline Operation operation_of(int number) {
  if (number < 0 || number >= kNumOperations) {
    throw ArgumentError("operation " + std::to_string(number) + " is unknown; choose 0 to 2");
  }
  return static_cast<Operation>(number);
}

inline std::string_view view_bytes(const pybind11::buffer_info& buffer) {
  if (buffer.ndim != 1 || buffer.strides[0] != 1) throw ArgumentError("expected contiguous bytes");
  return {static_cast<const char*>(buffer.ptr), static_cast<std::size_t>(buffer.size)};
}

// What receives the results of CUDA work that nobody waits for: an int64 for the first non-finite index, then an int64
// whose low half takes the number of values.
inline int64_t* nonfinite_of(uintptr_t flags) { return reinterpret_cast<int64_t*>(flags); }
inline uint32_t* count_of(uintptr_t flags) {
  return flags == 0 ? nullptr : reinterpret_cast<uint32_t*>(flags + sizeof(int64_t));
}

// Sets the Python error for an exception of the core.
void set_error(const std::exception_ptr& pointer);

void bind_bandwidth(pybind11::module_& module);
void bind_calls(pybind11::module_& module);
void bind_outer_step(pybind11::module_& module);
void bind_codec(pybind11::module_& module);
void bind_header(pybind11::module_& module);
void bind_images(pybind11::module_& module);
void bind_info(pybind11::module_& module);
void bind_lowrank(pybind11::module_& module);
void bind_messages(pybind11::module_& module);
void bind_networks(pybind11::module_& module);
void bind_patches(pybind11::module_& module);

}  // namespace dance
