// How a batch of images divides into tiles, and what a pass over those tiles needs. spec/images.md has the format.
//
// A *block* is up to 8 x 8 pixels of one plane. A *tile* is up to 8 blocks that lie on top of each other: in
// neighbouring slices of a volume, or else in neighbouring channels. A *code* is a rounded coefficient.
#pragma once

#include "base/dtype.h"

namespace dance::images {

constexpr uint32_t kSide = 8;
constexpr uint32_t kBlockNumel = kSide * kSide;
constexpr int32_t kMaxCode = 8191;

enum Axis : uint8_t { kBatch, kChannel, kDepth, kHeight, kWidth, kNumAxes };

// An array that is not empty. Strides count elements.
struct Images {
  void* values;
  Dtype dtype;
  uint32_t sizes[kNumAxes];
  uint64_t strides[kNumAxes];
};

struct Tile {
  uint64_t offset;  // of its first element
  uint64_t plane_stride;
  uint32_t channel;         // of its first plane
  uint32_t channel_stride;  // 1 if its planes are channels, and 0 if they are slices
  uint32_t planes;
  uint32_t height;
  uint32_t width;
};

DANCE_HD uint32_t count_blocks(uint32_t size) { return (size + kSide - 1) / kSide; }

DANCE_HD uint32_t limit_to_side(uint32_t size) { return size < kSide ? size : kSide; }

DANCE_HD bool is_volume(const Images& images) { return images.sizes[kDepth] > 1; }

// Returns the size of the axis along which the blocks of a tile lie.
DANCE_HD uint32_t count_planes(const Images& images) {
  return is_volume(images) ? images.sizes[kDepth] : images.sizes[kChannel];
}

// Returns the distance between two tiles in an array of codes, where every block has 64 places.
DANCE_HD uint64_t count_tile_codes(const Images& images) {
  return uint64_t{limit_to_side(count_planes(images))} * kBlockNumel;
}

DANCE_HD uint32_t count_tiles(const Images& images) {
  const uint32_t stacks = count_blocks(count_planes(images)) * (is_volume(images) ? images.sizes[kChannel] : 1);
  return images.sizes[kBatch] * stacks * count_blocks(images.sizes[kHeight]) * count_blocks(images.sizes[kWidth]);
}

// Removes the last digit of `number` in the given base, and returns that digit.
DANCE_HD uint32_t pop_digit(uint32_t& number, uint32_t base) {
  const uint32_t digit = number % base;
  number /= base;
  return digit;
}

DANCE_HD Tile locate_tile(const Images& images, uint32_t index) {
  const uint32_t left = kSide * pop_digit(index, count_blocks(images.sizes[kWidth]));
  const uint32_t top = kSide * pop_digit(index, count_blocks(images.sizes[kHeight]));
  const uint32_t plane = kSide * pop_digit(index, count_blocks(count_planes(images)));
  Tile tile;
  tile.planes = limit_to_side(count_planes(images) - plane);
  tile.height = limit_to_side(images.sizes[kHeight] - top);
  tile.width = limit_to_side(images.sizes[kWidth] - left);
  tile.offset = top * images.strides[kHeight] + left * images.strides[kWidth];
  if (is_volume(images)) {
    tile.channel = pop_digit(index, images.sizes[kChannel]);
    tile.channel_stride = 0;
    tile.plane_stride = images.strides[kDepth];
    tile.offset += plane * tile.plane_stride;
  } else {
    tile.channel = plane;
    tile.channel_stride = 1;
    tile.plane_stride = images.strides[kChannel];
  }
  tile.offset += index * images.strides[kBatch] + tile.channel * images.strides[kChannel];
  return tile;
}

// The places in an array of constants. Eight matrices of 8 x 8 lead: the cosine transforms of 1 to 8 values.
constexpr uint32_t kWeightsAt = kSide * kBlockNumel;
constexpr uint32_t kInverseWeightsAt = kWeightsAt + kBlockNumel;
constexpr uint32_t kChannelsAt = kInverseWeightsAt + kBlockNumel;
enum ChannelField : uint8_t { kStep, kInverseStep, kCenter, kLow, kHigh, kNumChannelFields };

enum class Pass : uint8_t {
  quantize,  // from values to codes, which saturate at the ends of int16
  restore,   // from codes to values
  round,     // both at once and in place, without any limit on the codes
};

// All addresses are of the device that runs the pass.
struct Job {
  Images images;
  const float* constants;
  uint32_t seed;
  bool is_stochastic;
};

}  // namespace dance::images
