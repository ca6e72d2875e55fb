// Scales, encodes, checks and decodes the columns of a tensor.
#include "messages/columns.h"

#include <algorithm>
#include <cmath>
#include <cstring>
#include <vector>

#include "base/error.h"
#include "cpu/buffer.h"
#include "cpu/dispatch.h"
#include "cpu/float_mode.h"
#include "header/crc32c.h"
#include "header/header.h"

namespace dance::messages {
namespace {

using Floats = std::vector<float>;

// The memory for the normalized values of one call. A thread keeps it for the next, unless it is large.
class Scratch {
 public:
  ~Scratch() { buffer_.trim(kKeptNbytes); }
  float* reserve(uint64_t numel) { return buffer_.reserve(numel); }

 private:
  static constexpr uint64_t kKeptNbytes = uint64_t{16} << 20;
  static inline thread_local cpu::Buffer<float> buffer_;
};

bool is_whole(float value) { return value == std::trunc(value); }

bool fits_int8(float value) { return value >= -128.0f && value <= 127.0f && is_whole(value); }

// Returns whether some column holds only whole numbers, which may be labels.
bool has_whole_column(const Columns& columns) {
  for (uint64_t column = 0; column < columns.count; ++column) {
    bool is_whole_column = true;
    for (uint64_t row = 0; is_whole_column && row < columns.before; ++row) {
      const float* first = columns.values + (row * columns.count + column) * columns.after;
      is_whole_column = std::all_of(first, first + columns.after, is_whole);
    }
    if (is_whole_column) return true;
  }
  return false;
}

Ranges view_ranges(Floats& scales, const Columns& columns) {
  return {scales.data(), scales.data() + scales.size() - columns.count};
}

// Returns the largest magnitudes, or the minima followed by the maxima.
Floats find_scales(const Columns& columns, Form form) {
  Floats scales(2 * columns.count);
  const Ranges ranges = view_ranges(scales, columns);
  DANCE_CHOSEN(kernels_)().find_ranges(columns, ranges);
  if (form == Form::ranged) return scales;
  for (uint64_t i = 0; i < columns.count; ++i)
    scales[i] = std::max(std::fabs(ranges.lows[i]), std::fabs(ranges.highs[i]));
  scales.resize(columns.count);
  return scales;
}

// Appends a packet with its header to `bytes`, whose size is a multiple of 4. Returns whether all values are finite.
bool append_packet(const float* values, uint64_t numel, const CodecSpec& codec, uint64_t seed, std::string& bytes) {
  EncodeRequest request;
  request.codec = codec;
  request.x = values;
  request.numel = numel;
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
void decode_packet(std::string_view packet, float* values, uint64_t numel) {
  const auto* bytes = reinterpret_cast<const uint8_t*>(packet.data());
  const Header header = parse_header(bytes, packet.size());
  if (header.numel != numel || header.dtype != Dtype::float32) {
    throw FrameError("expected a packet of " + std::to_string(numel) + " float32 elements");
  }
  const std::vector<uint8_t> payload(bytes + kHeaderSize, bytes + packet.size());  // the copy is aligned
  check_payload(header, payload.data(), payload.size());
  DecodeRequest request;
  request.codec = header.codec;
  request.seed = header.seed;
  request.payload = payload.data();
  request.payload_size = payload.size();
  request.out = values;
  request.numel = header.numel;
  decode(request);
}

}  // namespace

Encoding encode_columns(const Columns& columns, Form form, bool may_have_labels, const CodecSpec& codec,
                        uint64_t seed) {
  const cpu::FloatMode mode;
  const uint64_t numel = count_elements(columns);
  if (may_have_labels && has_whole_column(columns)) {
    float* end = columns.values + numel;
    if (!std::all_of(columns.values, end, fits_int8)) return {};
    Encoding labels{Form::int8, std::string(numel, '\0')};
    std::transform(columns.values, end, labels.bytes.begin(), [](float value) { return static_cast<int8_t>(value); });
    return labels;
  }
  Floats scales = find_scales(columns, form);
  Encoding encoding{form, std::string(reinterpret_cast<const char*>(scales.data()), scales.size() * sizeof(float))};
  Scratch scratch;
  float* normalized = scratch.reserve(numel);
  DANCE_CHOSEN(kernels_)().normalize(columns, form, view_ranges(scales, columns), normalized);
  if (!append_packet(normalized, numel, codec, seed, encoding.bytes)) return {};
  return encoding;
}

void decode_columns(std::string_view bytes, Form form, const Columns& columns) {
  const cpu::FloatMode mode;
  const uint64_t num_scales = form == Form::scaled ? columns.count : 2 * columns.count;
  const uint64_t scales_nbytes = num_scales * sizeof(float);
  if (bytes.size() < scales_nbytes) throw FrameError("the scales of a tensor are cut off");
  Floats scales(num_scales);
  std::memcpy(scales.data(), bytes.data(), scales_nbytes);
  Scratch scratch;
  float* normalized = columns.is_interleaved ? scratch.reserve(count_elements(columns)) : columns.values;
  decode_packet(bytes.substr(scales_nbytes), normalized, count_elements(columns));
  DANCE_CHOSEN(kernels_)().denormalize(columns, form, view_ranges(scales, columns), normalized);
}

}  // namespace dance::messages
