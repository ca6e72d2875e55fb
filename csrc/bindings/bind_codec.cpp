// Binds codecs, reduce, mix and what payloads hold; arrays cross as addresses that dance/codecs/arrays took from live
// objects.
#include <pybind11/stl.h>

#include "base/host_device.h"
#include "bindings/bindings.h"
#include "codec_api.h"

namespace py = pybind11;

namespace dance {
namespace {

template <class T>
T* to_pointer(uintptr_t address) {
  return reinterpret_cast<T*>(address);
}

py::list codec_list() {
  py::list list;
  for (const CodecInfo& info : codecs()) {
    py::dict entry;
    entry["id"] = info.id;
    entry["name"] = info.name;
    entry["sparse"] = info.sparse;
    entry["fixed_size"] = info.fixed_size;
    entry["seeded"] = info.seeded;
    list.append(entry);
  }
  return list;
}

// A ReduceRequest that Python builds call by call. It owns the structs that the request points to.
struct Reduction {
  std::vector<DecodeRequest> packets;
  EncodeRequest encode_request;
  ReduceRequest request;

  Reduction(uint64_t numel, float weight, int device, uintptr_t stream) {
    request.numel = numel;
    request.weight = weight;
    request.device = {device, stream};
  }

  // Adds a packet to the sum.
  void add(const CodecSpec& codec, uint8_t dtype, uint64_t seed, uintptr_t payload, uint64_t payload_nbytes,
           uint64_t numel) {
    DecodeRequest packet;
    packet.codec = codec;
    packet.dtype = dtype_of(dtype);
    packet.seed = seed;
    packet.payload = to_pointer<const uint8_t>(payload);
    packet.payload_size = payload_nbytes;
    packet.numel = numel;
    packet.device = request.device;
    packets.push_back(packet);
  }

  // Has the sum written to the array `out`.
  void store(uintptr_t out, uint8_t out_dtype) {
    request.out = to_pointer<void>(out);
    request.out_dtype = dtype_of(out_dtype);
  }

  // Has the sum encoded into a new packet, with error feedback unless `residual` is 0.
  void encode(const CodecSpec& codec, uint8_t dtype, uintptr_t residual, uint8_t residual_dtype, uint64_t seed,
              uintptr_t payload, uint64_t payload_nbytes, uintptr_t flags, bool reports_overflow) {
    encode_request.operation = residual == 0 ? Operation::encode : Operation::feedback;
    encode_request.codec = codec;
    encode_request.dtype = dtype_of(dtype);
    encode_request.state = to_pointer<void>(residual);
    encode_request.state_dtype = dtype_of(residual_dtype);
    encode_request.numel = request.numel;
    encode_request.seed = seed;
    encode_request.payload = to_pointer<uint8_t>(payload);
    encode_request.payload_size = payload_nbytes;
    encode_request.device = request.device;
    encode_request.nonfinite = nonfinite_of(flags);
    encode_request.count = count_of(flags);
    encode_request.reports_overflow = reports_overflow;
    request.encode_into = &encode_request;
  }

  // Points the request at the packets, which may have moved while they were added.
  const ReduceRequest& link_packets() {
    request.packets = packets.data();
    request.num_packets = static_cast<uint32_t>(packets.size());
    return request;
  }

  uint64_t scratch_nbytes() { return cuda_reduce_scratch_nbytes(link_packets()); }

  // Returns (first non-finite index, count), as in EncodeResult.
  py::tuple run(uintptr_t scratch) {
    link_packets();
    request.scratch = to_pointer<void>(scratch);
    encode_request.scratch = request.scratch;
    EncodeResult result;
    {
      py::gil_scoped_release release;
      result = reduce(request);
    }
    return py::make_tuple(result.first_nonfinite, result.count);
  }
};

void bind_spec(py::module_& module) {
  py::class_<CodecSpec>(module, "Spec")
      .def(py::init([](uint8_t id, uint8_t mode, uint8_t values, uint16_t block, uint16_t levels, uint16_t scope,
                       uint32_t count, float argument) {
             return CodecSpec{id, mode, values, block, levels, scope, count, float_bits(argument)};
           }),
           py::kw_only(), py::arg("id"), py::arg("mode") = 0, py::arg("values") = 0, py::arg("block") = 0,
           py::arg("levels") = 0, py::arg("scope") = 0, py::arg("count") = 0, py::arg("argument") = 0.0f)
      .def_readonly("id", &CodecSpec::id)
      .def_readonly("mode", &CodecSpec::mode)
      .def_readonly("values", &CodecSpec::values)
      .def_readonly("block", &CodecSpec::block)
      .def_readonly("levels", &CodecSpec::levels)
      .def_readonly("scope", &CodecSpec::scope)
      .def_readonly("count", &CodecSpec::count)
      .def_property_readonly("argument", [](const CodecSpec& spec) { return bits_float(spec.argument); })
      .def("with_count",
           [](const CodecSpec& spec, uint32_t count) {
             CodecSpec other = spec;
             other.count = count;
             return other;
           })
      // Compares the parameters that decoding needs. `argument` matters only to the sender's selection.
      .def("decodes_like", [](const CodecSpec& a, const CodecSpec& b) {
        return a.id == b.id && a.mode == b.mode && a.values == b.values && a.block == b.block && a.levels == b.levels &&
               a.scope == b.scope && a.count == b.count;
      });
}

void bind_reduction(py::module_& module) {
  py::class_<Reduction>(module, "Reduction")
      .def(py::init<uint64_t, float, int, uintptr_t>(), py::arg("numel"), py::arg("weight"), py::arg("device"),
           py::arg("stream"))
      .def("add", &Reduction::add, py::arg("codec"), py::arg("dtype"), py::arg("seed"), py::arg("payload"),
           py::arg("payload_nbytes"), py::arg("numel"))
      .def("store", &Reduction::store, py::arg("out"), py::arg("out_dtype"))
      .def("encode", &Reduction::encode, py::arg("codec"), py::arg("dtype"), py::arg("residual"),
           py::arg("residual_dtype"), py::arg("seed"), py::arg("payload"), py::arg("payload_nbytes"), py::arg("flags"),
           py::arg("reports_overflow") = false)
      .def("scratch_nbytes", &Reduction::scratch_nbytes)
      .def("run", &Reduction::run, py::arg("scratch"));
}

}  // namespace

void bind_codec(py::module_& module) {
  bind_spec(module);
  bind_reduction(module);
  module.def("codecs", codec_list);
  module.def(
      "payload_nbytes",
      [](const CodecSpec& codec, uint8_t dtype, uint64_t numel) {
        return payload_nbytes(codec, dtype_of(dtype), numel);
      },
      py::arg("codec"), py::arg("dtype"), py::arg("numel"));
  module.def(
      "payload_bound",
      [](const CodecSpec& codec, uint8_t dtype, uint64_t numel) {
        return payload_bound(codec, dtype_of(dtype), numel);
      },
      py::arg("codec"), py::arg("dtype"), py::arg("numel"));
  module.def("num_values", num_values, py::arg("codec"), py::arg("numel"));
  module.def(
      "indices",
      [](const CodecSpec& codec, uint8_t dtype, uint64_t seed, uintptr_t payload, uint64_t payload_nbytes,
         uint64_t numel, uintptr_t out) {
        py::gil_scoped_release release;
        indices(codec, dtype_of(dtype), seed, to_pointer<const uint8_t>(payload), payload_nbytes, numel,
                to_pointer<int64_t>(out));
      },
      py::arg("codec"), py::arg("dtype"), py::arg("seed"), py::arg("payload"), py::arg("payload_nbytes"),
      py::arg("numel"), py::arg("out"));
  module.def(
      "mix",
      [](uintptr_t x, uintptr_t neighbour_sum, uintptr_t reference, uint8_t dtype, float step_size, uint64_t numel,
         int device, uintptr_t stream) {
        py::gil_scoped_release release;
        mix(to_pointer<void>(x), to_pointer<const void>(neighbour_sum), to_pointer<const void>(reference),
            dtype_of(dtype), step_size, numel, {device, stream});
      },
      py::arg("x"), py::arg("neighbour_sum"), py::arg("reference"), py::arg("dtype"), py::arg("step_size"),
      py::arg("numel"), py::arg("device"), py::arg("stream"));
  module.def(
      "cuda_scratch_nbytes",
      [](const CodecSpec& codec, uint8_t dtype, uint64_t numel) {
        return cuda_scratch_nbytes(codec, dtype_of(dtype), numel);
      },
      py::arg("codec"), py::arg("dtype"), py::arg("numel"));
}

}  // namespace dance
