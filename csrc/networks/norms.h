// The generator's styled normalization with its activation, on an image that stays in the cache.
// Few channels would not fill a vector, so the loops run along whole rows of pixels.
//
// Oracle: `_StyledNorm` in dance/gan/styled/generator.py. Test: tests/gan/fitting/test_core_layers.py.
#pragma once

#include <cstring>

#include "base/host_device.h"
#include "networks/kernels.h"

namespace dance::networks {
namespace {

// exp(-x) is a power of two times a polynomial, whose relative error is below 2e-7.
inline float sigmoid(float x) {
  constexpr float kLog2e = 1.44269504f, kLn2High = 0.693359375f, kLn2Low = -2.12194440e-4f;
  constexpr float kLimit = 80.0f, kRounder = 0x1.8p23f;
  const float exponent = x > kLimit ? -kLimit : x < -kLimit ? kLimit : -x;
  const float rounded = exponent * kLog2e + kRounder;  // its low bits are the power
  const float power = rounded - kRounder;
  const float rest = exponent - power * kLn2High - power * kLn2Low;
  const float tail = 1.0f / 24 + rest * (1.0f / 120 + rest * (1.0f / 720));
  const float series = 1 + rest * (1 + rest * (0.5f + rest * (1.0f / 6 + rest * tail)));
  return 1 / (1 + series * bits_float((float_bits(rounded) + 127) << 23));
}

// One image, and rows with a value for each of its columns and channels.
struct NormRows {
  const Norm& norm;
  uint64_t length, start;
  float *means, *scales, *gains, *offsets, *sums, *moments;

  NormRows(const Norm& norm, uint64_t image, float* scratch)
      : norm(norm),
        length(uint64_t{norm.side} * norm.width),
        start(image * norm.side * length),
        means(scratch),
        scales(means + length),
        gains(scales + length),
        offsets(gains + length),
        sums(offsets + length),
        moments(sums + length) {
    std::memset(scratch, 0, kNormRows * length * sizeof(float));
    std::memcpy(gains, norm.gain + image * norm.width, norm.width * sizeof(float));
    std::memcpy(offsets, norm.offset + image * norm.width, norm.width * sizeof(float));
    repeat_first_pixel(gains);
    repeat_first_pixel(offsets);
    visit([&](uint64_t i, uint64_t j) { means[j] += norm.maps[i]; });
    sum_into_first_pixel(means);
    average_groups(means);
    visit([&](uint64_t i, uint64_t j) { scales[j] += (norm.maps[i] - means[j]) * (norm.maps[i] - means[j]); });
    sum_into_first_pixel(scales);
    average_groups(scales);
    for (uint64_t j = 0; j < length; ++j) scales[j] = 1 / __builtin_sqrtf(scales[j] + norm.epsilon);
  }

  // Calls step(index in the maps, index in a row) for each value. No step may read what another writes in that row.
  template <class Step>
  void visit(Step&& step) const {
    const uint64_t count = length;
    for (uint64_t first = start; first < start + norm.side * count; first += count) {
#if defined(__clang__)
#pragma clang loop vectorize(assume_safety)
#else
#pragma GCC ivdep
#endif
      for (uint64_t j = 0; j < count; ++j) step(first + j, j);
    }
  }

  float standardize(uint64_t i, uint64_t j) const { return (norm.maps[i] - means[j]) * scales[j]; }

  void repeat_first_pixel(float* row) const {
    for (uint64_t j = norm.width; j < length; j += norm.width) std::memcpy(row + j, row, norm.width * sizeof(float));
  }

  void sum_into_first_pixel(float* row) const {
    for (uint64_t j = norm.width; j < length; j += norm.width) {
      for (uint32_t channel = 0; channel < norm.width; ++channel) row[channel] += row[j + channel];
    }
  }

  // Turns the sums of the channels into a row with the mean of each group.
  void average_groups(float* row) const {
    const uint32_t size = norm.width / norm.groups;
    for (float* group = row; group < row + norm.width; group += size) {
      float sum = 0;
      for (uint32_t i = 0; i < size; ++i) sum += group[i];
      for (uint32_t i = 0; i < size; ++i) group[i] = sum / static_cast<float>(size * norm.side * norm.side);
    }
    repeat_first_pixel(row);
  }
};

inline void normalize_image(const Norm& norm, uint64_t image, float* output, float* scratch) {
  const NormRows rows(norm, image, scratch);
  rows.visit([&](uint64_t i, uint64_t j) {
    const float styled = rows.standardize(i, j) * rows.gains[j] + rows.offsets[j];
    output[i] = styled * sigmoid(styled);
  });
}

inline void find_norm_grads(const Norm& norm, uint64_t image, const NormGrads& grads, float* scratch) {
  const NormRows rows(norm, image, scratch);
  rows.visit([&](uint64_t i, uint64_t j) {
    const float standardized = rows.standardize(i, j);
    const float styled = standardized * rows.gains[j] + rows.offsets[j];
    const float gate = sigmoid(styled);
    const float grad = grads.output[i] * gate * (1 + styled * (1 - gate));
    grads.maps[i] = grad * rows.gains[j];
    rows.sums[j] += grad;
    rows.moments[j] += grad * standardized;
  });
  const auto report = [&](float* row, float* by_channel) {
    rows.sum_into_first_pixel(row);
    std::memcpy(by_channel + image * norm.width, row, norm.width * sizeof(float));
    for (uint32_t channel = 0; channel < norm.width; ++channel) row[channel] *= rows.gains[channel];
    rows.average_groups(row);
  };
  report(rows.sums, grads.offset);
  report(rows.moments, grads.gain);
  rows.visit([&](uint64_t i, uint64_t j) {
    grads.maps[i] = rows.scales[j] * (grads.maps[i] - rows.sums[j] - rows.standardize(i, j) * rows.moments[j]);
  });
}

}  // namespace
}  // namespace dance::networks
