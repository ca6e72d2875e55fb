// The extension module dance._core: its errors and its parts. Only dance/codecs/_native.py imports it.
#include <exception>
#include <new>

#include "base/error.h"
#include "bindings/bindings.h"

namespace py = pybind11;

namespace dance {

// Python owns the error classes (dance/errors.py), so that one hierarchy serves both sides.
void set_error(const std::exception_ptr& pointer) {
  const auto raise = [](const char* name, const std::exception& error) {
    PyErr_SetString(py::module_::import("dance.errors").attr(name).ptr(), error.what());
  };
  try {
    std::rethrow_exception(pointer);
  } catch (py::error_already_set& error) {
    error.restore();
  } catch (const py::builtin_exception& error) {
    error.set_error();
  } catch (const FrameError& error) {
    raise("FrameError", error);
  } catch (const UnavailableError& error) {
    raise("UnavailableError", error);
  } catch (const DeviceError& error) {
    raise("DeviceError", error);
  } catch (const std::invalid_argument& error) {  // ArgumentError, too
    PyErr_SetString(PyExc_ValueError, error.what());
  } catch (const std::bad_alloc&) {
    PyErr_NoMemory();
  } catch (const std::exception& error) {
    PyErr_SetString(PyExc_RuntimeError, error.what());
  }
}

}  // namespace dance

PYBIND11_MODULE(_core, module, py::mod_gil_not_used()) {
  module.doc() = "The compression core of dance; use the package dance instead.";
  // NOLINTNEXTLINE(performance-unnecessary-value-param): the signature is pybind11's
  py::register_local_exception_translator([](std::exception_ptr pointer) { dance::set_error(pointer); });
  dance::bind_bandwidth(module);
  dance::bind_calls(module);
  dance::bind_outer_step(module);
  dance::bind_codec(module);
  dance::bind_header(module);
  dance::bind_images(module);
  dance::bind_info(module);
  dance::bind_lowrank(module);
  dance::bind_messages(module);
  dance::bind_networks(module);
  dance::bind_patches(module);
}
