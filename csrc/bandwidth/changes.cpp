// Change-point detection and exponential smoothing; changes.h describes them.
#include "bandwidth/changes.h"

#include <algorithm>
#include <cmath>
#include <functional>

namespace dance::bandwidth {
namespace {

constexpr double kPi = 3.141592653589793;
constexpr double kHazard = 1.0 / 250.0;  // changes per value, as in Oboe (Akhtar et al., SIGCOMM 2018)
constexpr double kOutlierShare = 0.05;   // stalls of the scheduler, and lost packets
// The density of an outlier and of a new level is uniform over ten units: in logarithms, a factor of 150 either way.
constexpr double kUniformDensity = 0.1;
// The prior of a level's noise is an inverse gamma distribution around a deviation of 0.15.
constexpr double kNoiseShape = 2.0;
constexpr double kNoiseScale = kNoiseShape * 0.15 * 0.15;
constexpr double kChangeProbability = 0.9;  // at which a change is declared
constexpr std::size_t kMaxRuns = 40;        // beyond this the less likely half is dropped

constexpr double kSmoothingGains[] = {0.2, 0.5};
constexpr std::size_t kMinDriftValues = 4;
constexpr double kMaxErrorRatio = 0.95;  // of smoothing to no smoothing, so that noise is not mistaken for drift
constexpr double kMaxError = 0.3;        // errors are clipped to this, which limits the effect of outliers

// Returns the density of the next value in a run: a Student t, since its mean and deviation are both unknown.
double predict_density(const Run& run, double value) {
  const double difference = value - run.mean;
  const double shape = kNoiseShape - 0.5 + 0.5 * run.weight;                           // half the degrees of freedom
  const double spread = (2.0 * kNoiseScale + run.squares) * (1.0 + 1.0 / run.weight);  // 2 shape (scale of the t)^2
  // Gamma(a + 1/2) / Gamma(a) is sqrt(a - 1/4 + 1/(32 a)), with an error below 2e-4 for a >= 2.
  const double peak = std::sqrt((shape - 0.25 + 0.03125 / shape) / (kPi * spread));
  return peak * std::exp(-(shape + 0.5) * std::log1p(difference * difference / spread));
}

// Adds `value` to a run by Welford's update, weighted by the probability that it is no outlier.
void extend_run(Run& run, double value) {
  const double inlier_density = (1.0 - kOutlierShare) * predict_density(run, value);
  const double likelihood = inlier_density + kOutlierShare * kUniformDensity;
  const double value_weight = inlier_density / likelihood;
  const double difference = value - run.mean;
  const double step = difference * value_weight / (run.weight + value_weight);
  run.length += 1.0;
  run.probability *= likelihood * (1.0 - kHazard);
  run.mean += step;
  run.squares += step * run.weight * difference;
  run.weight += value_weight;
}

void normalize(std::vector<Run>& runs) {
  double total = 0.0;
  for (const Run& run : runs) total += run.probability;
  for (Run& run : runs) run.probability /= total;
}

// Keeps the first run, which is the present level, and the likelier half of all runs.
void drop_unlikely_runs(std::vector<Run>& runs) {
  std::vector<double> probabilities;
  probabilities.reserve(runs.size());
  for (const Run& run : runs) probabilities.push_back(run.probability);
  const auto threshold = probabilities.begin() + (kMaxRuns / 2 - 1);
  std::nth_element(probabilities.begin(), threshold, probabilities.end(), std::greater<>());
  const auto is_unlikely = [&](const Run& run) { return run.probability < *threshold; };
  runs.erase(std::remove_if(runs.begin() + 1, runs.end(), is_unlikely), runs.end());
  normalize(runs);
}

struct Smoothing {
  double total_error = 0.0;  // of the predictions one step ahead
  double level = 0.0;
};

// Smooths exponentially from the level 0: each value moves the level by `gain` times its clipped error.
Smoothing smooth(const std::vector<double>& values, double gain) {
  Smoothing smoothing;
  for (const double value : values) {
    const double error = std::clamp(value - smoothing.level, -kMaxError, kMaxError);
    smoothing.total_error += std::abs(error);
    smoothing.level += gain * error;
  }
  return smoothing;
}

}  // namespace

std::size_t ChangeDetector::observe(double value) {
  for (Run& run : runs) extend_run(run, value);
  // A new run is the hypothesis that a level begins with this value.
  const double new_probability = runs.empty() ? 1.0 : kHazard * kUniformDensity;
  runs.push_back({/*length=*/1.0, new_probability, /*weight=*/1.0, /*mean=*/value, /*squares=*/0.0});
  normalize(runs);
  ++length;

  // The first run is the present level. Once it is improbable, the likeliest later run takes its place.
  if (runs.front().probability < 1.0 - kChangeProbability) {
    const auto is_less_likely = [](const Run& a, const Run& b) { return a.probability < b.probability; };
    const auto new_level = std::max_element(runs.begin() + 1, runs.end(), is_less_likely);
    length = static_cast<std::size_t>(new_level->length);
    runs.erase(runs.begin(), new_level);
    normalize(runs);
  } else if (runs.size() > kMaxRuns) {
    drop_unlikely_runs(runs);
  }
  return length;
}

double estimate_drift(const std::vector<double>& values) {
  if (values.size() < kMinDriftValues) return 0.0;
  Smoothing best{kMaxErrorRatio * smooth(values, /*gain=*/0.0).total_error, /*level=*/0.0};
  for (const double gain : kSmoothingGains) {
    const Smoothing smoothing = smooth(values, gain);
    if (smoothing.total_error < best.total_error) best = smoothing;
  }
  return best.level;
}

}  // namespace dance::bandwidth
