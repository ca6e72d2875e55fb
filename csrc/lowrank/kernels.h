// The passes of low-rank gradients on the CPU.
#pragma once

#include "lowrank/message.h"

namespace dance::lowrank {

// The matrix products, together with the passes over rows next to them. On a GPU torch multiplies instead.
enum class ProductPass : uint8_t { grams, factors, expand, deduct };
constexpr uint32_t kBlockRows = 24;  // of a tile, which they take at once

// Run a pass with the threads and the CPU target in use.
void run(TilePass pass, const Message& message);
void run(RowPass pass, const Message& message, const Stack& stack);
void run(ProductPass pass, const Message& message);

// The passes of one CPU target, on the tiles or rows [first, last), or on one tile.
struct Kernels {
  void (*run_on_tiles)(TilePass pass, const Message& message, uint64_t first, uint64_t last);
  void (*run_on_rows)(RowPass pass, const Message& message, const Stack& stack, uint64_t first, uint64_t last);
  void (*run_product)(ProductPass pass, const Message& message, uint64_t index, float* scratch);
};

Kernels kernels_baseline();
Kernels kernels_avx2();
Kernels kernels_avx512();
Kernels kernels_neon();

}  // namespace dance::lowrank
