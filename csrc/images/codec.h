// Batches of images as bytes, on the CPU's threads. spec/images.md has the format.
//
// Oracle: tests/support/image_oracle.py. Test: tests/gan/test_image_codec.py.
#pragma once

#include <optional>

#include "images/rounding.h"

namespace dance::images {

// Throws ArgumentError unless the images have 1 to 2^28 elements. The other functions rely on that.
void check_sizes(const Images& images);

// Runs a pass on all tiles.
void run(Pass pass, const Job& job, int16_t* codes);

// Returns nothing if the rounding is invalid, a value is not finite, or a code exceeds kMaxCode. Given the `codes` from
// a GPU, it does not read the values.
std::optional<std::string> encode(const Images& images, const Rounding& rounding, const int16_t* codes = nullptr);

// Fills the images, or else the given `codes` for a GPU. Throws FrameError if the untrusted bytes are invalid. Beside
// tables of a fixed size, it allocates only in proportion to the bytes.
void decode(std::string_view bytes, const Images& images, int16_t* codes = nullptr);

}  // namespace dance::images
