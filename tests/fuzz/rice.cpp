// Fuzz target: `rice` keeps its error and its size on any values, and all CPU targets read any payload safely and
// alike.
#include <algorithm>
#include <cmath>

#include "cpu/parallel.h"
#include "input.h"
#include "switched_dispatch.h"

using namespace dance;
using namespace dance::fuzz;

namespace {

// What a receiver makes of a payload.
struct Received {
  Array values;
  bool is_trusted = false, is_decoded = false;
};

Received receive(const Encoded& packet) {
  Received received{Array(Dtype::float32, packet.numel)};
  try {
    decode(decode_request(packet, received.values, /*add=*/false, /*weight=*/1.0f));
    received.is_decoded = true;
    check_received(packet.codec, packet.dtype, packet.payload.data(), packet.payload.size(), packet.numel);
    received.is_trusted = true;
  } catch (const FrameError&) {
  }
  const auto* values = reinterpret_cast<const float*>(received.values.bytes.data());
  FUZZ_CHECK(std::all_of(values, values + packet.numel, [](float value) { return is_finite(value); }));
  return received;
}

// The bounds of dance.codecs.Rice, for each chunk of finite values.
void check_error(const CodecSpec& codec, const Array& x, const Array& decoded) {
  const double argument = bits_float(codec.argument);
  for (uint64_t begin = 0; begin < x.numel; begin += rice::kChunk) {
    double squares = 0, errors = 0;
    const uint32_t n = rice::chunk_numel(x.numel, begin / rice::kChunk);
    for (uint64_t i = begin; i < begin + n; ++i) {
      const double value = x.get(i);
      squares += std::pow(value, 2);
      errors += std::pow(value - decoded.get(i), 2);
    }
    const bool is_subnormal = std::sqrt(squares / n) < kSmallestNormal;
    if (!std::isfinite(squares) || (rice::is_sized(codec) && (argument < 4 || is_subnormal))) continue;
    double bound = rice::is_sized(codec) ? std::exp2(3.78 - argument) : argument;
    if (is_subnormal) bound = std::max(bound, 0.002);
    if (rice::is_stochastic(codec)) bound *= is_subnormal ? 5 : 2.5;
    FUZZ_CHECK(errors <= bound * bound * squares);
  }
}

// Few bytes change the values, so that outliers and zeros arise; or the payload, where its first words matter most.
void edit(Input& input, const Bytes& bytes) {
  for (auto count = input.below<uint8_t>(8); count > 0 && bytes.size() > 0; --count) {
    const auto place = input.take<uint16_t>();
    const uint64_t at = (place % 2 == 0 ? place / 2 : place / 2 % 64) % bytes.size();
    const auto value = input.take<uint8_t>();
    const uint64_t length = input.take<uint8_t>() % 4 == 0 ? input.take<uint8_t>() * 8 : 1;
    std::memset(bytes.data() + at, value, std::min(length, bytes.size() - at));
  }
}

// Has all targets receive a payload, which they must refuse or decode alike.
void compare_receivers(const Encoded& packet) {
  cpu::use_target(0);
  const Received first = receive(packet);
  for (uint32_t target = 1; target < cpu::num_usable_targets(); ++target) {
    cpu::use_target(target);
    const Received other = receive(packet);
    FUZZ_CHECK(other.is_trusted == first.is_trusted && other.is_decoded == first.is_decoded);
    FUZZ_CHECK(other.values.bytes == first.values.bytes);
  }
}

// Returns a packet of one chunk that has all remaining bytes as its kinds, planes, masks and quotients.
Encoded take_packet(Input& input) {
  const uint64_t numel = 1 + input.numel() % rice::kChunk;
  CodecSpec codec = rice_codec(/*mode=*/0, rice::kLeastError, numel);
  uint32_t start[] = {/*end=*/0, /*step=*/input.take<uint32_t>() & kMagnitudeMask, /*centre=*/input.take<uint16_t>()};
  codec.count = static_cast<uint32_t>(std::min<uint64_t>(3 + input.left() / 4, rice::bound_words(codec, numel)));
  start[0] = codec.count - 1;
  const Bytes codes(4 * codec.count - sizeof start);
  input.fill(codes);
  Encoded packet{codec, Dtype::float32, numel, /*seed=*/0, Bytes(4 * codec.count), {}};
  std::memcpy(packet.payload.data(), start, sizeof start);
  std::memcpy(packet.payload.data() + sizeof start, codes.data(), codes.size());
  return packet;
}

}  // namespace

extern "C" int LLVMFuzzerInitialize(int*, char***) {
  cpu::set_num_threads(1);
  return 0;
}

extern "C" int LLVMFuzzerTestOneInput(const uint8_t* data, std::size_t size) {
  Input input(data, size);
  const auto choice = input.take<uint8_t>();
  if (choice >= 128) {  // without an encode, runs are far quicker
    compare_receivers(take_packet(input));
    return 0;
  }
  const auto mode = static_cast<uint8_t>(choice % 4);
  const float share = static_cast<float>(input.take<uint8_t>()) / 255;
  const float argument = (mode & rice::kSized) != 0 ? 0.25f + 10.75f * share : 0.001f + 3.99f * share * share * share;
  const uint64_t numel = input.numel();
  const CodecSpec codec = rice_codec(mode, argument, numel);
  const auto seed = input.take<uint8_t>();
  const Array x = input.array(input.dtype(), numel);
  edit(input, x.bytes);

  cpu::use_target(0);
  const Encoded packet = encode_array(Operation::encode, codec, x, nullptr, seed);
  const Received sound = receive(packet);
  FUZZ_CHECK(sound.is_trusted);
  check_error(codec, x, sound.values);
  for (uint32_t target = 1; target < cpu::num_usable_targets(); ++target) {
    cpu::use_target(target);
    FUZZ_CHECK(encode_array(Operation::encode, codec, x, nullptr, seed).payload == packet.payload);
  }
  Encoded changed = packet;
  edit(input, changed.payload);
  compare_receivers(changed);
  return 0;
}
