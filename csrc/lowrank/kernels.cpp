// The passes of low-rank gradients for a team of one thread. Compiled, and so vectorised, once for each CPU target.
#include "lowrank/kernels.h"

#include "cpu/target.h"
#include "lowrank/row_passes.h"
#include "lowrank/tile_passes.h"

namespace dance::lowrank {
namespace {

struct OneThread {
  static constexpr uint32_t kSize = 1;
  float* terms;
  float* energies;

  uint32_t first() const { return 0; }
  uint32_t maximum(uint32_t bits) const { return bits; }
  void sync() const {}
};

}  // namespace

void DANCE_TARGET_FUNCTION(run_items_)(Pass pass, const Stack& stack, uint64_t first, uint64_t last) {
  alignas(64) float terms[kMaxSide] = {}, energies[kMaxSide] = {};
  const OneThread team{terms, energies};
  for (uint64_t item = first; item < last; ++item) {
    if (works_on_rows(pass)) {
      run_on_row(pass, team, stack, item);
    } else {
      run_on_tile(pass, team, stack, item);
    }
  }
}

}  // namespace dance::lowrank
