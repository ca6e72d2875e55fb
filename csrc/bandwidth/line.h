// Robust linear regression of delivery times: seconds = intercept + bytes x slope.
#pragma once

#include <algorithm>
#include <cstdint>
#include <vector>

namespace dance::bandwidth {

// One received message. Both numbers are above 0.
struct Delivery {
  uint64_t num_bytes;
  double seconds;

  double size() const { return static_cast<double>(num_bytes); }
};

using Deliveries = std::vector<Delivery>;

// The seconds of a delivery by its bytes.
struct Line {
  double intercept_s;  // the latency; below 0, minus the time that the burst of a token bucket saves
  double slope_s;      // per byte
  double least_s;      // per byte, of the fastest delivery

  double predict_s(double num_bytes) const { return std::max(intercept_s + num_bytes * slope_s, num_bytes * least_s); }

  // Returns the line of a rate that is lower by `factor`, with the same latency and burst.
  Line slow_down(double factor) const;
};

// Standard deviations of a fitted line.
struct Uncertainty {
  double delivery;  // of one delivery, relative to its predicted seconds
  double slope_s;
  double center_s;  // of the line's seconds at center_bytes, where it is most certain
  double center_bytes;
};

// Fits at least one delivery. `latency_s` is the latency that is known so far.
Line fit_line(const Deliveries& deliveries, double latency_s);

// Applies the formulas of least squares, with a robust estimate of the noise.
Uncertainty estimate_uncertainty(const Deliveries& deliveries, const Line& line);

double median(std::vector<double> values);

}  // namespace dance::bandwidth
