// What the passes of low-rank gradients work on. dance/lowrank/algorithm.py shows their order, and the matrix products
// between them; layout.cpp and dance/lowrank/plan.py fill these structs.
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

enum class TilePass : uint8_t { prepare, orthonormalize, report, accept };
enum class RowPass : uint8_t { gather, scatter };

// Magnitudes that all ranks remember of a tile. All are 0 before its first step.
struct History {
  // Of its factors by column and by row, added up over the ranks. Values are sent relative to these, so that tiles of
  // any magnitude can share a packet. A thin tile's two factors differ too much to share one.
  float norms[2];
  // A decaying maximum of the size of its gradient: the norm of the peaks of its rows at all ranks. It shows outliers.
  float usual_size;
  float steps;  // how many steps have updated the norms
};

// The numbers in a tile's report, which the all-reduce adds up exactly. Row counts exist only with lifetimes: each
// float holds several, of Message::count_bits each, and each says how many ranks have a gradient in its row.
enum ReportField : uint32_t { kNorm, kGradientSize, kRowCounts };
constexpr uint32_t kExactBits = 24;  // of an integer in a float32

// What `accept` has found out about a tile.
struct Verdict {
  float residual_share;   // of what was not sent; 0 without a finite gradient, and less than 1 for an outlier
  float is_outlier;       // 0 or 1
  float has_unused_rows;  // likewise
};

// A rectangle of one gradient, in the steps that send one of its sides. It is a row of a table of 64-bit integers.
// Arrays by position have the tile's rows first, and then its columns.
struct TileRecord {
  uint64_t rows, columns;
  uint64_t rank;        // 0: the tile is sent whole, as its own factor
  uint64_t next_rank;   // of the next step, whose basis comes from this side's factors
  uint64_t sends_rows;  // whether the factor has a value for each row and the basis for each column, or the reverse

  uint64_t bucket;       // an index of Message::grads
  uint64_t dtype;        // of that bucket
  uint64_t grad_offset;  // of the tile's first element there
  uint64_t stride;       // from row to row, in gradient and residual

  float* residual;
  History* history;
  float* powers;         // by position: the running mean square of the gradient, about 1 on average
  float* lifetimes;      // by row: for how many more steps it gets a gradient; null if all rows always do
  int8_t* codes;         // by direction and position: the latest mean factors of each side
  uint64_t code_stride;  // from direction to direction

  // Where its parts of the message's arrays begin.
  uint64_t report_offset, position_offset, basis_offset, gram_offset, factor_offset;
};

// The tiles that share one all-reduce, and the arrays of their present step.
struct Message {
  uint64_t num_tiles, numel;  // and the elements of all tiles
  uint32_t count_bits, seed;  // the width of a row count in a report; the seed of the random signs in the bases
  float weight;               // of this rank's gradient in the sum
  float share;                // 1 / ranks: its part of a rounding error that all have in common

  const TileRecord* tiles;
  void* const* grads;  // by bucket
  Verdict* verdicts;   // by tile
  float* reports;
  float* scales;         // [position]: what multiplies a tile on its way in, and after `accept` on its way out
  float* row_peaks;      // [position]: for rows, the largest magnitude in this rank's gradient
  float* bases;          // [direction][basis position]
  float* local_factors;  // [direction][factor position]
  // Likewise; the all-reduce works on them in place. Until then they hold the Gram matrices, [direction][direction].
  float* mean_factors;
  const float* errors;  // like factors: this rank's part of the rounding errors of the all-reduce
};

// Consecutive tiles of one shape, and the matrices of their batched products, [tile][row][column].
struct Stack {
  uint32_t first_tile, num_tiles, rows, columns;
  float* local_matrix;
  const float* mean_matrix;
};

// One tile of a message, and its parts of the message's arrays.
struct Tile {
  const Message& message;
  const TileRecord record;
  Verdict* const verdict;
  const uint32_t rows, columns, rank;

  DANCE_HD Tile(const Message& owner, uint64_t index)
      : message(owner),
        record(owner.tiles[index]),
        verdict(owner.verdicts + index),
        rows(static_cast<uint32_t>(record.rows)),
        columns(static_cast<uint32_t>(record.columns)),
        rank(static_cast<uint32_t>(record.rank)) {}

  // A factor is a matrix of directions() by factor_length(), and a basis one of rank by basis_length().
  DANCE_HD bool sends_rows() const { return record.sends_rows != 0; }
  DANCE_HD uint32_t directions() const { return rank == 0 ? rows : rank; }
  DANCE_HD uint32_t factor_length() const { return sends_rows() ? rows : columns; }
  DANCE_HD uint32_t basis_length() const { return sends_rows() ? columns : rows; }
  DANCE_HD uint32_t first_factor_position() const { return sends_rows() ? 0 : rows; }
  DANCE_HD uint32_t first_basis_position() const { return sends_rows() ? rows : 0; }

  DANCE_HD float* report() const { return message.reports + record.report_offset; }
  DANCE_HD float* scales() const { return message.scales + record.position_offset; }
  DANCE_HD float* row_peaks() const { return message.row_peaks + record.position_offset; }
  DANCE_HD float* basis() const { return message.bases + record.basis_offset; }
  DANCE_HD float* gram() const { return message.mean_factors + record.gram_offset; }
  DANCE_HD float* local_factor() const { return message.local_factors + record.factor_offset; }
  DANCE_HD float* mean_factor() const { return message.mean_factors + record.factor_offset; }
  DANCE_HD const float* errors() const { return message.errors + record.factor_offset; }
};

}  // namespace dance::lowrank
