// The part of DLPack 1.3 that tells where a tensor lies without a call of Python: https://github.com/dmlc/dlpack.
#pragma once

#include <cstdint>

namespace dance {

struct DlpackTensor {
  void* data;
  int32_t device_type, device;
  int32_t ndim;
  uint8_t type_code, type_bits;
  uint16_t type_lanes;
  int64_t *shape, *strides;  // of the tensor itself, in elements
  uint64_t byte_offset;

  static constexpr int kCpuDeviceType = 1;  // kDLCPU
  static constexpr int kFloatTypeCode = 2;  // kDLFloat

  bool is_on_cpu() const { return device_type == kCpuDeviceType; }
  bool is_float32() const { return type_code == kFloatTypeCode && type_bits == 32 && type_lanes == 1; }
};

// What a capsule named "dlpack_exchange_api" points to.
struct DlpackExchange {
  uint32_t major, minor;
  void* earlier;
  void *allocate, *from_object, *to_object;
  int (*describe)(void* object, DlpackTensor* tensor);  // other than 0 with a Python error
};

}  // namespace dance
