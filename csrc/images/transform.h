// The cosine transform and the rounding of one tile, written once for the CPU and the GPU.
//
// Eight *lanes* work on a tile, one for each column of its blocks. On the CPU they are a vector, and on a GPU they are
// threads. A class Lanes has the types Row and Words, a float and a uint32 for each lane, and moves rows in and out.
//
// Oracle: tests/support/image_oracle.py. Test: tests/gan/test_image_codec.py.
#pragma once

#include "images/layout.h"

#if defined(__CUDACC__)
#define DANCE_LANES __device__ __forceinline__
#define DANCE_UNROLL _Pragma("unroll")
#else
#define DANCE_LANES DANCE_HD
#define DANCE_UNROLL _Pragma("GCC unroll 8")
#endif

namespace dance::images {

// Adding 1.5 * 2^23 rounds to a whole number, which the low bits of the sum then hold.
constexpr float kRounder = 12582912.0f;
constexpr uint32_t kRounderBits = 0x4b400000u;

// kCosK is cos(K pi / 16) / 2.
constexpr float kCos1 = 0.490392640f;
constexpr float kCos2 = 0.461939766f;
constexpr float kCos3 = 0.415734806f;
constexpr float kCos4 = 0.353553391f;
constexpr float kCos5 = 0.277785117f;
constexpr float kCos6 = 0.191341716f;
constexpr float kCos7 = 0.097545161f;

// The odd half of the transform of 8 values. Its matrix is symmetric, so it serves both directions.
template <class Row>
DANCE_LANES void rotate_odd(const Row (&x)[4], Row (&y)[4]) {
  y[0] = (x[0] * kCos1 + x[1] * kCos3) + (x[2] * kCos5 + x[3] * kCos7);
  y[1] = (x[0] * kCos3 - x[1] * kCos7) - (x[2] * kCos1 + x[3] * kCos5);
  y[2] = (x[0] * kCos5 - x[1] * kCos1) + (x[2] * kCos7 + x[3] * kCos3);
  y[3] = (x[0] * kCos7 - x[1] * kCos5) + (x[2] * kCos3 - x[3] * kCos1);
}

template <class Row>
DANCE_LANES void transform_eight(Row (&rows)[kSide]) {
  const Row sums[4] = {rows[0] + rows[7], rows[1] + rows[6], rows[2] + rows[5], rows[3] + rows[4]};
  const Row differences[4] = {rows[0] - rows[7], rows[1] - rows[6], rows[2] - rows[5], rows[3] - rows[4]};
  rows[0] = ((sums[0] + sums[3]) + (sums[1] + sums[2])) * kCos4;
  rows[4] = ((sums[0] + sums[3]) - (sums[1] + sums[2])) * kCos4;
  rows[2] = (sums[0] - sums[3]) * kCos2 + (sums[1] - sums[2]) * kCos6;
  rows[6] = (sums[0] - sums[3]) * kCos6 - (sums[1] - sums[2]) * kCos2;
  Row odd[4];
  rotate_odd(differences, odd);
  DANCE_UNROLL
  for (uint32_t i = 0; i < 4; ++i) rows[2 * i + 1] = odd[i];
}

template <class Row>
DANCE_LANES void invert_eight(Row (&rows)[kSide]) {
  const Row outer_mean = (rows[0] + rows[4]) * kCos4;
  const Row inner_mean = (rows[0] - rows[4]) * kCos4;
  const Row outer_slope = rows[2] * kCos2 + rows[6] * kCos6;
  const Row inner_slope = rows[2] * kCos6 - rows[6] * kCos2;
  const Row even[4] = {outer_mean + outer_slope, inner_mean + inner_slope, inner_mean - inner_slope,
                       outer_mean - outer_slope};
  const Row odd_coefficients[4] = {rows[1], rows[3], rows[5], rows[7]};
  Row odd[4];
  rotate_odd(odd_coefficients, odd);
  DANCE_UNROLL
  for (uint32_t i = 0; i < 4; ++i) {
    rows[i] = even[i] + odd[i];
    rows[7 - i] = even[i] - odd[i];
  }
}

// The finalizer of MurmurHash3. Philox would take as long as the transform.
template <class Words>
DANCE_LANES Words scramble(Words words) {
  words = (words ^ words >> 16) * 0x85ebca6bu;
  words = (words ^ words >> 13) * 0xc2b2ae35u;
  return words ^ words >> 16;
}

template <class Lanes>
class TileCoder {
 public:
  using Row = typename Lanes::Row;
  using Words = typename Lanes::Words;
  using Block = Row[kSide];

  DANCE_LANES TileCoder(Lanes& lanes, const Job& job, uint32_t index)
      : lanes_(lanes), job_(job), index_(index), tile_(locate_tile(job.images, index)) {}

  // `codes` are those of this tile. In a block of them the horizontal frequency selects the row.
  template <Pass pass>
  DANCE_LANES void run(int16_t* codes) {
    if constexpr (pass != Pass::restore) load_planes();
    for (uint32_t plane = 0; plane < tile_.planes; ++plane) {
      Block block;
      if constexpr (pass == Pass::restore) {
        lanes_.load_codes(codes + uint64_t{plane} * kBlockNumel, block);
      } else {
        quantize_block(plane, block);
      }
      if constexpr (pass == Pass::round) {
        DANCE_UNROLL
        for (Row& row : block) row -= kRounder;
      }
      if constexpr (pass == Pass::quantize) {
        lanes_.store_codes(block, codes + uint64_t{plane} * kBlockNumel);
      } else {
        restore_block(plane, block);
      }
    }
    if constexpr (pass != Pass::quantize) store_planes();
  }

 private:
  // The lanes keep one tile of rows for each direction, because rounding needs both at once.
  template <bool is_inverse>
  DANCE_LANES Row& scratch(uint32_t plane, uint32_t row) {
    return lanes_.scratch((is_inverse ? kBlockNumel : 0) + plane * kSide + row);
  }

  DANCE_LANES float get_field(uint32_t plane, ChannelField field) const {
    return job_.constants[kChannelsAt + (tile_.channel + plane * tile_.channel_stride) * kNumChannelFields + field];
  }

  // Returns the factor from one input to one output of the transform of `size` values; 0 beyond that size.
  template <bool is_inverse>
  DANCE_LANES float get_cosine(uint32_t size, uint32_t output, uint32_t input) const {
    return job_.constants[(size - 1) * kBlockNumel + (is_inverse ? input * kSide + output : output * kSide + input)];
  }

  DANCE_LANES void load_planes() {
    for (uint32_t plane = 0; plane < tile_.planes; ++plane) {
      const float center = get_field(plane, kCenter);
      const float inverse_step = get_field(plane, kInverseStep);
      Block block;
      lanes_.load_pixels(job_.images, tile_, plane, /*padding=*/center, block);
      DANCE_UNROLL
      for (uint32_t row = 0; row < kSide; ++row) scratch<false>(plane, row) = (block[row] - center) * inverse_step;
    }
  }

  DANCE_LANES void store_planes() {
    for (uint32_t plane = 0; plane < tile_.planes; ++plane) {
      const float center = get_field(plane, kCenter);
      const float step = get_field(plane, kStep);
      Block block;
      mix_planes<true>(plane, block);
      DANCE_UNROLL
      for (Row& row : block) row = lanes_.clamp(row * step + center, get_field(plane, kLow), get_field(plane, kHigh));
      lanes_.store_pixels(block, job_.images, tile_, plane);
    }
  }

  // Computes one plane of the transform across the planes.
  template <bool is_inverse>
  DANCE_LANES void mix_planes(uint32_t output, Block& block) {
    const float first_cosine = get_cosine<is_inverse>(tile_.planes, output, 0);
    DANCE_UNROLL
    for (uint32_t row = 0; row < kSide; ++row) block[row] = scratch<is_inverse>(0, row) * first_cosine;
    for (uint32_t input = 1; input < tile_.planes; ++input) {
      const float cosine = get_cosine<is_inverse>(tile_.planes, output, input);
      DANCE_UNROLL
      for (uint32_t row = 0; row < kSide; ++row) block[row] += scratch<is_inverse>(input, row) * cosine;
    }
  }

  // Transforms the first `size` rows, in each lane.
  template <bool is_inverse>
  DANCE_LANES void mix_rows(uint32_t size, Block& block) const {
    if (size == kSide) return is_inverse ? invert_eight(block) : transform_eight(block);
    Block sums = {};
    DANCE_UNROLL
    for (uint32_t input = 0; input < kSide - 1; ++input) {
      DANCE_UNROLL
      for (uint32_t row = 0; row < kSide - 1; ++row)
        sums[row] += block[input] * get_cosine<is_inverse>(size, row, input);
    }
    DANCE_UNROLL
    for (uint32_t row = 0; row < kSide; ++row) block[row] = sums[row];
  }

  DANCE_LANES void apply_weights(uint32_t first_constant, Block& block) const {
    if (job_.constants[first_constant + 1] == 1.0f) return;  // then all are 1
    DANCE_UNROLL
    for (uint64_t row = 0; row < kSide; ++row) block[row] *= lanes_.load(job_.constants + first_constant + row * kSide);
  }

  // Adds (16 random bits - 32767.5) / 2^16 to each coefficient. The bits become the mantissa of a float from 1 to 2.
  DANCE_LANES void add_noise(uint32_t plane, Block& block) const {
    constexpr uint32_t kOneBits = 0x3f800000u;
    constexpr float kMean = 1.49999237060546875f;
    const uint32_t key = scramble(scramble(index_ * kSide + plane) ^ job_.seed);
    DANCE_UNROLL
    for (uint32_t row = 0; row < kSide; row += 2) {
      const Words words = scramble(lanes_.numbers() + (key + row * kSide));
      block[row] += lanes_.from_bits((words & 0xffffu) << 7 | kOneBits) - kMean;
      block[row + 1] += lanes_.from_bits(words >> 16 << 7 | kOneBits) - kMean;
    }
  }

  // The result is the codes plus kRounder.
  DANCE_LANES void quantize_block(uint32_t plane, Block& block) {
    mix_planes<false>(plane, block);
    mix_rows<false>(tile_.height, block);
    lanes_.transpose(block);
    mix_rows<false>(tile_.width, block);
    apply_weights(kInverseWeightsAt, block);
    if (job_.is_stochastic) add_noise(plane, block);
    DANCE_UNROLL
    for (Row& row : block) row += kRounder;
  }

  DANCE_LANES void restore_block(uint32_t plane, Block& block) {
    apply_weights(kWeightsAt, block);
    mix_rows<true>(tile_.width, block);
    lanes_.transpose(block);
    mix_rows<true>(tile_.height, block);
    DANCE_UNROLL
    for (uint32_t row = 0; row < kSide; ++row) scratch<true>(plane, row) = block[row];
  }

  Lanes& lanes_;
  const Job& job_;
  uint32_t index_;
  Tile tile_;
};

// Returns the code in a result of quantize_block. NaN and infinity saturate too.
DANCE_HD int16_t extract_code(float sum) {
  const auto code = static_cast<int32_t>(float_bits(sum) - kRounderBits);
  const int32_t at_least_min = code < INT16_MIN ? INT16_MIN : code;
  return static_cast<int16_t>(at_least_min > INT16_MAX ? INT16_MAX : at_least_min);
}

// NaN stays NaN.
DANCE_HD float clamp_value(float value, float low, float high) {
  const float at_least_low = low > value ? low : value;
  return high < at_least_low ? high : at_least_low;
}

}  // namespace dance::images
