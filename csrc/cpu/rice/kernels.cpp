// Encodes, checks and decodes one chunk of `rice`; compiled once for each CPU target.
//
// Oracle: tests/reference/rice.py. Test: tests/codecs/test_bits.py.
#include "cpu/rice/kernels.h"

#include "cpu/elements.h"
#include "cpu/noise.h"
#include "cpu/rice/pack.h"
#include "cpu/target.h"

namespace dance::rice {
namespace {

// ---- From values to codes

// Returns the moments of whole blocks of values, which have been multiplied by `factor`.
inline Moments sum_moments(const float* values, uint32_t num_blocks, float factor, Prefetcher& prefetcher) {
  float sums[kLanes] = {};
  float squares[kLanes] = {};
  for (uint32_t i = 0; i < kBlock * num_blocks; i += kLanes) {
    for (uint32_t lane = 0; lane < kLanes; ++lane) {
      sums[lane] += values[i + lane];
      squares[lane] += values[i + lane] * values[i + lane];
    }
  }
  for (uint32_t half = kLanes / 2; half > 0; half /= 2) {
    for (uint32_t lane = 0; lane < half; ++lane) {
      sums[lane] += sums[lane + half];
      squares[lane] += squares[lane + half];
    }
  }
  (void)prefetcher;
  return {sums[0], squares[0], factor};
}

inline uint32_t find_largest(const float* values, uint32_t n) {
  uint32_t largest = 0;
  for (uint32_t i = 0; i < n; ++i) largest = magnitude(values[i]) > largest ? magnitude(values[i]) : largest;
  return largest;
}

// Sets the codes of whole blocks, and returns the sum of their squared errors. `noise` has 32 numbers for each block.
template <bool stochastic>
uint32_t quantize(const float* __restrict values, const uint16_t* __restrict noise, Grid grid, Chunk& chunk,
                  Prefetcher& prefetcher) {
  int32_t squared_errors = 0;
  uint16_t* __restrict codes = chunk.codes;
  for (uint32_t b = 0; b < chunk.num_blocks; ++b, values += kBlock, codes += kBlock) {
    uint16_t offsets[kBlock];
    for (uint32_t i = 0; stochastic && i < kBlock / 2; ++i) {
      offsets[i] = noise[kBlock / 2 * b + i];
      offsets[kBlock / 2 + i] = swap_bytes(offsets[i]);
    }
    for (uint32_t i = 0; i < kBlock; ++i) {
      const int32_t fixed = to_fixed_point(values[i], grid.inverse);
      codes[i] = to_code(round_fixed_point(fixed, stochastic ? offsets[i] : kHalfStep), grid.centre);
      squared_errors += squared_error<stochastic>(fixed);
    }
    prefetcher.request_line();
  }
  return static_cast<uint32_t>(squared_errors);
}

// Chooses the step of a chunk that is finite and not zero, and sets its codes.
inline void round_chunk(const EncodeJob& job, const float* values, Moments moments, Chunk& chunk,
                        Prefetcher& prefetcher) {
  alignas(64) uint16_t noise_buffer[cpu::kNoiseSize];
  const uint16_t* noise = nullptr;
  if (job.stochastic) {
    noise = cpu::fill_noise(job.seed, job.index * (kChunk / 2), noise_buffer, chunk.num_blocks * (kBlock / 2));
  }
  const auto quantize_all = job.stochastic ? quantize<true> : quantize<false>;
  for (float relative_step = job.relative_step;; relative_step *= kRefinement) {
    const Grid grid = make_grid(moments, job.n, relative_step);
    const uint32_t squared_errors = quantize_all(values, noise, grid, chunk, prefetcher);
    chunk.step = grid.step;
    chunk.centre = grid.centre;
    if (job.error == 0 || is_fine_enough(grid, relative_step, squared_errors, job.n, job.error)) break;
  }
  for (uint32_t i = job.n; i < kBlock * chunk.num_blocks; ++i) chunk.codes[i] = 0;
}

// ---- From codes to values

inline void clear(Chunk& chunk) {
  std::memset(chunk.codes, 0, sizeof(uint16_t) * kBlock * chunk.num_blocks);
  chunk.step = 0;
  chunk.centre = 0;
}

// Calls body(i, decoded) for the first n elements.
template <class Body>
DANCE_INLINE void for_each_value(const Chunk& chunk, uint32_t n, const Body& body) {
  const float step = chunk.step;
  const int32_t centre = chunk.centre;
  const auto decode = [&](uint32_t i) { return static_cast<float>(to_multiple(chunk.codes[i], centre)) * step; };
  if (may_overflow(step)) {
    for (uint32_t i = 0; i < n; ++i) body(i, saturate(decode(i)));
  } else {
    for (uint32_t i = 0; i < n; ++i) body(i, decode(i));
  }
}

// Returns the n elements of an array that is to be changed as float32: in place, or converted into `buffer`.
inline float* open_elements(void* array, Dtype dtype, float* buffer, uint32_t n) {
  return const_cast<float*>(cpu::load_elements(array, dtype, /*offset=*/0, buffer, n));
}

// ---- The operations

// Returns v, with zeros up to a whole block. It lies in `buffer` unless it is x itself.
inline const float* load_values(const EncodeJob& job, const float* state, float* buffer) {
  const float* x = cpu::load_elements(job.x, job.dtype, /*offset=*/0, buffer, job.n);
  if (job.operation == Operation::feedback) {
    for (uint32_t i = 0; i < job.n; ++i) buffer[i] = combine<Operation::feedback>(x[i], state[i]);
  } else if (job.operation == Operation::difference) {
    for (uint32_t i = 0; i < job.n; ++i) buffer[i] = combine<Operation::difference>(x[i], state[i]);
  } else if (job.n % kBlock == 0) {
    return x;
  } else if (x != buffer) {
    std::memcpy(buffer, x, sizeof(float) * job.n);
  }
  for (uint32_t i = job.n; i % kBlock != 0; ++i) buffer[i] = 0;
  return buffer;
}

template <Operation op>
void update_state(const EncodeJob& job, const Chunk& chunk, const float* __restrict values, bool is_sound,
                  float* __restrict state) {
  if (is_sound) {
    for_each_value(chunk, job.n,
                   [&](uint32_t i, float decoded) { state[i] = next_state<op>(state[i], values[i], decoded); });
  } else if (op == Operation::difference) {
    for (uint32_t i = 0; i < job.n; ++i) state[i] = unsent_state<op>(state[i]);
  } else {
    return;
  }
  cpu::store_elements(state, job.state, job.state_dtype, /*offset=*/0, job.n);
}

// Sets the step and the codes of a chunk. Returns false if it is to be sent as zeros, and then reports why.
inline bool make_codes(const EncodeJob& job, const float* values, Chunk& chunk, EncodeReport& report,
                       Prefetcher& prefetcher) {
  const Moments moments = sum_moments(values, chunk.num_blocks, /*factor=*/1.0f, prefetcher);
  if (is_moderate(moments.squares)) {
    round_chunk(job, values, moments, chunk, prefetcher);
    return true;
  }
  const uint32_t largest = find_largest(values, job.n);
  if (largest >= kInfinityBits) {
    for (report.first_nonfinite = 0; is_finite(values[report.first_nonfinite]);) ++report.first_nonfinite;
  }
  if (largest == 0 || largest >= kInfinityBits) return false;
  alignas(64) float scaled[kChunk];
  const float factor = l2_factor(largest);
  for (uint32_t i = 0; i < kBlock * chunk.num_blocks; ++i) scaled[i] = values[i] * factor;
  round_chunk(job, scaled, sum_moments(scaled, chunk.num_blocks, factor, prefetcher), chunk, prefetcher);
  return true;
}

EncodeReport encode(const EncodeJob& job) {
  alignas(64) float value_buffer[kChunk];
  alignas(64) float state_buffer[kChunk];
  const bool has_state = job.operation != Operation::encode;
  float* state = has_state ? open_elements(job.state, job.state_dtype, state_buffer, job.n) : nullptr;
  const float* values = load_values(job, state, value_buffer);
  const auto chunk_nbytes = static_cast<uint32_t>(kChunk * dtype_nbytes(job.dtype));
  Prefetcher prefetcher(job.x, uint64_t{job.stride} * chunk_nbytes, chunk_nbytes);

  Chunk chunk;
  chunk.num_blocks = static_cast<uint32_t>(count_blocks(job.n));
  std::memset(chunk.kinds, 0, sizeof chunk.kinds);
  EncodeReport report{/*words=*/0, /*slope=*/0, /*first_nonfinite=*/-1};
  if (make_codes(job, values, chunk, report, prefetcher)) {
    report.slope = choose_kinds(chunk, prefetcher);
    alignas(64) uint32_t words[kMaxChunkWords + 2 * kMarginWords];
    report.words = job.out == nullptr ? measure(chunk, prefetcher) : pack(chunk, words, prefetcher);
    if (job.out != nullptr && report.words <= job.capacity) std::memcpy(job.out, words, 4 * report.words);
  }
  if (!has_state || job.out == nullptr) return report;
  if (report.words == 0 || report.words > job.capacity) clear(chunk);
  const auto update =
      job.operation == Operation::feedback ? update_state<Operation::feedback> : update_state<Operation::difference>;
  update(job, chunk, values, /*is_sound=*/report.first_nonfinite < 0, state);
  return report;
}

// Parses a chunk that is not empty. Without a margin it is first copied to `buffer`.
inline bool open_chunk(const DecodeJob& job, uint32_t* buffer, Chunk& chunk, Parts& parts) {
  if (job.has_margin) return parse(job.words, job.num_words, chunk, parts);
  std::memcpy(buffer, job.words, 4 * job.num_words);
  std::memset(buffer + job.num_words, 0, 4 * kMarginWords);
  return parse(buffer, job.num_words, chunk, parts);
}

bool check(const DecodeJob& job) {
  uint32_t buffer[kMaxChunkWords + kMarginWords];
  Chunk chunk;
  chunk.num_blocks = static_cast<uint32_t>(count_blocks(job.n));
  Parts parts;
  return job.num_words == 0 || open_chunk(job, buffer, chunk, parts);
}

void decode(const DecodeJob& job) {
  uint32_t buffer[kMaxChunkWords + kMarginWords];
  Chunk chunk;
  chunk.num_blocks = static_cast<uint32_t>(count_blocks(job.n));
  Parts parts;
  Prefetcher prefetcher(job.out, /*offset=*/0, static_cast<uint32_t>(job.n * dtype_nbytes(job.dtype)));
  if (job.num_words != 0 && open_chunk(job, buffer, chunk, parts)) {
    unpack(parts, chunk, prefetcher);
  } else {
    clear(chunk);
  }
  alignas(64) float floats[kChunk];
  const float weight = job.weight;
  float* __restrict out = job.dtype == Dtype::float32 ? static_cast<float*>(job.out) : floats;
  if (job.add) {
    open_elements(job.out, job.dtype, floats, job.n);
    for_each_value(chunk, job.n,
                   [&](uint32_t i, float decoded) { out[i] = accumulate<true>(out[i], weight, decoded); });
  } else {
    for_each_value(chunk, job.n, [&](uint32_t i, float decoded) { out[i] = accumulate<false>(0, weight, decoded); });
  }
  cpu::store_elements(out, job.out, job.dtype, /*offset=*/0, job.n);
}

constexpr Kernels kKernels = {encode, decode, check};

}  // namespace

const Kernels& DANCE_TARGET_FUNCTION(rice_kernels_)() { return kKernels; }

}  // namespace dance::rice
