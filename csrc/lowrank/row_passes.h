// The two passes over whole gradients, for CPU and GPU. A team takes one row of a tile: one thread of a CPU, or a warp,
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

// residual += residual_share * (weight * gradient - sent * scales), and then gradient = mean * scales.
template <Dtype dtype, class Team>
DANCE_HD void scatter(const Team& team, const Tile& tile, uint64_t row, const float* __restrict sent,
                      const float* __restrict mean) {
  using Format = Element<dtype>;
  const uint32_t columns = tile.columns;
  auto* __restrict grad = find_gradient<dtype>(tile, row);
  float* __restrict residual = tile.record.residual + row * tile.record.stride;
  const float* __restrict column_scales = tile.scales() + tile.rows;
  const float row_scale = tile.scales()[row];
  const float weight = tile.message.weight;
  const float share = tile.message.share;
  const float residual_share = tile.verdict->residual_share;

  for (uint32_t j = team.first(); j < columns; j += Team::kSize) {
    const float scale = row_scale * column_scales[j];
    const float result = mean[j] * scale + 0.0f;  // the sign of a zero depends on the order of a product's terms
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
DANCE_HD void run_on_row_as(RowPass pass, const Team& team, const Tile& tile, const Stack& stack, uint64_t index) {
  const uint64_t row = index % stack.rows;
  const uint64_t offset = index * stack.columns;
  if (pass == RowPass::gather) {
    gather<dtype>(team, tile, row, stack.local_matrix + offset);
  } else {
    scatter<dtype>(team, tile, row, stack.local_matrix + offset, stack.mean_matrix + offset);
  }
}

// Runs a pass on the row `index` of a stack, counted through all of its tiles.
template <class Team>
DANCE_HD void run_on_row(RowPass pass, const Team& team, const Message& message, const Stack& stack, uint64_t index) {
  const Tile tile(message, stack.first_tile + index / stack.rows);
  const auto dtype = static_cast<Dtype>(tile.record.dtype);
  if (dtype == Dtype::float32) {
    run_on_row_as<Dtype::float32>(pass, team, tile, stack, index);
  } else if (dtype == Dtype::float16) {
    run_on_row_as<Dtype::float16>(pass, team, tile, stack, index);
  } else {
    run_on_row_as<Dtype::bfloat16>(pass, team, tile, stack, index);
  }
}

}  // namespace dance::lowrank
