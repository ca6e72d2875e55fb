// Arrays whose bits are the same on every machine, and the calls on them that digests.cpp and ../arm/counts.cpp share.
#pragma once

#include "../fuzz/input.h"
#include "cpu/outer_step.h"
#include "patches/arrays.h"

namespace dance::fuzz {

// SplitMix64 (Steele, Lea, Flood 2014): integers alone, so that inputs are the same everywhere.
struct Random {
  uint64_t state;
  uint64_t next() {
    uint64_t z = state += 0x9e3779b97f4a7c15u;
    z = (z ^ (z >> 30)) * 0xbf58476d1ce4e5b9u;
    z = (z ^ (z >> 27)) * 0x94d049bb133111ebu;
    return z ^ (z >> 31);
  }
  // A sum of four uniform numbers: about normal, deviation about 1.
  float normal() {
    const uint64_t bits = next();
    int64_t sum = 0;
    for (int i = 0; i < 4; ++i) sum += static_cast<int64_t>(bits >> (16 * i) & 0xffffu) - 32768;
    return static_cast<float>(sum) * (1.0f / 32768.0f);
  }
};

enum class Values { normal, ties, scales, tiny, largest, zeros, anything };
constexpr Values kValues[] = {Values::normal,  Values::ties,  Values::scales,  Values::tiny,
                              Values::largest, Values::zeros, Values::anything};

inline Array array_of(Values values, Dtype dtype, uint64_t numel, uint64_t seed) {
  Random random{seed};
  Array out(dtype, numel);
  for (uint64_t i = 0; i < numel; ++i) {
    const uint64_t bits = random.next();
    const auto small = static_cast<float>(static_cast<int64_t>(bits % 33) - 16);
    switch (values) {
      case Values::normal:
        out.set(i, random.normal());
        break;
      case Values::ties:  // halves and equal magnitudes
        out.set(i, small * 0.5f);
        break;
      case Values::scales:  // each element of its own size
        out.set(i, bits_float(static_cast<uint32_t>(bits & 0x807fffffu) | static_cast<uint32_t>(1 + (bits >> 32) % 252)
                                                                              << 23));
        break;
      case Values::tiny:  // subnormals and what is next to them
        out.set(i, bits_float(static_cast<uint32_t>(bits) & 0x81ffffffu));
        break;
      case Values::largest:
        out.set(i, (bits & 1 ? kLargest : -kLargest) * (bits & 2 ? 1.0f : 0.5f));
        break;
      case Values::zeros:
        out.set(i, bits & 1 ? 0.0f : -0.0f);
        break;
      case Values::anything: {  // any bits, NaN and infinity now and then
        const auto raw = static_cast<uint32_t>(bits);
        std::memcpy(out.bytes.data() + i * dtype_nbytes(dtype), &raw, dtype_nbytes(dtype));
        if (bits >> 32 & 15 && !is_finite(out.get(i))) out.set(i, small);
        break;
      }
    }
  }
  return out;
}

// Weights of which one in `every` has moved by up to `most` units in the last place.
inline Array moved(const Array& old, uint32_t every, uint32_t most) {
  Random random{every};
  Array now = old;
  for (uint64_t i = 0; i < old.numel; ++i) {
    const uint64_t bits = random.next();
    if (bits % every != 0) continue;
    const uint32_t step = 1 + (bits >> 32) % most, element = old.bits(i) + (bits >> 31 & 1 ? step : -step);
    std::memcpy(now.bytes.data() + i * dtype_nbytes(old.dtype), &element, dtype_nbytes(old.dtype));
  }
  return now;
}

// The lossless payload that turns `old`, which may be null, into `now`.
class Patch {
 public:
  Patch(const Array* old, const Array& now, patches::Layout layout)
      : room_(patches::payload_bound(now.bytes.size() / layout.width, layout.width)), jobs_(1) {
    jobs_[0].old = old == nullptr ? nullptr : old->bytes.data();
    jobs_[0].now = now.bytes.data();
    jobs_[0].numel = now.bytes.size() / layout.width;
    jobs_[0].layout = layout;
    jobs_[0].payload = room_.data();
  }
  const patches::Job& encode() {
    patches::encode(jobs_, room_.data(), room_.size());
    return jobs_[0];
  }
  void decode(const Array& out) const {
    std::vector<patches::Job> jobs = jobs_;
    jobs[0].now = out.bytes.data();
    FUZZ_CHECK(patches::decode(jobs) && jobs[0].result == jobs_[0].result);
  }

 private:
  Bytes room_;
  std::vector<patches::Job> jobs_;
};

// The two passes of a round of local SGD, in which two ranks send the same packet.
class Round {
 public:
  Round(const CodecSpec& codec, Values values, uint64_t numel)
      : start(array_of(Values::normal, Dtype::float32, numel, 1)),
        weights(array_of(values, Dtype::float32, numel, 2)),
        residual(Dtype::float32, numel),
        packet(encode_array(Operation::encode, codec, start, nullptr, 3)) {}

  int64_t encode_update() {
    EncodeRequest request;
    request.operation = Operation::feedback;
    request.codec = packet.codec;
    request.x = start.bytes.data();
    request.state = residual.bytes.data();
    request.numel = packet.numel;
    request.seed = packet.seed;
    request.payload = packet.payload.data();
    request.payload_size = packet.payload.size();
    return cpu::encode_update(request, runs());
  }
  void outer_step() {
    const DecodeRequest own = decode_request(packet, start, false, 1.0f), both[] = {own, own};
    ReduceRequest request;
    request.packets = both;
    request.num_packets = 2;
    request.numel = packet.numel;
    request.weight = 0.5f;
    request.out = start.bytes.data();
    cpu::outer_step(request, 0.9f, 0.7f, runs());
  }

  Array start, weights, residual;
  Encoded packet;

 private:
  cpu::Runs runs() const {
    auto* data = reinterpret_cast<float*>(weights.bytes.data());
    const uint64_t first = packet.numel / 3;
    return {{data, first}, {data + first, packet.numel - first}};
  }
};

}  // namespace dance::fuzz
