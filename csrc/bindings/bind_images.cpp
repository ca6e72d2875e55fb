// Binds the codec of images; dance/_core.pyi describes the arguments.
#include <pybind11/stl.h>

#include <algorithm>
#include <array>
#include <tuple>

#include "bindings/bindings.h"
#include "cuda/images.h"
#include "images/codec.h"

namespace py = pybind11;

namespace dance {
namespace {

using ImageFields =
    std::tuple<uintptr_t, uint8_t, std::array<uint32_t, images::kNumAxes>, std::array<uint64_t, images::kNumAxes>>;
using ByChannel = std::vector<float>;
using RoundingFields = std::tuple<ByChannel, ByChannel, ByChannel, ByChannel, uint32_t, bool, bool>;

images::Images view_images(const ImageFields& fields) {
  const auto& [address, dtype, sizes, strides] = fields;
  if (address == 0) throw ArgumentError("a tensor has no memory");
  images::Images array{reinterpret_cast<void*>(address), dtype_of(dtype), {}, {}};
  std::copy(sizes.begin(), sizes.end(), array.sizes);
  std::copy(strides.begin(), strides.end(), array.strides);
  images::check_sizes(array);
  return array;
}

images::Rounding to_rounding(const RoundingFields& fields) {
  const auto& [steps, centers, lows, highs, seed, is_stochastic, is_tilted] = fields;
  return {steps, centers, lows, highs, seed, is_stochastic, is_tilted};
}

py::object encode_images(const ImageFields& array, const RoundingFields& rounding, uintptr_t codes) {
  std::optional<std::string> bytes;
  {
    py::gil_scoped_release release;
    bytes = images::encode(view_images(array), to_rounding(rounding), reinterpret_cast<const int16_t*>(codes));
  }
  if (!bytes) return py::none();
  return py::bytes(*bytes);
}

void decode_images(const py::buffer& data, const ImageFields& array, uintptr_t codes) {
  const py::buffer_info buffer = data.request();
  py::gil_scoped_release release;
  images::decode(view_bytes(buffer), view_images(array), reinterpret_cast<int16_t*>(codes));
}

RoundingFields read_image_rounding(const py::buffer& data, uint32_t channels) {
  if (channels == 0) throw ArgumentError("an image has no channel");
  const py::buffer_info buffer = data.request();
  std::string_view bytes = view_bytes(buffer);
  const auto [steps, centers, lows, highs, seed, is_stochastic, is_tilted] = images::take_rounding(bytes, channels);
  return {steps, centers, lows, highs, seed, is_stochastic, is_tilted};
}

py::object make_image_constants(const RoundingFields& fields, uint32_t channels) {
  const images::Rounding rounding = to_rounding(fields);
  if (!images::is_valid(rounding, channels)) return py::none();
  const std::vector<float> constants = images::make_constants(rounding);
  return py::bytearray(reinterpret_cast<const char*>(constants.data()), constants.size() * sizeof(float));
}

uint64_t count_image_codes(const ImageFields& fields) {
  const images::Images array = view_images(fields);
  return images::count_tiles(array) * images::count_tile_codes(array);
}

void run_image_pass(uint8_t pass, const ImageFields& array, uintptr_t constants, uint32_t seed, bool is_stochastic,
                    uintptr_t codes, int device, uintptr_t stream) {
  py::gil_scoped_release release;
  const images::Job job{view_images(array), reinterpret_cast<const float*>(constants), seed, is_stochastic};
  if (device < 0) return images::run(images::Pass{pass}, job, reinterpret_cast<int16_t*>(codes));
  cuda::run_images(images::Pass{pass}, job, reinterpret_cast<int16_t*>(codes), {device, stream});
}

}  // namespace

void bind_images(py::module_& module) {
  module.def("encode_images", encode_images);
  module.def("decode_images", decode_images);
  module.def("read_image_rounding", read_image_rounding);
  module.def("make_image_constants", make_image_constants);
  module.def("count_image_codes", count_image_codes);
  module.def("run_image_pass", run_image_pass);
}

}  // namespace dance
