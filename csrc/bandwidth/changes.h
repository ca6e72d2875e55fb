// Changes in the level of a series: sudden ones (ChangeDetector) and slow ones (estimate_drift).
#pragma once

#include <cstddef>
#include <vector>

namespace dance::bandwidth {

// The hypothesis that the present level began `length` values ago, with the statistics of those values.
struct Run {
  double length;
  double probability;
  double weight;  // the number of values without outliers
  double mean;
  double squares;  // summed around the mean
};

// Finds how many of the latest values belong to the present level of a series.
//
// This is Bayesian online change-point detection (Adams and MacKay 2007, arXiv:0710.3742), with one addition: a value
// may be an outlier, which has no influence on any level. An outlier is twelve times as likely as a new level, so it
// takes two values to declare a change.
struct ChangeDetector {
  std::vector<Run> runs;   // longest first
  std::size_t length = 0;  // of the present level

  // Adds a value, and returns the new length. If that has not grown, the level changed that many values ago.
  // Values should be logarithms, or have a noise of about 0.15 and changes of at most ten.
  std::size_t observe(double value);
};

// Returns the present level of `values`, whose mean is about 0; 0 if they do not drift. It is the last level of the
// exponential smoothing that predicts them best, provided that it beats the constant 0.
double estimate_drift(const std::vector<double>& values);

}  // namespace dance::bandwidth
