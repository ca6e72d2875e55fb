// The passes of low-rank gradients on the CPU.
#pragma once

#include "lowrank/stack.h"

namespace dance::lowrank {

// Runs a pass with the threads and the CPU target in use.
void run(Pass pass, const Stack& stack);

// Its items [first, last), for each target.
void run_items_baseline(Pass pass, const Stack& stack, uint64_t first, uint64_t last);
void run_items_avx2(Pass pass, const Stack& stack, uint64_t first, uint64_t last);
void run_items_avx512(Pass pass, const Stack& stack, uint64_t first, uint64_t last);
void run_items_neon(Pass pass, const Stack& stack, uint64_t first, uint64_t last);

}  // namespace dance::lowrank
