// The passes over the tiles of images, for each CPU target.
#pragma once

#include "images/layout.h"

namespace dance::images {

// Runs a pass on the tiles [first, last). `codes` begins with those of the tile `first`; rounding needs none.
using Kernel = void(Pass pass, const Job& job, uint32_t first, uint32_t last, int16_t* codes);

Kernel run_baseline;
Kernel run_avx2;
Kernel run_avx512;
Kernel run_neon;

}  // namespace dance::images
