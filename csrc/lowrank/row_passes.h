// The two passes over whole gradients, for CPU and GPU. A team takes one row of a tile: one thread of a CPU, or a warp,
// whose lanes take every 32nd column.
#pragma once

#include "lowrank/stack.h"

namespace dance::lowrank {

// local_matrix = (weight * gradient + residual) * scales. It changes neither input, so a step can still be dropped.
template <Dtype dtype, class Team>
DANCE_HD void gather(const Team& team, const Stack& stack, uint64_t item) {
  using Format = Element<dtype>;
  const uint64_t tile_index = item / stack.rows;
  const uint64_t row = item % stack.rows;
  const Tile& tile = stack.tiles[tile_index];
  const uint32_t columns = stack.columns;
  const auto* __restrict grad = static_cast<typename Format::Type*>(stack.grads) + tile.grad_offset + row * tile.stride;
  const float* __restrict residual = tile.residual + row * tile.stride;
  const float* __restrict column_scales = stack.scales_of(tile_index) + stack.rows;
  float* __restrict balanced = stack.local_matrix + item * columns;
  const float row_scale = stack.scales_of(tile_index)[row];
  const float weight = stack.weight;

  uint32_t peak_bits = 0;  // magnitudes have the order of their bits
  for (uint32_t j = team.first(); j < columns; j += Team::kSize) {
    const float value = Format::load(grad[j]);
    peak_bits = magnitude(value) > peak_bits ? magnitude(value) : peak_bits;
    balanced[j] = (weight * value + residual[j]) * row_scale * column_scales[j];
  }
  peak_bits = team.maximum(peak_bits);
  if (team.first() == 0) stack.row_peaks[item] = bits_float(peak_bits);

  // The residual of a resting row waits for its next gradient, and must not attract the basis meanwhile.
  if (peak_bits == 0 && tile.lifetimes != nullptr && tile.lifetimes[row] == 0.0f) {
    for (uint32_t j = team.first(); j < columns; j += Team::kSize) balanced[j] = 0.0f;
  }
}

// residual += residual_share * (weight * gradient - local_matrix * scales), and then gradient = mean_matrix * scales.
template <Dtype dtype, class Team>
DANCE_HD void scatter(const Team& team, const Stack& stack, uint64_t item) {
  using Format = Element<dtype>;
  const uint64_t tile_index = item / stack.rows;
  const uint64_t row = item % stack.rows;
  const Tile& tile = stack.tiles[tile_index];
  const uint32_t columns = stack.columns;
  auto* __restrict grad = static_cast<typename Format::Type*>(stack.grads) + tile.grad_offset + row * tile.stride;
  float* __restrict residual = tile.residual + row * tile.stride;
  const float* __restrict column_scales = stack.scales_of(tile_index) + stack.rows;
  const float* __restrict sent = stack.local_matrix + item * columns;
  const float* __restrict mean = stack.mean_matrix + item * columns;
  const float row_scale = stack.scales_of(tile_index)[row];
  const float weight = stack.weight;
  const float share = stack.share;
  const float residual_share = stack.verdicts[tile_index].residual_share;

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
DANCE_HD void run_on_row_as(Pass pass, const Team& team, const Stack& stack, uint64_t item) {
  if (pass == Pass::gather) {
    gather<dtype>(team, stack, item);
  } else {
    scatter<dtype>(team, stack, item);
  }
}

template <class Team>
DANCE_HD void run_on_row(Pass pass, const Team& team, const Stack& stack, uint64_t item) {
  if (stack.dtype == Dtype::float32) {
    run_on_row_as<Dtype::float32>(pass, team, stack, item);
  } else if (stack.dtype == Dtype::float16) {
    run_on_row_as<Dtype::float16>(pass, team, stack, item);
  } else {
    run_on_row_as<Dtype::bfloat16>(pass, team, stack, item);
  }
}

}  // namespace dance::lowrank
