// The vectors of this CPU target.
#pragma once

#include <cstdint>
#include <cstring>

#include "cpu/shuffle.h"
#include "patches/format.h"

namespace dance::patches {
namespace {

// A Mask has a bit for each byte of a vector.
#if defined(__AVX512VBMI2__)
using Mask = uint64_t;
#elif defined(__AVX2__)
using Mask = uint32_t;
#else
using Mask = uint16_t;
#endif

constexpr uint32_t kVectorNbytes = 8 * sizeof(Mask);
constexpr uint32_t kWords = kVectorNbytes / 4;  // the 32-bit lanes of a vector

template <class T>
struct VectorOf {
  typedef T Type __attribute__((vector_size(kVectorNbytes)));
};
template <class T>
using Vector = typename VectorOf<T>::Type;
using Bytes = Vector<uint8_t>;
using Words = Vector<uint32_t>;
using Ints = Vector<int32_t>;
using Longs = Vector<uint64_t>;

template <class V>
DANCE_HD V load(const void* source) {
  V value;
  std::memcpy(&value, source, sizeof value);
  return value;
}

template <class V>
DANCE_HD void store(void* target, V value) {
  std::memcpy(target, &value, sizeof value);
}

using cpu::kShuffles;

}  // namespace
}  // namespace dance::patches
