// A meter passes each delivery through three stages: it holds back those that a late reader could explain, looks for
// a change of the link, and fits a line through the deliveries since that change.
#include "bandwidth/meter.h"

#include <algorithm>
#include <cmath>
#include <utility>

namespace dance::bandwidth {
namespace {

constexpr double kMinSeconds = 1e-9;  // a simulated link without a limit takes no time, but needs a rate
constexpr double kGrainS = 1e-4;      // shorter differences come from the scheduler, not from the link

// On a busy machine a thread may see the start of a message this late, and then times it too short.
constexpr double kMaxLatenessS = 0.05;
constexpr double kDoubtfulSpeedup = 1.75;
constexpr std::size_t kMaxDoubtful = 5;  // one more in a row is a faster link
constexpr std::size_t kMinTrusted = 2;   // deliveries whose line can cast doubt on another

constexpr double kTypicalLatenessS = 0.01;  // a shorter transfer measures the scheduler as much as the link
constexpr double kBoundFactor = 1.3;        // a delivery that beats the rate by this factor shows that it is too low

// The reference line is refitted at this interval, and more often after a change, because sizes may be new.
constexpr uint64_t kRefitInterval = 8;
constexpr std::size_t kEarlyRefitCounts[] = {2, 3, 4, 6};
constexpr double kMaxBend = 0.1;  // a line whose shape differs by this log ratio may replace the reference

// Minus the log odds of a change and of an outlier, and the Student t of a level's noise, as in changes.cpp.
constexpr double kChangePenalty = 7.0;
constexpr double kOutlierPenalty = 5.0;
constexpr double kStudentExponent = 2.5;  // (n + 1) / 2, for n = 4 degrees of freedom
constexpr double kStudentSpread = 0.09;   // n s^2, for the scale s = 0.15

// Returns log(seconds / predicted), damped for times that say nothing about the link.
double log_ratio(double num_bytes, double seconds, const Line& line) {
  // The time of a delivery within the burst of a token bucket depends on the bucket, not on the rate.
  const double grain_s = kGrainS + std::max(-line.intercept_s, 0.0);
  return std::log((seconds + grain_s) / (line.predict_s(num_bytes) + grain_s));
}

std::vector<double> list_log_ratios(const Deliveries& deliveries, const Line& line) {
  std::vector<double> ratios;
  ratios.reserve(deliveries.size());
  for (const Delivery& delivery : deliveries) ratios.push_back(log_ratio(delivery.size(), delivery.seconds, line));
  return ratios;
}

// Returns how badly `values` fit one level: minus their log likelihood, up to a constant.
double measure_misfit(const std::vector<double>& values) {
  if (values.empty()) return 0.0;
  const double level = median(values);
  double misfit = 0.0;
  for (const double value : values) {
    const double penalty = kStudentExponent * std::log1p((value - level) * (value - level) / kStudentSpread);
    misfit += std::min(penalty, kOutlierPenalty);
  }
  return misfit;
}

bool is_smaller(const Delivery& a, const Delivery& b) { return a.num_bytes < b.num_bytes; }

// Returns the position of the first of the last `count` items.
template <typename Item>
auto find_tail(const std::vector<Item>& items, std::size_t count) {
  return items.end() - static_cast<std::ptrdiff_t>(std::min(count, items.size()));
}

}  // namespace

Meter::Meter(std::size_t window_size, MeterState state) : window_size_(window_size), state_(std::move(state)) {
  state_.window.erase(state_.window.begin(), find_tail(state_.window, window_size_));
}

void Meter::observe(Delivery delivery) {
  delivery.seconds = std::max(delivery.seconds, kMinSeconds);
  const bool has_doubt = is_doubtful(delivery);
  if (has_doubt && state_.doubtful.size() < kMaxDoubtful) {
    state_.doubtful.push_back(delivery);
    return;
  }
  // The held deliveries are released: all of them if this one is doubtful too, which shows a faster link.
  Deliveries released = std::exchange(state_.doubtful, {});
  if (!has_doubt && !released.empty()) {
    // The link has not changed. One delivery cannot declare a change, and may reveal a token bucket, so it stays.
    state_.num_observations += released.size() - 1;
    released = {released.back()};
  }
  for (const Delivery& held : released) accept(held);
  accept(delivery);
}

const Line& Meter::estimate_line() {
  if (!drifted_line_) {
    const Line& line = fit_window();
    const double log_slowdown = estimate_drift(list_log_ratios(state_.window, line));
    drifted_line_ = line.slow_down(std::exp(log_slowdown));
  }
  return *drifted_line_;
}

bool Meter::is_lower_bound() {
  const Line& line = estimate_line();
  // The rate is a lower bound if faster deliveries are being held back, if even the largest transfer is too short to
  // time, or if a delivery clearly beats the rate.
  const Delivery& largest = *std::max_element(state_.window.begin(), state_.window.end(), is_smaller);
  if (!state_.doubtful.empty() || largest.size() * line.slope_s < kTypicalLatenessS) return true;
  const auto beats_rate = [&](const Delivery& delivery) {
    const double burst_s = std::max(-line.intercept_s, 0.0);
    return kBoundFactor * (delivery.seconds + burst_s) < delivery.size() * line.slope_s;
  };
  return std::any_of(state_.window.begin(), state_.window.end(), beats_rate);
}

bool Meter::is_provisional() const {
  const auto is_short = [](const Delivery& delivery) { return delivery.seconds < kMaxLatenessS; };
  return state_.num_observations < kMinTrusted && std::all_of(state_.window.begin(), state_.window.end(), is_short);
}

// Returns whether a delivery is much faster than predicted, by no more time than a late reader could explain.
bool Meter::is_doubtful(const Delivery& delivery) {
  if (state_.window.size() < kMinTrusted) return false;
  const double predicted_s = estimate_line().predict_s(delivery.size());
  const bool is_much_faster = kDoubtfulSpeedup * (delivery.seconds + kGrainS) < predicted_s + kGrainS;
  return is_much_faster && predicted_s - delivery.seconds < kMaxLatenessS;
}

// Adds a delivery to the window, and drops those before it if the link has changed.
void Meter::accept(const Delivery& delivery) {
  Deliveries& window = state_.window;
  if (window.size() == window_size_) window.erase(window.begin());
  window.push_back(delivery);
  forget_fit();
  ++state_.num_observations;
  if (!state_.reference) state_.reference = fit_window();
  const Line reference = *state_.reference;

  // The detector returns the length of the present level, which grows unless the link has changed.
  const std::size_t previous_length = state_.detector.length;
  std::size_t length = state_.detector.observe(log_ratio(delivery.size(), delivery.seconds, reference));
  bool has_changed = length <= previous_length;
  const bool is_early_refit = std::count(std::begin(kEarlyRefitCounts), std::end(kEarlyRefitCounts), window.size()) > 0;
  if (has_changed || is_early_refit || state_.num_observations % kRefitInterval == 0) {
    // What looks like a change may be the fault of a poor reference line.
    const Line& line = fit_window();
    if (differs_in_shape(line, reference) && fits_better(line, reference, has_changed ? length : 0)) {
      length = replay(line);
      has_changed = length < window.size();
    }
  }
  if (has_changed) begin_level(length);
}

// Returns the line through the window, without the correction for drift.
const Line& Meter::fit_window() {
  if (!fitted_line_) fitted_line_ = fit_line(state_.window, state_.latency_s);
  return *fitted_line_;
}

// Returns whether the two lines differ in how the time grows with the size.
bool Meter::differs_in_shape(const Line& line, const Line& reference) const {
  const auto [smallest, largest] = std::minmax_element(state_.window.begin(), state_.window.end(), is_smaller);
  // If latency dominates even the largest delivery, the rate has more likely changed together with the sizes.
  if (2.0 * line.intercept_s > line.predict_s(largest->size())) return false;
  const double ratio_at_largest = log_ratio(largest->size(), line.predict_s(largest->size()), reference);
  const double ratio_at_smallest = log_ratio(smallest->size(), line.predict_s(smallest->size()), reference);
  return std::abs(ratio_at_largest - ratio_at_smallest) > kMaxBend;
}

// Returns whether `line` explains the window better than the reference and its change, if it has one.
// Deliveries of a new size look like a change until the line includes the latency.
bool Meter::fits_better(const Line& line, const Line& reference, std::size_t num_after_change) const {
  const std::vector<double> ratios = list_log_ratios(state_.window, reference);
  const auto change = find_tail(ratios, num_after_change);
  double reference_misfit = measure_misfit({ratios.begin(), change}) + measure_misfit({change, ratios.end()});
  if (num_after_change > 0) reference_misfit += kChangePenalty;
  return measure_misfit(list_log_ratios(state_.window, line)) < reference_misfit;
}

// Runs the detector over the window again, with a new reference. Returns the deliveries since the last change.
std::size_t Meter::replay(Line reference) {
  state_.reference = reference;
  state_.detector = {};
  for (const double ratio : list_log_ratios(state_.window, reference)) state_.detector.observe(ratio);
  return state_.detector.length;
}

// Drops all but the last `length` deliveries, and keeps the latency of the dropped ones.
void Meter::begin_level(std::size_t length) {
  Deliveries& window = state_.window;
  ++state_.num_changes;
  state_.changed_at = state_.num_observations - length;
  if (length >= window.size()) return;  // a slow change: the deliveries before it have left the window
  const auto change = find_tail(window, length);
  const Line old_line = fit_line({window.cbegin(), change}, state_.latency_s);
  state_.latency_s = std::max(old_line.intercept_s, 0.0);
  window.erase(window.begin(), change);
  forget_fit();
  replay(fit_window());
}

void Meter::forget_fit() {
  fitted_line_.reset();
  drifted_line_.reset();
}

}  // namespace dance::bandwidth
