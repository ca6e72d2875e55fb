// A tensor of a GAN's message as bytes: the scales of its columns, and a packet of the values divided by them.
// dance/gan/attached/links/tensors.py gives the same bytes on a GPU.
//
// Oracle: dance/gan/attached/links/tensors.py. Test: tests/gan/test_attach_messages.py.
#pragma once

#include <cstdint>
#include <string>
#include <string_view>

#include "codec_api.h"

namespace dance::messages {

enum class Form : uint8_t {
  raw = 0,     // the tensor's memory
  int8 = 1,    // whole numbers, one byte each
  scaled = 2,  // each column is divided by its largest magnitude
  ranged = 3,  // each column's minimum and maximum become -1 and 1
};

// A contiguous array of the shape (before, count, after), which is not empty. A row is the elements with the same
// first index, and a column those with the same second index.
struct Columns {
  float* values = nullptr;
  uint64_t before = 0;
  uint64_t count = 0;
  uint64_t after = 0;

  uint64_t row_numel() const { return count * after; }
  uint64_t numel() const { return before * row_numel(); }
};

struct Encoding {
  Form form = Form::raw;
  std::string bytes;  // empty in the raw form
};

// Returns the array in `form`, which is scaled or ranged. The result is raw if a value is not finite. If the array
// `may_have_labels`, no column of whole numbers is rounded: the result is then int8 or raw.
Encoding encode_columns(const Columns& columns, Form form, bool may_have_labels, const CodecSpec& codec, uint64_t seed);

// Fills the array from untrusted bytes in the scaled or ranged form. Throws FrameError if they are invalid, and
// ArgumentError for a lossless packet.
void decode_columns(std::string_view bytes, Form form, const Columns& columns);

}  // namespace dance::messages
