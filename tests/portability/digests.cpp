// Prints a digest of every codec x operation x dtype over awkward sizes and values, of the outer step and of patches:
// one line each. Equal bits of two machines, compilers or CPU targets (DANCE_CPU) are equal lines.
#include <array>
#include <cinttypes>
#include <cstdio>
#include <string>

#include "cpu/parallel.h"
#include "cpu/targets.h"
#include "header/crc32c.h"
#include "header/header.h"
#include "images/codec.h"
#include "inputs.h"

using namespace dance;
using namespace dance::fuzz;

namespace {

// FNV-1a (Fowler, Noll, Vo).
struct Digest {
  uint64_t state = 0xcbf29ce484222325u;
  void add(const void* data, uint64_t size) {
    for (uint64_t i = 0; i < size; ++i) state = (state ^ static_cast<const uint8_t*>(data)[i]) * 0x100000001b3u;
  }
  void add(const Bytes& bytes) { add(bytes.data(), bytes.size()); }
  void add(uint64_t value) { add(&value, sizeof value); }
};

constexpr uint64_t kSizes[] = {0, 1, 2, 31, 32, 33, 63, 255, 256, 257, 1000, 1025, 4099};

// Where two NaNs meet, the one that an addition returns is the machine's choice: outputs hold none before.
Array output_of(Dtype dtype, uint64_t numel) { return array_of(Values::normal, dtype, numel, 77); }

void add_case(Digest& digest, Operation operation, const CodecSpec& codec, const Array& x, Array state, uint64_t seed) {
  const Encoded packet = encode_array(operation, codec, x, operation == Operation::encode ? nullptr : &state, seed);
  digest.add(packet.payload);
  digest.add(packet.result.count);
  digest.add(static_cast<uint64_t>(packet.result.first_nonfinite));
  digest.add(state.bytes);
  Header header{packet.codec, x.dtype, x.numel, packet.payload.size(), seed, 7, 2, 0};
  header.payload_crc = crc32c(packet.payload.data(), packet.payload.size());
  uint8_t bytes[kHeaderSize];
  write_header(header, bytes);
  digest.add(bytes, sizeof bytes);
  check_payload(parse_header(bytes, sizeof bytes), packet.payload.data(), packet.payload.size());

  const Array out = output_of(state.dtype, x.numel), sum = output_of(Dtype::float32, x.numel);
  decode(decode_request(packet, out, true, 0.7f));
  digest.add(out.bytes);
  decode(decode_request(packet, out, false, 1.0f));
  digest.add(out.bytes);
  const DecodeRequest packets[] = {decode_request(packet, sum, false, 1.0f), decode_request(packet, sum, false, 1.0f)};
  const Bytes room(payload_bound(codec, x.dtype, x.numel));
  EncodeRequest into;
  into.codec = codec;
  into.dtype = x.dtype;
  into.numel = x.numel;
  into.seed = seed + 1;
  into.payload = room.data();
  into.payload_size = room.size();
  ReduceRequest request;
  request.packets = packets;
  request.num_packets = 2;
  request.numel = x.numel;
  request.weight = 0.3f;
  request.out = sum.bytes.data();
  digest.add(reduce(request).count);
  digest.add(sum.bytes);
  request.out = nullptr;
  request.encode_into = &into;
  CodecSpec again = codec;
  again.count = reduce(request).count;
  digest.add(room.data(), payload_nbytes(again, x.dtype, x.numel));
}

// Some settings of each codec: blocks, levels, scopes.
std::vector<CodecSpec> specs(const Kind& kind) {
  std::vector<CodecSpec> list;
  CodecSpec spec;
  spec.id = kind.id;
  spec.mode = kind.mode;
  if (kind.sparse) {
    for (const Kind& values : dense_kinds()) {
      spec.values = values.id;
      spec.mode = values.mode;
      spec.block = static_cast<uint16_t>(!values.scales ? 0 : values.fixed_block != 0 ? values.fixed_block : 64);
      spec.levels = values.levels ? 31 : 0;
      if (!kind.fixed_size) spec.argument = float_bits(kind.id == Dgc::id ? 0.1f : 0.75f);
      list.push_back(spec);
      spec.scope = 100;
      if (kind.fixed_size) list.push_back(spec);
      spec.scope = 0;
    }
  } else if (kind.levels) {
    for (const uint16_t levels : {3, 5, 15, 17, 63, 127, 255}) {
      spec.block = levels == 15 ? 100 : 256;
      spec.levels = levels;
      list.push_back(spec);
    }
  } else if (kind.scales && kind.fixed_block == 0) {
    for (const uint16_t block : {32, 50, 256, 4096}) {
      spec.block = block;
      list.push_back(spec);
    }
  } else {
    spec.block = kind.fixed_block;
    list.push_back(spec);
  }
  return list;
}

void print_line(const CodecSpec& codec, Operation operation, Dtype dtype, Dtype state_dtype) {
  Digest digest;
  uint64_t seed = 1;
  for (const Values values : kValues) {
    for (const uint64_t numel : kSizes) {
      CodecSpec sized = codec;
      const bool sparse = with_codec(SparseCodecs{}, codec.id, [](auto) {});
      const uint64_t most = codec.scope != 0 ? codec.scope : numel;
      if (sparse) sized.count = static_cast<uint32_t>(divide_up(most, 9));
      if (rice::is_rice(codec)) sized = rice_codec(codec.mode, bits_float(codec.argument), numel);
      ++seed;
      add_case(digest, operation, sized, array_of(values, dtype, numel, seed),
               array_of(values, state_dtype, numel, seed << 32), seed);
    }
  }
  std::printf("codec %u mode %u values %u block %u levels %u scope %u operation %d dtype %d state %d: %016" PRIx64 "\n",
              codec.id, codec.mode, codec.values, codec.block, codec.levels, codec.scope, static_cast<int>(operation),
              static_cast<int>(dtype), static_cast<int>(state_dtype), digest.state);
}

// Fine and coarse steps in all modes.
void print_rice() {
  for (uint8_t mode = 0; mode < 4; ++mode) {
    for (int i = 0; i < kNumOperations; ++i) {
      const float argument =
          (mode & rice::kSized) != 0 ? std::array{11.0f, 1.5f, 4.0f}[i] : std::array{0.001f, 0.9f, 0.05f}[i];
      print_line(rice_codec(mode, argument, 0), static_cast<Operation>(i), static_cast<Dtype>(i), Dtype::float32);
    }
  }
}

// On three threads, each of which has several grains.
void print_large(const Kind& kind) {
  constexpr uint64_t kNumel = (1 << 16) + 3;
  CodecSpec codec = specs(kind).front();
  if (kind.sparse) codec.count = kNumel / 100;
  cpu::set_grain_shift(12);  // 2^18 elements become 64
  Digest digest;
  add_case(digest, Operation::feedback, codec, array_of(Values::normal, Dtype::float32, kNumel, 5),
           array_of(Values::ties, Dtype::float32, kNumel, 6), 9);
  cpu::set_grain_shift(0);
  std::printf("codec %u mode %u, %" PRIu64 " elements: %016" PRIx64 "\n", codec.id, codec.mode, kNumel, digest.state);
}

void print_mix(Dtype dtype) {
  Digest digest;
  for (const uint64_t numel : kSizes) {
    const Array x = array_of(Values::normal, dtype, numel, 1), sum = array_of(Values::scales, dtype, numel, 2);
    const Array reference = array_of(Values::ties, dtype, numel, 3);
    mix(x.bytes.data(), sum.bytes.data(), reference.bytes.data(), dtype, 0.3f, numel, Device{});
    digest.add(x.bytes);
  }
  std::printf("mix dtype %d: %016" PRIx64 "\n", static_cast<int>(dtype), digest.state);
}

void print_round(const Kind& kind) {
  Digest digest;
  for (const Values values : kValues) {
    for (const uint64_t numel : {1, 257, 4099}) {
      Round round(specs(kind).front(), values, numel);
      digest.add(static_cast<uint64_t>(round.encode_update()));
      digest.add(round.packet.payload);
      digest.add(round.residual.bytes);
      round.outer_step();
      digest.add(round.start.bytes);
      digest.add(round.weights.bytes);
    }
  }
  std::printf("outer step, codec %u mode %u: %016" PRIx64 "\n", kind.id, kind.mode, digest.state);
}

// One in `every` elements has changed; 0: there is no base. The shares reach all modes of a chunk.
void print_patches(Dtype dtype, patches::Layout layout) {
  for (const uint32_t every : {0, 1, 2, 20, 100}) {
    Digest digest;
    for (const Values values : {Values::normal, Values::anything}) {
      for (const uint64_t numel : {1u, 63u, 1025u, patches::kChunk + 4099}) {
        const Array old = array_of(values, dtype, numel, numel), out(dtype, numel);
        const Array now = every == 0 ? old : moved(old, every, values == Values::normal ? 3 : 30000);
        Patch patch(every == 0 ? nullptr : &old, now, layout);
        const patches::Job& job = patch.encode();
        digest.add(job.payload, job.nbytes);
        for (const uint64_t number : {job.base, job.result, job.changed}) digest.add(number);
        patch.decode(out);
        FUZZ_CHECK(out.bytes == now.bytes);
      }
    }
    std::printf("patch width %u exponent %u every %u: %016" PRIx64 "\n", layout.width, layout.exponent_bits, every,
                digest.state);
  }
}

// Its tiles have short blocks along each axis.
void print_images(Dtype dtype, bool is_stochastic) {
  Array array(dtype, 11 * 21 * 30);
  for (uint64_t i = 0; i < array.numel; ++i) array.set(i, static_cast<float>(i * i % 1009) / 100.0f);
  const images::Images view{array.bytes.data(), dtype, {1, 1, 11, 21, 30}, {0, 0, 21 * 30, 30, 1}};
  const std::string bytes = images::encode(view, {{0.01f}, {5.0f}, {}, {}, 7, is_stochastic, !is_stochastic}).value();
  images::decode(bytes, view);
  Digest digest;
  for (const char byte : bytes) digest.add(static_cast<uint8_t>(byte));
  digest.add(crc32c(array.bytes.data(), array.bytes.size()));
  std::printf("images %d %d: %016" PRIx64 "\n", static_cast<int>(dtype), is_stochastic, digest.state);
}

// Long messages are checked in three parts at once.
void print_checksums() {
  const Array message = array_of(Values::anything, Dtype::float32, 1 << 14, 1);
  Digest digest;
  for (uint64_t size = 0; size < message.bytes.size() - 8; size += 1 + size / 16) {
    digest.add(crc32c(message.bytes.data() + size % 8, size));
  }
  std::printf("crc32c: %016" PRIx64 "\n", digest.state);
}

}  // namespace

// With an argument (--targets) it prints the CPU targets that can run here instead.
int main(int argc, char**) {
  if (argc > 1) {
    for (const cpu::Target& target : cpu::targets()) {
      if (target.supported()) std::puts(target.name);
    }
    return 0;
  }
  cpu::set_num_threads(3);
  for (const Kind& kind : all_kinds()) {
    for (const CodecSpec& codec : specs(kind)) {
      for (int operation = 0; operation < kNumOperations; ++operation) {
        // Values of sparse codecs are dense arrays, seen with every dtype already.
        for (int dtype = 0; dtype < (kind.sparse && codec.values != 0 ? 1 : kNumDtypes); ++dtype) {
          print_line(codec, static_cast<Operation>(operation), static_cast<Dtype>(dtype), Dtype::float32);
          if (operation == 0 || dtype == 0) continue;
          print_line(codec, static_cast<Operation>(operation), static_cast<Dtype>(dtype), static_cast<Dtype>(dtype));
        }
      }
    }
    print_large(kind);
    if (!kind.sparse) print_round(kind);
  }
  print_rice();
  for (int dtype = 0; dtype < kNumDtypes; ++dtype) print_mix(static_cast<Dtype>(dtype));
  print_patches(Dtype::float32, {4, 8});
  print_patches(Dtype::bfloat16, {2, 8});
  print_patches(Dtype::float16, {2, 5});
  print_patches(Dtype::float16, {1, 4});
  print_patches(Dtype::float32, {4, 0});
  for (int dtype = 0; dtype < kNumDtypes; ++dtype) {
    print_images(static_cast<Dtype>(dtype), false);
    print_images(static_cast<Dtype>(dtype), true);
  }
  print_checksums();
  return 0;
}
