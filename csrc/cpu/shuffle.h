// Shuffles of vectors, which gcc and clang spell differently. Compiled per CPU target.
#pragma once

#include <cstdint>

namespace dance::cpu {
namespace {

// The given lanes of a and b, where those of b are counted after those of a.
template <uint32_t... lane, class Vector>
inline __attribute__((always_inline)) Vector shuffle(Vector a, Vector b) {
#if defined(__clang__)
  return __builtin_shufflevector(a, b, lane...);
#else
  return __builtin_shuffle(a, b, decltype(a < b){lane...});
#endif
}

}  // namespace
}  // namespace dance::cpu
