// Divides a gradient into tiles, and chooses their ranks. Stored states depend on these numbers.
#include "lowrank/tiling.h"

#include <algorithm>
#include <cmath>

#include "lowrank/message.h"

namespace dance::lowrank {
namespace {

// At a given rate, a tile's rank and the arithmetic per element follow the harmonic mean of its sides.
constexpr uint64_t kMaxMeanSide = 512;
constexpr uint64_t kSideAlignment = 16;
constexpr uint64_t kMaxWholeNumel = 512;  // factors would save only a few bytes of such a tile
constexpr uint64_t kThinAspect = 4;
constexpr uint64_t kMaxKeptFactors = 4;

uint64_t divide_up(uint64_t dividend, uint64_t divisor) { return (dividend + divisor - 1) / divisor; }

// Returns the length of the fewest nearly equal pieces within `limit`.
uint64_t divide_side(uint64_t length, uint64_t limit) {
  return divide_up(length, divide_up(length, limit) * kSideAlignment) * kSideAlignment;
}

// Returns the rows of the view that is closest to a square; of equally close ones the last.
uint64_t choose_rows(const std::vector<uint64_t>& shape, uint64_t numel) {
  uint64_t best_rows = 1;
  uint64_t rows = 1;
  for (const uint64_t side : shape) {
    if (std::min(rows, numel / rows) >= std::min(best_rows, numel / best_rows)) best_rows = rows;
    rows *= side;
  }
  return best_rows;
}

}  // namespace

uint64_t choose_prompt_rank(uint64_t rank, double wait) {
  return std::min(rank, static_cast<uint64_t>(std::max(1.0, std::nearbyint(wait * static_cast<double>(rank)))));
}

// The short factor of a thin tile, such as a LoRA adapter, costs little. It gets a higher rank, with several of the
// latest long factors as its basis.
Ranks Rectangle::choose_ranks(double density) const {
  const uint64_t numel = rows * columns;
  const uint64_t short_side = std::min(rows, columns);
  const uint64_t long_side = std::max(rows, columns);
  if (density >= 1.0 || short_side == 1 || numel <= kMaxWholeNumel) return {0, 0};
  const uint64_t num_factors = std::clamp<uint64_t>(long_side / (kThinAspect * short_side), 1, kMaxKeptFactors);
  const double mean_length = static_cast<double>(long_side + num_factors * short_side) / 2;
  const double exact_rank = density * static_cast<double>(numel) / mean_length;
  const uint64_t long_rank = std::min(short_side, static_cast<uint64_t>(std::max(1.0, std::nearbyint(exact_rank))));
  const uint64_t short_rank = std::min(short_side, num_factors * long_rank);
  return rows > columns ? Ranks{long_rank, short_rank} : Ranks{short_rank, long_rank};
}

Tiling::Tiling(const std::vector<uint64_t>& shape) {
  uint64_t numel = 1;
  for (const uint64_t side : shape) numel *= side;
  if (numel == 0) return;
  const uint64_t rows = choose_rows(shape, numel);
  const uint64_t columns = numel / rows;
  const uint64_t width = divide_side(columns, kMaxSide);  // long rows are read faster
  const uint64_t max_height = 2 * width > kMaxMeanSide ? kMaxMeanSide * width / (2 * width - kMaxMeanSide) : kMaxSide;
  const uint64_t height = divide_side(rows, std::min<uint64_t>(max_height, kMaxSide));
  for (uint64_t top = 0; top < rows; top += height) {
    for (uint64_t left = 0; left < columns; left += width) {
      const Rectangle tile{top * columns + left, columns, std::min(height, rows - top), std::min(width, columns - left),
                           num_positions};
      tiles.push_back(tile);
      num_positions += tile.rows + tile.columns;
    }
  }
}

double Tiling::count_values(double density) const {
  uint64_t in_two_steps = 0;
  for (const Rectangle& tile : tiles) {
    const auto [by_row, by_column] = tile.choose_ranks(density);
    in_two_steps += by_row == 0 ? 2 * tile.rows * tile.columns : by_row * tile.rows + by_column * tile.columns;
  }
  return static_cast<double>(in_two_steps) / 2;
}

double Tiling::count_values_per_direction() const {
  uint64_t in_two_steps = 0;
  for (const Rectangle& tile : tiles) in_two_steps += tile.rows > 1 ? tile.rows + tile.columns : 0;
  return static_cast<double>(in_two_steps) / 2;
}

uint64_t Tiling::find_max_rank(double density) const {
  uint64_t max_rank = 0;
  for (const Rectangle& tile : tiles) {
    const auto [by_row, by_column] = tile.choose_ranks(density);
    max_rank = std::max({max_rank, by_row, by_column});
  }
  return max_rank;
}

}  // namespace dance::lowrank
