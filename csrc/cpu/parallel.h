// A pool of threads that splits a range of blocks into contiguous parts.
#pragma once

#include <cstdint>

namespace dance::cpu {

// Runs body(context, part, first, last) for contiguous parts of [0, num_items), on at most get_num_threads() threads,
// the caller among them; part < kMaxParts counts from 0 in order of the range. Results must not depend on where the
// range is cut. A body must not throw. When another thread of the process uses the pool, or the system gives no more
// threads, the caller works alone instead of waiting.
void parallel_for(uint64_t num_items, uint64_t grain, void (*body)(void*, uint32_t, uint64_t, uint64_t), void* context);

template <class Body>
void parallel_for(uint64_t num_items, uint64_t grain, Body&& body) {
  parallel_for(
      num_items, grain,
      [](void* context, uint32_t part, uint64_t first, uint64_t last) {
        (*static_cast<Body*>(context))(part, first, last);
      },
      const_cast<void*>(static_cast<const void*>(&body)));
}

// The number of threads that parallel_for uses: one for each `grain` items, and at least one. `grain` is at least 1.
uint32_t num_threads_for(uint64_t num_items, uint64_t grain);

// The fewest elements that are worth a thread. On two virtual cores, twice this many take 50 us or more on one thread,
// which is also the cost of waking another. With half this grain, two threads were up to 1.8 times as fast in
// back-to-back calls, but only 0.8 times as fast after 3 ms of idling.
constexpr uint64_t kGrain = 1 << 18;

// The fewest values of a sparse packet that are worth a thread.
constexpr uint64_t kValueGrain = 1 << 14;

// A thread's share is cut into this many parts, so that a thread that starts late can take fewer.
constexpr uint64_t kPartsPerGrain = 4;

// The number of parts for a task over `numel` elements that needs buffers for each part. Pass it to parallel_for with a
// grain of kPartsPerGrain.
uint64_t count_parts(uint64_t numel);

constexpr uint32_t kMaxThreads = 256;
constexpr uint32_t kMaxParts = 256;

// Default: DANCE_NUM_THREADS, else OMP_NUM_THREADS, else the CPUs this process may run on, divided by LOCAL_WORLD_SIZE
// (how many processes torchrun started beside it). Throws ArgumentError where DANCE_NUM_THREADS is not a number.
uint32_t get_num_threads();
void set_num_threads(uint32_t num_threads);

// Lets tests reach several threads with small arrays. Grains become 2^shift times smaller, and if shift > 0, every
// thread of a task takes a part before any runs one. The default of 0 gives the measured grains.
void set_grain_shift(uint32_t shift);
// Counts how often a thread, the caller included, has waited for the others in that way.
uint64_t num_begun_together();

}  // namespace dance::cpu
