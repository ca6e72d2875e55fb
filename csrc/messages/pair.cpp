// Encodes, checks and adds the two messages of an all-reduce between two ranks.
#include "messages/pair.h"

#include <cstring>
#include <optional>

#include "base/error.h"
#include "header/crc32c.h"

namespace dance::messages {
namespace {

// Returns the header of a valid message that differs from `expected` only in its seed and its payload.
std::optional<Header> open_message(const uint8_t* message, Header expected) {
  try {
    const Header header = parse_header(message, kHeaderSize);
    expected.seed = header.seed;
    expected.payload_crc = header.payload_crc;
    uint8_t expected_bytes[kHeaderSize];
    write_header(expected, expected_bytes);
    if (std::memcmp(message, expected_bytes, kHeaderSize) != 0) return std::nullopt;
    check_payload(header, message + kHeaderSize, expected.payload_size);
    return header;
  } catch (const FrameError&) {
    return std::nullopt;
  }
}

DecodeRequest describe_packet(const Header& header, const uint8_t* message) {
  DecodeRequest packet;
  packet.codec = header.codec;
  packet.dtype = header.dtype;
  packet.seed = header.seed;
  packet.payload = message + kHeaderSize;
  packet.payload_size = header.payload_size;
  packet.numel = header.numel;
  return packet;
}

}  // namespace

PairCoder::PairCoder(const CodecSpec& codec, Dtype dtype, uint64_t numel, uint32_t rank, bool mean)
    : header_{codec, dtype, numel, payload_nbytes(codec, dtype, numel)}, weight_(mean ? 0.5f : 1.0f) {
  if (rank > 1) throw ArgumentError("expected rank 0 or 1, got " + std::to_string(rank));
  header_.sender = rank;
}

int64_t PairCoder::encode(const void* x, uint64_t seed, uint32_t round, uint8_t* message) {
  EncodeRequest request;
  request.codec = header_.codec;
  request.x = x;
  request.dtype = header_.dtype;
  request.numel = header_.numel;
  request.seed = seed;
  request.payload = message + kHeaderSize;
  request.payload_size = header_.payload_size;
  const EncodeResult result = dance::encode(request);
  header_.seed = seed;
  header_.round = round;
  header_.payload_crc = crc32c(request.payload, request.payload_size);
  write_header(header_, message);
  return result.first_nonfinite;
}

bool PairCoder::add(const uint8_t* message, const uint8_t* peer_message, void* out) const {
  Header expected = header_;
  expected.sender = 1 - header_.sender;
  const std::optional<Header> peer_header = open_message(peer_message, expected);
  if (!peer_header) return false;
  DecodeRequest packets[2];
  packets[header_.sender] = describe_packet(header_, message);
  packets[expected.sender] = describe_packet(*peer_header, peer_message);
  ReduceRequest request;
  request.packets = packets;
  request.num_packets = 2;
  request.numel = header_.numel;
  request.weight = weight_;
  request.out = out;
  request.out_dtype = header_.dtype;
  reduce(request);
  return true;
}

}  // namespace dance::messages
