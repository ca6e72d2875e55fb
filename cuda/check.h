// Calls of the CUDA runtime: error checks, the choice of the device, and kernel launches.
#pragma once

#include <cuda_runtime.h>

#include <cstdint>
#include <string>

#include "base/error.h"
#include "codec_api.h"

namespace dance::cuda {

// The size of a thread block, unless a kernel has its own.
constexpr uint32_t kThreads = 128;
// The largest grid. Every kernel has a grid-stride loop, so this does not limit the size of arrays.
constexpr uint64_t kMaxGrid = uint64_t{1} << 20;

inline std::string describe(const char* call, cudaError_t error) {
  return std::string(call) + ": " + cudaGetErrorName(error) + " (" + cudaGetErrorString(error) + ")";
}

inline void check(cudaError_t error, const char* call) {
  if (error == cudaSuccess) return;
  cudaGetLastError();  // so that a later call does not report this failure again
  const std::string text = describe(call, error);
  if (error == cudaErrorNoKernelImageForDevice || error == cudaErrorUnsupportedPtxVersion) {
    throw UnavailableError(
        text +
        "; this build has no code for this GPU, rebuild with --config-settings cmake.define.DANCE_CUDA_ARCHITECTURES="
        "<its compute capability without the dot, such as 90; below 75 that takes CUDA 12>");
  }
  throw DeviceError(text);
}

inline int count_devices(cudaError_t* error) {
  int count = 0;
  *error = cudaGetDeviceCount(&count);
  if (*error == cudaSuccess) return count;
  cudaGetLastError();
  return 0;
}

// What keeps this process from using any device, and what helps; empty if nothing does.
inline std::string find_problem() {
  cudaError_t error;
  if (count_devices(&error) > 0) return "";
  std::string remedy = "check nvidia-smi and CUDA_VISIBLE_DEVICES";
  // The version stays 0 if there is no driver, for which the runtime reports the same error.
  int driver = 0;
  if (error == cudaErrorInsufficientDriver && cudaDriverGetVersion(&driver) == cudaSuccess && driver > 0) {
    // CUDA gives versions as 1000 * major + 10 * minor.
    remedy = "the driver is made for CUDA " + std::to_string(driver / 1000) + "." + std::to_string(driver % 1000 / 10) +
             " and this build needs " + std::to_string(CUDART_VERSION / 1000) +
             ": update the driver, or build dance with an older nvcc";
  }
  if (error == cudaErrorInitializationError) {
    remedy = "a process forked from one that used CUDA cannot use it: start processes by \"spawn\" instead of \"fork\"";
  }
  return describe("cudaGetDeviceCount", error) + "; " + remedy;
}

// Whether a device has a primary context. Only the driver API can tell, so its function is looked up at run time.
// Returns true if the lookup or the call fails.
inline bool has_context(int device) {
  using GetState = int (*)(int device, unsigned* flags, int* active);
  static const GetState get_state = [] {
    void* entry_point = nullptr;
    cudaDriverEntryPointQueryResult result;
#if CUDART_VERSION >= 12050
    cudaGetDriverEntryPointByVersion("cuDevicePrimaryCtxGetState", &entry_point, 12000, cudaEnableDefault, &result);
#else
    cudaGetDriverEntryPoint("cuDevicePrimaryCtxGetState", &entry_point, cudaEnableDefault, &result);
#endif
    return reinterpret_cast<GetState>(entry_point);
  }();
  unsigned flags;
  int active = 1;
  return get_state == nullptr || get_state(device, &flags, &active) != 0 || active != 0;
}

inline cudaStream_t stream_of(Device device) { return reinterpret_cast<cudaStream_t>(device.stream); }

// Makes `device` current for the guard's lifetime. The previous device is restored only if it has a context: since CUDA
// 12, cudaSetDevice would create one, at half a gigabyte of device memory per process.
class DeviceGuard {
 public:
  explicit DeviceGuard(int device) {
    cudaError_t error;
    const int count = count_devices(&error);
    if (count == 0) throw UnavailableError("no CUDA device: " + find_problem() + ", or move the array to the CPU");
    if (device >= count) {
      throw UnavailableError("no CUDA device: device " + std::to_string(device) + " was asked for and " +
                             std::to_string(count) +
                             " answer; check nvidia-smi and CUDA_VISIBLE_DEVICES, or move the array to the CPU");
    }
    check(cudaGetDevice(&previous_), "cudaGetDevice");
    if (device == previous_) return;
    check(cudaSetDevice(device), "cudaSetDevice");
    changed_ = true;
  }
  ~DeviceGuard() {
    if (changed_ && has_context(previous_)) cudaSetDevice(previous_);
  }
  DeviceGuard(const DeviceGuard&) = delete;
  DeviceGuard& operator=(const DeviceGuard&) = delete;

 private:
  int previous_ = 0;
  bool changed_ = false;
};

// From this many elements on, it pays to split an array between the fast kernels and a second launch for the remainder,
// which costs about 3 us. tests/emulated_cuda defines a smaller value.
#if defined(__CUDACC__)
constexpr uint64_t kLeastDivided = uint64_t{1} << 21;
#endif
// The alignment that codes need for vector accesses of four words.
constexpr uintptr_t kCodesAlignment = 16;

// The configuration of a kernel launch.
struct Launch {
  uint64_t grid;
  uint32_t threads;
  cudaStream_t stream;
  uint32_t shared_nbytes = 0;
};

// Enough thread blocks to fill any GPU. It is the grid for work whose amount only the device knows.
constexpr uint64_t kFullGrid = 2048;

// Plans a launch with one warp for each span (decode.h). If `numel` is only an upper bound, the grid is capped.
inline Launch plan_warp_per_span(uint64_t numel, uint32_t block, bool numel_is_exact, cudaStream_t stream) {
  constexpr uint32_t kElementsPerRow = 256;  // kRowSize of elements.h
  constexpr uint32_t kThreadsPerWarp = 32;
  const uint32_t span = kElementsPerRow % block == 0 ? kElementsPerRow : block;
  const uint32_t warps = kThreads / kThreadsPerWarp;
  const uint64_t grid = numel / span / warps + 1;
  return {numel_is_exact || grid < kFullGrid ? grid : kFullGrid, kThreads, stream};
}

// Puts a kernel on a stream. The template must be instantiated in the .cu file that defines the kernel.
template <class... Parameters, class... Arguments>
void launch(const char* name, void (*kernel)(Parameters...), Launch config, const Arguments&... arguments) {
  cudaLaunchConfig_t cuda_config = {};
  cuda_config.gridDim = dim3(static_cast<unsigned>(config.grid < kMaxGrid ? config.grid : kMaxGrid));
  cuda_config.blockDim = dim3(config.threads);
  cuda_config.stream = config.stream;
  cuda_config.dynamicSmemBytes = config.shared_nbytes;
  check(cudaLaunchKernelEx(&cuda_config, kernel, static_cast<Parameters>(arguments)...), name);
}

}  // namespace dance::cuda
