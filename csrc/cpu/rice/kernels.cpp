// Encodes, checks and decodes one chunk of `rice`; compiled once for each CPU target.
//
// Oracle: tests/reference/rice.py. Test: tests/codecs/test_bits.py.
#include "cpu/rice/kernels.h"

#include "cpu/rice/pack.h"
#include "cpu/target.h"

namespace dance::rice {
namespace {

// ---- From values to codes

// Returns the moments of whole blocks of values, which have been multiplied by `factor`. load_vector(i) returns those
// from i on.
template <class Load>
DANCE_OUTLINE Moments sum_moments(Load load_vector, uint32_t num_blocks, float factor) {
  constexpr uint32_t kVectors = kLanes / kFloatsPerVector;
  F32s sums[kVectors] = {};
  F32s squares[kVectors] = {};
  for (uint64_t i = 0; i < kBlock * num_blocks; i += kLanes) {
    for (uint32_t v = 0; v < kVectors; ++v) {
      const F32s vector = load_vector(i + kFloatsPerVector * v);
      sums[v] += vector;
      squares[v] += vector * vector;
    }
  }
  const auto fold = [](F32s(&vectors)[kVectors]) {
    for (uint32_t half = kVectors / 2; half > 0; half /= 2) {
      for (uint32_t v = 0; v < half; ++v) vectors[v] += vectors[v + half];
    }
    F32s lanes = vectors[0];
    for (uint32_t half = kFloatsPerVector / 2; half > 0; half /= 2) {
      for (uint32_t lane = 0; lane < half; ++lane) lanes[lane] += lanes[lane + half];
    }
    return lanes[0];
  };
  return {fold(sums), fold(squares), factor};
}

inline Moments sum_array(const float* values, uint32_t num_blocks, float factor) {
  return sum_moments([=](uint64_t i) { return load<F32s>(values + i); }, num_blocks, factor);
}

inline uint32_t find_largest(const float* values, uint32_t n) {
  uint32_t largest = 0;
  for (uint32_t i = 0; i < n; ++i) largest = magnitude(values[i]) > largest ? magnitude(values[i]) : largest;
  return largest;
}

// Sets the codes of whole blocks, and returns the sum of their squared errors. `noise` has 32 numbers for each block.
template <bool stochastic, bool sums_errors>
uint32_t round_blocks(const float* values, const uint16_t* noise, Grid grid, Chunk& chunk, Ahead ahead) {
  Rounder<stochastic, sums_errors> rounder(grid);
  for (uint64_t b = 0, num_blocks = chunk.num_blocks; b < num_blocks; ++b) {
    store_codes(chunk.codes[b], rounder.round(values + kBlock * b, stochastic ? noise + kBlock / 2 * b : nullptr));
    ahead.request(/*quarter=*/0, b);
  }
  return rounder.squared_errors();
}

// Chooses the step of a chunk that is finite and not zero, and sets its codes.
inline void round_chunk(const EncodeJob& job, const float* values, Moments moments, Chunk& chunk, Ahead ahead) {
  alignas(64) uint16_t noise_buffer[cpu::kNoiseSize];
  const uint16_t* noise = nullptr;
  if (job.stochastic) {
    noise = cpu::fill_noise(job.seed, job.index * (kChunk / 2), noise_buffer, chunk.num_blocks * (kBlock / 2));
  }
  constexpr decltype(&round_blocks<false, false>) kLoops[2][2] = {
      {round_blocks<false, false>, round_blocks<false, true>}, {round_blocks<true, false>, round_blocks<true, true>}};
  const auto round = kLoops[job.stochastic ? 1 : 0][job.error != 0 ? 1 : 0];
  for (float relative_step = job.relative_step;; relative_step *= kRefinement) {
    const Grid grid = make_grid(moments, job.n, relative_step);
    const uint32_t squared_errors = round(values, noise, grid, chunk, ahead);
    chunk.step = grid.step;
    chunk.centre = grid.centre;
    if (job.error == 0 || is_fine_enough(grid, relative_step, squared_errors, job.n, job.error)) break;
  }
  for (uint32_t i = job.n; i % kBlock != 0; ++i) clear_code(chunk.codes[i / kBlock], i % kBlock);
}

// Sets the step and the codes of a chunk. Returns false if it is to be sent as zeros, and reports a non-finite value.
inline bool make_codes(const EncodeJob& job, const float* values, Moments moments, Chunk& chunk, EncodeReport& report,
                       Ahead ahead) {
  if (is_moderate(moments.squares)) {
    round_chunk(job, values, moments, chunk, ahead);
    return true;
  }
  const uint32_t largest = find_largest(values, job.n);
  for (uint32_t i = 0; largest >= kInfinityBits && report.first_nonfinite < 0 && i < job.n; ++i) {
    if (!is_finite(values[i])) report.first_nonfinite = static_cast<int32_t>(i);
  }
  if (largest == 0 || largest >= kInfinityBits) return false;
  alignas(64) float scaled[kChunk];
  const float factor = l2_factor(largest);
  for (uint32_t i = 0; i < kBlock * chunk.num_blocks; ++i) scaled[i] = values[i] * factor;
  round_chunk(job, scaled, sum_array(scaled, chunk.num_blocks, factor), chunk, ahead);
  return true;
}

// ---- From codes to values

// Sets target[i] = update(i, decoded) for the first n elements of a chunk. `update` may read target[i], but no other.
template <class Update>
DANCE_OUTLINE void decode_values(const Chunk& chunk, uint32_t n, float* target, Update update, Ahead ahead) {
  const float step = chunk.step;
  const int32_t centre = chunk.centre;
  uint64_t b = 0;
  for (const uint64_t num_fast = is_moderate_step(step) ? n / kBlock : 0; b < num_fast; ++b) {
    alignas(64) float decoded[kBlock];
    decode_block(chunk.codes[b], centre, step, decoded);
#if !defined(__clang__)
#pragma GCC ivdep
#endif
    for (uint64_t i = 0; i < kBlock; ++i) target[kBlock * b + i] = update(kBlock * b + i, decoded[i]);
    ahead.request(/*quarter=*/0, b);
  }
  for (uint64_t i = kBlock * b; i < n; ++i) {
    target[i] = update(i, saturate(to_value(code_at(chunk.codes[i / kBlock], i % kBlock), centre, step)));
  }
}

// Does decode_values to add weighted values to `target`, with saturation where a sum could overflow.
inline void add_values(const Chunk& chunk, uint32_t n, float* target, float weight, Ahead ahead) {
  // Up to this step, any multiple is below half of the last digit of kLargest.
  constexpr float kHarmlessStep = 0x1p86f;
  if (chunk.step * bits_float(magnitude(weight)) <= kHarmlessStep) {
    const auto add = [=](uint64_t i, float decoded) { return target[i] + weight * decoded; };
    return decode_values(chunk, n, target, add, ahead);
  }
  const auto add = [=](uint64_t i, float decoded) { return accumulate<true>(target[i], weight, decoded); };
  decode_values(chunk, n, target, add, ahead);
}

// Makes a chunk decode to zeros.
inline void clear(Chunk& chunk) {
  std::memset(chunk.codes, 0, sizeof(Codes) * chunk.num_blocks);
  chunk.step = 1;
  chunk.centre = 0;
}

// Returns the n elements of an array that is to be changed as float32: in place, or converted into `buffer`.
inline float* open_elements(void* array, Dtype dtype, float* buffer, uint32_t n) {
  return const_cast<float*>(cpu::load_elements(array, dtype, /*offset=*/0, buffer, n));
}

inline uintptr_t address_ahead(const void* array, Dtype dtype, uint32_t num_chunks) {
  return reinterpret_cast<uintptr_t>(array) + num_chunks * (kChunk * dtype_nbytes(dtype));
}

// ---- The operations

// The values to encode, with zeros up to a whole block.
struct Input {
  const float* values;
  Moments moments;
};

// The values lie in `buffer` unless they are x itself.
template <Operation op>
Input load_input(const EncodeJob& job, const float* state, float* buffer) {
  const uint32_t n = job.n;
  const auto num_blocks = static_cast<uint32_t>(count_blocks(n));
  const float* x = cpu::load_elements(job.x, job.dtype, /*offset=*/0, buffer, n);
  if (n % kBlock != 0) {
    for (uint32_t i = 0; i < n; ++i) buffer[i] = combine<op>(x[i], op == Operation::encode ? 0.0f : state[i]);
    for (uint32_t i = n; i % kBlock != 0; ++i) buffer[i] = 0;
    return {buffer, sum_array(buffer, num_blocks, /*factor=*/1.0f)};
  }
  if constexpr (op == Operation::encode) {
    return {x, sum_array(x, num_blocks, /*factor=*/1.0f)};
  } else {
    const auto load_vector = [=](uint64_t i) {
      const F32s vector = combine<op>(load<F32s>(x + i), load<F32s>(state + i));
      store(buffer + i, vector);
      return vector;
    };
    return {buffer, sum_moments(load_vector, num_blocks, /*factor=*/1.0f)};
  }
}

template <Operation op>
void update_state(const Chunk& chunk, const float* values, bool is_sound, float* state, uint32_t n, Ahead ahead) {
  if (!is_sound) {
    for (uint32_t i = 0; i < n; ++i) state[i] = unsent_state<op>(state[i]);
  } else if (op == Operation::difference) {
    add_values(chunk, n, state, /*weight=*/1.0f, ahead);  // a reference follows its receivers
  } else {
    const auto update = [=](uint64_t i, float decoded) { return next_state<op>(state[i], values[i], decoded); };
    decode_values(chunk, n, state, update, ahead);
  }
}

// Writes a chunk whose kinds are chosen if it fits, and returns its words.
inline uint32_t write_chunk(const EncodeJob& job, const Chunk& chunk, Ahead ahead) {
  if (job.capacity >= kRoomyWords) return pack(chunk, job.out, ahead);
  alignas(64) uint32_t buffer[kRoomyWords];
  const uint32_t words = pack(chunk, buffer, ahead);
  if (words <= job.capacity) std::memcpy(job.out, buffer, 4 * words);
  return words;
}

template <Operation op>
EncodeReport encode_as(const EncodeJob& job) {
  alignas(64) float value_buffer[kChunk];
  alignas(64) float state_buffer[kChunk];
  constexpr bool kHasState = op != Operation::encode;
  float* state = kHasState ? open_elements(job.state, job.state_dtype, state_buffer, job.n) : nullptr;
  const auto [values, moments] = load_input<op>(job, state, value_buffer);
  const uintptr_t next_x = address_ahead(job.x, job.dtype, job.stride);
  const uintptr_t next_words = job.out == nullptr ? next_x : reinterpret_cast<uintptr_t>(job.out);
  const Ahead ahead{next_x, kHasState ? address_ahead(job.state, job.state_dtype, job.stride) : next_words};

  Chunk chunk;
  chunk.num_blocks = static_cast<uint32_t>(count_blocks(job.n));
  EncodeReport report{/*words=*/0, /*slope=*/0, /*first_nonfinite=*/-1};
  if (make_codes(job, values, moments, chunk, report, ahead)) {
    report.slope = choose_kinds(chunk, job.stochastic, ahead);
    report.words = job.out == nullptr ? measure(chunk, ahead) : write_chunk(job, chunk, ahead);
  }
  if constexpr (kHasState) {
    if (job.out == nullptr) return report;
    if (report.words == 0 || report.words > job.capacity) clear(chunk);
    update_state<op>(chunk, values, /*is_sound=*/report.first_nonfinite < 0, state, job.n, ahead);
    cpu::store_elements(state, job.state, job.state_dtype, /*offset=*/0, job.n);
  }
  return report;
}

EncodeReport encode(const EncodeJob& job) {
  if (job.operation == Operation::encode) return encode_as<Operation::encode>(job);
  return job.operation == Operation::feedback ? encode_as<Operation::feedback>(job)
                                              : encode_as<Operation::difference>(job);
}

// Parses a chunk, and returns whether it has words and is valid. Without a margin it is first copied to `buffer`.
inline bool open_chunk(const DecodeJob& job, uint32_t* buffer, Chunk& chunk, Parts& parts) {
  chunk.num_blocks = static_cast<uint32_t>(count_blocks(job.n));
  if (job.num_words == 0) return false;
  if (job.has_margin) return parse(job.words, job.num_words, chunk, parts);
  std::memcpy(buffer, job.words, 4 * job.num_words);
  std::memset(buffer + job.num_words, 0, 4 * kMarginWords);
  return parse(buffer, job.num_words, chunk, parts);
}

bool check(const DecodeJob& job) {
  uint32_t buffer[kMaxChunkWords + kMarginWords];
  Chunk chunk;
  Parts parts;
  return open_chunk(job, buffer, chunk, parts) || job.num_words == 0;
}

void decode(const DecodeJob& job) {
  const Ahead ahead{address_ahead(job.out, job.dtype, /*num_chunks=*/1),
                    reinterpret_cast<uintptr_t>(job.words + job.num_words)};
  uint32_t words[kMaxChunkWords + kMarginWords];
  Chunk chunk;
  Parts parts;
  if (open_chunk(job, words, chunk, parts)) {
    unpack(parts, chunk, ahead);
  } else {
    clear(chunk);
  }
  alignas(64) float buffer[kChunk];
  float* out = job.dtype == Dtype::float32 ? static_cast<float*>(job.out) : buffer;
  const float weight = job.weight;
  if (job.add) {
    open_elements(job.out, job.dtype, buffer, job.n);
    add_values(chunk, job.n, out, weight, ahead);
  } else {
    const auto scale = [=](uint64_t, float decoded) { return accumulate<false>(/*out=*/0, weight, decoded); };
    decode_values(chunk, job.n, out, scale, ahead);
  }
  cpu::store_elements(out, job.out, job.dtype, /*offset=*/0, job.n);
}

constexpr Kernels kKernels = {encode, decode, check};

}  // namespace

const Kernels& DANCE_TARGET_FUNCTION(rice_kernels_)() { return kKernels; }

}  // namespace dance::rice
