// Shuffles of vectors: by constant lanes, and by masks. Compiled per CPU target.
#pragma once

#include <cstdint>

namespace dance::cpu {
namespace {

// Returns the given lanes of the concatenation of a and b.
template <uint32_t... lane, class Vector>
inline __attribute__((always_inline)) Vector shuffle(Vector a, Vector b) {
#if defined(__clang__)
  return __builtin_shufflevector(a, b, lane...);
#else
  return __builtin_shuffle(a, b, decltype(a < b){lane...});
#endif
}

// Byte permutations for each 8-bit mask. Byte k of compress[mask] is the position of its k-th one, counted from 0, and
// byte p of expand[mask] is the number of its ones below position p.
struct Shuffles {
  uint64_t compress[256], expand[256];

  constexpr Shuffles() : compress(), expand() {
    for (uint32_t mask = 0; mask < 256; ++mask) {
      for (uint64_t position = 0, ones = 0; position < 8; ++position) {
        expand[mask] |= ones << 8 * position;
        if (mask >> position & 1) compress[mask] |= position << 8 * ones++;
      }
    }
  }
};
constexpr Shuffles kShuffles;

}  // namespace
}  // namespace dance::cpu
