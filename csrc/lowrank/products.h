// The matrix products of a tile on the CPU, joined with the passes over its rows. They work in blocks of rows, so no
// whole matrix is stored between them, and the next block arrives from memory during the arithmetic of this one.
//
// Oracle: dance/lowrank/products.py. Test: tests/lowrank/test_lowrank_algorithm.py.
#pragma once

#include "lowrank/kernels.h"
#include "lowrank/matrices.h"
#include "lowrank/row_passes.h"

namespace dance::lowrank {
namespace {

inline View view_basis(const Tile& tile) { return {tile.basis(), tile.rank, tile.basis_length(), tile.basis_length()}; }

inline View view_factor(const Tile& tile, float* factor) {
  return {factor, tile.directions(), tile.factor_length(), tile.factor_length()};
}

inline View copy_to(Scratch& scratch, const View& source) {
  const View target = scratch.take(source.rows, source.columns);
  copy(source, target);
  return target;
}

inline View transpose_to(Scratch& scratch, const View& source) {
  const View target = scratch.take(source.columns, source.rows);
  transpose(source, target);
  return target;
}

// Lists the cache lines of gradient and residual in a block of a tile.
template <Dtype dtype>
class BlockLines {
 public:
  Prefetches list(const Tile& tile, uint32_t top) {
    const char** end = lines_;
    for (uint32_t row = top; row < at_most(top + kBlockRows, tile.rows); ++row) {
      end = append(end, find_gradient<dtype>(tile, row), tile.columns);
      end = append(end, tile.record.residual + row * tile.record.stride, tile.columns);
    }
    return {lines_, end};
  }

 private:
  template <class Value>
  static const char** append(const char** end, const Value* values, uint32_t count) {
    const auto* bytes = reinterpret_cast<const char*>(values);
    for (uint64_t offset = 0; offset < count * sizeof(Value); offset += kLineNbytes) *end++ = bytes + offset;
    return end;
  }

  const char* lines_[2 * kBlockRows * kMaxSide / kLineNumel];
};

// gram = basis * basis'.
inline void compute_gram(const Tile& tile, Scratch scratch) {
  if (tile.rank == 0) return;
  const View gram = scratch.take(tile.rank, tile.rank);
  Prefetches none;
  multiply(view_basis(tile), transpose_to(scratch, view_basis(tile)), gram, /*adds=*/false, none);
  copy(gram, {tile.gram(), tile.rank, tile.rank, tile.rank});
}

// Writes the balanced rows from `top` on.
template <Dtype dtype, class Team>
void gather_block(const Team& team, const Tile& tile, uint32_t top, const View& balanced) {
  for (uint32_t i = 0; i < balanced.rows; ++i) gather<dtype>(team, tile, top + i, balanced.row(i));
}

template <Dtype dtype, class Team>
void scatter_block(const Team& team, const Tile& tile, uint32_t top, const View& sent, const View& mean) {
  for (uint32_t i = 0; i < sent.rows; ++i) scatter<dtype>(team, tile, top + i, sent.row(i), mean.row(i));
}

// local factor = basis * balanced', if the tile sends its rows, and else basis * balanced.
template <Dtype dtype, class Team>
void compute_factor(const Team& team, const Tile& tile, Scratch scratch) {
  const View factor = view_factor(tile, tile.local_factor());
  if (tile.rank == 0) return gather_block<dtype>(team, tile, 0, factor);
  const View basis = tile.sends_rows() ? transpose_to(scratch, view_basis(tile)) : view_basis(tile);
  const View product = tile.sends_rows() ? scratch.take(kBlockRows, tile.rank) : scratch.take(tile.rank, tile.columns);
  const View block = scratch.take(kBlockRows, tile.columns);
  BlockLines<dtype> lines;
  for (uint32_t top = 0; top < tile.rows; top += kBlockRows) {
    const View balanced = block.take_rows(0, tile.rows - top);
    gather_block<dtype>(team, tile, top, balanced);
    Prefetches next_block = lines.list(tile, top + kBlockRows);
    if (tile.sends_rows()) {
      multiply(balanced, basis, product, /*adds=*/false, next_block);
      transpose(product.take_rows(0, balanced.rows), factor.take_columns(top, kBlockRows));
    } else {
      multiply(basis.take_columns(top, kBlockRows), balanced, product, /*adds=*/top > 0, next_block);
    }
  }
  if (!tile.sends_rows()) copy(product, factor);
}

// Multiplies the local and the mean factor by the basis, and scatters the results to residual and gradient.
template <Dtype dtype, class Team>
void expand_factors(const Team& team, const Tile& tile, Scratch scratch) {
  const View local_factor = view_factor(tile, tile.local_factor());
  const View mean_factor = view_factor(tile, tile.mean_factor());
  if (tile.rank == 0) return scatter_block<dtype>(team, tile, 0, local_factor, mean_factor);
  // A matrix is by_row' * by_column. One of these is its factor, and the other the basis.
  const View basis = view_basis(tile);
  const View sent_by_row = tile.sends_rows() ? local_factor : basis;
  const View sent_by_column = copy_to(scratch, tile.sends_rows() ? basis : local_factor);
  const View mean_by_column = tile.sends_rows() ? sent_by_column : copy_to(scratch, mean_factor);
  const View left_block = scratch.take(kBlockRows, tile.rank);
  const View sent = scratch.take(kBlockRows, tile.columns);
  const View mean = scratch.take(kBlockRows, tile.columns);
  BlockLines<dtype> lines;
  for (uint32_t top = 0; top < tile.rows; top += kBlockRows) {
    const View left = left_block.take_rows(0, tile.rows - top);
    Prefetches this_block = lines.list(tile, top);
    transpose(sent_by_row.take_columns(top, kBlockRows), left);
    multiply(left, sent_by_column, sent, /*adds=*/false, this_block);
    if (tile.sends_rows()) transpose(mean_factor.take_columns(top, kBlockRows), left);
    multiply(left, mean_by_column, mean, /*adds=*/false, this_block);
    scatter_block<dtype>(team, tile, top, sent.take_rows(0, left.rows), mean);
  }
}

template <Dtype dtype, class Team>
void run_product_as(ProductPass pass, const Team& team, const Tile& tile, Scratch scratch) {
  if (pass == ProductPass::factors) {
    compute_factor<dtype>(team, tile, scratch);
  } else {
    expand_factors<dtype>(team, tile, scratch);
  }
}

template <class Team>
void run_product(ProductPass pass, const Team& team, const Tile& tile, Scratch scratch) {
  const auto dtype = static_cast<Dtype>(tile.record.dtype);
  if (pass == ProductPass::grams) {
    compute_gram(tile, scratch);
  } else if (dtype == Dtype::float32) {
    run_product_as<Dtype::float32>(pass, team, tile, scratch);
  } else if (dtype == Dtype::float16) {
    run_product_as<Dtype::float16>(pass, team, tile, scratch);
  } else {
    run_product_as<Dtype::bfloat16>(pass, team, tile, scratch);
  }
}

}  // namespace
}  // namespace dance::lowrank
