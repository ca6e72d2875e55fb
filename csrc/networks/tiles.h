// A 3 x 3 convolution in a quarter of the products: Winograd's F(4 x 4, 3 x 3), after Lavin and Gray 2016.
// The sides are multiples of 4, and the widths multiples of 16.
//
// Oracle: torch's layers in tests/gan/fitting/test_core_layers.py. Test: tests/gan/fitting/test_core_layers.py.
#pragma once

#include "networks/patches.h"

namespace dance::networks {
namespace {

using Line = FloatVector[kTileSpan];

inline void transform_inputs(const Line& in, Line& out) {
  const FloatVector even = in[4] - 4 * in[2], odd = in[3] - 4 * in[1];
  const FloatVector near_even = in[4] - in[2], near_odd = 2 * (in[3] - in[1]);
  out[0] = 4 * (in[0] - in[2]) + near_even;
  out[1] = even + odd;
  out[2] = even - odd;
  out[3] = near_even + near_odd;
  out[4] = near_even - near_odd;
  out[5] = (in[5] - in[3]) - 2 * near_odd;
}

// Writes kTileSide values.
inline void transform_sums(const Line& in, Line& out) {
  const FloatVector even = in[1] + in[2], odd = in[1] - in[2];
  const FloatVector far_even = in[3] + in[4], far_odd = in[3] - in[4];
  out[0] = in[0] + even + far_even;
  out[1] = odd + 2 * far_odd;
  out[2] = even + 4 * far_even;
  out[3] = odd + 8 * far_odd + in[5];
}

// Transforms the columns of read(y, x), and then the rows. `kSize` is the side of the result.
template <uint32_t kSize, void (*transform)(const Line&, Line&), class Read, class Write>
void transform_tile(Read&& read, Write&& write) {
  Line halfway[kSize], in, out;
#pragma GCC unroll 6
  for (uint32_t x = 0; x < kTileSpan; ++x) {
#pragma GCC unroll 6
    for (uint32_t y = 0; y < kTileSpan; ++y) in[y] = read(y, x);
    transform(in, out);
#pragma GCC unroll 6
    for (uint32_t y = 0; y < kSize; ++y) halfway[y][x] = out[y];
  }
#pragma GCC unroll 6
  for (uint32_t y = 0; y < kSize; ++y) {
    transform(halfway[y], out);
#pragma GCC unroll 6
    for (uint32_t x = 0; x < kSize; ++x) write(y, x, out[x]);
  }
}

struct Tile {
  uint32_t side, top, left;
  uint64_t first_pixel;  // of its image

  Tile(uint32_t side, uint64_t index)
      : side(side),
        top(index / (side / kTileSide) % (side / kTileSide) * kTileSide),
        left(index % (side / kTileSide) * kTileSide),
        first_pixel(index / count_pixels(side / kTileSide) * count_pixels(side)) {}

  uint64_t find_pixel(uint32_t y, uint32_t x) const { return first_pixel + uint64_t{y} * side + x; }
};

// Each of the 36 terms has a matrix, with a row for each tile of a block. They lie below each other.
inline FloatVector& find_term(const View& terms, uint32_t y, uint32_t x, uint32_t row, uint32_t channel) {
  return *reinterpret_cast<FloatVector*>(terms.row((y * kTileSpan + x) * (kBlockTiles + 1) + row) + channel);
}

inline void gather_tile(const Pass& pass, const Tile& tile, const View terms, uint32_t row) {
  const uint32_t width = terms.columns;
  for (uint32_t channel = 0; channel < width; channel += kVectorLanes) {
    const float* maps = pass.source + channel;
    transform_tile<kTileSpan, transform_inputs>(
        [=](uint32_t y, uint32_t x) {
          const uint32_t line = tile.top + y - 1, column = tile.left + x - 1;  // they wrap around in the padding
          if (line >= tile.side || column >= tile.side) return FloatVector{};
          return load<FloatVector>(maps + tile.find_pixel(line, column) * width);
        },
        [=](uint32_t y, uint32_t x, FloatVector values) { find_term(terms, y, x, row, channel) = values; });
  }
}

inline void finish_tile(const Pass& pass, const Tile& tile, const View terms, uint32_t row, const View pixels) {
  for (uint32_t channel = 0; channel < terms.columns; channel += kVectorLanes) {
    transform_tile<kTileSide, transform_sums>(
        [=](uint32_t y, uint32_t x) { return find_term(terms, y, x, row, channel); },
        [=](uint32_t y, uint32_t x, FloatVector values) {
          *reinterpret_cast<FloatVector*>(pixels.row(y * kTileSide + x) + channel) = values;
        });
  }
  for (uint32_t i = 0; i < pixels.rows; ++i) {
    const uint64_t pixel = tile.find_pixel(tile.top + i / kTileSide, tile.left + i % kTileSide);
    finish_pixel(pass, pixel, pixels.columns, pixels.row(i));
  }
}

// The pass has a matrix for each term.
inline void convolve_tiles(const Pass& pass, uint64_t first, uint64_t last, float* memory) {
  const Geometry& conv = pass.geometry;
  Scratch scratch{memory};
  const View inputs = scratch.take(kTileTerms * (kBlockTiles + 1), conv.in_width);
  const View sums = scratch.take(inputs.rows, conv.out_width);
  const View pixels = scratch.take(kTileSide * kTileSide, conv.out_width);
  for (uint64_t top = first; top < last; top += kBlockTiles) {
    const uint32_t rows = count_rows(top, last, kBlockTiles);
    for (uint32_t i = 0; i < rows; ++i) gather_tile(pass, Tile(conv.in_side, top + i), inputs, i);
    const float* matrix = pass.matrix;
    for (uint32_t start = 0; start < inputs.rows; start += kBlockTiles + 1) {
      matrix = multiply_panels(inputs.take_rows(start, rows), matrix, sums.take_rows(start, rows));
    }
    for (uint32_t i = 0; i < rows; ++i) finish_tile(pass, Tile(conv.in_side, top + i), sums, i, pixels);
  }
}

}  // namespace
}  // namespace dance::networks
