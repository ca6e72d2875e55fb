// All that decides how images are rounded, as the start of their bytes and as the constants of a pass.
#pragma once

#include <string>
#include <string_view>
#include <vector>

#include "base/error.h"
#include "images/layout.h"

namespace dance::images {

// The vectors have an element for each channel. Without `lows` and `highs`, decoded values may be any finite ones.
struct Rounding {
  std::vector<float> steps;
  std::vector<float> centers;
  std::vector<float> lows;
  std::vector<float> highs;
  uint32_t seed = 0;
  bool is_stochastic = false;
  bool is_tilted = false;  // whether the step grows with the frequency
};

// Returns whether all numbers are finite, and the steps positive and normal.
bool is_valid(const Rounding& rounding, uint32_t channels);

// Returns Job::constants for a valid rounding.
std::vector<float> make_constants(const Rounding& rounding);

std::string write_rounding(const Rounding& rounding);

// Removes a valid rounding from the front of untrusted bytes, or throws FrameError.
Rounding take_rounding(std::string_view& bytes, uint32_t channels);

template <class Number>
void append_numbers(const std::vector<Number>& numbers, std::string& bytes) {
  if (!numbers.empty()) bytes.append(reinterpret_cast<const char*>(numbers.data()), numbers.size() * sizeof(Number));
}

// Removes the first bytes and returns them, or throws FrameError.
std::string_view take_bytes(std::string_view& bytes, uint64_t count);

// `count` is positive.
template <class Number>
std::vector<Number> take_numbers(std::string_view& bytes, uint64_t count) {
  const std::string_view front = take_bytes(bytes, count * sizeof(Number));
  std::vector<Number> numbers(count);
  std::memcpy(numbers.data(), front.data(), front.size());
  return numbers;
}

}  // namespace dance::images
