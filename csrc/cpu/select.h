// Selects the largest elements of a whole array. The result is exact, and independent of the number of threads.
//
// Oracle: tests/reference/selectors.py. Test: tests/codecs/test_bits.py.
#pragma once

#include "codec_api.h"

namespace dance::cpu {

class PieceSum;

// What a selection reads: the array x, or a sum that is computed piece by piece, and never stored as a whole.
struct SelectInput : SelectJob {
  PieceSum* sum = nullptr;
};

// Sets values[i] to v of element indices[i]. The indices increase.
void gather(Operation operation, const SelectInput& job, const uint32_t* indices, uint64_t n, float* values);

// The chosen elements in order of index. Both arrays are valid until this thread's next selection. Elements whose key
// is `zeroed_from` or more already have their final state, which is 0.
struct Chosen {
  uint32_t* indices;
  float* values;
  uint64_t count;
  int64_t first_nonfinite;
  uint32_t zeroed_from;
};

// The starting guess of a selection. Candidates are the elements with a key of `threshold` or more.
//
// If v is sent without loss, the residual of a sent element is 0. The pass then zeroes the state from key
// `sent_threshold` on while it is in the cache, since a second visit to 1 % of the elements costs a fifth of the time.
// Wrong guesses are undone. A `sent_threshold` of kInfinityBits turns this off.
struct Bounds {
  uint32_t threshold, sent_threshold;
};

// Selects all elements with a key of bounds.threshold or more. If these are fewer than `min_count` or more than
// `max_count`, it selects that many of the largest instead. With feedback, v becomes the state of every other finite
// element. std::bad_alloc is thrown only before any state is written.
Chosen select_global(Operation operation, const SelectInput& job, Bounds bounds, uint64_t min_count,
                     uint64_t max_count);

// With feedback, stores v as the state of every finite element. Returns the first non-finite index, or -1.
int64_t update_all_states(Operation operation, const SelectInput& job);

// Estimates from a sample a threshold that at least `count` elements very likely reach, and a `sent_threshold` that
// about `count` reach.
Bounds estimate_bounds(Operation operation, const SelectInput& job, uint64_t count);

// Frees this thread's buffers if a large array has grown them.
void trim_selection();

}  // namespace dance::cpu
