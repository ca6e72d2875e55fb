// Divides a pass of low-rank gradients among the CPU's threads.
#include <string_view>

#include "cpu/dispatch.h"
#include "cpu/float_mode.h"
#include "cpu/parallel.h"
#include "lowrank/kernels.h"

namespace dance::lowrank {
namespace {

// Returns the run_items function of the CPU target that the codecs use.
auto choose_target() {
#if defined(DANCE_HAS_AVX2)
  const std::string_view target = cpu::kernels().target;
  if (target == "avx512") return run_items_avx512;
  if (target == "avx2") return run_items_avx2;
#endif
#if defined(DANCE_HAS_NEON)
  return run_items_neon;
#else
  return run_items_baseline;
#endif
}

}  // namespace

void run(Pass pass, const Stack& stack) {
  const auto run_items = choose_target();
  const uint64_t item_numel = works_on_rows(pass) ? stack.columns : uint64_t{stack.rows} * stack.columns;
  // The number of items that hold cpu::kGrain elements of the tiles.
  const uint64_t grain = (cpu::kGrain + item_numel - 1) / item_numel;
  cpu::parallel_for(count_items(pass, stack), grain, [&](uint32_t, uint64_t first, uint64_t last) {
    const cpu::FloatMode mode;
    run_items(pass, stack, first, last);
  });
}

}  // namespace dance::lowrank
