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

inline View view_factor(const Tile& tile, float* factor, uint32_t directions) {
  return {factor, directions, tile.factor_length(), tile.factor_length()};
}

// Returns a matrix of codes, whose rows are `stride` apart, as floats.
inline View convert_to(Scratch& scratch, const int8_t* codes, uint32_t rows, uint32_t columns, uint64_t stride) {
  const View target = scratch.take(rows, columns);
  for (uint32_t i = 0; i < rows; ++i) {
    const int8_t* __restrict row_codes = codes + i * stride;
    float* __restrict values = target.row(i);
    for (uint32_t j = 0; j < columns; ++j) values[j] = static_cast<float>(row_codes[j]);
  }
  return target;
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

// Lists cache lines in a block of a tile.
class BlockLines {
 public:
  // Those of gradient and residual.
  template <Dtype dtype>
  Prefetches list(const Tile& tile, uint32_t top) {
    const char** end = lines_;
    for (uint32_t row = top; row < at_most(top + kBlockRows, tile.rows); ++row) {
      end = append(end, find_gradient<dtype>(tile, row), tile.columns);
      end = append(end, tile.record.residual + row * tile.record.stride, tile.columns);
    }
    return {lines_, end};
  }

  Prefetches list_residual(const Tile& tile, uint32_t top) {
    const char** end = lines_;
    for (uint32_t row = top; row < at_most(top + kBlockRows, tile.rows); ++row) {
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

// local factor = basis * balanced', if the tile sends its rows, and else basis * balanced.
template <Dtype dtype, class Team>
void compute_factor(const Team& team, const Tile& tile, Scratch scratch) {
  const View factor = view_factor(tile, tile.local_factor(), tile.directions());
  if (tile.rank == 0) return gather_block<dtype>(team, tile, 0, factor);
  const View basis = tile.sends_rows() ? transpose_to(scratch, view_basis(tile)) : view_basis(tile);
  const View product = tile.sends_rows() ? scratch.take(kBlockRows, tile.rank) : scratch.take(tile.rank, tile.columns);
  const View block = scratch.take(kBlockRows, tile.columns);
  BlockLines lines;
  for (uint32_t top = 0; top < tile.rows; top += kBlockRows) {
    const View balanced = block.take_rows(0, tile.rows - top);
    gather_block<dtype>(team, tile, top, balanced);
    Prefetches next_block = lines.list<dtype>(tile, top + kBlockRows);
    if (tile.sends_rows()) {
      multiply(balanced, basis, product, /*adds=*/false, next_block);
      transpose(product.take_rows(0, balanced.rows), factor.take_columns(top, kBlockRows));
    } else {
      multiply(basis.take_columns(top, kBlockRows), balanced, product, /*adds=*/top > 0, next_block);
    }
  }
  if (!tile.sends_rows()) copy(product, factor);
}

// The matrix by_row' * by_column of a tile, a block at a time. `by_column` comes from a Scratch.
struct Product {
  View by_row, by_column, left_block, block;

  View compute_block(uint32_t top, Prefetches& prefetches) const {
    const View left = left_block.take_rows(0, by_row.columns - top);
    transpose(by_row.take_columns(top, kBlockRows), left);
    multiply(left, by_column, block, /*adds=*/false, prefetches);
    return block.take_rows(0, left.rows);
  }
};

inline Product make_product(const View& by_row, const View& by_column, Scratch& scratch) {
  const View left_block = scratch.take(kBlockRows, by_row.rows);
  return {by_row, by_column, left_block, scratch.take(kBlockRows, by_column.columns)};
}

// Returns the product of a factor and a basis. The one with a value for each column comes from a Scratch.
inline Product join(const Tile& tile, const View& factor, const View& basis, Scratch& scratch) {
  return tile.sends_rows() ? make_product(factor, basis, scratch) : make_product(basis, factor, scratch);
}

inline View copy_if(bool is_needed, Scratch& scratch, const View& source) {
  return is_needed ? copy_to(scratch, source) : source;
}

inline Product unpack_debt(const Tile& tile, Scratch& scratch) {
  const uint32_t directions = tile.debt_directions();
  const int8_t* codes = tile.record.debt_codes;
  const View by_row = convert_to(scratch, codes, directions, tile.rows, tile.record.code_stride);
  const View by_column = convert_to(scratch, codes + tile.rows, directions, tile.columns, tile.record.code_stride);
  return make_product(by_row, by_column, scratch);
}

// Multiplies the prompt directions of the local and the mean factor by the basis, and scatters the results to residual
// and gradient, together with the debt.
template <Dtype dtype, class Team>
void expand_factors(const Team& team, const Tile& tile, Scratch scratch) {
  const Part part = tile.prompt();
  const View local_factor = view_factor(tile, part.local, part.directions);
  const View mean_factor = view_factor(tile, part.mean, part.directions);
  const bool is_whole = tile.rank == 0;
  const bool has_debt = tile.debt_directions() > 0;
  const Product debt_product = has_debt ? unpack_debt(tile, scratch) : Product{};
  Product sent_product{};
  Product mean_product{};
  if (!is_whole) {
    const View basis = copy_if(tile.sends_rows(), scratch, view_basis(tile).take_rows(0, part.directions));
    sent_product = join(tile, copy_if(!tile.sends_rows(), scratch, local_factor), basis, scratch);
    mean_product = join(tile, copy_if(!tile.sends_rows(), scratch, mean_factor), basis, scratch);
  }
  BlockLines lines;
  for (uint32_t top = 0; top < tile.rows; top += kBlockRows) {
    Prefetches this_block = is_whole ? Prefetches{} : lines.list<dtype>(tile, top);
    const View debt = has_debt ? debt_product.compute_block(top, this_block) : View{};
    const View sent = is_whole ? local_factor.take_rows(top, kBlockRows) : sent_product.compute_block(top, this_block);
    const View mean = is_whole ? mean_factor.take_rows(top, kBlockRows) : mean_product.compute_block(top, this_block);
    for (uint32_t i = 0; i < sent.rows; ++i) scatter<dtype>(team, tile, top + i, sent.row(i), mean.row(i), debt.row(i));
  }
}

// Multiplies the late directions of the local factor by the basis, and deducts the result from the residual.
template <class Team>
void deduct_late(const Team& team, const Tile& tile, Scratch scratch) {
  if (!tile.is_split()) return;
  const Part late = tile.late();
  const uint32_t length = tile.basis_length();
  const View basis = convert_to(scratch, tile.late_basis(), late.directions, length, length);
  const View factor = copy_if(!tile.sends_rows(), scratch, view_factor(tile, late.local, late.directions));
  const Product product = join(tile, factor, basis, scratch);
  BlockLines lines;
  for (uint32_t top = 0; top < tile.rows; top += kBlockRows) {
    Prefetches this_block = lines.list_residual(tile, top);
    const View sent = product.compute_block(top, this_block);
    for (uint32_t i = 0; i < sent.rows; ++i) deduct(team, tile, top + i, sent.row(i));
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
  } else if (pass == ProductPass::deduct) {
    deduct_late(team, tile, scratch);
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
