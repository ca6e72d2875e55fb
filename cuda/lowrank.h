// The passes of low-rank gradients on a GPU, with the bits of the CPU.
#pragma once

#include "codec_api.h"
#include "lowrank/message.h"

namespace dance::cuda {

// Each enqueues one kernel. All addresses in the message, in its tiles and in the stack are of the device.
void run_lowrank(lowrank::TilePass pass, const lowrank::Message& message, Device device);
void run_lowrank(lowrank::RowPass pass, const lowrank::Message& message, const lowrank::Stack& stack, Device device);

}  // namespace dance::cuda
