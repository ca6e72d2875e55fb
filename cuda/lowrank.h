// The passes of low-rank gradients on a GPU, with the bits of the CPU.
#pragma once

#include "codec_api.h"
#include "lowrank/stack.h"

namespace dance::cuda {

// Enqueues one kernel. All addresses in the stack and in its tiles are of the device.
void run_lowrank(lowrank::Pass pass, const lowrank::Stack& stack, Device device);

}  // namespace dance::cuda
