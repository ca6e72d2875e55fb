// Runs every kernel on one thread between two calls of getppid, which count_plugin.cpp looks for, and prints its name
// and its number of elements. With an argument it runs only the kernels whose names contain it.
#include <unistd.h>

#include <string>

#include "../portability/inputs.h"
#include "cpu/parallel.h"
#include "header/crc32c.h"

using namespace dance;
using namespace dance::fuzz;

namespace {

constexpr uint64_t kNumel = 1 << 16;
std::string wanted;

template <class Call>
void count(const std::string& name, const Call& call) {
  if (name.find(wanted) == std::string::npos) return;
  call();  // the first call allocates
  getppid();
  call();
  getppid();
  std::printf("%s\t%u\n", name.c_str(), static_cast<uint32_t>(kNumel));
}

Array normals(Dtype dtype, uint64_t seed) { return array_of(Values::normal, dtype, kNumel, seed); }

// Sparse codecs send about one element in a hundred.
CodecSpec usual_spec(const Kind& kind) {
  CodecSpec spec;
  spec.id = kind.id;
  spec.mode = kind.mode;
  if (kind.scales) spec.block = kind.fixed_block != 0 ? kind.fixed_block : kDefaultBlock;
  if (kind.levels) spec.levels = 255;
  if (kind.sparse) spec.count = kNumel / 100;
  if (!kind.fixed_size) spec.argument = float_bits(kind.id == Dgc::id ? 0.01f : 2.9f);
  return spec;
}

void count_codec(const std::string& name, const CodecSpec& codec, Dtype dtype) {
  const Array x = normals(dtype, 1), state(Dtype::float32, kNumel), out = normals(dtype, 2);
  const Bytes room(payload_bound(codec, dtype, kNumel));
  EncodeRequest request;
  request.codec = codec;
  request.x = x.bytes.data();
  request.dtype = dtype;
  request.numel = kNumel;
  request.payload = room.data();
  request.payload_size = room.size();
  count(name + " encode", [&] { encode(request); });
  request.operation = Operation::feedback;
  request.state = state.bytes.data();
  count(name + " feedback", [&] { encode(request); });
  request.operation = Operation::difference;
  count(name + " difference", [&] { encode(request); });
  const Encoded packet = encode_array(Operation::encode, codec, x, nullptr, 7);
  count(name + " decode", [&] { decode(decode_request(packet, out, false, 1.0f)); });
  count(name + " decode + add", [&] { decode(decode_request(packet, out, true, 0.5f)); });
  // As in `dance bench`: three packets and an uncompressed share, encoded again.
  const Encoded share = encode_array(Operation::encode, CodecSpec{}, x, nullptr, 0);
  const DecodeRequest addend = decode_request(packet, out, false, 1.0f);
  const DecodeRequest addends[] = {addend, decode_request(share, out, false, 1.0f), addend, addend};
  request.operation = Operation::encode;
  ReduceRequest sum;
  sum.packets = addends;
  sum.num_packets = 4;
  sum.numel = kNumel;
  sum.encode_into = &request;
  count(name + " reduce", [&] { reduce(sum); });
}

void count_round(const std::string& name, const CodecSpec& codec) {
  Round round(codec, Values::normal, kNumel);
  count(name + " encode update", [&] { round.encode_update(); });
  count(name + " outer step", [&] { round.outer_step(); });
}

// Of bfloat16 weights; without a base where `every` is 0.
void count_patch(const std::string& name, uint32_t every) {
  const Array old = normals(Dtype::bfloat16, 1), now = every == 0 ? old : moved(old, every, 1), out = old;
  Patch patch(every == 0 ? nullptr : &old, now, {2, 8});
  patch.encode();
  count(name + " encode", [&] { patch.encode(); });
  count(name + " decode", [&] { patch.decode(out); });
}

}  // namespace

int main(int argc, char** argv) {
  wanted = argc > 1 ? argv[1] : "";
  cpu::set_num_threads(1);
  for (const Kind& kind : all_kinds()) {
    const std::string name = name_of(kind.id) + (kind.mode == 0 ? "" : ", mode " + std::to_string(kind.mode)) + ":";
    count_codec(name, usual_spec(kind), Dtype::float32);
    if (kind.id == Int8::id || kind.id == Eden<2>::id) count_round(name, usual_spec(kind));
    if (kind.id != Int8::id || kind.mode != 0) continue;
    count_codec("int8 of float16:", usual_spec(kind), Dtype::float16);
    count_codec("int8 of bfloat16:", usual_spec(kind), Dtype::bfloat16);
  }
  const Array x = normals(Dtype::float32, 1), sum = normals(Dtype::float32, 2), own = normals(Dtype::float32, 3);
  count("mix", [&] { mix(x.bytes.data(), sum.bytes.data(), own.bytes.data(), Dtype::float32, 0.5f, kNumel, {}); });
  count_patch("patch of 1 %:", 100);
  count_patch("patch of 50 %:", 2);
  count_patch("lossless:", 0);
  count("crc32c", [&] { crc32c(x.bytes.data(), kNumel); });
  return 0;
}
