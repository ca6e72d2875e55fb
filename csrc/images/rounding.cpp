// Checks, writes and reads a Rounding, and computes the constants of the transform.
#include "images/rounding.h"

#include <algorithm>
#include <cmath>

#include "cpu/float_mode.h"

namespace dance::images {
namespace {

enum Flag : uint8_t { kStochastic = 1, kTilted = 2, kBounded = 4, kAllFlags = 7 };

// Returns an element of the orthonormal DCT-II. Its zeros are exact, whatever the math library.
float compute_cosine(uint32_t size, uint32_t frequency, uint32_t position) {
  const uint32_t phase = frequency * (2 * position + 1);
  if (phase % (2 * size) == size) return 0.0f;
  return static_cast<float>(std::cos(M_PI * phase / (2 * size)) * std::sqrt((frequency == 0 ? 1.0 : 2.0) / size));
}

std::vector<float> make_tables(bool is_tilted) {
  std::vector<float> tables(kChannelsAt);
  for (uint32_t place = 0; place < kBlockNumel; ++place) {
    const uint32_t row = place / kSide;
    const uint32_t column = place % kSide;
    for (uint32_t size = std::max(row, column) + 1; size <= kSide; ++size) {
      tables[(size - 1) * kBlockNumel + place] = compute_cosine(size, row, column);
    }
    const double weight = is_tilted ? std::sqrt(1.0 + std::sqrt(row * row + column * column)) : 1.0;
    tables[kWeightsAt + place] = static_cast<float>(weight);
    tables[kInverseWeightsAt + place] = static_cast<float>(1.0 / weight);
  }
  return tables;
}

bool has_finite_values(const std::vector<float>& values, uint32_t count) {
  return values.size() == count && std::all_of(values.begin(), values.end(), [](float x) { return is_finite(x); });
}

}  // namespace

bool is_valid(const Rounding& rounding, uint32_t channels) {
  const uint32_t num_bounds = rounding.lows.empty() ? 0 : channels;
  return has_finite_values(rounding.steps, channels) && has_finite_values(rounding.centers, channels) &&
         has_finite_values(rounding.lows, num_bounds) && has_finite_values(rounding.highs, num_bounds) &&
         std::all_of(rounding.steps.begin(), rounding.steps.end(), [](float step) { return step >= kSmallestNormal; });
}

std::vector<float> make_constants(const Rounding& rounding) {
  const cpu::FloatMode mode;
  static const std::vector<float> flat_tables = make_tables(false);
  static const std::vector<float> tilted_tables = make_tables(true);
  std::vector<float> constants = rounding.is_tilted ? tilted_tables : flat_tables;
  for (std::size_t channel = 0; channel < rounding.steps.size(); ++channel) {
    const float step = rounding.steps[channel];
    const float low = rounding.lows.empty() ? -kLargest : rounding.lows[channel];
    const float high = rounding.lows.empty() ? kLargest : rounding.highs[channel];
    constants.insert(constants.end(), {step, 1.0f / step, rounding.centers[channel], low, high});
  }
  return constants;
}

std::string write_rounding(const Rounding& rounding) {
  const int flags =
      rounding.is_stochastic * kStochastic + rounding.is_tilted * kTilted + !rounding.lows.empty() * kBounded;
  std::string bytes(1, static_cast<char>(flags));
  append_numbers<uint32_t>({rounding.seed}, bytes);
  append_numbers(rounding.steps, bytes);
  append_numbers(rounding.centers, bytes);
  append_numbers(rounding.lows, bytes);
  append_numbers(rounding.highs, bytes);
  return bytes;
}

std::string_view take_bytes(std::string_view& bytes, uint64_t count) {
  if (bytes.size() < count) throw FrameError("the bytes of an image are cut off");
  const std::string_view front = bytes.substr(0, count);
  bytes.remove_prefix(count);
  return front;
}

Rounding take_rounding(std::string_view& bytes, uint32_t channels) {
  const uint8_t flags = take_numbers<uint8_t>(bytes, 1)[0];
  if (flags > kAllFlags) throw FrameError("an image has the unknown flags " + std::to_string(flags));
  Rounding rounding;
  rounding.is_stochastic = (flags & kStochastic) != 0;
  rounding.is_tilted = (flags & kTilted) != 0;
  rounding.seed = take_numbers<uint32_t>(bytes, 1)[0];
  rounding.steps = take_numbers<float>(bytes, channels);
  rounding.centers = take_numbers<float>(bytes, channels);
  if ((flags & kBounded) != 0) {
    rounding.lows = take_numbers<float>(bytes, channels);
    rounding.highs = take_numbers<float>(bytes, channels);
  }
  if (!is_valid(rounding, channels)) throw FrameError("an image has an invalid step or range");
  return rounding;
}

}  // namespace dance::images
