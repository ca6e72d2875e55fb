// The passes of low-rank gradients on the CPU.
#pragma once

#include "lowrank/message.h"

namespace dance::lowrank {

// Run a pass with the threads and the CPU target in use.
void run(TilePass pass, const Message& message);
void run(RowPass pass, const Message& message, const Stack& stack);

// The passes of one CPU target, on the tiles or rows [first, last).
struct Kernels {
  void (*run_on_tiles)(TilePass pass, const Message& message, uint64_t first, uint64_t last);
  void (*run_on_rows)(RowPass pass, const Message& message, const Stack& stack, uint64_t first, uint64_t last);
};

Kernels kernels_baseline();
Kernels kernels_avx2();
Kernels kernels_avx512();
Kernels kernels_neon();

}  // namespace dance::lowrank
