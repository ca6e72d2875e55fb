// The regression of Theil (1950) and Sen (1968), in the weighted form of Sievers (1978): the slope is the weighted
// median of the slopes of all pairs, and the intercept that of the residuals. It copes with:
//
// - Stalls of the scheduler, which lengthen a few deliveries: medians ignore them.
// - Noise that grows with the size: a pair of sizes has the weight |x - y| / sqrt(max(x, y)). That lies between
//   |x - y|, which suits constant noise, and |x - y| / max(x, y), which suits proportional noise. A residual has the
//   weight 1 / seconds.
// - A token bucket, which sends the first bytes at line speed, so that small deliveries lie far below the line of
//   large ones: the intercept may be negative, and no prediction is faster than the fastest delivery.
// - Sizes that hardly differ: a delivery of 0 bytes with the known latency is added. With one size, or with two or
//   three deliveries, all other time is attributed to the rate.
// - Noise that hides the slope, which could then come out near 0 and promise any rate: its upper limit is taken.
#include "bandwidth/line.h"

#include <cmath>
#include <cstddef>
#include <functional>

namespace dance::bandwidth {
namespace {

constexpr double kEfficiency = 2.0;            // the variance of these medians, relative to that of least squares
constexpr double kBurstErrorRatio = 0.7;       // a negative intercept must reduce the errors by this factor
constexpr double kMaxLatencyShare = 0.5;       // of the fastest delivery, for the latency known so far
constexpr double kMedianToDeviation = 1.4826;  // the standard deviation of normal errors, over their median magnitude
constexpr double kPriorNoise = 0.15;           // the relative noise that is assumed before any delivery, ...
constexpr double kPriorCount = 4;              // ... with the weight of this many
constexpr double kNumFitted = 2;               // intercept and slope, each of which uses up one delivery
constexpr double kSlopeDeviations = 3;         // the upper limit of a slope lies this far above it
constexpr double kMaxSlopeFactor = 1.4;        // a slope is hidden if its upper limit exceeds it by this factor

struct Weighted {
  double value;
  double weight;
};

// Returns the least value at which the weights, summed in order of value, reach half of their total.
double weighted_median(std::vector<Weighted>& items) {
  double missing_weight = 0.0;
  for (const Weighted& item : items) missing_weight += 0.5 * item.weight;
  auto first = items.begin();
  auto last = items.end();
  while (last - first > 1) {  // keeps the half that contains the median
    const auto middle = first + (last - first) / 2;
    std::nth_element(first, middle, last, [](const Weighted& a, const Weighted& b) { return a.value < b.value; });
    double lower_weight = 0.0;
    for (auto item = first; item != middle; ++item) lower_weight += item->weight;
    if (lower_weight >= missing_weight) {
      last = middle;
    } else {
      missing_weight -= lower_weight;
      first = middle;
    }
  }
  return first->value;
}

// Returns the weighted median of the slopes between all deliveries of different sizes, in seconds per byte.
double fit_slope(const Deliveries& deliveries, double latency_s) {
  std::vector<Weighted> slopes;
  slopes.reserve(deliveries.size() * (deliveries.size() + 1) / 2);
  for (auto large = deliveries.begin(); large != deliveries.end(); ++large) {
    const double sqrt_size = std::sqrt(large->size());
    slopes.push_back({(large->seconds - latency_s) / large->size(), sqrt_size});  // with the delivery of 0 bytes
    for (const Delivery& small : deliveries) {
      if (small.num_bytes >= large->num_bytes) continue;
      const double size_gap = large->size() - small.size();
      slopes.push_back({(large->seconds - small.seconds) / size_gap, size_gap / sqrt_size});
    }
  }
  return weighted_median(slopes);
}

// Returns the weighted median of the seconds that the slope leaves unexplained.
double fit_intercept(const Deliveries& deliveries, double slope_s, double latency_s) {
  std::vector<Weighted> residuals;
  residuals.reserve(deliveries.size() + 1);
  double max_weight = 0.0;
  for (const Delivery& delivery : deliveries) {
    const double weight = 1.0 / delivery.seconds;
    residuals.push_back({delivery.seconds - slope_s * delivery.size(), weight});
    max_weight = std::max(max_weight, weight);
  }
  residuals.push_back({latency_s, max_weight});  // the known latency counts like the fastest delivery
  return weighted_median(residuals);
}

double log_error(const Delivery& delivery, const Line& line) {
  return std::abs(std::log(delivery.seconds / line.predict_s(delivery.size())));
}

// Sums the errors, each up to 1, with the sizes as weights.
double sum_errors(const Deliveries& deliveries, const Line& line) {
  double sum = 0.0;
  for (const Delivery& delivery : deliveries) sum += std::min(log_error(delivery, line), 1.0) * delivery.size();
  return sum;
}

// Returns the standard deviation of the slope, from the scatter of the seconds and the spread of the sizes.
double estimate_slope_deviation(const Deliveries& deliveries, const Line& line) {
  const auto count = static_cast<double>(deliveries.size());
  double mean_size = 0.0;
  for (const Delivery& delivery : deliveries) mean_size += delivery.size() / count;
  double spread = 0.0;
  std::vector<double> errors_s;
  errors_s.reserve(deliveries.size());
  for (const Delivery& delivery : deliveries) {
    spread += (delivery.size() - mean_size) * (delivery.size() - mean_size);
    errors_s.push_back(std::abs(delivery.seconds - line.predict_s(delivery.size())));
  }
  // The line passes through two deliveries, whose errors say nothing about the noise.
  std::sort(errors_s.begin(), errors_s.end(), std::greater<>());
  errors_s.resize(static_cast<std::size_t>(std::max(count - kNumFitted, 1.0)));
  return kMedianToDeviation * median(errors_s) * std::sqrt(kEfficiency / spread);
}

// Returns the line that attributes all time to the rate, but for `latency_s`.
Line fit_rate(const Deliveries& deliveries, double latency_s, double least_s) {
  std::vector<double> slopes_s;
  slopes_s.reserve(deliveries.size());
  for (const Delivery& delivery : deliveries) slopes_s.push_back((delivery.seconds - latency_s) / delivery.size());
  return {latency_s, median(slopes_s), least_s};
}

// Returns `line`, which has a latency, or one with a lower rate if noise hides its slope.
Line limit_rate(const Deliveries& deliveries, const Line& line, double latency_s) {
  const double upper_slope_s = line.slope_s + kSlopeDeviations * estimate_slope_deviation(deliveries, line);
  if (upper_slope_s <= kMaxSlopeFactor * line.slope_s) return line;
  // The link has reached the rate of its fastest delivery, so the slope is no larger than that.
  const double slope_s = std::min(upper_slope_s / kMaxSlopeFactor, line.least_s);
  if (slope_s <= line.slope_s) return line;
  return {std::max(0.0, fit_intercept(deliveries, slope_s, latency_s)), slope_s, line.least_s};
}

}  // namespace

double median(std::vector<double> values) {
  const auto middle = values.begin() + static_cast<std::ptrdiff_t>(values.size() / 2);
  std::nth_element(values.begin(), middle, values.end());
  if (values.size() % 2 == 1) return *middle;
  return 0.5 * (*std::max_element(values.begin(), middle) + *middle);
}

Line Line::slow_down(double factor) const {
  const bool has_burst = intercept_s < 0.0;  // its bytes take longer at a lower rate; a latency does not
  // The bound on speed only loosens: a higher rate may beat the fastest delivery so far.
  return {has_burst ? intercept_s * factor : intercept_s, slope_s * factor, least_s * std::min(factor, 1.0)};
}

Line fit_line(const Deliveries& deliveries, double latency_s) {
  double least_s = HUGE_VAL;
  bool has_one_size = true;
  for (const Delivery& delivery : deliveries) {
    least_s = std::min(least_s, delivery.seconds / delivery.size());
    latency_s = std::min(latency_s, kMaxLatencyShare * delivery.seconds);
    has_one_size = has_one_size && delivery.num_bytes == deliveries.front().num_bytes;
  }
  if (has_one_size) return fit_rate(deliveries, latency_s, least_s);

  const double slope_s = fit_slope(deliveries, latency_s);
  if (slope_s <= 0.0) return fit_rate(deliveries, 0.0, least_s);
  const Line line{fit_intercept(deliveries, slope_s, latency_s), slope_s, least_s};
  if (line.intercept_s >= 0.0) return limit_rate(deliveries, line, latency_s);

  // A negative intercept suggests a token bucket. It is kept only if it fits clearly better than a plain rate.
  const Line without_burst = fit_rate(deliveries, 0.0, least_s);
  const bool has_burst = sum_errors(deliveries, line) < kBurstErrorRatio * sum_errors(deliveries, without_burst);
  return has_burst ? line : without_burst;
}

Uncertainty estimate_uncertainty(const Deliveries& deliveries, const Line& line) {
  const auto count = static_cast<double>(deliveries.size());
  // The noise is relative, so each delivery has the weight 1 / (predicted seconds)^2.
  std::vector<double> errors;
  std::vector<Weighted> sizes;
  errors.reserve(deliveries.size());
  sizes.reserve(deliveries.size() + 1);
  double max_weight = 0.0;
  for (const Delivery& delivery : deliveries) {
    const double predicted_s = line.predict_s(delivery.size());
    errors.push_back(log_error(delivery, line));
    sizes.push_back({delivery.size(), 1.0 / (predicted_s * predicted_s)});
    max_weight = std::max(max_weight, sizes.back().weight);
  }
  sizes.push_back({0.0, std::sqrt(count) * max_weight});  // the delivery of 0 bytes gains weight with the others

  // The weighted mean of the sizes, and their weighted sum of squares around it.
  double total_weight = 0.0;
  double center = 0.0;
  for (const auto& [size, weight] : sizes) {
    total_weight += weight;
    center += weight * size;
  }
  center /= total_weight;
  double spread = 0.0;
  for (const auto& [size, weight] : sizes) spread += weight * (size - center) * (size - center);

  // The variance of one delivery pools the observed noise with the prior.
  const double noise = kMedianToDeviation * median(errors);
  const double squares = count * noise * noise + kPriorCount * kPriorNoise * kPriorNoise;
  const double variance = squares / (count + kPriorCount - kNumFitted);
  const double fit_variance = kEfficiency * variance;
  return {std::sqrt(variance), std::sqrt(fit_variance / spread), std::sqrt(fit_variance / total_weight), center};
}

}  // namespace dance::bandwidth
