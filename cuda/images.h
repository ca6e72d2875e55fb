// The transform and the rounding of images on a GPU, with the bits of the CPU.
#pragma once

#include "codec_api.h"
#include "images/layout.h"

namespace dance::cuda {

// Enqueues one kernel. `codes` and the addresses in the job are of the device.
void run_images(images::Pass pass, const images::Job& job, int16_t* codes, Device device);

}  // namespace dance::cuda
