// The rules of the codec `rice` that CPU and GPU share (spec/format.md): the step of a chunk, the code of a value, and
// where the parts of a payload lie. Sizes count words of 32 bits.
//
// A value becomes the nearest multiple of its chunk's step, or one of the two nearest at random. The *code* of that
// multiple has k low bits, which are sent as planes, and a *quotient*, which is sent in unary. Quotients wait in a
// *queue*: each *round* takes 32 of them, sends a bit for each, and puts those above zero back, one smaller. So a round
// is one comparison of a vector, or one ballot of a warp.
//
// Oracle: tests/reference/rice.py. Test: tests/codecs/test_bits.py.
#pragma once

#include "base/reduce.h"

namespace dance::rice {

constexpr uint8_t kId = 19;
constexpr const char* kName = "rice";
// The bits of the header's mode.
constexpr uint8_t kStochastic = 1;
constexpr uint8_t kSized = 2;  // the argument is `bits`, and not `error`

constexpr float kLeastError = 0.001f;
constexpr float kMostError = 4.0f;
constexpr float kLeastBits = 0.25f;
constexpr float kMostBits = 11.0f;
constexpr uint64_t kMaxNumel = 0xffffffffu;

constexpr uint32_t kChunk = 4096;  // elements with one step
constexpr uint32_t kBlock = 64;    // elements with one k
constexpr uint32_t kGroup = 4;     // elements with one bit in the mask of a sparse block
constexpr uint32_t kRound = 32;
constexpr uint32_t kBlocksPerChunk = kChunk / kBlock;
constexpr uint32_t kAllGroups = 0xffffu;

DANCE_HD uint64_t count_chunks(uint64_t numel) { return (numel + kChunk - 1) / kChunk; }
DANCE_HD uint64_t count_blocks(uint64_t numel) { return (numel + kBlock - 1) / kBlock; }
DANCE_HD uint32_t chunk_numel(uint64_t numel, uint64_t chunk) {
  const uint64_t remaining = numel - chunk * kChunk;
  return remaining < kChunk ? static_cast<uint32_t>(remaining) : kChunk;
}

// ---- The step of a chunk

// The striped sums (base/reduce.h) of a chunk's values and of their squares, after each was multiplied by `factor`.
struct Moments {
  float sum, squares;
  float factor;  // 1 if that gives moderate squares, else l2_factor of the largest magnitude
};

// Whether squares have neither overflowed nor vanished. It is false for NaN.
DANCE_HD bool is_moderate(float squares) { return squares >= 0x1p-64f && squares <= 0x1p64f; }

// No value exceeds 64 times the root mean square of its chunk. So with this relative step multiples have 16 bits.
constexpr float kFinestStep = 1.0f / 510;

// How the values of a chunk become multiples.
struct Grid {
  float step;
  float inverse;        // turns a value times the factor into a fixed-point multiple, with 16 bits of fraction
  float relative_step;  // the step in units of the root mean square
  int32_t centre;       // the multiple whose code is 0
};

constexpr uint32_t kHalfStep = 0x8000u;

// These three round a value. `offset` is 16 random bits, or kHalfStep for the nearest multiple.
DANCE_HD int32_t to_fixed_point(float value, float inverse) { return static_cast<int32_t>(value * inverse); }
DANCE_HD int32_t round_fixed_point(int32_t fixed, uint32_t offset) {
  return (fixed + static_cast<int32_t>(offset)) >> 16;
}
// The codes of centre, centre - 1, centre + 1, ... are 0, 1, 2, ..., modulo 2^16.
DANCE_HD uint16_t to_code(int32_t multiple, int32_t centre) {
  const auto distance = static_cast<int16_t>(multiple - centre);
  return static_cast<uint16_t>(2 * distance ^ distance >> 15);
}

DANCE_HD int16_t to_multiple(uint16_t code, int32_t centre) {
  return static_cast<int16_t>((code >> 1 ^ -(code & 1)) + centre);
}

// The caller saturates the result where may_overflow says so.
DANCE_HD float to_value(uint16_t code, int32_t centre, float step) {
  return static_cast<float>(to_multiple(code, centre)) * step;
}

// The second half of a block reuses the noise of the first with its bytes swapped, which halves the work of Philox.
DANCE_HD uint16_t swap_bytes(uint16_t noise) { return static_cast<uint16_t>(noise << 8 | noise >> 8); }

// Returns the grid of a chunk of n elements, of which some are not zero.
DANCE_HD Grid make_grid(Moments moments, uint32_t n, float relative_step) {
  const float mean = moments.sum / static_cast<float>(n);
  const float mean_square = moments.squares / static_cast<float>(n);
  const float rms = square_root(mean_square);
  relative_step = relative_step > kFinestStep ? relative_step : kFinestStep;
  float wanted = relative_step * rms;
  if (mean * mean >= (1.0f - 0x1p-16f) * mean_square) {
    // A constant becomes a multiple of its step, and so has neither noise nor codes.
    const float power_of_two = bits_float(float_bits(relative_step < 1.0f ? relative_step : 1.0f) & kInfinityBits);
    wanted = power_of_two * bits_float(magnitude(mean));
  }
  float step = wanted / moments.factor;
  if (step * moments.factor < wanted) step = bits_float(float_bits(step) + 1);  // a subnormal step is rounded up
  step = step < kLargest ? step : kLargest;
  const float scaled_step = step * moments.factor;
  const float inverse = 65536.0f / scaled_step;
  const bool is_off_centre = mean * mean >= 0.75f * mean_square;
  const int32_t centre = is_off_centre ? round_fixed_point(to_fixed_point(mean, inverse), kHalfStep) : 0;
  return {step, inverse, scaled_step / rms, centre};
}

// Whether some multiple of this step exceeds the largest float, so that decoded values must saturate.
DANCE_HD bool may_overflow(float step) { return step >= 0x1p112f; }

// ---- The bound on the error

// The relative step that is tried first. Evenly spread fractions then have 0.97 or 0.98 times the allowed error.
DANCE_HD float first_relative_step(float error, bool stochastic) { return error * (stochastic ? 2.41f : 3.36f); }
constexpr float kRefinement = 0.875f;

// The squared error of a value in units of 2^-20 squared steps, expected if it is stochastic. It uses the 10 highest
// bits of the fraction, and is therefore up to 1,024 units too small.
template <bool stochastic>
DANCE_HD int32_t squared_error(int32_t fixed) {
  if (!stochastic) {
    const auto distance = static_cast<int16_t>(static_cast<int16_t>(fixed) >> 6);
    return distance * distance;
  }
  const auto fraction = static_cast<int16_t>(static_cast<uint16_t>(fixed) >> 6);
  return fraction * static_cast<int16_t>(1024 - fraction);
}

// Whether the step that was made for `relative_step` is final. `squared_errors` is their sum over the n elements.
DANCE_HD bool is_fine_enough(Grid grid, float relative_step, uint32_t squared_errors, uint32_t n, float error) {
  const float ratio = grid.relative_step / error;
  // The limit leaves 2^-9 for the rounding of floats.
  const bool holds =
      static_cast<float>(squared_errors + 1024 * n) * (ratio * ratio) <= static_cast<float>(n) * (0x1p20f - 0x1p11f);
  return holds || relative_step <= kFinestStep || float_bits(grid.step) == 1;
}

// ---- Blocks

// The kind of a block has 4 bits. From kDense on it is kDense + k.
constexpr uint32_t kZeros = 0;   // all codes are 0
constexpr uint32_t kSparse = 1;  // k is 0, and a mask names the groups that have a code above 0
constexpr uint32_t kDense = 2;

// Chooses by the sum of a block's codes, and by how many of its groups are not zero. The quotients then add up to less
// than 128, however large an outlier is. k is at most 13, since a block has at most 8 times its chunk's magnitude.
DANCE_HD uint32_t choose_k(uint32_t sum) {
  const int32_t k = static_cast<int32_t>(float_bits(static_cast<float>(static_cast<int32_t>(sum + 24))) >> 23) - 133;
  return static_cast<uint32_t>(k > 0 ? k : 0);
}
DANCE_HD uint32_t choose_kind(uint32_t k, uint32_t num_groups) {
  const uint32_t num_sent = k > 0 ? kBlock / kGroup : num_groups;
  return k + (num_sent > 0 ? 1 : 0) + (num_sent >= 12 ? 1 : 0);
}
DANCE_HD uint32_t count_planes(uint32_t kind) { return kind > kDense ? kind - kDense : 0; }

// The bits of a block apart from the ones of its quotients: planes, mask, and a zero for each quotient.
DANCE_HD uint32_t count_fixed_bits(uint32_t kind, uint32_t num_groups) {
  return kBlock * count_planes(kind) + (kind == kSparse ? 16 : 0) + kGroup * num_groups;
}

// About how many bits a block gains if the step is halved. The search for a step (rice_search.h) steers by it.
DANCE_HD uint32_t estimate_slope(uint32_t sum, bool stochastic) {
  const uint32_t of_few = 6 * sum;
  const uint32_t of_many = (stochastic ? 12 : 27) + 5 * sum / 8;
  const uint32_t slope = of_few < of_many ? of_few : of_many;
  return slope < kBlock ? slope : kBlock;
}

// ---- Chunks and payloads

// A chunk has a word for its step, one for its centre, the kinds, the planes, the masks, and the unary bits.
constexpr uint32_t kKindsAt = 2;
DANCE_HD uint32_t planes_at(uint32_t num_blocks) { return kKindsAt + (num_blocks + 7) / 8; }

// A chunk has fewer unary bits than this, and no more words than that.
constexpr uint32_t kMaxUnaryBits = 3 * kChunk;
constexpr uint32_t kMaxChunkWords = kKindsAt + kBlocksPerChunk / 8 + (13 * kChunk + kMaxUnaryBits) / 32;

// The words of a chunk whose planes, masks and unary bits are `bits` in all. A chunk of zeros has none.
DANCE_HD uint32_t count_chunk_words(uint32_t num_blocks, uint32_t bits, int32_t centre) {
  return bits == 0 && centre == 0 ? 0 : planes_at(num_blocks) + (bits + 31) / 32;
}

// Whether a chunk of `words` words, which is not empty, can lie at word `begin` of the `total` words of all chunks.
DANCE_HD bool is_chunk_in_range(uint32_t begin, uint32_t end, uint64_t total, uint32_t num_blocks) {
  return begin < end && end <= total && end - begin >= planes_at(num_blocks) && end - begin <= kMaxChunkWords;
}

DANCE_HD bool is_valid_start(uint32_t step_bits, uint32_t centre_word) {
  return step_bits - 1 < kInfinityBits - 1 && centre_word <= 0xffffu;
}

// The most words that a chunk takes under `error`. No relative step is below 0.99 error, so the mean code is at most
// m = 2.03 / error + 2; and a value takes at most log2(m + 1/2) + 2 bits, which is concave in m.
DANCE_HD uint32_t bound_chunk_words(float error, uint32_t n) {
  // The bits of a float are its logarithm in units of 2^-23, less at most 0.09. This has units of 1/64.
  const uint32_t bits_per_block = (float_bits(2.03f / error + 2.5f) >> 17) - 127 * 64 + 7 + 2 * kBlock;
  const auto num_blocks = static_cast<uint32_t>(count_blocks(n));
  return count_chunk_words(num_blocks, num_blocks * bits_per_block, /*centre=*/0);
}

}  // namespace dance::rice
