// How the CUDA backend calls the runtime: every failure becomes an error that names the call, the caller's device is
// restored.
#pragma once

#include <cuda_runtime.h>

#include <cstdint>
#include <string>

#include "base/error.h"
#include "codec_api.h"

namespace dance::cuda {

constexpr uint32_t kThreads = 128;
// Every kernel strides over its work, so this bounds only how much of it one launch schedules at once.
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
  int driver = 0;  // 0 where there is none, for which the runtime has the same error
  if (error == cudaErrorInsufficientDriver && cudaDriverGetVersion(&driver) == cudaSuccess && driver > 0) {
    remedy = "the driver is made for CUDA " + std::to_string(driver / 1000) + "." + std::to_string(driver % 1000 / 10) +
             " and this build needs " + std::to_string(CUDART_VERSION / 1000) +
             ": update the driver, or build dance with an older nvcc";
  }
  if (error == cudaErrorInitializationError) {
    remedy = "a process forked from one that used CUDA cannot use it: start processes by \"spawn\" instead of \"fork\"";
  }
  return describe("cudaGetDeviceCount", error) + "; " + remedy;
}

// Whether a device has a primary context. The driver alone knows.
inline bool has_context(int device) {
  using GetState = int (*)(int device, unsigned* flags, int* active);
  static const GetState get_state = [] {
    void* found = nullptr;
    cudaDriverEntryPointQueryResult result;
#if CUDART_VERSION >= 12050
    cudaGetDriverEntryPointByVersion("cuDevicePrimaryCtxGetState", &found, 12000, cudaEnableDefault, &result);
#else
    cudaGetDriverEntryPoint("cuDevicePrimaryCtxGetState", &found, cudaEnableDefault, &result);
#endif
    return reinterpret_cast<GetState>(found);
  }();
  unsigned flags;
  int active = 1;
  return get_state == nullptr || get_state(device, &flags, &active) != 0 || active != 0;
}

inline cudaStream_t stream_of(Device device) { return reinterpret_cast<cudaStream_t>(device.stream); }

// Makes `device` the current device while it lives. A device that has no context is not returned to: since CUDA 12 that
// would make one, which takes half a gigabyte of its memory for each process.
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

// Elements from which on an array is worth a second launch for what the faster kernels leave over: some 3 us.
// tests/emulated_cuda has its own.
#if defined(__CUDACC__)
constexpr uint64_t kLeastDivided = uint64_t{1} << 21;
#endif
// What the memory of codes must be aligned to where four of their words are accessed at once.
constexpr uintptr_t kCodesAlignment = 16;

// How a kernel is put on a stream.
struct Launch {
  uint64_t grid;
  uint32_t threads;
  cudaStream_t stream;
  uint32_t shared_nbytes = 0;
};

// As many thread groups as fill any GPU: for work whose amount only the device knows.
constexpr uint64_t kFullGrid = 2048;

// A warp for each span of a dense codec (decode.h).
inline Launch per_warp(uint64_t numel, uint32_t block, bool exact, cudaStream_t stream) {
  const uint32_t span = 256 % block == 0 ? 256 : block, warps = kThreads / 32;
  const uint64_t groups = numel / span / warps + 1;
  return {exact || groups < kFullGrid ? groups : kFullGrid, kThreads, stream};
}

// Puts a kernel on a stream. The template must be instantiated in the .cu file that defines the kernel.
template <class... Parameters, class... Arguments>
void launch(const char* name, void (*kernel)(Parameters...), Launch how, const Arguments&... arguments) {
  cudaLaunchConfig_t config = {};
  config.gridDim = dim3(static_cast<unsigned>(how.grid < kMaxGrid ? how.grid : kMaxGrid));
  config.blockDim = dim3(how.threads);
  config.stream = how.stream;
  config.dynamicSmemBytes = how.shared_nbytes;
  check(cudaLaunchKernelEx(&config, kernel, static_cast<Parameters>(arguments)...), name);
}

}  // namespace dance::cuda
