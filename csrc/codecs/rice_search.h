// Finds the one relative step at which all chunks of a payload fill a given size (spec/format.md).
//
// Steps are numbered by *levels*, 256 to an octave. A *trial* measures the chunks at one level. The first trials take
// a sample of the chunks, and so one or two trials of all are usually enough.
//
// Oracle: tests/reference/rice.py. Test: tests/codecs/test_bits.py.
#pragma once

#include "codecs/rice.h"

namespace dance::rice {

// The words of some chunks, and the sum of estimate_slope over their blocks.
struct Cost {
  uint64_t words, slope;
};

constexpr int32_t kLevelsPerOctave = 256;

// 2^(level / 256 - 9), by a parabola within each octave.
DANCE_HD float relative_step_of(int32_t level) {
  const auto octave = static_cast<uint32_t>(level / kLevelsPerOctave);
  const auto fraction = static_cast<uint32_t>(level % kLevelsPerOctave);
  return bits_float((118 + octave) << 23 | fraction * (21504 + 44 * fraction));
}

constexpr uint32_t kSampleStride = 13;
constexpr uint32_t kMaxSampleTrials = 3;
constexpr uint32_t kMaxFullTrials = 12;
// After this many trials of all chunks the slope is distrusted, and the search doubles its moves or bisects.
constexpr uint32_t kSteeredTrials = 4;

class Search {
 public:
  // `budget` is the words that all chunks may take.
  DANCE_HD Search(float bits, uint64_t num_chunks, uint64_t budget) : num_chunks_(num_chunks), budget_(budget) {
    const auto finer_levels = static_cast<int32_t>(bits * kLevelsPerOctave);
    // From 4 bits on, any values fit at a relative step of 2^(4.76 - bits), as in bound_chunk_words.
    coarsest_ = bits >= 4.0f ? 3523 - finer_levels : 20 * kLevelsPerOctave;
    level_ = 2884 - finer_levels;  // right for normal values
    fitting_ = coarsest_ + 1;
    stride_ = num_chunks >= 2 * kSampleStride ? kSampleStride : 1;
    // A payload is full enough if it lacks at most 1/24 bit per element, and 1/48 of its size.
    const uint64_t by_size = num_chunks * (kChunk / 32) / 24;
    tolerance_ = (by_size < budget / 48 ? by_size : budget / 48) + 1;
  }

  DANCE_HD bool is_done() const { return is_done_; }

  // The next trial measures chunks first(), first() + stride(), ... at this relative step.
  DANCE_HD float relative_step() const { return relative_step_of(level_); }
  DANCE_HD uint32_t stride() const { return stride_; }
  DANCE_HD uint32_t first() const { return stride_ / 2; }
  DANCE_HD uint64_t count_measured() const { return (num_chunks_ - first() + stride_ - 1) / stride_; }

  // Whether any trial has fitted. Once the search is done, the last trial is then the finest that has.
  DANCE_HD bool has_result() const { return fitting_ <= coarsest_; }

  // Of a new search: the most trials that it can take, the repetition of its result included.
  DANCE_HD uint32_t count_most_trials() const { return (stride_ > 1 ? kMaxSampleTrials : 0) + kMaxFullTrials + 1; }

  DANCE_HD void record(Cost cost) {
    ++num_trials_;
    const int32_t move = correct_move(estimate_move(cost));
    if (stride_ > 1) return record_sample(move);
    const bool fits = cost.words <= budget_;
    fitting_ = fits ? level_ : fitting_;
    too_fine_ = fits ? too_fine_ : level_;
    const bool is_full = fits && budget_ - cost.words <= tolerance_;
    if (!is_full && fitting_ - too_fine_ > 1 && num_trials_ < kMaxFullTrials) {
      level_ = choose_level(move);
    } else if (has_result() && level_ != fitting_) {
      level_ = fitting_;
    } else {
      is_done_ = true;
    }
  }

 private:
  static DANCE_HD int64_t clamp(int64_t value, int64_t low, int64_t high) {
    return value < low ? low : value > high ? high : value;
  }

  // Returns the change of level that would bring the cost to the middle of the tolerance, up to four octaves.
  DANCE_HD int32_t estimate_move(Cost cost) const {
    const uint64_t target = (budget_ - tolerance_ / 2) * count_measured() / num_chunks_;
    const int64_t excess = static_cast<int64_t>(cost.words) - static_cast<int64_t>(target);
    const int64_t move = excess * 32 * kLevelsPerOctave / static_cast<int64_t>(cost.slope + 1);
    return static_cast<int32_t>(clamp(move, -4 * kLevelsPerOctave, 4 * kLevelsPerOctave));
  }

  // Corrects an estimated move by the secant through the previous trial of the same chunks.
  DANCE_HD int32_t correct_move(int32_t move) {
    const int32_t moved = level_ - previous_level_;
    const int32_t gained = previous_move_ - move;
    if (num_trials_ > 1 && moved * gained > 0 && moved * moved >= 64) {
      gain_ = static_cast<int32_t>(clamp(64 * moved / gained, 16, 128));
    }
    previous_level_ = level_;
    previous_move_ = move;
    return move * gain_ / 64;
  }

  DANCE_HD void record_sample(int32_t move) {
    level_ = static_cast<int32_t>(clamp(level_ + move, 0, coarsest_));
    const bool is_far = move > kLevelsPerOctave / 8 || move < -kLevelsPerOctave / 8;
    if (is_far && num_trials_ < kMaxSampleTrials) return;
    stride_ = 1;
    num_trials_ = 0;
  }

  DANCE_HD int32_t choose_level(int32_t move) const {
    const bool is_steered = num_trials_ < kSteeredTrials;
    int32_t next = level_ + move;
    if (has_result() && too_fine_ >= 0) {
      if (!is_steered || next <= too_fine_ || next >= fitting_) next = (too_fine_ + fitting_) / 2;
    } else if (!is_steered) {
      // The level goes on in its direction, by at least 8, 16, 32, ..., and at last to where anything fits.
      const int32_t least = 8 << (num_trials_ - kSteeredTrials);
      next = level_ + (has_result() ? (move < -least ? move : -least) : (move > least ? move : least));
      if (!has_result() && num_trials_ == kMaxFullTrials - 1) next = coarsest_;
    }
    return static_cast<int32_t>(clamp(next, too_fine_ + 1, fitting_ - 1));
  }

  uint64_t num_chunks_, budget_, tolerance_;
  int32_t level_, coarsest_;
  int32_t too_fine_ = -1, fitting_;  // the result lies above the first, and is at most the second
  int32_t previous_level_ = 0, previous_move_ = 0;
  int32_t gain_ = 64;  // the factor of estimated moves, in units of 1/64
  uint32_t stride_, num_trials_ = 0;
  bool is_done_ = false;
};

}  // namespace dance::rice
