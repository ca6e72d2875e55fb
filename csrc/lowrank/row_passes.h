// The passes over whole gradients, for CPU and GPU. A team takes one row of a tile: one thread of a CPU, or a warp,
// whose lanes take every 32nd column.
//
// Oracle: tests/support/lowrank_oracle.py. Test: tests/lowrank/test_lowrank_algorithm.py.
#pragma once

#include "lowrank/message.h"

namespace dance::lowrank {

template <Dtype dtype>
DANCE_HD auto* find_gradient(const Tile& tile, uint64_t row) {
  auto* bucket = static_cast<typename Element<dtype>::Type*>(tile.message.grads[tile.record.bucket]);
  return bucket + tile.record.grad_offset + row * tile.record.stride;
}

// balanced = (weight * gradient + residual) * scales. It changes neither input, so a step can still be dropped.
template <Dtype dtype, class Team>
DANCE_HD void gather(const Team& team, const Tile& tile, uint64_t row, float* __restrict balanced) {
  using Format = Element<dtype>;
  const uint32_t columns = tile.columns;
  const auto* __restrict grad = find_gradient<dtype>(tile, row);
  const float* __restrict residual = tile.record.residual + row * tile.record.stride;
  const float* __restrict column_scales = tile.scales() + tile.rows;
  const float row_scale = tile.scales()[row];
  const float weight = tile.message.weight;

  uint32_t peak_bits = 0;  // magnitudes have the order of their bits
  for (uint32_t j = team.first(); j < columns; j += Team::kSize) {
    const float value = Format::load(grad[j]);
    peak_bits = magnitude(value) > peak_bits ? magnitude(value) : peak_bits;
    balanced[j] = (weight * value + residual[j]) * row_scale * column_scales[j];
  }
  peak_bits = team.maximum(peak_bits);
  if (team.first() == 0) tile.row_peaks()[row] = bits_float(peak_bits);

  // The residual of a resting row waits for its next gradient, and must not attract the basis meanwhile.
  const float* lifetimes = tile.record.lifetimes;
  if (peak_bits == 0 && lifetimes != nullptr && lifetimes[row] == 0.0f) {
    for (uint32_t j = team.first(); j < columns; j += Team::kSize) balanced[j] = 0.0f;
  }
}

// residual += residual_share * (weight * gradient - sent * scales), and then gradient = mean * scales, plus the debt.
template <Dtype dtype, bool kHasDebt, class Team>
DANCE_HD void scatter_as(const Team& team, const Tile& tile, uint64_t row, const float* __restrict sent,
                         const float* __restrict mean, const float* __restrict debt) {
  using Format = Element<dtype>;
  const uint32_t columns = tile.columns;
  auto* __restrict grad = find_gradient<dtype>(tile, row);
  float* __restrict residual = tile.record.residual + row * tile.record.stride;
  const float* __restrict column_scales = tile.scales() + tile.rows;
  const float row_scale = tile.scales()[row];
  const float weight = tile.message.weight;
  const float share = tile.message.share;
  const float residual_share = tile.verdict->residual_share;
  const float* __restrict debt_column_scales = kHasDebt ? tile.record.debt_scales + tile.rows : nullptr;
  const float debt_row_scale = kHasDebt ? tile.verdict->debt_gain * tile.record.debt_scales[row] : 0.0f;

  for (uint32_t j = team.first(); j < columns; j += Team::kSize) {
    const float scale = row_scale * column_scales[j];
    float result = mean[j] * scale + 0.0f;  // the sign of a zero depends on the order of a product's terms
    if constexpr (kHasDebt) result += debt[j] * (debt_row_scale * debt_column_scales[j]);
    const auto stored = Format::store(result);
    float input = weight * Format::load(grad[j]);
    // What rounding the result to 16 bits loses goes into the residuals, of which each rank takes its share.
    if constexpr (dtype != Dtype::float32) input += share * (result - Format::load(stored));
    const float old_residual = residual[j];
    const float new_residual = old_residual + residual_share * (input - sent[j] * scale);
    residual[j] = is_finite(new_residual) ? new_residual : old_residual;
    grad[j] = stored;
  }
}

template <Dtype dtype, class Team>
DANCE_HD void scatter(const Team& team, const Tile& tile, uint64_t row, const float* sent, const float* mean,
                      const float* debt) {
  if (tile.debt_directions() > 0) {
    scatter_as<dtype, true>(team, tile, row, sent, mean, debt);
  } else {
    scatter_as<dtype, false>(team, tile, row, sent, mean, nullptr);
  }
}

// residual -= sent * scales, for the late directions.
template <class Team>
DANCE_HD void deduct(const Team& team, const Tile& tile, uint64_t row, const float* __restrict sent) {
  const uint32_t columns = tile.columns;
  float* __restrict residual = tile.record.residual + row * tile.record.stride;
  const float* __restrict column_scales = tile.late().scales + tile.rows;
  const float row_scale = tile.late().scales[row];
  for (uint32_t j = team.first(); j < columns; j += Team::kSize) {
    const float old_residual = residual[j];
    const float new_residual = old_residual - sent[j] * (row_scale * column_scales[j]);
    residual[j] = is_finite(new_residual) ? new_residual : old_residual;
  }
}

// Writes the codes of one direction of the debt at all positions, or zeros if it has fewer directions.
template <class Team>
DANCE_HD void unpack(const Team& team, const Tile& tile, uint64_t direction, float* __restrict values) {
  const uint32_t positions = tile.rows + tile.columns;
  if (direction >= tile.debt_directions()) {
    for (uint32_t i = team.first(); i < positions; i += Team::kSize) values[i] = 0.0f;
    return;
  }
  const int8_t* __restrict codes = tile.record.debt_codes + direction * tile.record.code_stride;
  for (uint32_t i = team.first(); i < positions; i += Team::kSize) values[i] = static_cast<float>(codes[i]);
}

template <Dtype dtype, class Team>
DANCE_HD void run_on_row_as(RowPass pass, const Team& team, const Tile& tile, const Stack& stack, uint64_t index) {
  const uint64_t row = index % stack.rows;
  const uint64_t offset = index * stack.columns;
  if (pass == RowPass::gather) {
    gather<dtype>(team, tile, row, stack.local_matrix + offset);
  } else {
    const float* debt = stack.debt_matrix == nullptr ? nullptr : stack.debt_matrix + offset;
    scatter<dtype>(team, tile, row, stack.local_matrix + offset, stack.mean_matrix + offset, debt);
  }
}

// Runs a pass on the row `index` of a stack, counted through all of its tiles. For `unpack` a row is a direction.
template <class Team>
DANCE_HD void run_on_row(RowPass pass, const Team& team, const Message& message, const Stack& stack, uint64_t index) {
  const Tile tile(message, stack.first_tile + index / stack.rows);
  const auto dtype = static_cast<Dtype>(tile.record.dtype);
  if (pass == RowPass::deduct) {
    deduct(team, tile, index % stack.rows, stack.local_matrix + index * stack.columns);
  } else if (pass == RowPass::unpack) {
    unpack(team, tile, index % stack.rows, stack.local_matrix + index * stack.columns);
  } else if (dtype == Dtype::float32) {
    run_on_row_as<Dtype::float32>(pass, team, tile, stack, index);
  } else if (dtype == Dtype::float16) {
    run_on_row_as<Dtype::float16>(pass, team, tile, stack, index);
  } else {
    run_on_row_as<Dtype::bfloat16>(pass, team, tile, stack, index);
  }
}

}  // namespace dance::lowrank
