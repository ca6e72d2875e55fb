// Binds encode, decode and address as plain C functions with positional arguments: pybind11 spends 0.7 us on the
// arguments of such a call, longer than it takes to encode 4,096 elements.
#include <pybind11/numpy.h>

#include <exception>
#include <limits>
#include <type_traits>

#include "bindings/bindings.h"
#include "bindings/dlpack.h"
#include "codec_api.h"

namespace py = pybind11;

namespace dance {
namespace {

// CPU arrays with fewer elements are coded without releasing the GIL. That takes microseconds, whereas a thread that
// releases the lock may wait 5 ms to get it back.
constexpr uint64_t kMinNumelWithoutGil = 1 << 14;

// A Memory (dance/codecs/arrays/kind.py) is the tuple (address, numel, device, owner, dtype). These are its numbers for
// the CPU and for float32.
constexpr int kCpuDevice = -1;
constexpr int kFloat32Number = 0;

// The arguments of a call, taken one after the other.
class Arguments {
 public:
  Arguments(const char* name, PyObject* const* values, Py_ssize_t count, Py_ssize_t expected) : next_(values) {
    if (count == expected) return;
    throw py::type_error(std::string(name) + ": expected " + std::to_string(expected) + " arguments, got " +
                         std::to_string(count));
  }

  const CodecSpec& spec() { return py::handle(*next_++).cast<const CodecSpec&>(); }

  template <class T>
  T integer() {
    if constexpr (std::is_signed_v<T>) {
      return checked<T>(PyLong_AsLongLong(*next_++));
    } else {
      return checked<T>(PyLong_AsUnsignedLongLong(*next_++));
    }
  }

  template <class T>
  T* address() {
    return reinterpret_cast<T*>(integer<uintptr_t>());
  }

  Dtype dtype() { return dtype_of(integer<uint8_t>()); }

  float number() {
    const double value = PyFloat_AsDouble(*next_++);
    if (value == -1.0 && PyErr_Occurred() != nullptr) throw py::error_already_set();
    return static_cast<float>(value);
  }

 private:
  // Narrows the result of a PyLong_As function, which returns -1 and sets a Python error if it fails.
  template <class T, class Wide>
  static T checked(Wide value) {
    if (value == static_cast<Wide>(-1) && PyErr_Occurred() != nullptr) throw py::error_already_set();
    if (value < std::numeric_limits<T>::min() || value > std::numeric_limits<T>::max()) {
      throw py::value_error("the integer " + std::to_string(value) + " is out of range");
    }
    return static_cast<T>(value);
  }

  PyObject* const* next_;
};

// Calls work(), and releases the GIL meanwhile unless the array is small and on the CPU.
template <class Work>
void run_without_gil(uint64_t numel, Device device, Work&& work) {
  if (device.ordinal < 0 && numel < kMinNumelWithoutGil) return work();
  py::gil_scoped_release release;
  work();
}

// Returns what body() returns; a C++ exception becomes a Python one.
template <class Body>
PyObject* translate_errors(Body&& body) {
  try {
    return body();
  } catch (...) {
    set_error(std::current_exception());
  }
  return nullptr;
}

// A tuple that takes over new references; null, with a Python error, if one of them is null.
template <class... Items>
PyObject* make_tuple_of(Items*... items) {
  PyObject* tuple = (... && (items != nullptr)) ? PyTuple_New(sizeof...(items)) : nullptr;
  if (tuple == nullptr) {
    (Py_XDECREF(items), ...);
    return nullptr;
  }
  Py_ssize_t i = 0;
  (PyTuple_SET_ITEM(tuple, i++, items), ...);
  return tuple;
}

// _core.encode: fills an EncodeRequest from the arguments, and returns (first non-finite index, count).
PyObject* encode_array(PyObject* /*module*/, PyObject* const* values, Py_ssize_t count) {
  return translate_errors([&] {
    Arguments arguments("encode", values, count, /*expected=*/15);
    EncodeRequest request;
    request.codec = arguments.spec();
    request.operation = operation_of(arguments.integer<int>());
    request.x = arguments.address<const void>();
    request.dtype = arguments.dtype();
    request.state = arguments.address<void>();
    request.state_dtype = arguments.dtype();
    request.numel = arguments.integer<uint64_t>();
    request.seed = arguments.integer<uint64_t>();
    request.payload = arguments.address<uint8_t>();
    request.payload_size = arguments.integer<uint64_t>();
    request.device.ordinal = arguments.integer<int>();
    request.device.stream = arguments.integer<uintptr_t>();
    const auto flags = arguments.integer<uintptr_t>();
    request.nonfinite = nonfinite_of(flags);
    request.count = count_of(flags);
    request.scratch = arguments.address<void>();
    request.reports_overflow = arguments.integer<uint8_t>() != 0;
    EncodeResult result;
    run_without_gil(request.numel, request.device, [&] { result = encode(request); });
    return make_tuple_of(PyLong_FromLongLong(result.first_nonfinite), PyLong_FromUnsignedLong(result.count));
  });
}

// _core.decode: fills a DecodeRequest from the arguments, and returns None.
PyObject* decode_array(PyObject* /*module*/, PyObject* const* values, Py_ssize_t count) {
  return translate_errors([&] {
    Arguments arguments("decode", values, count, /*expected=*/13);
    DecodeRequest request;
    request.codec = arguments.spec();
    request.dtype = arguments.dtype();
    request.seed = arguments.integer<uint64_t>();
    request.payload = arguments.address<const uint8_t>();
    request.payload_size = arguments.integer<uint64_t>();
    request.out = arguments.address<void>();
    request.out_dtype = arguments.dtype();
    request.numel = arguments.integer<uint64_t>();
    request.add = arguments.integer<uint8_t>() != 0;
    request.weight = arguments.number();
    request.device.ordinal = arguments.integer<int>();
    request.device.stream = arguments.integer<uintptr_t>();
    request.scratch = arguments.address<void>();
    run_without_gil(request.numel, request.device, [&] { decode(request); });
    return py::none().release().ptr();
  });
}

// The address of a contiguous buffer: NumPy's own two ways to it cost 1 us each.
PyObject* address(PyObject* /*module*/, PyObject* array) {
  Py_buffer view;
  if (PyObject_GetBuffer(array, &view, PyBUF_SIMPLE) != 0) return nullptr;
  PyObject* result = PyLong_FromVoidPtr(view.buf);
  PyBuffer_Release(&view);
  return result;
}

// The Memory of a NumPy array of float32, or None unless it is contiguous and aligned.
PyObject* describe_floats(PyObject* array, int flags) {
  Py_buffer view;
  if (PyObject_GetBuffer(array, &view, flags) != 0) {
    PyErr_Clear();
    Py_RETURN_NONE;
  }
  const auto data_address = reinterpret_cast<uintptr_t>(view.buf);
  const Py_ssize_t numel = view.len / static_cast<Py_ssize_t>(sizeof(float));
  PyBuffer_Release(&view);
  if (data_address % alignof(float) != 0) Py_RETURN_NONE;
  Py_INCREF(array);
  return make_tuple_of(PyLong_FromSize_t(data_address), PyLong_FromSsize_t(numel), PyLong_FromLong(kCpuDevice), array,
                       PyLong_FromLong(kFloat32Number));
}

PyObject* readable_floats(PyObject* /*module*/, PyObject* array) { return describe_floats(array, PyBUF_SIMPLE); }
PyObject* writable_floats(PyObject* /*module*/, PyObject* array) { return describe_floats(array, PyBUF_WRITABLE); }

// Like describe_floats, for a torch tensor. The arguments are its DLPack exchange API and the tensor. It also returns
// None for a tensor that torch negates lazily.
PyObject* tensor_floats(PyObject* /*module*/, PyObject* const* values, Py_ssize_t count) {
  return translate_errors([&]() -> PyObject* {
    if (count != 2) throw py::type_error("tensor_floats: expected 2 arguments, got " + std::to_string(count));
    const auto* api = static_cast<const DlpackExchange*>(PyCapsule_GetPointer(values[0], "dlpack_exchange_api"));
    if (api == nullptr) return nullptr;
    PyObject* array = values[1];
    DlpackTensor tensor;
    if (api->major != 1 || api->describe(array, &tensor) != 0) {
      PyErr_Clear();
      Py_RETURN_NONE;
    }
    int64_t numel = 1;
    bool is_plain = tensor.is_on_cpu() && tensor.is_float32();
    // The tensor is contiguous if each stride is the product of the later sizes; that of a size of 1 does not matter.
    for (int32_t i = tensor.ndim; i-- > 0;) {
      is_plain &= tensor.strides[i] == numel || tensor.shape[i] == 1;
      numel *= tensor.shape[i];
    }
    const auto data_address = reinterpret_cast<uintptr_t>(tensor.data) + tensor.byte_offset;
    // An address below 2^40 may be an offset in memory that was freed.
    if (!is_plain || data_address >> 40 == 0) Py_RETURN_NONE;
    static PyObject* const is_neg = PyUnicode_InternFromString("is_neg");
    PyObject* negated = PyObject_CallMethodNoArgs(array, is_neg);
    if (negated == nullptr) return nullptr;
    Py_DECREF(negated);  // True or False, which live on
    if (negated != Py_False) Py_RETURN_NONE;
    Py_INCREF(array);
    return make_tuple_of(PyLong_FromSize_t(data_address), PyLong_FromLongLong(numel), PyLong_FromLong(kCpuDevice),
                         array, PyLong_FromLong(kFloat32Number));
  });
}

// A new array of bytes and its address.
PyObject* new_bytes(PyObject* /*module*/, PyObject* num_bytes) {
  return translate_errors([&] {
    py::array_t<uint8_t> array(PyLong_AsSsize_t(num_bytes));
    PyObject* address = PyLong_FromVoidPtr(array.mutable_data());
    return make_tuple_of(array.release().ptr(), address);
  });
}

// Casts a METH_FASTCALL function to the type in PyMethodDef. Going through void (*)() avoids a warning about the cast.
PyCFunction as_c_function(PyObject* (*function)(PyObject*, PyObject* const*, Py_ssize_t)) noexcept {
  return reinterpret_cast<PyCFunction>(reinterpret_cast<void (*)()>(function));
}

PyMethodDef calls[] = {{"encode", as_c_function(encode_array), METH_FASTCALL, nullptr},
                       {"decode", as_c_function(decode_array), METH_FASTCALL, nullptr},
                       {"address", address, METH_O, nullptr},
                       {"new_bytes", new_bytes, METH_O, nullptr},
                       {"readable_floats", readable_floats, METH_O, nullptr},
                       {"writable_floats", writable_floats, METH_O, nullptr},
                       {"tensor_floats", as_c_function(tensor_floats), METH_FASTCALL, nullptr},
                       {nullptr, nullptr, 0, nullptr}};

}  // namespace

void bind_calls(py::module_& module) {
  if (PyModule_AddFunctions(module.ptr(), calls) != 0) throw py::error_already_set();
}

}  // namespace dance
