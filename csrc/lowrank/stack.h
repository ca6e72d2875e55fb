// What the passes of low-rank gradients work on. dance/lowrank/algorithm.py shows their order, and the matrix products
// between them; dance/lowrank/kernels.py fills these structs.
//
// The passes are templates over a Team, the threads that share an item. It has kSize threads, and first() is the index
// of the calling one. For rows it has maximum(bits), over its threads; for tiles it has sync(), a barrier, and the
// shared arrays `terms` and `energies`.
#pragma once

#include <cstdint>

#include "base/dtype.h"

namespace dance::lowrank {

// With at most so many terms, float32 adds up products of 8-bit integers exactly, in any order.
constexpr uint32_t kMaxSide = 1024;

enum class Pass : uint8_t { prepare, orthonormalize, gather, report, accept, scatter };
constexpr uint8_t kNumPasses = 6;

// Magnitudes that all ranks remember of a tile. All are 0 before its first step.
struct History {
  // Of its factors by column and by row, added up over the ranks. Values are sent relative to these, so that tiles of
  // any magnitude can share a packet. A thin tile's two factors differ too much to share one.
  float norms[2];
  // A decaying maximum of the size of its gradient: the norm of the peaks of its rows at all ranks. It shows outliers.
  float usual_size;
  float steps;  // how many steps have updated the norms
};

// A rectangle of one gradient. Arrays by position have the tile's rows first, and then its columns.
struct Tile {
  uint64_t grad_offset;  // of its first element in Stack::grads
  uint64_t stride;       // from row to row, in gradient and residual
  float* residual;
  History* history;
  float* powers;           // by position: the running mean square of the gradient, about 1 on average
  float* lifetimes;        // by row: for how many more steps it gets a gradient; null if all rows always do
  int8_t* factors;         // by direction and position: the latest mean factors of each side
  uint64_t factor_stride;  // from direction to direction
  uint64_t report_offset;  // in Stack::reports
};

// The numbers in a tile's report, which the all-reduce adds up exactly. Row counts exist only with lifetimes: each
// float holds several, of Stack::count_bits each, and each says how many ranks have a gradient in its row.
enum ReportField : uint32_t { kNorm, kGradientSize, kRowCounts };
constexpr uint32_t kExactBits = 24;  // of an integer in a float32

// What `accept` has found out about a tile.
struct Verdict {
  float residual_share;   // of what was not sent; 0 without a finite gradient, and less than 1 for an outlier
  float is_outlier;       // 0 or 1
  float has_unused_rows;  // likewise
};

// Tiles of one shape and rank that send the same side. Arrays are contiguous, with the tile as their first index.
struct Stack {
  uint32_t num_tiles, rows, columns;
  uint32_t rank;       // 0: a tile is sent whole, as its own factor
  uint32_t next_rank;  // of the next step, whose basis comes from this side's factors
  bool sends_rows;     // whether the factor has a value for each row and the basis for each column, or the reverse
  uint32_t count_bits, seed;  // the width of a row count in a report; the seed of the random signs in the basis
  Dtype dtype;                // of grads
  float weight;               // of this rank's gradient in the sum
  float share;                // 1 / ranks: its part of a rounding error that all have in common

  const Tile* tiles;
  void* grads;
  float* reports;
  Verdict* verdicts;
  float* scales;        // [position]: what multiplies the tile on its way in, and after `accept` on its way out
  float* row_peaks;     // [row]: the largest magnitude in this rank's gradient
  float* basis;         // [direction][basis position]
  float* local_factor;  // [direction][factor position]
  float* mean_factor;   // likewise; the all-reduce works on it in place
  float* gram;          // [direction][direction]
  const float* errors;  // like a factor: this rank's part of the rounding errors of the all-reduce
  float* local_matrix;  // [row][column]
  const float* mean_matrix;

  // A factor is a matrix of directions() by factor_length(), and a basis one of rank by basis_length().
  DANCE_HD uint32_t directions() const { return rank == 0 ? rows : rank; }
  DANCE_HD uint32_t factor_length() const { return sends_rows ? rows : columns; }
  DANCE_HD uint32_t basis_length() const { return sends_rows ? columns : rows; }
  DANCE_HD uint32_t first_factor_position() const { return sends_rows ? 0 : rows; }
  DANCE_HD uint32_t first_basis_position() const { return sends_rows ? rows : 0; }
  DANCE_HD uint64_t factor_numel() const { return uint64_t{directions()} * factor_length(); }
  DANCE_HD float* scales_of(uint64_t tile) const { return scales + tile * (rows + columns); }
  DANCE_HD float* basis_of(uint64_t tile) const { return basis + tile * rank * basis_length(); }
};

// The work of a pass is divided into items: rows of tiles for these two, and whole tiles for the others.
DANCE_HD bool works_on_rows(Pass pass) { return pass == Pass::gather || pass == Pass::scatter; }
DANCE_HD uint64_t count_items(Pass pass, const Stack& stack) {
  return uint64_t{stack.num_tiles} * (works_on_rows(pass) ? stack.rows : 1);
}

}  // namespace dance::lowrank
