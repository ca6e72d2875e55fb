// Divides a gradient into tiles, and chooses their ranks.
#pragma once

#include <cstdint>
#include <vector>

namespace dance::lowrank {

// The directions of a tile's factor with a value per row, and per column. 0: the tile is sent whole.
struct Ranks {
  uint64_t by_row, by_column;
};

// Returns for how many of `rank` directions a step waits, if that is the share `wait` of them.
uint64_t choose_prompt_rank(uint64_t rank, double wait);

// The tile of a flat gradient that begins at element `offset`, with rows `stride` apart. Arrays by position hold its
// rows and then its columns, from `position` on.
struct Rectangle {
  uint64_t offset, stride, rows, columns, position;

  // Returns the ranks at which it sends `density` values per element, on average over two steps.
  Ranks choose_ranks(double density) const;
};

// The tiles of a tensor, viewed as the matrix that is closest to a square.
struct Tiling {
  std::vector<Rectangle> tiles;
  uint64_t num_positions = 0;

  explicit Tiling(const std::vector<uint64_t>& shape);

  bool is_matrix() const { return !tiles.empty() && tiles[0].rows > 1; }
  // Returns the values that its tiles really send in an average step.
  double count_values(double density) const;
  // Returns the values that one more direction in each tile would add to that. A vector has no directions.
  double count_values_per_direction() const;
  uint64_t find_max_rank(double density) const;
};

}  // namespace dance::lowrank
