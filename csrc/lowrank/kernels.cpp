// The passes of low-rank gradients for a team of one thread. Compiled, and so vectorised, once for each CPU target.
//
// Oracle: tests/support/lowrank_oracle.py. Test: tests/lowrank/test_lowrank_algorithm.py.
#include "lowrank/kernels.h"

#include "cpu/target.h"
#include "lowrank/products.h"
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

void run_on_tiles(TilePass pass, const Message& message, uint64_t first, uint64_t last) {
  alignas(64) float terms[kMaxSide] = {}, energies[kMaxSide] = {};
  for (uint64_t index = first; index < last; ++index) run_on_tile(pass, OneThread{terms, energies}, message, index);
}

void run_on_rows(RowPass pass, const Message& message, const Stack& stack, uint64_t first, uint64_t last) {
  for (uint64_t index = first; index < last; ++index) run_on_row(pass, OneThread{}, message, stack, index);
}

void run_product_of_tile(ProductPass pass, const Message& message, uint64_t index, float* scratch) {
  run_product(pass, OneThread{}, Tile(message, index), Scratch{scratch});
}

}  // namespace

Kernels DANCE_TARGET_FUNCTION(kernels_)() { return {run_on_tiles, run_on_rows, run_product_of_tile}; }

}  // namespace dance::lowrank
