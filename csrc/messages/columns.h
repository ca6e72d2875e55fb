// A tensor of a GAN's message as bytes: the scales of its columns, and a packet of the values divided by them.
// dance/gan/attached/coding/torch_columns.py gives the same bytes on a GPU.
//
// Oracle: dance/gan/attached/coding/torch_columns.py. Test: tests/gan/test_attach_messages.py.
#pragma once

#include <cstdint>
#include <string>
#include <string_view>

#include "codec_api.h"
#include "messages/kernels.h"

namespace dance::messages {

inline uint64_t count_elements(const Columns& columns) { return columns.before * columns.count * columns.after; }

struct Encoding {
  Form form = Form::raw;
  std::string bytes;  // empty in the raw form
};

// Returns the array in `form`, which is scaled or ranged. The result is raw if a value is not finite. If the array
// `may_have_labels`, no column of whole numbers is rounded: the result is then int8 or raw. Such an array must
// not be interleaved.
Encoding encode_columns(const Columns& columns, Form form, bool may_have_labels, const CodecSpec& codec, uint64_t seed);

// Fills the array from untrusted bytes in the scaled or ranged form. Throws FrameError if they are invalid, and
// ArgumentError for a lossless packet.
void decode_columns(std::string_view bytes, Form form, const Columns& columns);

}  // namespace dance::messages
