// The 64-byte header in front of every packet that leaves a process (spec/format.md).
#pragma once

#include <cstddef>
#include <cstdint>

#include "codec_api.h"

namespace dance {

constexpr std::size_t kHeaderSize = 64;
constexpr uint8_t kHeaderVersion = 1;

// The codec `lossless` is not in codecs/list.h: no kernel of that list reads it, and its size follows from no
// parameter.
constexpr uint8_t kLosslessId = 17;
// All codecs that users write in Python. The core checks only the size and the checksum of their payloads.
constexpr uint8_t kPythonId = 255;

struct Header {
  CodecSpec codec;
  Dtype dtype = Dtype::float32;
  uint64_t numel = 0;
  uint64_t payload_size = 0;
  uint64_t seed = 0;
  uint32_t round = 0;
  uint32_t sender = 0;
  uint32_t payload_crc = 0;
};

// Writes all 64 bytes, the header's own checksum included.
void write_header(const Header& header, uint8_t out[kHeaderSize]);

// Parses an untrusted header, and throws a FrameError that names the faulty field. The payload size must be exactly
// what the codec, its parameters and numel imply. It allocates nothing. Compare the result with what you expect, or
// with a limit, before you allocate for the payload.
Header parse_header(const uint8_t* data, std::size_t size);

// Throws FrameError unless `payload`, aligned to 4 bytes, is what the header announced and encode could have made. The
// content of a lossless payload is left to patches::check, and that of a codec in Python to its decoder.
void check_payload(const Header& header, const uint8_t* payload, std::size_t size);

}  // namespace dance
