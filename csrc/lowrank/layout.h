// Gives the tiles of a message their places in its arrays. The places are the same at all ranks.
#pragma once

#include <cstdint>
#include <vector>

#include "lowrank/message.h"
#include "lowrank/tiling.h"

namespace dance::lowrank {

// One gradient of a message, with its residual and state. These are the fields of TileRecord, for the whole tensor.
struct Source {
  Tiling tiling;
  double density, wait;
  uint64_t bucket, dtype, grad_offset;
  float* residual;
  History* histories;
  float* powers;
  float* lifetimes;
  int8_t* codes;
  uint64_t debt_rank;
  Debt* debts;
  int8_t* debt_codes;
  float* debt_scales;
};

// A place in each array of a message.
struct Offsets {
  uint64_t report = 0, position = 0, basis = 0, gram = 0, factor = 0, prompt = 0, late = 0;
};

// The consecutive tiles that have one shape, rank and side, so that a GPU can multiply them together.
struct Run {
  uint64_t rows, columns, rank, prompt_rank;
  uint64_t debt_rank;  // the largest of its tiles
  bool sends_rows;
  uint64_t first_tile, num_tiles;
  Offsets start;
};

// What the verdicts of a message's tiles say.
struct Findings {
  uint64_t num_outliers = 0;
  bool has_unused_matrix = false;
  std::vector<uint64_t> fully_used;  // the sources that still report their rows, although all of them were used
};

// A message in the even or in the odd steps.
struct Layout {
  std::vector<TileRecord> table;
  std::vector<Run> runs;
  Offsets sizes;       // of the arrays; Gram matrices have none of their own
  uint64_t numel = 0;  // of all tiles

  // `count_bits` is the width of a row count in a report.
  Layout(const std::vector<Source>& sources, uint64_t parity, uint32_t count_bits);

  Findings read_verdicts(const Verdict* verdicts) const;

 private:
  std::vector<std::vector<uint64_t>> tile_numbers_;  // by source; none for a vector
};

}  // namespace dance::lowrank
