// Encodes `rice` (codecs/rice.h). One warp takes one chunk, and lane l holds elements l and l + 32 of each block.
//
// The chunks are first measured, so that each knows its place when it is written. With `bits` the host enqueues as many
// trials as a search can take, and those that it does not need return at once.
//
// Oracle: csrc/cpu/rice/arrays.cpp. Test: tests/codecs/test_ptx.py.
#include "base/random.h"
#include "codecs/rice_search.h"
#include "cuda/check.h"
#include "cuda/elements.h"
#include "cuda/rice.h"

namespace dance::cuda {
namespace {

using rice::kBlock;
using rice::kChunk;

// What the thread blocks of one trial add up.
struct Tally {
  unsigned long long words, slope;
  uint32_t tickets;
};

// The search of `bits`, in scratch memory. Each lane of a warp clears one tally.
struct Progress {
  rice::Search search;
  Tally tallies[kLanes];
};
static_assert(rice::kMaxSampleTrials + rice::kMaxFullTrials < kLanes);

// What the first pass over a chunk finds, and the step at which it was last measured; in scratch memory.
struct Summary {
  rice::Moments moments;
  float relative_step;
  bool is_sound;    // all values are finite
  bool has_values;  // and not all are zero
};

struct Job {
  const void* x;
  void* state;
  Dtype dtype, state_dtype;
  Operation operation;
  uint64_t numel, seed;
  bool stochastic;
  float error;      // 0 with `bits`
  uint32_t* table;  // the payload. Until `place_chunks` it holds the size of each chunk instead of its end
  uint64_t num_words;
  Progress* progress;
  Summary* summaries;  // of each chunk
  int64_t* nonfinite;
};

// An element of a block, as one lane sees it. Beyond the end of the array all is zero.
struct Value {
  uint32_t index;  // in the chunk
  float v;
  int32_t fixed;
  uint32_t code;
};

// A block after the choice of its kind.
struct Block {
  uint32_t sum, kind, k;
  uint32_t mask;  // the groups that enter the queue
};

__device__ __forceinline__ Block describe_block(const Warp& warp, const Value (&values)[2]) {
  const uint32_t sum = warp.sum(values[0].code + values[1].code);
  const uint32_t k = rice::choose_k(sum);
  if (k > 0) return {sum, rice::kDense + k, k, rice::kAllGroups};
  const uint32_t front = warp.ballot(values[0].code != 0);
  const uint32_t back = warp.ballot(values[1].code != 0);
  const uint32_t group = (warp.lane < 8 ? front : back) >> rice::kGroup * (warp.lane % 8) & 15;
  const uint32_t groups = warp.ballot(group != 0) & rice::kAllGroups;
  const uint32_t kind = rice::choose_kind(k, __popc(groups));
  return {sum, kind, k, kind >= rice::kDense ? rice::kAllGroups : groups};
}

// The values of one chunk. All lanes of a warp call each function together. With kPlain the job encodes float32 without
// a state, and loads need no branches.
template <bool kPlain>
class Chunk {
 public:
  __device__ __forceinline__ Chunk(const Warp& warp, const Job& job, uint64_t index)
      : warp_(warp), job_(job), begin_(index * kChunk), n_(rice::chunk_numel(job.numel, index)) {}

  __device__ __forceinline__ uint32_t numel() const { return n_; }
  __device__ __forceinline__ uint32_t num_blocks() const { return static_cast<uint32_t>(rice::count_blocks(n_)); }

  // It also reports the first value that is not finite.
  __device__ __forceinline__ Summary summarize() const {
    Summary summary{sum_moments(/*factor=*/1.0f), /*relative_step=*/0, /*is_sound=*/true, /*has_values=*/true};
    if (rice::is_moderate(summary.moments.squares)) return summary;
    uint32_t largest = 0;
    for (uint32_t i = warp_.lane; i < n_; i += kLanes) {
      const uint32_t size = magnitude(load(i));
      if (size >= kInfinityBits && largest < kInfinityBits) atomic_min_index(job_.nonfinite, begin_ + i);
      largest = size > largest ? size : largest;
    }
    largest = warp_.max(largest);
    summary.is_sound = largest < kInfinityBits;
    summary.has_values = summary.is_sound && largest != 0;
    if (summary.has_values) summary.moments = sum_moments(l2_factor(largest));
    return summary;
  }

  // Rounds each block, and calls body(b, values).
  template <class Body>
  __device__ __forceinline__ void for_each_block(rice::Grid grid, float factor, const Body& body) const {
    Random4 random{};  // the lanes hold the noise of 8 blocks
    for (uint32_t b = 0; b < num_blocks(); ++b) {
      uint32_t offsets[2] = {rice::kHalfStep, rice::kHalfStep};
      if (job_.stochastic) {
        if (b % 8 == 0) random = philox(job_.seed, begin_ / 16 + 4 * b + warp_.lane);
        offsets[0] = take_noise(random, b % 8);
        offsets[1] = rice::swap_bytes(static_cast<uint16_t>(offsets[0]));
      }
      Value values[2] = {};
#pragma unroll
      for (uint32_t half = 0; half < 2; ++half) {
        Value& value = values[half];
        value.index = kBlock * b + kLanes * half + warp_.lane;
        if (value.index >= n_) continue;
        value.v = load(value.index);
        value.fixed = rice::to_fixed_point(value.v * factor, grid.inverse);
        value.code = rice::to_code(rice::round_fixed_point(value.fixed, offsets[half]), grid.centre);
      }
      body(b, values);
    }
  }

  // Updates the state of element i, which is `v` and was sent as `decoded`.
  __device__ __forceinline__ void update_state(uint32_t i, float v, float decoded, bool is_sound) const {
    const bool is_feedback = job_.operation == Operation::feedback;
    if (kPlain || job_.operation == Operation::encode || i >= n_ || (is_feedback && !is_sound)) return;
    const float state = load_element(job_.state, job_.state_dtype, begin_ + i);
    if (!is_sound && !is_finite(state)) return;  // a conversion might change the bits of a NaN
    const float next = is_feedback ? next_state<Operation::feedback>(state, v, decoded)
                                   : next_state<Operation::difference>(state, v, decoded);
    store_element(job_.state, job_.state_dtype, begin_ + i, next);
  }

  __device__ __forceinline__ float load(uint32_t i) const {
    if (kPlain) return (static_cast<const float*>(job_.x) + begin_)[i];
    const float x = load_element(job_.x, job_.dtype, begin_ + i);
    if (job_.operation == Operation::encode) return x;
    const float state = load_element(job_.state, job_.state_dtype, begin_ + i);
    return job_.operation == Operation::feedback ? combine<Operation::feedback>(x, state)
                                                 : combine<Operation::difference>(x, state);
  }

 private:
  __device__ __forceinline__ rice::Moments sum_moments(float factor) const {
    float sum = 0;
    float squares = 0;
#pragma unroll 8
    for (uint32_t i = warp_.lane; i < n_; i += kLanes) {
      const float value = load(i) * factor;
      sum += value;
      squares += value * value;
    }
    return {warp_.sum(sum), warp_.sum(squares), factor};
  }

  // Returns this lane's 16 bits of the 32 for a block, which lie in four lanes.
  __device__ __forceinline__ uint32_t take_noise(const Random4& random, uint32_t block) const {
    uint32_t word = 0;
#pragma unroll
    for (uint32_t w = 0; w < 4; ++w) {
      const uint32_t candidate = warp_.shuffle(random.word[w], 4 * block + warp_.lane / 8);
      word = warp_.lane / 2 % 4 == w ? candidate : word;
    }
    return word >> 16 * (warp_.lane % 2) & 0xffffu;
  }

  const Warp& warp_;
  const Job& job_;
  uint64_t begin_;
  uint32_t n_;
};

// Returns the cost of a chunk on a grid. With `sums_errors` it also sets the sum of the squared errors.
template <bool sums_errors, bool kPlain>
__device__ __forceinline__ rice::Cost measure(const Warp& warp, const Job& job, const Chunk<kPlain>& chunk,
                                              rice::Grid grid, float factor, uint32_t& squared_errors) {
  uint32_t bits = 0;
  uint32_t slope = 0;
  uint32_t quotients = 0;  // this and the next are of one lane
  uint32_t errors = 0;
  chunk.for_each_block(grid, factor, [&](uint32_t, const Value(&values)[2]) {
    const Block block = describe_block(warp, values);
    bits += rice::count_fixed_bits(block.kind, __popc(block.mask));
    slope += rice::estimate_slope(block.sum, job.stochastic);
    for (const Value& value : values) {
      quotients += value.code >> block.k;
      errors += job.stochastic ? rice::squared_error<true>(value.fixed) : rice::squared_error<false>(value.fixed);
    }
  });
  if (sums_errors) squared_errors = warp.sum(errors);
  return {rice::count_chunk_words(chunk.num_blocks(), bits + warp.sum(quotients), grid.centre), slope};
}

// Summarizes each chunk. With `error` it also refines the step until that holds, and notes the size.
template <bool kPlain>
__global__ void __launch_bounds__(kThreads) summarize_chunks(Job job) {
  const Warp warp;
  for (uint64_t index = Warp::first(); index < rice::count_chunks(job.numel); index += Warp::stride()) {
    const Chunk<kPlain> chunk(warp, job, index);
    Summary summary = chunk.summarize();
    uint64_t words = 0;
    summary.relative_step = rice::first_relative_step(job.error, job.stochastic);
    for (; job.error != 0 && summary.has_values; summary.relative_step *= rice::kRefinement) {
      const rice::Grid grid = rice::make_grid(summary.moments, chunk.numel(), summary.relative_step);
      uint32_t squared_errors = 0;
      words = measure</*sums_errors=*/true>(warp, job, chunk, grid, summary.moments.factor, squared_errors).words;
      if (rice::is_fine_enough(grid, summary.relative_step, squared_errors, chunk.numel(), job.error)) break;
    }
    if (warp.lane != 0) continue;
    job.summaries[index] = summary;
    job.table[index] = static_cast<uint32_t>(words);
  }
}

__global__ void __launch_bounds__(kLanes) begin_search(Progress* progress, rice::Search search) {
  if (threadIdx.x == 0) progress->search = search;
  progress->tallies[threadIdx.x] = {};
}

// Runs a trial, unless the search is done. The thread block that ends last records it.
template <bool kPlain>
__global__ void __launch_bounds__(kThreads) run_trial(Job job, uint32_t number) {
  const Warp warp;
  rice::Search search = job.progress->search;
  if (search.is_done()) return;
  Tally& tally = job.progress->tallies[number];
  for (uint64_t i = Warp::first(); i < search.count_measured(); i += Warp::stride()) {
    const uint64_t index = search.first() + i * search.stride();
    if (!job.summaries[index].has_values) continue;
    const rice::Moments moments = job.summaries[index].moments;
    const Chunk<kPlain> chunk(warp, job, index);
    const rice::Grid grid = rice::make_grid(moments, chunk.numel(), search.relative_step());
    uint32_t unused = 0;
    const rice::Cost cost = measure</*sums_errors=*/false>(warp, job, chunk, grid, moments.factor, unused);
    if (warp.lane != 0) continue;
    job.summaries[index].relative_step = search.relative_step();
    job.table[index] = static_cast<uint32_t>(cost.words);
    atomicAdd(&tally.words, static_cast<unsigned long long>(cost.words));
    atomicAdd(&tally.slope, static_cast<unsigned long long>(cost.slope));
  }
  if (!is_last_thread_block(&tally.tickets) || threadIdx.x != 0) return;
  search.record({__ldcg(&tally.words), __ldcg(&tally.slope)});
  job.progress->search = search;
}

// Turns the sizes in the table into ends. Each lane of one warp takes a run of chunks.
__global__ void __launch_bounds__(kLanes) place_chunks(Job job, uint32_t* count) {
  const Warp warp;
  const auto num_chunks = static_cast<uint32_t>(rice::count_chunks(job.numel));
  const uint32_t run = (num_chunks + kLanes - 1) / kLanes;
  const uint32_t first = warp.lane * run;
  const uint32_t last = first + run < num_chunks ? first + run : num_chunks;
  const bool is_sent = job.error != 0 || job.progress->search.has_result();
  uint32_t words = 0;
  for (uint32_t index = first; is_sent && index < last; ++index) words += job.table[index];
  uint32_t end = warp.prefix_sum(words) - words;
  for (uint32_t index = first; index < last; ++index) {
    end += is_sent ? job.table[index] : 0;
    job.table[index] = end;
  }
  if (count != nullptr && warp.lane == kLanes - 1) *count = num_chunks + end;
}

// The shared memory of a warp. No more than kChunk quotients wait at once, so the queue is a ring.
struct Workspace {
  uint8_t queue[kChunk];
  uint16_t masks[rice::kBlocksPerChunk];
};

// Writes the k planes of a block. Lane 8 b + r fetches elements 8 r + b and 8 r + b + 4, for the two words of a plane.
__device__ __forceinline__ void write_planes(const Warp& warp, const Value (&values)[2], uint32_t k, uint32_t* out) {
  const uint32_t element = 8 * (warp.lane % 8) + warp.lane / 8;
  const uint32_t pair = values[0].code | values[1].code << 16;
  const uint32_t low = warp.shuffle(pair, element % kLanes) >> 16 * (element / kLanes);
  const uint32_t high = warp.shuffle(pair, element % kLanes + 4) >> 16 * (element / kLanes);
  uint32_t word = 0;
  for (uint32_t j = 0; j < k; ++j) {
    const uint32_t low_word = warp.ballot((low >> j & 1) != 0);
    const uint32_t high_word = warp.ballot((high >> j & 1) != 0);
    if (warp.lane / 2 == j) word = warp.lane % 2 == 0 ? low_word : high_word;
  }
  if (warp.lane < 2 * k) out[warp.lane] = word;
}

// Sends the first `tail` quotients of the queue, and fills the chunk up to `end`. Masks have left `out` aligned to 2.
__device__ __forceinline__ void write_unary(const Warp& warp, uint8_t* queue, uint32_t tail, uint16_t* out,
                                            const uint16_t* end) {
  uint32_t head = 0;
  for (; head + rice::kRound <= tail; head += rice::kRound, out += 2) {
    const uint32_t quotient = queue[(head + warp.lane) % kChunk];
    const uint32_t mask = warp.ballot(quotient != 0);
    warp.sync();
    if (quotient != 0) queue[(tail + __popc(mask & ((1u << warp.lane) - 1))) % kChunk] = quotient - 1;
    if (warp.lane < 2) out[warp.lane] = static_cast<uint16_t>(mask >> 16 * warp.lane);
    tail += __popc(mask);
    warp.sync();
  }
  // Each of the last quotients ends with a zero. All other bits up to `length` are ones.
  const uint32_t num_last = tail - head;
  const uint32_t quotient_end = warp.prefix_sum(warp.lane < num_last ? queue[(head + warp.lane) % kChunk] + 1u : 0u);
  const uint32_t length = warp.shuffle(quotient_end, kLanes - 1);
  for (uint32_t first = 0; out + first < end; first += kLanes) {
    const uint32_t unit = first + warp.lane;
    uint32_t bits = unit < length / 16 ? 0xffffu : unit == length / 16 ? (1u << length % 16) - 1 : 0;
    for (uint32_t i = 0; i < num_last; ++i) {
      const uint32_t zero = warp.shuffle(quotient_end, i) - 1;
      if (zero / 16 == unit) bits ^= 1u << zero % 16;
    }
    if (out + unit < end) out[unit] = static_cast<uint16_t>(bits);
  }
}

// Writes a chunk that is not empty into the words from `words` to `end`, and updates its state.
template <bool kPlain>
__device__ __forceinline__ void write_chunk(const Warp& warp, const Chunk<kPlain>& chunk, const Summary& summary,
                                            Workspace& workspace, uint32_t* words, const uint32_t* end) {
  const rice::Grid grid = rice::make_grid(summary.moments, chunk.numel(), summary.relative_step);
  uint32_t* planes = words + rice::planes_at(chunk.num_blocks());
  uint32_t kinds = 0;  // lane l has those of blocks 8 l to 8 l + 7
  uint32_t num_sparse = 0;
  uint32_t waiting = 0;
  chunk.for_each_block(grid, summary.moments.factor, [&](uint32_t b, const Value(&values)[2]) {
    const Block block = describe_block(warp, values);
    if (warp.lane == b / 8) kinds |= block.kind << 4 * (b % 8);
    if (block.kind == rice::kSparse && warp.lane == 0) workspace.masks[num_sparse] = static_cast<uint16_t>(block.mask);
    num_sparse += block.kind == rice::kSparse ? 1 : 0;
    if (block.k > 0) write_planes(warp, values, block.k, planes);
    planes += 2 * block.k;
    for (const Value& value : values) {
      const uint32_t group = value.index % kBlock / rice::kGroup;
      const uint32_t place = rice::kGroup * __popc(block.mask & ((1u << group) - 1)) + value.index % rice::kGroup;
      if ((block.mask >> group & 1) != 0)
        workspace.queue[waiting + place] = static_cast<uint8_t>(value.code >> block.k);
      const float decoded = saturate(rice::to_value(static_cast<uint16_t>(value.code), grid.centre, grid.step));
      chunk.update_state(value.index, value.v, decoded, /*is_sound=*/true);
    }
    waiting += rice::kGroup * __popc(block.mask);
  });
  if (warp.lane < 2) words[warp.lane] = warp.lane == 0 ? float_bits(grid.step) : static_cast<uint16_t>(grid.centre);
  if (8 * warp.lane < chunk.num_blocks()) words[rice::kKindsAt + warp.lane] = kinds;
  warp.sync();
  auto* masks = reinterpret_cast<uint16_t*>(planes);
  for (uint32_t i = warp.lane; i < num_sparse; i += kLanes) masks[i] = workspace.masks[i];
  write_unary(warp, workspace.queue, waiting, masks + num_sparse, reinterpret_cast<const uint16_t*>(end));
  warp.sync();
}

template <bool kPlain>
__global__ void __launch_bounds__(kThreads) write_chunks(Job job) {
  __shared__ Workspace workspaces[kThreads / kLanes];
  const Warp warp;
  const uint64_t num_chunks = rice::count_chunks(job.numel);
  uint32_t* chunks = job.table + num_chunks;
  for (uint64_t index = Warp::first(); index < num_chunks; index += Warp::stride()) {
    const uint32_t begin = index == 0 ? 0 : job.table[index - 1];
    const uint32_t end = job.table[index];
    const Chunk<kPlain> chunk(warp, job, index);
    const Summary summary = job.summaries[index];
    if (begin < end) {
      write_chunk(warp, chunk, summary, workspaces[threadIdx.x / kLanes], chunks + begin, chunks + end);
    } else if (job.operation != Operation::encode) {
      for (uint32_t i = warp.lane; i < chunk.numel(); i += kLanes) {
        chunk.update_state(i, chunk.load(i), /*decoded=*/0.0f, summary.is_sound);
      }
    }
  }
  if (job.error != 0) return;
  const uint64_t padding = num_chunks + job.table[num_chunks - 1];
  for (uint64_t i = padding + Warp::first() * kLanes + warp.lane; i < job.num_words; i += Warp::stride() * kLanes) {
    job.table[i] = 0;
  }
}

// `bits` is 0 with `error`.
template <bool kPlain>
void launch_all(const Job& job, float bits, uint32_t* count, cudaStream_t stream) {
  const Launch one_warp = {1, kLanes, stream};
  const Launch per_chunk = plan_warp_per_span(job.numel, kChunk, /*numel_is_exact=*/false, stream);
  launch("dance summarize rice", summarize_chunks<kPlain>, per_chunk, job);
  if (bits != 0) {
    const uint64_t num_chunks = rice::count_chunks(job.numel);
    const rice::Search search(bits, num_chunks, job.num_words - num_chunks);
    launch("dance begin rice", begin_search, one_warp, job.progress, search);
    for (uint32_t i = 0; i < search.count_most_trials(); ++i)
      launch("dance try rice", run_trial<kPlain>, per_chunk, job, i);
  }
  launch("dance place rice", place_chunks, one_warp, job, bits != 0 ? nullptr : count);
  launch("dance write rice", write_chunks<kPlain>, per_chunk, job);
}

}  // namespace

uint64_t rice_scratch_nbytes(uint64_t numel) { return sizeof(Progress) + sizeof(Summary) * rice::count_chunks(numel); }

void encode_rice(const EncodeRequest& request, const void* x, Dtype dtype, cudaStream_t stream) {
  const bool is_sized = (request.codec.mode & rice::kSized) != 0;
  const float argument = bits_float(request.codec.argument);
  auto* progress = static_cast<Progress*>(request.scratch);
  const Job job{x,
                request.state,
                dtype,
                request.state_dtype,
                request.operation,
                request.numel,
                request.seed,
                (request.codec.mode & rice::kStochastic) != 0,
                is_sized ? 0.0f : argument,
                reinterpret_cast<uint32_t*>(request.payload),
                request.payload_size / 4,
                progress,
                reinterpret_cast<Summary*>(progress + 1),
                request.nonfinite};
  const bool is_plain = dtype == Dtype::float32 && request.operation == Operation::encode;
  (is_plain ? launch_all<true> : launch_all<false>)(job, is_sized ? argument : 0.0f, request.count, stream);
}

}  // namespace dance::cuda
