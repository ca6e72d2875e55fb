// Prefetching for loops that go through arrays in order. Compiled per CPU target.
#pragma once

#include "base/vectors.h"
#include "cpu/cache_line.h"

namespace dance::cpu {
namespace {

#if defined(DANCE_HAS_VECTORS)
constexpr bool kPrefetches = true;
#else
constexpr bool kPrefetches = false;
#endif

constexpr uint32_t kPrefetchBytes = 2048;  // the distance
// Loops prefetch for this many elements at a time, because a longer burst of requests would stall them.
constexpr uint32_t kPrefetchStep = 64;

// Requests the memory that lies kPrefetchBytes after n elements. Outputs gain most: stores complete in order, so few of
// their cache misses overlap.
template <class Element>
inline __attribute__((always_inline)) void prefetch_ahead(const Element* elements, uint32_t n) {
  const char* ahead = reinterpret_cast<const char*>(elements) + kPrefetchBytes;
  for (uint32_t i = 0; kPrefetches && i < n * sizeof(Element); i += kLineBytes) __builtin_prefetch(ahead + i);
}

}  // namespace
}  // namespace dance::cpu
