// The passes over factors, for CPU and GPU. A team takes one tile: one thread of a CPU, or a thread block. Each thread
// takes every Team::kSize-th position, in all directions. Sums over positions form a fixed tree in `team.terms`, which
// has kMaxSide floats, so teams of any size get the same bits.
//
// Oracle: tests/support/lowrank_oracle.py. Test: tests/lowrank/test_lowrank_algorithm.py.
#pragma once

#include "lowrank/message.h"

namespace dance::lowrank {

constexpr float kMaxCode = 127.0f;       // of a mean factor; also the norm of a basis vector
constexpr float kMinPower = 1e-4f;       // bounds how far balancing amplifies a weak row or column
constexpr float kPowerRate = 0.04f;      // the weight of a step in the running powers
constexpr float kRidge = 0x1p-12f;       // shortens nearly dependent basis vectors, which rounding would spoil
constexpr float kRowLifetime = 16.0f;    // steps in which a row's residual is delivered after its last gradient
constexpr float kMaxNormFall = 0.5f;     // the norm of a few values is often small by chance
constexpr float kOutlierGrowth = 3.0f;   // a gradient is an outlier beyond this multiple of the usual size
constexpr float kUsualDecay = 0.98f;     // of the usual size, per step
constexpr float kCollapse = 256.0f;      // a tile starts anew when its gradient and residual have fallen so far
constexpr float kMaxReport = 0x1p100f;   // bounds a reported size, so that the sum over the ranks stays finite
constexpr float kNegligible = 0x1p-80f;  // the least norm; its reciprocal leaves room for products
constexpr uint32_t kNanBits = 0x7fc00000u;

DANCE_HD float larger(float a, float b) { return a > b ? a : b; }
DANCE_HD float smaller(float a, float b) { return a < b ? a : b; }
// For magnitudes below 2^22; ties go to even. The sum has no bits left for a fraction, so the addition rounds.
DANCE_HD float round_to_integer(float value) { return (value + 0x1.8p23f) - 0x1.8p23f; }

// The remembered norm of the side that this step sends.
DANCE_HD float last_norm_of(const Tile& tile, const History& history) {
  return tile.sends_rows() ? history.norms[1] : history.norms[0];
}

// The expected magnitude of a value in this step's factor. The other side stands in for one that was never sent.
DANCE_HD float unit_of(const Tile& tile, const History& history) {
  const float last_norm = last_norm_of(tile, history);
  const float norm = last_norm > 0.0f ? last_norm : larger(history.norms[0], history.norms[1]);
  return norm > 0.0f ? norm / square_root(static_cast<float>(tile.directions() * tile.factor_length())) : 1.0f;
}

// Returns -1 or 1: the top bit of a multiplicative hash becomes the sign of 1.0f.
DANCE_HD float random_sign(uint32_t seed, uint32_t counter) {
  uint32_t hash = (counter + seed) * 0x9e3779b1u;
  hash = (hash ^ hash >> 15) * 0x85ebca6bu;
  hash = (hash ^ hash >> 13) * 0xc2b2ae35u;
  return bits_float((hash & ~kMagnitudeMask) | float_bits(1.0f));
}

enum class Fold : uint8_t { sum, maximum };

// Returns the sum or maximum of the first `count` terms to all threads, and leaves the terms free for other use.
template <Fold kind, class Team>
DANCE_HD float fold(const Team& team, uint32_t count) {
  team.sync();
  // Each round combines the upper half of the terms into the lower half.
  while (count > 1) {
    const uint32_t half = (count + 1) / 2;
    float* __restrict lower = team.terms;
    const float* __restrict upper = team.terms + half;
    for (uint32_t i = team.first(); i < count - half; i += Team::kSize) {
      lower[i] = kind == Fold::sum ? lower[i] + upper[i] : larger(lower[i], upper[i]);
    }
    count = half;
    team.sync();
  }
  const float result = team.terms[0];
  team.sync();
  return result;
}

// Returns the largest magnitude in a factor to all threads. It overwrites `team.terms`.
template <class Team>
DANCE_HD float find_peak(const Team& team, const float* factor, uint32_t directions, uint32_t length) {
  float* peaks = team.terms;
  for (uint32_t i = team.first(); i < length; i += Team::kSize) peaks[i] = 0.0f;
  for (uint64_t k = 0; k < directions; ++k) {
    for (uint32_t i = team.first(); i < length; i += Team::kSize) {
      peaks[i] = larger(bits_float(magnitude(factor[k * length + i])), peaks[i]);
    }
  }
  return fold<Fold::maximum>(team, length);
}

// Writes the sum of the squares of `scale * factor` at each position.
template <class Team>
DANCE_HD void add_squares(const Team& team, const float* factor, float scale, uint32_t directions, uint32_t length,
                          float* sums) {
  for (uint32_t i = team.first(); i < length; i += Team::kSize) sums[i] = 0.0f;
  for (uint64_t k = 0; k < directions; ++k) {
    for (uint32_t i = team.first(); i < length; i += Team::kSize) {
      const float value = factor[k * length + i] * scale;
      sums[i] += value * value;
    }
  }
}

// Returns the norm of a factor to all threads. It divides by the peak first, so that the squares neither overflow nor
// all vanish.
template <class Team>
DANCE_HD float find_norm(const Team& team, const float* factor, uint32_t directions, uint32_t length) {
  const float peak = larger(find_peak(team, factor, directions, length), kNegligible);
  add_squares(team, factor, 1.0f / peak, directions, length, team.terms);
  return peak * square_root(fold<Fold::sum>(team, length));
}

// Writes the scales that balance rows and columns, and as the raw basis the latest mean factor of that side. Random
// signs are added to it, so that new directions, and those that have become zero, start from noise.
template <class Team>
DANCE_HD void prepare(const Team& team, const Tile& tile) {
  const uint32_t rows = tile.rows;
  const uint32_t positions = rows + tile.columns;
  // The row scales also divide by the factor's expected magnitude, and by the norm of a basis vector if there is one.
  const float unit = unit_of(tile, *tile.record.history) * (tile.rank == 0 ? 1.0f : kMaxCode);
  float* scales = tile.scales();
  for (uint32_t i = team.first(); i < positions; i += Team::kSize) {
    scales[i] = 1.0f / (square_root(tile.record.powers[i] + kMinPower) * (i < rows ? unit : 1.0f));
  }

  const uint32_t length = tile.basis_length();
  const uint32_t seed = tile.message.seed;
  for (uint32_t k = 0; k < tile.rank; ++k) {
    const int8_t* __restrict codes = tile.record.codes + k * tile.record.code_stride + tile.first_basis_position();
    float* __restrict vector = tile.basis() + uint64_t{k} * length;
    for (uint32_t i = team.first(); i < length; i += Team::kSize) {
      vector[i] = static_cast<float>(codes[i]) + random_sign(seed, k * kMaxSide + i);
    }
  }
}

// vectors[k] -= the sum over l < k of cholesky[l][k] * vectors[l], at the positions from `start` on.
template <class Team>
DANCE_HD void subtract_earlier(const Team& team, const float* cholesky, uint64_t rank, uint64_t k, float* vectors,
                               uint64_t start, uint64_t length) {
  float* __restrict vector = vectors + k * length;
  uint64_t l = 0;
  for (; l + 4 <= k; l += 4) {  // four at a time save loads and stores
    const float* weights = cholesky + l * rank + k;
    const float w0 = weights[0];
    const float w1 = weights[rank];
    const float w2 = weights[2 * rank];
    const float w3 = weights[3 * rank];
    const float* __restrict earlier = vectors + l * length;
    for (uint64_t i = start + team.first(); i < length; i += Team::kSize) {
      vector[i] -=
          (w0 * earlier[i] + w1 * earlier[length + i]) + (w2 * earlier[2 * length + i] + w3 * earlier[3 * length + i]);
    }
  }
  for (; l < k; ++l) {
    const float weight = cholesky[l * rank + k];
    const float* __restrict earlier = vectors + l * length;
    for (uint64_t i = start + team.first(); i < length; i += Team::kSize) vector[i] -= weight * earlier[i];
  }
}

// Cholesky QR: factors the Gram matrix into U'U in place, solves U' Q = basis, and rounds kMaxCode * Q to integers.
template <class Team>
DANCE_HD void orthonormalize(const Team& team, const Tile& tile) {
  const uint64_t rank = tile.rank;
  const uint64_t length = tile.basis_length();
  float* gram = tile.gram();
  float* basis = tile.basis();
  // Step k completes row k of U, to the right of its diagonal, and vector k of Q: it subtracts the earlier rows from
  // both, and divides them by the diagonal element.
  for (uint64_t k = 0; k < rank; ++k) {
    float* gram_row = gram + k * rank;
    const float ridge = larger(gram_row[k], 1.0f) * kRidge;
    team.sync();
    subtract_earlier(team, gram, rank, k, gram, k, rank);
    subtract_earlier(team, gram, rank, k, basis, 0, length);
    team.sync();
    const float inverse_norm = 1.0f / square_root(larger(gram_row[k], 0.0f) + ridge);
    for (uint64_t j = k + 1 + team.first(); j < rank; j += Team::kSize) gram_row[j] *= inverse_norm;
    for (uint64_t i = team.first(); i < length; i += Team::kSize) basis[k * length + i] *= inverse_norm;
  }
  team.sync();
  for (uint64_t i = team.first(); i < rank * length; i += Team::kSize) {
    basis[i] = round_to_integer(kMaxCode * smaller(larger(basis[i], -1.0f), 1.0f));
  }
}

// False before a tile's first step, and after a divergence that has overflowed the size.
DANCE_HD bool knows_size(const History& history) { return history.usual_size > 0.0f && is_finite(history.usual_size); }

// Returns what a rank reports of the size of its gradient, which is never 0. Squares are added up, as the noise of
// different batches is. They are relative to the usual size, since float32 lacks the range for them otherwise.
DANCE_HD float encode_size(float size, const History& history) {
  const float growth = size / history.usual_size;
  return smaller(larger(knows_size(history) ? growth * growth : size, 1.0f / kMaxReport), kMaxReport);
}

// Returns the size of the gradients of all ranks, from the sum of their reports.
DANCE_HD float decode_size(float sum, const Tile& tile, const History& history) {
  return knows_size(history) ? square_root(sum) * history.usual_size : sum * square_root(tile.message.share);
}

// Writes this rank's report: the norm of its factor, the size of its gradient, and the rows that have one. It also
// copies the factor to where the all-reduces take it.
template <class Team>
DANCE_HD void report(const Team& team, const Tile& tile) {
  const uint32_t rows = tile.rows;
  const uint32_t length = tile.factor_length();
  const float* factor = tile.local_factor();
  const float* row_peaks = tile.row_peaks();
  float* report_fields = tile.report();

  for (uint64_t k = 0; k < tile.directions(); ++k) {
    const float* __restrict local = factor + k * length;
    float* __restrict mean = tile.mean_direction(k);
    for (uint32_t i = team.first(); i < length; i += Team::kSize) mean[i] = local[i];
  }
  const float norm = find_norm(team, factor, tile.directions(), length);
  const float size = tile.message.weight * find_norm(team, row_peaks, 1, rows);
  const bool has_gradient = find_peak(team, row_peaks, 1, rows) > 0.0f;
  if (team.first() == 0) {
    report_fields[kNorm] = norm;
    report_fields[kGradientSize] = has_gradient ? encode_size(size, *tile.record.history) : 0.0f;
    if (tile.record.debt_rank > 0) tile.message.reports[tile.record.veto_offset] = tile.record.debt->veto;
  }
  if (tile.record.lifetimes == nullptr) return;
  // Packs a count of 0 or 1 for each row into floats, in which the all-reduce adds them up as integers.
  const uint32_t rows_per_word = kExactBits / tile.message.count_bits;
  for (uint32_t word = team.first(); word * rows_per_word < rows; word += Team::kSize) {
    uint32_t counts = 0;
    for (uint32_t slot = 0; slot < rows_per_word; ++slot) {
      const uint32_t row = word * rows_per_word + slot;
      if (row < rows && row_peaks[row] != 0.0f) counts |= 1u << (slot * tile.message.count_bits);
    }
    report_fields[kRowCounts + word] = static_cast<float>(counts);
  }
}

// Renews the lifetimes of the rows that some rank has used, and shortens the others. Rows whose time is up get the
// scale 0. Returns 1 if any row was unused.
template <class Team>
DANCE_HD float age_rows(const Team& team, const Tile& tile) {
  float* scales = tile.scales();
  const float* words = tile.report() + kRowCounts;
  const uint32_t rows_per_word = kExactBits / tile.message.count_bits;
  const uint32_t count_mask = (1u << tile.message.count_bits) - 1;
  for (uint32_t row = team.first(); row < tile.rows; row += Team::kSize) {
    // The clamp keeps the conversion defined for any float, including NaN.
    const auto counts = static_cast<uint32_t>(smaller(larger(words[row / rows_per_word], 0.0f), 0x1p24f));
    const bool is_used = (counts >> (row % rows_per_word * tile.message.count_bits) & count_mask) != 0;
    const float lifetime = is_used ? kRowLifetime : tile.record.lifetimes[row];
    if (lifetime == 0.0f) scales[row] = 0.0f;
    tile.record.lifetimes[row] = larger(lifetime - 1.0f, 0.0f);
    team.terms[row] = is_used ? 0.0f : 1.0f;
  }
  return fold<Fold::maximum>(team, tile.rows);
}

// Rounds the mean factor to codes, such that its peak becomes kMaxCode, and returns the value of one unit. It turns the
// local factor into this rank's share of that; the shares of all ranks add up to the rounded mean. Positions with the
// scale 0 are cleared.
template <class Team>
DANCE_HD float round_factors(const Team& team, const Tile& tile, const Part& part) {
  const uint32_t length = tile.factor_length();
  const float code_size = larger(find_peak(team, part.mean, part.directions, length), kNegligible) / kMaxCode;
  const float* __restrict scales = part.scales + tile.first_factor_position();
  const float inverse_size = 1.0f / code_size;
  const float share = tile.message.share;
  const bool is_whole = tile.rank == 0;
  for (uint64_t k = 0; k < part.directions; ++k) {
    const uint64_t start = k * length;
    float* __restrict mean = part.mean + start;
    float* __restrict local = part.local + start;
    const float* __restrict errors = part.errors + start;
    for (uint32_t i = team.first(); i < length; i += Team::kSize) {
      const float exact = mean[i] * (scales[i] == 0.0f ? 0.0f : inverse_size);
      const float code = is_whole ? exact : round_to_integer(exact);
      // The rank takes off its own errors of the all-reduce, and adds its share of this rounding.
      local[i] = (local[i] - errors[i]) * inverse_size + (code - exact) * share;
      mean[i] = code;
    }
  }
  return code_size;
}

// Moves the powers of the side that was sent towards those of this step. `team.energies` holds the mean factor's sum of
// squares at each position, which is still balanced. Positions with the scale 0 keep their powers.
template <class Team>
DANCE_HD void update_powers(const Team& team, const Tile& tile, const Part& part, float steps) {
  const uint32_t length = tile.factor_length();
  const float* scales = part.scales + tile.first_factor_position();
  float* powers = tile.record.powers + tile.first_factor_position();
  for (uint32_t i = team.first(); i < length; i += Team::kSize) team.terms[i] = scales[i] == 0.0f ? 0.0f : 1.0f;
  const float num_live = fold<Fold::sum>(team, length);
  // Undoes the balancing. The energies are then taken relative to their mean over the live positions.
  for (uint32_t i = team.first(); i < length; i += Team::kSize) {
    team.energies[i] *= powers[i] + kMinPower;
    team.terms[i] = team.energies[i];
  }
  const float total = fold<Fold::sum>(team, length);
  if (total < kNegligible) return;
  const float inverse_mean = num_live / total;
  const float rate = larger(kPowerRate, 2.0f / (steps + 6.0f));  // the first steps have larger weights
  for (uint32_t i = team.first(); i < length; i += Team::kSize) {
    powers[i] += (scales[i] == 0.0f ? 0.0f : rate) * (team.energies[i] * inverse_mean - powers[i]);
  }
}

// Puts the mean factor in front of the earlier ones, of which a larger next rank keeps some.
template <class Team>
DANCE_HD void store_factor(const Team& team, const Tile& tile) {
  const uint32_t length = tile.factor_length();
  // Moves the earlier directions back by `rank` places, the last one first.
  for (uint64_t k = tile.record.next_rank; k > tile.rank; --k) {
    int8_t* __restrict codes = tile.record.codes + (k - 1) * tile.record.code_stride + tile.first_factor_position();
    const int8_t* __restrict newer_codes = codes - tile.rank * tile.record.code_stride;
    for (uint32_t i = team.first(); i < length; i += Team::kSize) codes[i] = newer_codes[i];
  }
  for (uint64_t k = 0; k < tile.rank; ++k) {
    const float* __restrict mean = tile.mean_direction(k);
    int8_t* __restrict codes = tile.record.codes + k * tile.record.code_stride + tile.first_factor_position();
    for (uint32_t i = team.first(); i < length; i += Team::kSize) {
      codes[i] = static_cast<int8_t>(static_cast<int32_t>(mean[i]));
    }
  }
}

// Updates the history, the powers and the basis, once `part`, the last of the factor, has arrived.
template <class Team>
DANCE_HD void learn(const Team& team, const Tile& tile, const Part& part, History history) {
  const float norm_bound = tile.report()[kNorm];
  const float norm = norm_bound > 0.0f ? unit_of(tile, history) * norm_bound : 0.0f;
  const float size = decode_size(tile.report()[kGradientSize], tile, history);
  // After a divergence and a return to a checkpoint, all that the tile remembers is wrong. A batch with a tiny gradient
  // does not look like that, because the residual keeps up the norm.
  const bool has_collapsed = kCollapse * larger(norm, size) < larger(last_norm_of(tile, history), history.usual_size);
  if (has_collapsed) {
    for (uint32_t i = team.first(); i < tile.rows + tile.columns; i += Team::kSize) tile.record.powers[i] = 1.0f;
    history = {};
  } else {
    update_powers(team, tile, part, history.steps);
    history.usual_size = larger(size, kUsualDecay * history.usual_size);
  }
  store_factor(team, tile);
  if (norm > 0.0f) {
    const float remembered_norm = larger(larger(norm, kNegligible), kMaxNormFall * last_norm_of(tile, history));
    history.norms[0] = tile.sends_rows() ? history.norms[0] : remembered_norm;
    history.norms[1] = tile.sends_rows() ? remembered_norm : history.norms[1];
    history.steps += 1.0f;
  }
  if (team.first() == 0) *tile.record.history = history;
}

// Returns the norm of the codes whose squares `team.energies` holds.
template <class Team>
DANCE_HD float find_code_norm(const Team& team, const Tile& tile) {
  for (uint32_t i = team.first(); i < tile.factor_length(); i += Team::kSize) team.terms[i] = team.energies[i];
  return square_root(fold<Fold::sum>(team, tile.factor_length()));
}

// Turns the scales that balance into those that make a gradient of the codes of `part`, times `weight`.
template <class Team>
DANCE_HD void invert_scales(const Team& team, const Tile& tile, const Part& part, float code_size, float code_norm,
                            float weight) {
  // A mean that exceeds the sum of the ranks' norms is mostly noise from larger tiles in the same packet, as in the
  // first step. It is damped as by a Wiener filter, so that the noise cannot build up in the residual.
  const float signal_share = smaller(tile.report()[kNorm] / (code_size * larger(code_norm, 1.0f)), 1.0f);
  const float damped_code_size = code_size * signal_share * signal_share * weight;
  // The scales of the rows also turn codes back into values, and divide by the norm of a basis vector twice: the tile
  // is multiplied by the basis on its way in and again on its way out.
  const float row_factor = tile.rank == 0 ? damped_code_size : damped_code_size / (kMaxCode * kMaxCode);
  for (uint32_t i = team.first(); i < tile.rows + tile.columns; i += Team::kSize) {
    part.scales[i] = part.scales[i] == 0.0f ? 0.0f : (i < tile.rows ? row_factor : 1.0f) / part.scales[i];
  }
}

// Returns the gain of the tile's debt, which this step delivers unless a rank has vetoed that. One thread calls it.
DANCE_HD float take_debt(const Tile& tile) {
  if (tile.record.debt_rank == 0) return 0.0f;
  Debt& debt = *tile.record.debt;
  const float gain = tile.message.reports[tile.record.veto_offset] == 0.0f ? debt.gain : 0.0f;
  debt.gain = 0.0f;
  debt.veto = 0.0f;
  return gain;
}

// Copies what `accept_late` needs of the scales and of the basis.
template <class Team>
DANCE_HD void keep_for_late(const Team& team, const Tile& tile) {
  const Part late = tile.late();
  for (uint32_t i = team.first(); i < tile.rows + tile.columns; i += Team::kSize) late.scales[i] = tile.scales()[i];
  const float* __restrict basis = tile.basis() + uint64_t{tile.prompt_rank} * tile.basis_length();
  int8_t* __restrict codes = tile.late_basis();
  const uint32_t numel = late.directions * tile.basis_length();
  for (uint32_t i = team.first(); i < numel; i += Team::kSize) {
    codes[i] = static_cast<int8_t>(static_cast<int32_t>(basis[i]));
  }
}

// Takes the results of the all-reduce: rounds the mean factor to 8 bits, learns from it, and writes the scales that
// undo the balancing. A tile that is not finite becomes NaN, and one that no rank has used 0; both keep their state.
template <class Team>
DANCE_HD void accept(const Team& team, const Tile& tile) {
  const History history = *tile.record.history;
  const Part part = tile.prompt();
  const bool is_tile_finite = is_finite(tile.report()[kNorm]);
  const float reported_size = tile.report()[kGradientSize];
  const float debt_gain = is_tile_finite && team.first() == 0 ? take_debt(tile) : 0.0f;
  if (!is_tile_finite || reported_size == 0.0f) {
    const float scale = is_tile_finite ? 0.0f : bits_float(kNanBits);
    for (uint32_t row = team.first(); row < tile.rows; row += Team::kSize) part.scales[row] = scale;
    if (tile.is_split()) keep_for_late(team, tile);
    if (team.first() == 0) {
      *tile.verdict = {/*residual_share=*/0.0f, /*is_outlier=*/0.0f, /*has_unused_rows=*/1.0f, 0.0f, debt_gain};
    }
    return;
  }

  const float has_unused_rows = tile.record.lifetimes == nullptr ? 0.0f : age_rows(team, tile);
  const float code_size = round_factors(team, tile, part);
  add_squares(team, part.mean, 1.0f, part.directions, tile.factor_length(), team.energies);
  const float code_norm = find_code_norm(team, tile);

  // The script's clipping sees only what is sent. So the residual takes no more of an outlier than of a gradient at the
  // limit. The tile learns nothing from it but to expect larger ones, in case they persist.
  const bool is_outlier = knows_size(history) && reported_size > kOutlierGrowth * kOutlierGrowth;
  float residual_share = 1.0f;
  if (is_outlier) {
    residual_share = reported_size < kMaxReport ? kOutlierGrowth / square_root(reported_size) : 0.0f;
    if (team.first() == 0) tile.record.history->usual_size = kOutlierGrowth * history.usual_size;
  } else if (!tile.is_split()) {
    learn(team, tile, part, history);
  }
  team.sync();
  if (team.first() == 0) {
    *tile.verdict = {residual_share, is_outlier ? 1.0f : 0.0f, has_unused_rows, code_size, debt_gain};
  }
  if (tile.is_split()) keep_for_late(team, tile);
  invert_scales(team, tile, part, code_size, code_norm, /*weight=*/1.0f);
}

// Stores the late directions as the tile's debt.
template <class Team>
DANCE_HD void store_debt(const Team& team, const Tile& tile, const Part& late) {
  const uint32_t factor_length = tile.factor_length();
  const uint32_t basis_length = tile.basis_length();
  for (uint64_t k = 0; k < late.directions; ++k) {
    int8_t* codes = tile.record.debt_codes + k * tile.record.code_stride;
    int8_t* __restrict factor_codes = codes + tile.first_factor_position();
    int8_t* __restrict basis_codes = codes + tile.first_basis_position();
    const float* __restrict mean = late.mean + k * factor_length;
    const int8_t* __restrict basis = tile.late_basis() + k * basis_length;
    for (uint32_t i = team.first(); i < factor_length; i += Team::kSize) {
      factor_codes[i] = static_cast<int8_t>(static_cast<int32_t>(mean[i]));
    }
    for (uint32_t i = team.first(); i < basis_length; i += Team::kSize) basis_codes[i] = basis[i];
  }
  for (uint32_t i = team.first(); i < tile.rows + tile.columns; i += Team::kSize) {
    tile.record.debt_scales[i] = late.scales[i];
  }
  if (team.first() == 0) {
    tile.record.debt->gain = 1.0f;
    tile.record.debt->directions = static_cast<float>(late.directions);
  }
}

// Does the same for the results of the late all-reduce, which become the debt. Of an outlier they keep only as much as
// the residual, because they would swamp the next gradient.
template <class Team>
DANCE_HD void accept_late(const Team& team, const Tile& tile) {
  const History history = *tile.record.history;
  const Verdict verdict = *tile.verdict;
  const Part late = tile.late();
  if (!is_finite(tile.report()[kNorm]) || verdict.residual_share == 0.0f) {
    for (uint32_t row = team.first(); row < tile.rows; row += Team::kSize) late.scales[row] = 0.0f;
    return;
  }

  const uint32_t length = tile.factor_length();
  const float code_size = round_factors(team, tile, late);
  add_squares(team, late.mean, 1.0f, late.directions, length, team.energies);
  const float code_norm = find_code_norm(team, tile);
  if (verdict.is_outlier == 0.0f) {
    // Adds the energies of the prompt directions, in units of the larger codes.
    const float unit = larger(code_size, verdict.code_size);
    const float late_weight = code_size / unit;
    add_squares(team, tile.prompt().mean, verdict.code_size / unit, tile.prompt_rank, length, team.terms);
    for (uint32_t i = team.first(); i < length; i += Team::kSize) {
      team.energies[i] = team.energies[i] * late_weight * late_weight + team.terms[i];
    }
    learn(team, tile, late, history);
  }
  team.sync();
  invert_scales(team, tile, late, code_size, code_norm, verdict.residual_share);
  store_debt(team, tile, late);
}

template <class Team>
DANCE_HD void run_on_tile(TilePass pass, const Team& team, const Message& message, uint64_t index) {
  const Tile tile(message, index);
  if (pass == TilePass::prepare) {
    prepare(team, tile);
  } else if (pass == TilePass::orthonormalize) {
    orthonormalize(team, tile);
  } else if (pass == TilePass::report) {
    report(team, tile);
  } else if (pass == TilePass::accept) {
    accept(team, tile);
  } else if (tile.is_split()) {
    accept_late(team, tile);
  }
}

}  // namespace dance::lowrank
