// Divides a pass of low-rank gradients among the CPU's threads.
#include <algorithm>
#include <atomic>
#include <memory>

#include "cpu/dispatch.h"
#include "cpu/float_mode.h"
#include "cpu/parallel.h"
#include "lowrank/kernels.h"

namespace dance::lowrank {
namespace {

// Returns the number of tiles or rows of `item_numel` elements that are worth a thread.
uint64_t find_grain(uint64_t item_numel) { return (cpu::kGrain + item_numel - 1) / item_numel; }

struct alignas(64) CacheLine {
  float values[16];
};

// Returns a bound on the scratch that products.h takes for a tile: two factors, both sides of its debt, and
// six blocks, with their padding.
uint64_t count_scratch_lines(const Message& message) {
  uint64_t max_lines = 0;
  for (uint64_t index = 0; index < message.num_tiles; ++index) {
    const TileRecord& tile = message.tiles[index];
    const uint64_t padded_side = std::max({tile.rows, tile.columns, tile.debt_rank}) + 32;
    const uint64_t numel = (2 * (tile.rank + tile.debt_rank + 32) + 6 * (uint64_t{kBlockRows} + 8)) * padded_side;
    if (tile.rank + tile.debt_rank > 0) max_lines = std::max(max_lines, numel * sizeof(float) / sizeof(CacheLine) + 1);
  }
  return max_lines;
}

}  // namespace

void run(TilePass pass, const Message& message) {
  const Kernels kernels = DANCE_CHOSEN(kernels_)();
  const uint64_t grain = find_grain(message.numel / message.num_tiles);
  cpu::parallel_for(message.num_tiles, grain, [&](uint32_t, uint64_t first, uint64_t last) {
    const cpu::FloatMode mode;
    kernels.run_on_tiles(pass, message, first, last);
  });
}

void run(RowPass pass, const Message& message, const Stack& stack) {
  const Kernels kernels = DANCE_CHOSEN(kernels_)();
  const uint64_t num_rows = uint64_t{stack.num_tiles} * stack.rows;
  cpu::parallel_for(num_rows, find_grain(stack.columns), [&](uint32_t, uint64_t first, uint64_t last) {
    const cpu::FloatMode mode;
    kernels.run_on_rows(pass, message, stack, first, last);
  });
}

void run(ProductPass pass, const Message& message) {
  const Kernels kernels = DANCE_CHOSEN(kernels_)();
  const uint32_t num_threads = cpu::num_threads_for(message.num_tiles, find_grain(message.numel / message.num_tiles));
  const uint64_t num_lines = count_scratch_lines(message);
  const std::unique_ptr<CacheLine[]> scratch(new CacheLine[num_threads * num_lines]);
  std::atomic<uint64_t> next_tile{0};  // tiles differ in size, so a thread takes the next one when it is free
  cpu::parallel_for(num_threads, /*grain=*/1, [&](uint32_t, uint64_t thread, uint64_t) {
    const cpu::FloatMode mode;
    auto* own_scratch = reinterpret_cast<float*>(scratch.get() + thread * num_lines);
    for (uint64_t index = next_tile++; index < message.num_tiles; index = next_tile++) {
      kernels.run_product(pass, message, index, own_scratch);
    }
  });
}

}  // namespace dance::lowrank
