// Loads and stores single elements of a run-time dtype, for the few that a sparse codec sends.
#pragma once

#include "codecs/operation.h"

namespace dance::cpu {

// Returns null for an array that is null.
template <class Void>
Void* element_address(Void* array, Dtype dtype, uint64_t i) {
  if (array == nullptr) return nullptr;
  return reinterpret_cast<Void*>(reinterpret_cast<uintptr_t>(array) + i * dtype_nbytes(dtype));
}

inline float load_element(const void* array, Dtype dtype, uint64_t i) {
  if (dtype == Dtype::float32) return static_cast<const float*>(array)[i];
  const uint16_t element = static_cast<const uint16_t*>(array)[i];
  return dtype == Dtype::float16 ? Element<Dtype::float16>::load(element) : Element<Dtype::bfloat16>::load(element);
}

inline void store_element(void* array, Dtype dtype, uint64_t i, float value) {
  if (dtype == Dtype::float32) {
    static_cast<float*>(array)[i] = value;
  } else {
    static_cast<uint16_t*>(array)[i] =
        dtype == Dtype::float16 ? Element<Dtype::float16>::store(value) : Element<Dtype::bfloat16>::store(value);
  }
}

// Loads element indices[i] of n. Each is a cache miss, and prefetching keeps more of them in flight than the CPU would.
inline float load_prefetching(const void* array, Dtype dtype, const uint32_t* indices, uint64_t i, uint64_t n) {
  constexpr uint64_t kAhead = 32;
  if (i + kAhead < n) __builtin_prefetch(element_address(array, dtype, indices[i + kAhead]));
  return load_element(array, dtype, indices[i]);
}

// Computes v for an operation with a state.
inline float combine_as(Operation operation, float x, float state) {
  return operation == Operation::feedback ? combine<Operation::feedback>(x, state)
                                          : combine<Operation::difference>(x, state);
}

}  // namespace dance::cpu
