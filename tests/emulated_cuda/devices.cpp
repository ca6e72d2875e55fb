// What a call does to the devices of a process, and what it says where there is none, on the emulated runtime.
#include <cstdio>
#include <string>

#include "cuda/check.h"
#include "cuda/mix.cu"

#include <cuda_runtime.h>

namespace {

int num_wrong = 0;

void expect(bool condition, const char* what) {
  if (condition) return;
  std::printf("wrong: %s\n", what);
  ++num_wrong;
}

void use(int device) { const dance::cuda::DeviceGuard guard(device); }

std::string refusal() {
  try {
    use(0);
  } catch (const dance::UnavailableError& error) {
    return error.what();
  }
  return "";
}

bool holds(const std::string& text, const char* part) { return text.find(part) != std::string::npos; }

}  // namespace

int main() {
  emulated::Devices& devices = emulated::devices;
  devices.count = 2;
  use(1);
  expect(devices.has_context[1] && !devices.has_context[0], "a call on device 1 makes no context on device 0");
  cudaSetDevice(0);
  use(1);
  expect(devices.current == 0, "a device that has a context is the current one again");

  expect(dance::cuda::launch_problem().empty(), "a kernel without elements runs");
  devices.launch_error = cudaErrorNoKernelImageForDevice;
  expect(dance::cuda::find_problem().empty(), "counting devices does not show that code is missing");
  expect(holds(dance::cuda::launch_problem(), "no code for this GPU"), "a launch shows it");

  devices.count = 0;
  devices.error = cudaErrorInsufficientDriver;
  devices.driver = 12040;
  expect(holds(refusal(), "CUDA 12.4 and this build needs 13: update the driver"), "an old driver is named");
  devices.driver = 0;
  expect(holds(refusal(), "check nvidia-smi"), "a missing driver is not called old");
  devices.error = cudaErrorInitializationError;
  expect(holds(refusal(), "spawn"), "a forked process is told to use spawn");
  std::printf("%d wrong\n", num_wrong);
  return num_wrong != 0;
}
