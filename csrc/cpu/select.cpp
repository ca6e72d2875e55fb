// Selects the largest elements of a whole array. A sample gives a threshold that slightly more than the wanted number
// of elements reach. One pass over the array collects these candidates, with one Part for each range of a thread, and
// the exact choice is made among them. The sample affects only the speed, never the result.
#include "cpu/select.h"

#include <algorithm>
#include <cmath>
#include <limits>
#include <memory>
#include <vector>

#include "cpu/buffer.h"
#include "cpu/cache_line.h"
#include "cpu/dispatch.h"
#include "cpu/one_element.h"
#include "cpu/parallel.h"
#include "cpu/piece_sum.h"

namespace dance::cpu {
namespace {

// The candidates of one part of the array, in order of index.
struct Part {
  Buffer<uint32_t> indices;
  Buffer<float> values, scratch;
  Buffer<uint32_t> nonfinite;
  Buffer<float> saved_states;  // the states of the non-finite elements, during collect_from_state
  uint64_t first, last;        // its range of elements
  uint64_t capacity;           // of the buffers of candidates
  uint64_t num_candidates;
  uint64_t num_checked;  // candidates that have been checked for non-finite values
  uint64_t num_nonfinite, num_saved;
  uint32_t threshold, sent_threshold;  // as in Bounds
  int64_t first_nonfinite;
};

// The parts that a calling thread keeps from call to call. The current selection uses the first `num_used`.
struct Parts {
  std::vector<std::unique_ptr<Part>> list;
  uint64_t num_used = 0;
};

Parts& thread_local_parts() {
  thread_local Parts parts;
  return parts;
}

// The arguments of one pass over the array.
struct Request {
  Operation operation;
  SelectInput job;
  Bounds bounds;
  uint64_t max_count;
  bool writes_state;  // if set, non-finite elements are also listed
};

// Cuts an array into chunks that, except for the first, start on a cache line of the state, or of x without one.
// NumPy's arrays are seldom aligned to a line, and vectors that straddle two make feedback a third slower.
struct ChunkBounds {
  uint64_t misalignment = 0;  // how many elements after the start of a cache line the array begins

  ChunkBounds(Operation operation, const SelectInput& job) {
    if (job.sum != nullptr) return;
    const bool encodes = operation == Operation::encode;
    const uint64_t element_nbytes = dtype_nbytes(encodes ? job.dtype : job.state_dtype);
    misalignment = reinterpret_cast<uintptr_t>(encodes ? job.x : job.state) % kLineBytes / element_nbytes;
  }
  // The end of the chunk that i lies in.
  uint64_t chunk_end(uint64_t i) const {
    return (i + misalignment) / kSelectChunk * kSelectChunk + kSelectChunk - misalignment;
  }
};

// Returns a job whose x is valid in the chunk [first, last). That of a sum is computed into `buffer`.
SelectJob open_chunk(const SelectInput& input, uint32_t part, uint64_t first, uint64_t last, float* buffer) {
  SelectJob job = input;
  if (input.sum == nullptr) return job;
  input.sum->compute(part, first, last - first, buffer, /*is_array=*/false);
  job.x = reinterpret_cast<const void*>(reinterpret_cast<uintptr_t>(buffer) - sizeof(float) * first);
  return job;
}

// Divides the array into parts, and allocates for the worst case. Nothing may fail later, when the passes have begun to
// write the state. With `writes_state` it also makes room to save the states of non-finite elements.
void reserve_parts(const SelectJob& job, uint64_t max_count, bool writes_state) {
  Parts& parts = thread_local_parts();
  const uint64_t numel = job.numel;
  parts.num_used = count_parts(numel);
  while (parts.list.size() < parts.num_used) parts.list.push_back(std::make_unique<Part>());
  for (uint64_t p = 0; p < parts.num_used; ++p) {
    // Parts consist of whole chunks. The product cannot overflow, since numel < 2^32.
    const auto part_begin = [&](uint64_t part_index) {
      return part_index == parts.num_used ? numel : numel * part_index / parts.num_used / kSelectChunk * kSelectChunk;
    };
    Part& part = *parts.list[p];
    part.first = part_begin(p);
    part.last = part_begin(p + 1);
    // There is room for all elements of the part, or for over twice the wanted number, and then for one more chunk.
    part.capacity = std::min(part.last - part.first, 2 * max_count + 2 * kSelectChunk) + kSelectChunk + kSelectSlack;
    // The first part also receives the candidates of all others, in concatenate_parts.
    const uint64_t gathered = p == 0 ? std::min(numel, parts.num_used * max_count) + kSelectSlack : 0;
    const uint64_t capacity = std::max(part.capacity, gathered);
    part.indices.reserve(capacity);
    part.values.reserve(capacity);
    part.scratch.reserve(capacity);
    if (!writes_state) continue;
    part.nonfinite.reserve(part.last - part.first);
    part.saved_states.reserve(part.last - part.first);
  }
}

// Records which of the new candidates are not finite. They count as zeros, and are dropped unless the threshold is 0.
void drop_nonfinite(const SelectKernels& table, const Request& request, Part& part) {
  uint32_t* indices = part.indices.data() + part.num_checked;
  float* values = part.values.data() + part.num_checked;
  const uint64_t n = part.num_candidates - part.num_checked;
  part.num_checked = part.num_candidates;
  // Only infinity and NaN carry into the sign bit here. A maximum would be simpler, but SSE2 has no instruction for it.
  uint32_t carried = 0;
  for (uint64_t i = 0; i < n; ++i) carried |= magnitude(values[i]) + (0x80000000u - kInfinityBits);
  if (carried >> 31 == 0) return;
  for (uint64_t i = 0; i < n; ++i) {
    if (is_finite(values[i])) continue;
    if (part.first_nonfinite < 0) part.first_nonfinite = indices[i];
    if (!request.writes_state) break;
    part.nonfinite.data()[part.num_nonfinite++] = indices[i];
  }
  if (part.threshold > 0) {
    part.num_checked = part.num_candidates =
        part.num_candidates - n + table.keep_largest(indices, values, n, part.threshold - 1, /*ties=*/0);
  }
}

// The pass has zeroed the state of elements that it expected to be sent. This restores v as the state of those with a
// magnitude below `safe_key`, which may turn out not to be sent.
void restore_states(const SelectJob& job, Part& part, uint32_t safe_key = kInfinityBits) {
  if (part.sent_threshold >= safe_key) return;
  select_kernels().restore_between(part.indices.data(), part.values.data(), part.num_candidates, part.sent_threshold,
                                   safe_key, static_cast<float*>(job.state));
  part.sent_threshold = safe_key;
}

// Keeps the `max_count` largest candidates, and raises the threshold above the smallest of them. Later elements have
// higher indices, and so would lose a tie.
void prune(const SelectKernels& table, const SelectJob& job, uint64_t max_count, Part& part) {
  restore_states(job, part);
  uint64_t ties;
  const uint32_t key = table.find_kth_key(part.values.data(), part.num_candidates, max_count, /*slack=*/0,
                                          part.threshold, part.scratch.data(), &ties);
  part.num_candidates = table.keep_largest(part.indices.data(), part.values.data(), part.num_candidates, key, ties);
  part.num_checked = part.num_candidates;
  part.threshold = key + 1;
}

// Collects the candidates of one part, chunk by chunk.
void collect_part(const SelectKernels& table, const Request& request, uint32_t part_index, Part& part) {
  alignas(64) float buffer[kSelectChunk];
  part.num_candidates = part.num_checked = part.num_nonfinite = 0;
  part.threshold = request.bounds.threshold;
  part.sent_threshold = request.bounds.sent_threshold;
  part.first_nonfinite = -1;
  const auto collect = table.collect[static_cast<int>(request.operation)];
  const ChunkBounds chunks(request.operation, request.job);
  for (uint64_t i = part.first, end; i < part.last; i = end) {
    end = std::min(chunks.chunk_end(i), part.last);
    // The buffers run out only if they are smaller than the part. They then hold over twice the candidates that are
    // needed.
    if (part.num_candidates + (end - i) + kSelectSlack > part.capacity) {
      drop_nonfinite(table, request, part);
      if (part.num_candidates > request.max_count) prune(table, request.job, request.max_count, part);
    }
    part.num_candidates += collect(open_chunk(request.job, part_index, i, end, buffer), i, end, part.threshold,
                                   request.writes_state, part.sent_threshold, part.indices.data() + part.num_candidates,
                                   part.values.data() + part.num_candidates);
  }
  drop_nonfinite(table, request, part);
  // With several parts, each is pruned so that all fit into the buffers of the first.
  if (part.last - part.first < request.job.numel && part.num_candidates > request.max_count) {
    prune(table, request.job, request.max_count, part);
  }
}

// Collects the candidates of all parts, and returns their number. reserve_parts must have been called for at least
// request.max_count.
uint64_t collect_all(const Request& request) {
  const SelectKernels& table = select_kernels();
  Parts& parts = thread_local_parts();
  parallel_for(parts.num_used, kPartsPerGrain, [&](uint32_t, uint64_t first, uint64_t last) {
    for (uint64_t p = first; p < last; ++p) collect_part(table, request, static_cast<uint32_t>(p), *parts.list[p]);
  });
  uint64_t total = 0;
  for (uint64_t p = 0; p < parts.num_used; ++p) total += parts.list[p]->num_candidates;
  return total;
}

// The lowest index of a non-finite element that the latest pass has met, or -1.
int64_t find_first_nonfinite() {
  const Parts& parts = thread_local_parts();
  for (uint64_t p = 0; p < parts.num_used; ++p) {
    if (parts.list[p]->first_nonfinite >= 0) return parts.list[p]->first_nonfinite;
  }
  return -1;
}

void restore_all_states(const SelectJob& job, uint32_t safe_key = kInfinityBits) {
  const Parts& parts = thread_local_parts();
  for (uint64_t p = 0; p < parts.num_used; ++p) restore_states(job, *parts.list[p], safe_key);
}

// The key from which every part has already zeroed the state.
uint32_t find_zeroed_from() {
  const Parts& parts = thread_local_parts();
  uint32_t sent_threshold = 0;
  for (uint64_t p = 0; p < parts.num_used; ++p) {
    sent_threshold = std::max(sent_threshold, parts.list[p]->sent_threshold);
  }
  return sent_threshold;
}

// The second attempt, after a first pass has found too few candidates and has stored v as the state. It collects at
// least the `count` largest from the state. Non-finite elements kept their old state, which is replaced by NaN for this
// pass and then restored.
uint64_t collect_from_state(const SelectJob& job, uint64_t count) {
  auto* state = static_cast<float*>(job.state);
  Parts& parts = thread_local_parts();
  for (uint64_t p = 0; p < parts.num_used; ++p) {
    Part& part = *parts.list[p];
    part.num_saved = part.num_nonfinite;
    for (uint64_t i = 0; i < part.num_saved; ++i) {
      float& element = state[part.nonfinite.data()[i]];
      part.saved_states.data()[i] = element;
      element = std::numeric_limits<float>::quiet_NaN();
    }
  }
  const SelectInput state_job{{job.state, nullptr, Dtype::float32, Dtype::float32, job.numel}};
  const uint64_t total = collect_all({Operation::encode, state_job, {0, kInfinityBits}, count, /*writes_state=*/false});
  for (uint64_t p = 0; p < parts.num_used; ++p) {
    const Part& part = *parts.list[p];
    for (uint64_t i = 0; i < part.num_saved; ++i) state[part.nonfinite.data()[i]] = part.saved_states.data()[i];
  }
  return total;
}

// Concatenates the candidates of all parts in the buffers of the first.
Chosen concatenate_parts(uint64_t total) {
  Parts& parts = thread_local_parts();
  Part& head = *parts.list[0];
  uint32_t* indices = head.indices.data();
  float* values = head.values.data();
  uint64_t n = head.num_candidates;
  for (uint64_t p = 1; p < parts.num_used; ++p) {
    const Part& part = *parts.list[p];
    std::copy_n(part.indices.data(), part.num_candidates, indices + n);
    std::copy_n(part.values.data(), part.num_candidates, values + n);
    n += part.num_candidates;
  }
  return {indices, values, total, /*first_nonfinite=*/-1, /*zeroed_from=*/kInfinityBits};
}

// Calls SelectKernels::find_kth_key with the scratch buffer of the first part.
uint32_t find_kth_key(const float* values, uint64_t n, uint64_t rank, uint64_t slack, uint32_t threshold,
                      uint64_t* ties) {
  Parts& parts = thread_local_parts();
  if (parts.list.empty()) parts.list.push_back(std::make_unique<Part>());
  float* scratch = parts.list[0]->scratch.reserve(n);
  return select_kernels().find_kth_key(values, n, rank, slack, threshold, scratch, ties);
}

}  // namespace

void gather(Operation operation, const SelectInput& job, const uint32_t* indices, uint64_t n, float* values) {
  const bool has_state = operation != Operation::encode;
  if (job.sum != nullptr) job.sum->gather(indices, n, values);
  for (uint64_t i = 0; i < n; ++i) {
    if (job.sum == nullptr) values[i] = load_prefetching(job.x, job.dtype, indices, i, n);
    if (has_state)
      values[i] = combine_as(operation, values[i], load_prefetching(job.state, job.state_dtype, indices, i, n));
  }
}

Bounds estimate_bounds(Operation operation, const SelectInput& job, uint64_t count) {
  constexpr uint64_t kMaxSampleSize = 16384;
  constexpr uint64_t kMinSampleSize = 256;
  constexpr uint32_t kGoldenRatioHash = 0x9E3779B1u;  // close to 2^32 divided by the golden ratio
  // The sample size is the first power of two that reaches 4 * sqrt(numel), within those limits. An array of less than
  // four times that size is not sampled, and all its elements become candidates.
  uint64_t sample_size = kMinSampleSize;
  while (sample_size < kMaxSampleSize && sample_size * sample_size < 16 * job.numel) sample_size *= 2;
  if (job.numel < 4 * sample_size) return {0, kInfinityBits};
  alignas(64) float sample[kMaxSampleSize];
  const uint64_t stratum_size = job.numel / sample_size;
  // Takes one element of each stratum at a hashed offset, so that the sample cannot resonate with a pattern in the
  // array.
  uint32_t indices[kMaxSampleSize];
  for (uint64_t i = 0; i < sample_size; ++i) {
    indices[i] =
        static_cast<uint32_t>(i * stratum_size + (static_cast<uint32_t>(i * kGoldenRatioHash) * stratum_size >> 32));
  }
  gather(operation, job, indices, sample_size, sample);
  // `expected` of the `count` largest elements lie in the sample on average, with a standard deviation of at most about
  // its square root. The threshold is taken over four such deviations further down the sample.
  const double expected =
      static_cast<double>(count) * static_cast<double>(sample_size) / static_cast<double>(job.numel);
  const double margin = 4 * std::sqrt(expected) + 4;
  const uint64_t rank = static_cast<uint64_t>(expected + margin);
  Bounds bounds{0, kInfinityBits};
  uint64_t ties;
  if (rank < sample_size) {
    bounds.threshold = find_kth_key(sample, sample_size, rank, /*slack=*/rank / 32, /*threshold=*/0, &ties);
  }
  // This is the best guess at the k-th key. An error in either direction costs a cache miss for each corrected state.
  if (operation == Operation::feedback && expected > margin + 1) {
    const auto expected_rank = static_cast<uint64_t>(expected);
    bounds.sent_threshold =
        find_kth_key(sample, sample_size, expected_rank, /*slack=*/expected_rank / 64, /*threshold=*/0, &ties);
  }
  return bounds;
}

int64_t update_all_states(Operation operation, const SelectInput& job) {
  const auto collect = select_kernels().collect[static_cast<int>(operation)];
  int64_t nonfinite_index[kMaxParts];
  std::fill_n(nonfinite_index, kMaxParts, int64_t{-1});
  const ChunkBounds chunks(operation, job);
  parallel_for(divide_up(job.numel, kSelectChunk), kGrain / kSelectChunk,
               [&](uint32_t part, uint64_t first, uint64_t last) {
                 first *= kSelectChunk;
                 last = std::min(last * kSelectChunk, job.numel);
                 alignas(64) float buffer[kSelectChunk];
                 uint32_t indices[kSelectChunk + kSelectSlack];
                 float values[kSelectChunk + kSelectSlack];
                 for (uint64_t i = first, end; i < last; i = end) {
                   end = std::min(chunks.chunk_end(i), last);
                   // Only non-finite elements reach a threshold of infinity, so nothing else is collected, and no state
                   // is zeroed.
                   const uint64_t num_nonfinite = collect(open_chunk(job, part, i, end, buffer), i, end, kInfinityBits,
                                                          /*writes_state=*/true, kInfinityBits, indices, values);
                   if (num_nonfinite > 0 && nonfinite_index[part] < 0) nonfinite_index[part] = indices[0];
                 }
               });
  for (const int64_t index : nonfinite_index) {
    if (index >= 0) return index;
  }
  return -1;
}

// With error feedback the state is the residual, and v is the input plus that residual. Keys order values by magnitude.
Chosen select_global(Operation operation, const SelectInput& job, Bounds bounds, uint64_t min_count,
                     uint64_t max_count) {
  // The pass over the array also stores v as the new state. But a 16-bit state would hold v only rounded, which a
  // second attempt could not use, so such a state is written at the end.
  const bool writes_state = operation == Operation::feedback && job.state_dtype == Dtype::float32;
  // Only the states of candidates can be restored, so no others may be zeroed.
  bounds.sent_threshold = writes_state ? std::max(bounds.sent_threshold, bounds.threshold) : kInfinityBits;

  // Collects the candidates: the elements that reach the guessed threshold.
  reserve_parts(job, max_count, writes_state);
  uint64_t total = collect_all({operation, job, bounds, max_count, writes_state});
  const int64_t nonfinite_index = find_first_nonfinite();

  // With too few, the guess was too high. A second attempt starts from a threshold of 0, and needs no guess.
  if (total < min_count) {
    restore_all_states(job);
    total = writes_state ? collect_from_state(job, min_count)
                         : collect_all({operation, job, {0, kInfinityBits}, min_count, /*writes_state=*/false});
    max_count = min_count;
    bounds = {0, kInfinityBits};
  }

  // With too many, the largest are kept. The others are not sent, so they get back a state that the pass has zeroed.
  Chosen chosen = concatenate_parts(total);
  if (total > max_count) {
    uint64_t ties;  // how many elements that equal the least key are kept
    const uint32_t key = find_kth_key(chosen.values, total, max_count, /*slack=*/0, bounds.threshold, &ties);
    restore_all_states(job, key + 1);
    chosen.count = select_kernels().keep_largest(chosen.indices, chosen.values, total, key, ties);
  }

  chosen.zeroed_from = find_zeroed_from();
  if (operation == Operation::feedback && !writes_state) update_all_states(operation, job);
  chosen.first_nonfinite = nonfinite_index;
  return chosen;
}

void trim_selection() {
  Parts& parts = thread_local_parts();
  // Half of the budget goes to candidates. The other half goes to non-finite elements, whose buffers are always
  // allocated but seldom touched.
  const uint64_t half_budget = kPartsCacheNbytes / 2 / (parts.list.empty() ? 1 : parts.list.size());
  for (auto& part : parts.list) {
    part->indices.trim(half_budget / 3);
    part->values.trim(half_budget / 3);
    part->scratch.trim(half_budget / 3);
    part->nonfinite.trim(half_budget / 2);
    part->saved_states.trim(half_budget / 2);
  }
}

}  // namespace dance::cpu
