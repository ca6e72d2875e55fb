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

enum class TilePass : uint8_t { prepare, orthonormalize, report, accept, accept_late };
enum class RowPass : uint8_t { gather, scatter, deduct, unpack };

// Magnitudes that all ranks remember of a tile. All are 0 before its first step.
struct History {
  // Of its factors by column and by row, added up over the ranks. Values are sent relative to these, so that tiles of
  // any magnitude can share a packet. A thin tile's two factors differ too much to share one.
  float norms[2];
  // A decaying maximum of the size of its gradient: the norm of the peaks of its rows at all ranks. It shows outliers.
  float usual_size;
  float steps;  // how many steps have updated the norms
};

// The late part of a tile's last step, which the next gradient gets. Its codes and scales lie in arrays of their own.
struct Debt {
  float gain;        // multiplies it; 0 if there is none
  float directions;  // how many it has
  float veto;        // 1 if this rank wants it dropped; the report tells the others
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
  float code_size;        // the value of one unit of the prompt codes
  float debt_gain;        // of the debt that this step delivers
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
  uint64_t prompt_offset, late_offset, veto_offset;

  uint64_t prompt_rank;  // the first directions, for which the step waits; the others are late
  uint64_t debt_rank;    // the directions for which `debt_codes` has room; with 0 the next three are unused
  Debt* debt;
  int8_t* debt_codes;  // like `codes`: its factor on one side, and its basis on the other
  float* debt_scales;  // by position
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
  float* local_factors;  // [direction][factor position]; at first the Gram matrices, [direction][direction]
  float* mean_factors;   // their prompt directions, on which the all-reduce works in place
  const float* errors;   // likewise: this rank's part of the rounding errors of the all-reduce

  // For the late directions, which have an all-reduce of their own. Without any, these are unused.
  float* late_factors;
  const float* late_errors;
  float* late_scales;  // like `scales`; `accept_late` inverts them
  int8_t* late_bases;  // like `bases`, which need not outlast the step
};

// Consecutive tiles of one shape, and the matrices of their batched products, [tile][row][column].
struct Stack {
  uint32_t first_tile, num_tiles, rows, columns;
  float* local_matrix;
  const float* mean_matrix;
  const float* debt_matrix;
};

// The prompt or the late directions of a tile's factor.
struct Part {
  uint32_t directions;
  float* local;
  float* mean;
  const float* errors;
  float* scales;
};

// One tile of a message, and its parts of the message's arrays.
struct Tile {
  const Message& message;
  const TileRecord record;
  Verdict* const verdict;
  const uint32_t rows, columns, rank, prompt_rank;

  DANCE_HD Tile(const Message& owner, uint64_t index)
      : message(owner),
        record(owner.tiles[index]),
        verdict(owner.verdicts + index),
        rows(static_cast<uint32_t>(record.rows)),
        columns(static_cast<uint32_t>(record.columns)),
        rank(static_cast<uint32_t>(record.rank)),
        prompt_rank(static_cast<uint32_t>(record.prompt_rank)) {}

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
  DANCE_HD float* gram() const { return message.local_factors + record.gram_offset; }
  DANCE_HD float* local_factor() const { return message.local_factors + record.factor_offset; }

  DANCE_HD Part prompt() const {
    const uint64_t offset = record.prompt_offset;
    const uint32_t count = rank == 0 ? rows : prompt_rank;
    return {count, local_factor(), message.mean_factors + offset, message.errors + offset, scales()};
  }

  // The next two are for tiles that have late directions.
  DANCE_HD bool is_split() const { return prompt_rank < rank; }
  DANCE_HD int8_t* late_basis() const {
    return message.late_bases + record.basis_offset + uint64_t{prompt_rank} * basis_length();
  }
  DANCE_HD Part late() const {
    const uint64_t offset = record.late_offset;
    return {rank - prompt_rank, local_factor() + uint64_t{prompt_rank} * factor_length(), message.late_factors + offset,
            message.late_errors + offset, message.late_scales + record.position_offset};
  }

  DANCE_HD float* mean_direction(uint64_t k) const {
    const bool is_late = is_split() && k >= prompt_rank;
    return is_late ? late().mean + (k - prompt_rank) * factor_length() : prompt().mean + k * factor_length();
  }

  // The directions of the debt that this step delivers. The count may come from a file, so it is bounded.
  DANCE_HD uint32_t debt_directions() const {
    if (record.debt_rank == 0 || verdict->debt_gain == 0.0f) return 0;
    const float count = record.debt->directions;
    const auto room = static_cast<float>(record.debt_rank);
    return count >= 1.0f ? static_cast<uint32_t>(count < room ? count : room) : 0;
  }
};

}  // namespace dance::lowrank
