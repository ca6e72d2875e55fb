// Divides a pass of low-rank gradients among the CPU's threads.
#include <string_view>

#include "cpu/dispatch.h"
#include "cpu/float_mode.h"
#include "cpu/parallel.h"
#include "lowrank/kernels.h"

namespace dance::lowrank {
namespace {

// Returns the passes of the CPU target that the codecs use.
Kernels choose_target() {
#if defined(DANCE_HAS_AVX2)
  const std::string_view target = cpu::kernels().target;
  if (target == "avx512") return kernels_avx512();
  if (target == "avx2") return kernels_avx2();
#endif
#if defined(DANCE_HAS_NEON)
  return kernels_neon();
#else
  return kernels_baseline();
#endif
}

// Returns the number of tiles or rows of `item_numel` elements that are worth a thread.
uint64_t find_grain(uint64_t item_numel) { return (cpu::kGrain + item_numel - 1) / item_numel; }

}  // namespace

void run(TilePass pass, const Message& message) {
  const Kernels kernels = choose_target();
  const uint64_t grain = find_grain(message.numel / message.num_tiles);
  cpu::parallel_for(message.num_tiles, grain, [&](uint32_t, uint64_t first, uint64_t last) {
    const cpu::FloatMode mode;
    kernels.run_on_tiles(pass, message, first, last);
  });
}

void run(RowPass pass, const Message& message, const Stack& stack) {
  const Kernels kernels = choose_target();
  const uint64_t num_rows = uint64_t{stack.num_tiles} * stack.rows;
  cpu::parallel_for(num_rows, find_grain(stack.columns), [&](uint32_t, uint64_t first, uint64_t last) {
    const cpu::FloatMode mode;
    kernels.run_on_rows(pass, message, stack, first, last);
  });
}

}  // namespace dance::lowrank
