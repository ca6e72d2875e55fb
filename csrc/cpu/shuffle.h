// Shuffles of vectors: by constant lanes, and by masks. Compiled per CPU target.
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

// For each mask of eight bits: the places of its ones, and the number of ones below each place.
struct Shuffles {
  uint64_t compress[256], expand[256];

  constexpr Shuffles() : compress(), expand() {
    for (uint32_t mask = 0; mask < 256; ++mask) {
      for (uint64_t place = 0, ones = 0; place < 8; ++place) {
        expand[mask] |= ones << 8 * place;
        if (mask >> place & 1) compress[mask] |= place << 8 * ones++;
      }
    }
  }
};
constexpr Shuffles kShuffles;

}  // namespace
}  // namespace dance::cpu
