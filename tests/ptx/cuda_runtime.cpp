// Stands in for the CUDA runtime: the functions that the host code of nvcc calls, declared here by their binary
// interface so that no toolkit is needed. There is one device, 0. Its kernels run at once, and a fault is the error of
// their launch. The environment variable DANCE_PTX names the file with their PTX. DANCE_PTX_GROUPS is the most groups
// that a launch gets: dance's kernels stride over their work, so that a few then come to the same place many times.
#include <algorithm>
#include <cstdint>
#include <cstdlib>
#include <cstring>
#include <string>
#include <unordered_map>

#include "device.h"

namespace {

using Error = int;
constexpr Error kSuccess = 0, kInvalidDevice = 101, kLaunchFailure = 719;

struct Size {
  uint32_t x, y, z;
};

struct LaunchConfig {
  Size groups, threads;
  std::size_t shared_nbytes;
  void* stream;
  void* attributes;
  uint32_t num_attributes;
};

// The names of kernels in PTX, by the host function that stands for each.
std::unordered_map<const void*, std::string>& names() {
  static std::unordered_map<const void*, std::string> all;
  return all;
}

Error launch(const void* function, Size groups, Size threads, std::size_t shared_nbytes, void** arguments) {
  static const int loaded = ptx_load(std::getenv("DANCE_PTX") == nullptr ? "DANCE_PTX" : std::getenv("DANCE_PTX"));
  if (loaded != 0) return kLaunchFailure;
  static const char* const limit = std::getenv("DANCE_PTX_GROUPS");
  if (limit != nullptr) groups.x = std::min(groups.x, static_cast<uint32_t>(std::atoi(limit)));
  const int failed =
      ptx_launch(names().at(function).c_str(), groups.x, threads.x, static_cast<uint32_t>(shared_nbytes), arguments);
  return failed == 0 ? kSuccess : kLaunchFailure;
}

LaunchConfig pushed;

}  // namespace

extern "C" {

void** __cudaRegisterFatBinary(void*) {
  static void* handle;
  return &handle;
}
void __cudaRegisterFatBinaryEnd(void**) {}
void __cudaUnregisterFatBinary(void**) {}
void __cudaRegisterFunction(void**, const char* function, char*, const char* name, int, void*, void*, void*, void*,
                            int*) {
  names()[function] = name;
}

Error __cudaGetKernel(const void** kernel, const void* function) {
  *kernel = function;
  return kSuccess;
}
Error __cudaLaunchKernel(const void* kernel, Size groups, Size threads, void** arguments, std::size_t shared_nbytes,
                         void*) {
  return launch(kernel, groups, threads, shared_nbytes, arguments);
}
Error cudaLaunchKernel(const void* function, Size groups, Size threads, void** arguments, std::size_t shared_nbytes,
                       void*) {  // what nvcc 12 calls in place of the two above
  return launch(function, groups, threads, shared_nbytes, arguments);
}
Error cudaLaunchKernelExC(const LaunchConfig* config, const void* function, void** arguments) {
  return launch(function, config->groups, config->threads, config->shared_nbytes, arguments);
}
// kernel<<<...>>>() hands its configuration over through these two.
unsigned __cudaPushCallConfiguration(Size groups, Size threads, std::size_t shared_nbytes, void* stream) {
  pushed = {groups, threads, shared_nbytes, stream, nullptr, 0};
  return 0;
}
Error __cudaPopCallConfiguration(Size* groups, Size* threads, std::size_t* shared_nbytes, void** stream) {
  *groups = pushed.groups;
  *threads = pushed.threads;
  *shared_nbytes = pushed.shared_nbytes;
  *stream = pushed.stream;
  return kSuccess;
}

Error cudaGetDeviceCount(int* count) {
  *count = 1;
  return kSuccess;
}
Error cudaDriverGetVersion(int* version) {
  *version = 0;
  return kSuccess;
}
// There is no driver behind this runtime.
Error cudaGetDriverEntryPointByVersion(const char*, void** function, unsigned, unsigned long long, void*) {
  *function = nullptr;
  return kSuccess;
}
Error cudaGetDevice(int* device) {
  *device = 0;
  return kSuccess;
}
Error cudaSetDevice(int device) { return device == 0 ? kSuccess : kInvalidDevice; }
Error cudaMemsetAsync(void* begin, int value, std::size_t num_bytes, void*) {
  std::memset(begin, value, num_bytes);
  return kSuccess;
}
Error cudaGetLastError() { return kSuccess; }
const char* cudaGetErrorName(Error) { return "a fault on the interpreted device"; }
const char* cudaGetErrorString(Error) { return ptx_error(); }
}
