// The 64-byte header in front of every packet that leaves a process.
#include "header/header.h"

#include <cstring>
#include <string>

#include "base/error.h"
#include "codecs/list.h"
#include "codecs/rice.h"
#include "header/crc32c.h"
#include "patches/format.h"

namespace dance {
namespace {

constexpr char kMagic[4] = {'D', 'N', 'C', 'E'};
// The byte offset of each field.
constexpr std::size_t kVersionAt = 4;
constexpr std::size_t kCodec = 5;
constexpr std::size_t kDtype = 6;
constexpr std::size_t kFlags = 7;
constexpr std::size_t kNumel = 8;
constexpr std::size_t kPayloadSize = 16;
constexpr std::size_t kBlock = 24;
constexpr std::size_t kLevels = 26;
constexpr std::size_t kMode = 28;
constexpr std::size_t kValues = 29;
constexpr std::size_t kScope = 30;
constexpr std::size_t kCount = 32;
constexpr std::size_t kArgument = 36;
constexpr std::size_t kSeed = 40;
constexpr std::size_t kRound = 48;
constexpr std::size_t kSender = 52;
constexpr std::size_t kPayloadCrc = 56;
constexpr std::size_t kHeaderCrc = 60;

// Writes a little-endian field.
template <class Integer>
void put(uint8_t* out, std::size_t offset, Integer value) {
  for (std::size_t i = 0; i < sizeof value; ++i) out[offset + i] = static_cast<uint8_t>(value >> (8 * i));
}

// Reads a little-endian field.
template <class Integer>
Integer get(const uint8_t* data, std::size_t offset) {
  Integer value = 0;
  for (std::size_t i = 0; i < sizeof value; ++i) value |= static_cast<Integer>(data[offset + i]) << (8 * i);
  return value;
}

[[noreturn]] void refuse(const std::string& reason) { throw FrameError(reason); }

// Refuses a field whose checksum is right, which a later version has therefore probably written.
[[noreturn]] void refuse_unknown(const std::string& reason) { refuse(reason + "; upgrade dance"); }

// Refuses a lossless header with codec parameters, or with a payload size that its elements cannot have. Every chunk
// takes at least one byte.
void check_lossless(const Header& header, const uint8_t* data) {
  for (std::size_t offset = kBlock; offset < kSeed; ++offset) {
    if (data[offset] != 0) {
      refuse("lossless: has no parameters, so byte " + std::to_string(offset) + " of the header must be 0");
    }
  }
  if (header.numel > kMaxNumel || header.payload_size < (header.numel + patches::kChunk - 1) / patches::kChunk ||
      header.payload_size > patches::payload_bound(header.numel, dtype_nbytes(header.dtype))) {
    refuse("lossless: " + std::to_string(header.numel) + " elements cannot have a payload of " +
           std::to_string(header.payload_size) + " bytes");
  }
}

// Refuses the header of a codec in Python if it has other parameters than `count`, the checksum of its name, or a
// payload beyond the limit of dance/codecs/base.py. Only an empty array has an empty payload.
void check_python(const Header& header) {
  const CodecSpec& codec = header.codec;
  if ((codec.block | codec.levels | codec.mode | codec.values | codec.scope) != 0 || codec.argument != 0) {
    refuse_unknown("a codec in Python has no parameter but the checksum of its name");
  }
  const bool is_emptiness_right = (header.payload_size == 0) == (header.numel == 0);
  if (header.numel > kMaxNumel || !is_emptiness_right || header.payload_size > 8 * header.numel + 1024) {
    refuse("a codec in Python: " + std::to_string(header.numel) + " elements cannot have a payload of " +
           std::to_string(header.payload_size) + " bytes");
  }
}

// Whether the payload of this codec follows from its parameters, and the codecs' kernels can check it.
bool has_kernels(uint8_t id) { return id != kLosslessId && id != kPythonId; }

}  // namespace

void write_header(const Header& header, uint8_t out[kHeaderSize]) {
  std::memset(out, 0, kHeaderSize);
  std::memcpy(out, kMagic, sizeof kMagic);
  out[kVersionAt] = kHeaderVersion;
  out[kCodec] = header.codec.id;
  out[kDtype] = static_cast<uint8_t>(header.dtype);
  put(out, kNumel, header.numel);
  put(out, kPayloadSize, header.payload_size);
  put(out, kBlock, header.codec.block);
  put(out, kLevels, header.codec.levels);
  put(out, kMode, header.codec.mode);
  put(out, kValues, header.codec.values);
  put(out, kScope, header.codec.scope);
  put(out, kCount, header.codec.count);
  put(out, kArgument, header.codec.argument);
  put(out, kSeed, header.seed);
  put(out, kRound, header.round);
  put(out, kSender, header.sender);
  put(out, kPayloadCrc, header.payload_crc);
  put(out, kHeaderCrc, crc32c(out, kHeaderCrc));
}

Header parse_header(const uint8_t* data, std::size_t size) {
  if (size < kHeaderSize) refuse("a packet has at least 64 bytes, got " + std::to_string(size));
  if (std::memcmp(data, kMagic, sizeof kMagic) != 0) refuse("this is no dance packet: it does not begin with DNCE");
  if (get<uint32_t>(data, kHeaderCrc) != crc32c(data, kHeaderCrc)) {
    refuse("the header's checksum does not match its bytes");
  }
  if (data[kVersionAt] != kHeaderVersion)
    refuse_unknown("packet version " + std::to_string(data[kVersionAt]) + " is unknown; this build reads version " +
                   std::to_string(kHeaderVersion));
  Header header;
  header.codec.id = data[kCodec];
  if (has_kernels(header.codec.id) && !is_codec(header.codec.id) && header.codec.id != rice::kId) {
    refuse_unknown("codec " + std::to_string(header.codec.id) + " is unknown to this build");
  }
  if (data[kDtype] >= kNumDtypes) refuse_unknown("dtype " + std::to_string(data[kDtype]) + " is unknown");
  if (data[kFlags] != 0) refuse_unknown("flags " + std::to_string(data[kFlags]) + " are unknown to version 1");
  header.dtype = static_cast<Dtype>(data[kDtype]);
  header.numel = get<uint64_t>(data, kNumel);
  header.payload_size = get<uint64_t>(data, kPayloadSize);
  header.codec.block = get<uint16_t>(data, kBlock);
  header.codec.levels = get<uint16_t>(data, kLevels);
  header.codec.mode = data[kMode];
  header.codec.values = data[kValues];
  header.codec.scope = get<uint16_t>(data, kScope);
  header.codec.count = get<uint32_t>(data, kCount);
  header.codec.argument = get<uint32_t>(data, kArgument);
  header.seed = get<uint64_t>(data, kSeed);
  header.round = get<uint32_t>(data, kRound);
  header.sender = get<uint32_t>(data, kSender);
  header.payload_crc = get<uint32_t>(data, kPayloadCrc);
  if (header.codec.id == kLosslessId) {
    check_lossless(header, data);
    return header;
  }
  if (header.codec.id == kPythonId) {
    check_python(header);
    return header;
  }
  uint64_t implied_size = 0;
  try {
    implied_size = payload_nbytes(header.codec, header.dtype, header.numel);  // checks the parameters, too
  } catch (const ArgumentError& error) {
    refuse(std::string(error.what()) + "; if a later version has made the packet, upgrade dance");
  }
  if (header.payload_size != implied_size) {
    refuse("the header announces a payload of " + std::to_string(header.payload_size) +
           " bytes, but its codec and numel imply " + std::to_string(implied_size));
  }
  return header;
}

void check_payload(const Header& header, const uint8_t* payload, std::size_t size) {
  if (size != header.payload_size) {
    refuse("the header announces a payload of " + std::to_string(header.payload_size) + " bytes, got " +
           std::to_string(size));
  }
  if (crc32c(payload, size) != header.payload_crc) refuse("the payload's checksum does not match its bytes");
  if (has_kernels(header.codec.id)) check_received(header.codec, header.dtype, payload, size, header.numel);
}

}  // namespace dance
