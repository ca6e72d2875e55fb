// Scales, encodes, checks and decodes the columns of a tensor.
#include "messages/columns.h"

#include <algorithm>
#include <cmath>
#include <cstring>
#include <vector>

#include "base/error.h"
#include "cpu/float_mode.h"
#include "header/crc32c.h"
#include "header/header.h"

namespace dance::messages {
namespace {

constexpr float kMinScale = 1e-37f;  // avoids a division by zero in a constant column

using Floats = std::vector<float>;

bool is_whole(float value) { return value == std::trunc(value); }

bool fits_int8(float value) { return value >= -128.0f && value <= 127.0f && is_whole(value); }

// Returns whether some column holds only whole numbers, which may be labels.
bool has_whole_column(const Columns& columns) {
  for (uint64_t column = 0; column < columns.count; ++column) {
    bool is_whole_column = true;
    for (uint64_t row = 0; is_whole_column && row < columns.before; ++row) {
      const float* first = columns.values + row * columns.row_numel() + column * columns.after;
      is_whole_column = std::all_of(first, first + columns.after, is_whole);
    }
    if (is_whole_column) return true;
  }
  return false;
}

// Calls visit(index in the array, index in its row) for all elements, in a loop that compilers vectorize.
template <class Visit>
void visit_elements(const Columns& columns, Visit visit) {
  const uint64_t row_numel = columns.row_numel();
  for (uint64_t start = 0; start < columns.numel(); start += row_numel) {
    for (uint64_t position = 0; position < row_numel; ++position) visit(start + position, position);
  }
}

// Appends to `scales` the extreme of each column, as chosen by select(a, b).
template <class Select>
void append_extremes(const Columns& columns, Floats& scales, Select select) {
  // Reduces all rows to one, and then the `after` elements of each column within that row.
  Floats row(columns.values, columns.values + columns.row_numel());
  visit_elements(columns,
                 [&](uint64_t i, uint64_t position) { row[position] = select(row[position], columns.values[i]); });
  for (uint64_t start = 0; start < row.size(); start += columns.after) {
    float extreme = row[start];
    for (uint64_t i = 1; i < columns.after; ++i) extreme = select(extreme, row[start + i]);
    scales.push_back(extreme);
  }
}

// Returns the largest magnitudes, or the minima followed by the maxima.
Floats find_scales(const Columns& columns, Form form) {
  Floats scales;
  scales.reserve(2 * columns.count);
  if (form == Form::scaled) {
    append_extremes(columns, scales, [](float a, float b) { return std::max(std::fabs(a), std::fabs(b)); });
  } else {
    append_extremes(columns, scales, [](float a, float b) { return std::min(a, b); });
    append_extremes(columns, scales, [](float a, float b) { return std::max(a, b); });
  }
  return scales;
}

// Returns the scale of each element of a row, given that of each column.
Floats spread(const float* scales, const Columns& columns) {
  Floats row(columns.row_numel());
  for (uint64_t column = 0; column < columns.count; ++column) {
    std::fill_n(row.data() + column * columns.after, columns.after, scales[column]);
  }
  return row;
}

// Returns the values mapped into [-1, 1] by the scales of their columns.
Floats normalize(const Columns& columns, Form form, const Floats& scales) {
  Floats normalized(columns.numel());
  if (form == Form::scaled) {
    const Floats magnitudes = spread(scales.data(), columns);
    visit_elements(columns, [&](uint64_t i, uint64_t position) {
      const float magnitude = magnitudes[position];
      normalized[i] = columns.values[i] / std::max(magnitude, kMinScale);
    });
    return normalized;
  }
  const Floats minima = spread(scales.data(), columns);
  const Floats maxima = spread(scales.data() + columns.count, columns);
  visit_elements(columns, [&](uint64_t i, uint64_t position) {
    const float width = std::max(maxima[position] - minima[position], kMinScale);
    normalized[i] = (columns.values[i] - minima[position]) / width * 2.0f - 1.0f;
  });
  return normalized;
}

// Unlike std::clamp, it accepts the bounds of a peer, which may be in the wrong order.
float limit(float value, float low, float high) { return std::min(std::max(value, low), high); }

// The inverse of normalize, in place. In the ranged form, values are limited to the range of their column.
void denormalize(const Columns& columns, Form form, const Floats& scales) {
  if (form == Form::scaled) {
    const Floats magnitudes = spread(scales.data(), columns);
    visit_elements(columns, [&](uint64_t i, uint64_t position) { columns.values[i] *= magnitudes[position]; });
    return;
  }
  const Floats minima = spread(scales.data(), columns);
  const Floats maxima = spread(scales.data() + columns.count, columns);
  visit_elements(columns, [&](uint64_t i, uint64_t position) {
    const float fraction = (limit(columns.values[i], -1.0f, 1.0f) + 1.0f) * 0.5f;
    const float value = (1.0f - fraction) * minima[position] + fraction * maxima[position];
    columns.values[i] = limit(value, minima[position], maxima[position]);
  });
}

// Appends a packet with its header to `bytes`, whose size is a multiple of 4. Returns whether all values are finite.
bool append_packet(const Floats& values, const CodecSpec& codec, uint64_t seed, std::string& bytes) {
  EncodeRequest request;
  request.codec = codec;
  request.x = values.data();
  request.numel = values.size();
  request.seed = seed;
  request.payload_size = payload_bound(codec, Dtype::float32, request.numel);
  const std::size_t payload_start = bytes.size() + kHeaderSize;
  bytes.resize(payload_start + request.payload_size);
  request.payload = reinterpret_cast<uint8_t*>(bytes.data()) + payload_start;
  const EncodeResult result = encode(request);

  Header header;
  header.codec = codec;
  header.codec.count = result.count;
  header.numel = request.numel;
  header.seed = seed;
  header.payload_size = payload_nbytes(header.codec, Dtype::float32, request.numel);
  header.payload_crc = crc32c(request.payload, header.payload_size);
  write_header(header, request.payload - kHeaderSize);
  bytes.resize(payload_start + header.payload_size);
  return result.first_nonfinite < 0;
}

// Checks an untrusted packet with its header, and decodes it into the array.
void decode_packet(std::string_view packet, const Columns& columns) {
  const auto* bytes = reinterpret_cast<const uint8_t*>(packet.data());
  const Header header = parse_header(bytes, packet.size());
  if (header.numel != columns.numel() || header.dtype != Dtype::float32) {
    throw FrameError("expected a packet of " + std::to_string(columns.numel()) + " float32 elements");
  }
  const std::vector<uint8_t> payload(bytes + kHeaderSize, bytes + packet.size());  // the copy is aligned
  check_payload(header, payload.data(), payload.size());
  DecodeRequest request;
  request.codec = header.codec;
  request.seed = header.seed;
  request.payload = payload.data();
  request.payload_size = payload.size();
  request.out = columns.values;
  request.numel = header.numel;
  decode(request);
}

}  // namespace

Encoding encode_columns(const Columns& columns, Form form, bool may_have_labels, const CodecSpec& codec,
                        uint64_t seed) {
  const cpu::FloatMode mode;
  if (may_have_labels && has_whole_column(columns)) {
    float* end = columns.values + columns.numel();
    if (!std::all_of(columns.values, end, fits_int8)) return {};
    Encoding labels{Form::int8, std::string(columns.numel(), '\0')};
    std::transform(columns.values, end, labels.bytes.begin(), [](float value) { return static_cast<int8_t>(value); });
    return labels;
  }
  const Floats scales = find_scales(columns, form);
  Encoding encoding{form, std::string(reinterpret_cast<const char*>(scales.data()), scales.size() * sizeof(float))};
  if (!append_packet(normalize(columns, form, scales), codec, seed, encoding.bytes)) return {};
  return encoding;
}

void decode_columns(std::string_view bytes, Form form, const Columns& columns) {
  const cpu::FloatMode mode;
  const uint64_t num_scales = form == Form::scaled ? columns.count : 2 * columns.count;
  const uint64_t scales_nbytes = num_scales * sizeof(float);
  if (bytes.size() < scales_nbytes) throw FrameError("the scales of a tensor are cut off");
  Floats scales(num_scales);
  std::memcpy(scales.data(), bytes.data(), scales_nbytes);
  decode_packet(bytes.substr(scales_nbytes), columns);
  denormalize(columns, form, scales);
}

}  // namespace dance::messages
