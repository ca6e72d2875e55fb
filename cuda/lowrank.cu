// The teams that run the passes of csrc/lowrank on a GPU: a warp for each row of a tile, or a thread block for each
// tile. Neighbouring threads take neighbouring elements, so all accesses to large arrays are coalesced.
//
// Oracle: csrc/lowrank/kernels.cpp. Test: tests/codecs/test_ptx.py.
#include "cuda/check.h"
#include "cuda/lowrank.h"
#include "lowrank/row_passes.h"
#include "lowrank/tile_passes.h"

namespace dance::cuda {
namespace {

using lowrank::Message;
using lowrank::RowPass;
using lowrank::Stack;
using lowrank::TilePass;

// Each thread of a team takes every kSize-th position, from first() on.
struct RowWarp {
  static constexpr uint32_t kSize = 32;
  static constexpr uint32_t kAllLanes = 0xffffffffu;

  __device__ uint32_t first() const { return threadIdx.x % kSize; }
  __device__ uint32_t maximum(uint32_t bits) const {
    for (uint32_t distance = kSize / 2; distance > 0; distance /= 2) {
      const uint32_t other_bits = __shfl_xor_sync(kAllLanes, bits, distance);
      bits = other_bits > bits ? other_bits : bits;
    }
    return bits;
  }
};

struct TileBlock {
  static constexpr uint32_t kSize = 512;
  float* terms;     // shared memory of kMaxSide floats
  float* energies;  // likewise

  __device__ uint32_t first() const { return threadIdx.x; }
  __device__ void sync() const { __syncthreads(); }
};

constexpr uint32_t kRowsPerBlock = kThreads / RowWarp::kSize;

// Each warp runs the pass on one row of a tile.
__global__ void __launch_bounds__(kThreads)
    lowrank_rows(RowPass pass, Message message, Stack stack, uint64_t num_rows) {
  const uint64_t first = uint64_t{blockIdx.x} * kRowsPerBlock + threadIdx.x / RowWarp::kSize;
  for (uint64_t row = first; row < num_rows; row += uint64_t{gridDim.x} * kRowsPerBlock) {
    lowrank::run_on_row(pass, RowWarp{}, message, stack, row);
  }
}

// Each thread block runs the pass on one tile.
__global__ void __launch_bounds__(TileBlock::kSize) lowrank_tiles(TilePass pass, Message message) {
  __shared__ float terms[lowrank::kMaxSide];
  __shared__ float energies[lowrank::kMaxSide];
  for (uint64_t tile = blockIdx.x; tile < message.num_tiles; tile += gridDim.x) {
    lowrank::run_on_tile(pass, TileBlock{terms, energies}, message, tile);
  }
}

}  // namespace

void run_lowrank(TilePass pass, const Message& message, Device device) {
  const DeviceGuard guard(device.ordinal);
  launch("dance lowrank tiles", lowrank_tiles, {message.num_tiles, TileBlock::kSize, stream_of(device)}, pass, message);
}

void run_lowrank(RowPass pass, const Message& message, const Stack& stack, Device device) {
  const DeviceGuard guard(device.ordinal);
  const uint64_t num_rows = uint64_t{stack.num_tiles} * stack.rows;
  const uint64_t num_blocks = (num_rows + kRowsPerBlock - 1) / kRowsPerBlock;
  launch("dance lowrank rows", lowrank_rows, {num_blocks, kThreads, stream_of(device)}, pass, message, stack, num_rows);
}

}  // namespace dance::cuda
