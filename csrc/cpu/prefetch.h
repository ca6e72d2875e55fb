// Prefetching for loops that go through arrays in order. Compiled per CPU target.
#pragma once

#include "base/vectors.h"
#include "codecs/operation.h"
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

// Whether the loops that the compiler vectorizes prefetch too. It was measured only with AVX2.
#if defined(DANCE_HAS_VECTORS) && !defined(__AVX512F__)
constexpr bool kPlainLoopsPrefetch = true;
#else
constexpr bool kPlainLoopsPrefetch = false;
#endif

// Requests n elements of an encoder's input and state, from `offset` on.
template <Operation op>
inline __attribute__((always_inline)) void prefetch_inputs(const float* x, const float* state, uint32_t offset,
                                                           uint32_t n) {
#pragma GCC unroll 8
  for (uint32_t i = 0; kPlainLoopsPrefetch && i < n; i += kLineFloats) {
    __builtin_prefetch(x + offset + i);
    if (op != Operation::encode) __builtin_prefetch(state + offset + i);
  }
}

}  // namespace
}  // namespace dance::cpu
