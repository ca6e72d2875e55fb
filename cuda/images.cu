// The lanes of csrc/images/transform.h as eight threads. A warp takes four neighbouring tiles, so it reads and writes
// 32 adjacent pixels at a time.
//
// Oracle: csrc/images/kernels.cpp. Test: tests/codecs/test_ptx.py.
#include "cuda/check.h"
#include "cuda/images.h"
#include "images/transform.h"

namespace dance::cuda {
namespace {

using images::Images;
using images::kSide;
using images::Pass;
using images::Tile;

constexpr uint32_t kImageThreads = 64;  // their scratch takes 32 KiB of shared memory
constexpr uint32_t kTilesPerBlock = kImageThreads / kSide;

template <Dtype dtype>
struct ThreadLanes {
  using Row = float;
  using Words = uint32_t;
  using Block = float[kSide];
  using Type = typename Element<dtype>::Type;

  float* shared;

  DANCE_LANES float& scratch(uint32_t index) const { return shared[index * kImageThreads + threadIdx.x]; }
  DANCE_LANES static uint32_t numbers() { return threadIdx.x % kSide; }
  DANCE_LANES static float from_bits(uint32_t word) { return bits_float(word); }
  DANCE_LANES static float load(const float* values) { return values[numbers()]; }
  DANCE_LANES static float clamp(float value, float low, float high) { return images::clamp_value(value, low, high); }

  DANCE_LANES static Type* find_column(const Images& array, const Tile& tile, uint32_t plane) {
    const uint64_t offset = tile.offset + plane * tile.plane_stride + numbers() * array.strides[images::kWidth];
    return static_cast<Type*>(array.values) + offset;
  }

  DANCE_LANES static void load_pixels(const Images& array, const Tile& tile, uint32_t plane, float padding,
                                      Block& block) {
    const Type* column = find_column(array, tile, plane);
    DANCE_UNROLL
    for (uint32_t row = 0; row < kSide; ++row) {
      const bool is_inside = row < tile.height && numbers() < tile.width;
      block[row] = is_inside ? Element<dtype>::load(column[row * array.strides[images::kHeight]]) : padding;
    }
  }

  DANCE_LANES static void store_pixels(const Block& block, const Images& array, const Tile& tile, uint32_t plane) {
    Type* column = find_column(array, tile, plane);
    DANCE_UNROLL
    for (uint32_t row = 0; row < kSide; ++row) {
      const bool is_inside = row < tile.height && numbers() < tile.width;
      if (is_inside) column[row * array.strides[images::kHeight]] = Element<dtype>::store(block[row]);
    }
  }

  DANCE_LANES static void load_codes(const int16_t* codes, Block& block) {
    DANCE_UNROLL
    for (uint32_t row = 0; row < kSide; ++row) block[row] = codes[row * kSide + numbers()];
  }

  DANCE_LANES static void store_codes(const Block& block, int16_t* codes) {
    DANCE_UNROLL
    for (uint32_t row = 0; row < kSide; ++row) codes[row * kSide + numbers()] = images::extract_code(block[row]);
  }

  // Each round exchanges one bit of an element's row with that bit of its lane.
  DANCE_LANES static void transpose(Block& block) {
    const uint32_t team = 0xffu << (threadIdx.x % 32 - numbers());
    DANCE_UNROLL
    for (uint32_t bit = 1; bit < kSide; bit *= 2) {
      const bool is_right = (numbers() & bit) != 0;
      DANCE_UNROLL
      for (uint32_t row = 0; row < kSide; ++row) {
        if ((row & bit) != 0) continue;
        const float upper = block[row];
        const float lower = block[row | bit];
        const float received = __shfl_xor_sync(team, is_right ? upper : lower, bit);
        block[row] = is_right ? received : upper;
        block[row | bit] = is_right ? lower : received;
      }
    }
  }
};

template <Pass pass, Dtype dtype>
__global__ void __launch_bounds__(kImageThreads) image_tiles(images::Job job, int16_t* codes, uint32_t num_tiles) {
  __shared__ float shared[2 * images::kBlockNumel * kImageThreads];
  ThreadLanes<dtype> lanes{shared};
  const uint32_t first = blockIdx.x * kTilesPerBlock + threadIdx.x / kSide;
  for (uint32_t tile = first; tile < num_tiles; tile += gridDim.x * kTilesPerBlock) {
    int16_t* tile_codes = pass == Pass::round ? nullptr : codes + tile * images::count_tile_codes(job.images);
    images::TileCoder<ThreadLanes<dtype>>(lanes, job, tile).template run<pass>(tile_codes);
  }
}

template <Pass pass>
void launch_pass(const images::Job& job, int16_t* codes, cudaStream_t stream) {
  auto* kernel = image_tiles<pass, Dtype::float32>;
  if (job.images.dtype == Dtype::float16) kernel = image_tiles<pass, Dtype::float16>;
  if (job.images.dtype == Dtype::bfloat16) kernel = image_tiles<pass, Dtype::bfloat16>;
  const uint32_t num_tiles = images::count_tiles(job.images);
  const uint32_t grid = (num_tiles + kTilesPerBlock - 1) / kTilesPerBlock;
  launch("dance image tiles", kernel, {grid, kImageThreads, stream}, job, codes, num_tiles);
}

}  // namespace

void run_images(Pass pass, const images::Job& job, int16_t* codes, Device device) {
  const DeviceGuard guard(device.ordinal);
  switch (pass) {
    case Pass::quantize:
      return launch_pass<Pass::quantize>(job, codes, stream_of(device));
    case Pass::restore:
      return launch_pass<Pass::restore>(job, codes, stream_of(device));
    case Pass::round:
      return launch_pass<Pass::round>(job, codes, stream_of(device));
  }
}

}  // namespace dance::cuda
