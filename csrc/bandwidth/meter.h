// The arithmetic of dance.bandwidth.LinkMeter: a line through a link's recent deliveries, which follows its changes.
#pragma once

#include <cstddef>
#include <cstdint>
#include <optional>

#include "bandwidth/changes.h"
#include "bandwidth/line.h"

namespace dance::bandwidth {

// All that a meter needs to continue exactly.
struct MeterState {
  Deliveries window;  // the latest deliveries since the link changed
  // Later ones, which were much faster than predicted. A reader that was late at their start would explain them too.
  Deliveries doubtful;
  std::optional<Line>
      reference;           // the detector watches log(seconds / predicted) for this line, which is rarely replaced
  double latency_s = 0.0;  // from before the last change
  ChangeDetector detector;
  uint64_t num_observations = 0;  // without the doubtful ones
  uint64_t num_changes = 0;
  uint64_t changed_at = 0;  // the index of the first observation since the last change
};

class Meter {
 public:
  explicit Meter(std::size_t window_size, MeterState state = {});

  const MeterState& state() const { return state_; }
  std::size_t window_size() const { return window_size_; }

  void observe(Delivery delivery);

  // These two need at least one delivery.
  // Returns the fitted line, corrected for the drift of the rate within the window.
  const Line& estimate_line();
  // Returns whether the link may be much faster than that line, because the deliveries cannot show its rate.
  bool is_lower_bound();

  // Returns whether the deliveries are too few and too short to rule out a late reader.
  bool is_provisional() const;

 private:
  bool is_doubtful(const Delivery& delivery);
  void accept(const Delivery& delivery);
  const Line& fit_window();
  bool differs_in_shape(const Line& line, const Line& reference) const;
  bool fits_better(const Line& line, const Line& reference, std::size_t num_after_change) const;
  std::size_t replay(Line reference);
  void begin_level(std::size_t length);
  void forget_fit();

  std::size_t window_size_;
  MeterState state_;
  std::optional<Line> fitted_line_;   // cached until the window changes
  std::optional<Line> drifted_line_;  // likewise
};

}  // namespace dance::bandwidth
