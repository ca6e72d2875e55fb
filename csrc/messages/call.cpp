// Encodes, checks and stores all messages of a collective.
#include "messages/call.h"

#include <algorithm>
#include <cstring>
#include <utility>

#include "base/error.h"
#include "header/crc32c.h"
#include "patches/arrays.h"

namespace dance::messages {
namespace {

bool is_lossless(const CodecSpec& codec) { return codec.id == kLosslessId; }

// Describes the lossless `payload` of the array at `values`, which is null for a check.
std::vector<patches::Job> make_jobs(const Header& header, const uint8_t* payload, const uint8_t* values) {
  patches::Job job = patches::make_job(const_cast<uint8_t*>(values), header.numel, header.dtype);
  job.payload = payload;
  job.nbytes = header.payload_size;
  return {job};
}

uint64_t find_capacity(const Slot& slot, Dtype dtype) {
  if (is_lossless(slot.codec)) return patches::payload_bound(slot.numel, dtype_nbytes(dtype));
  return payload_bound(slot.codec, dtype, slot.numel);
}

bool is_valid(const Header& header, const uint8_t* payload) {
  check_payload(header, payload, header.payload_size);
  if (!is_lossless(header.codec)) return true;
  std::vector<patches::Job> jobs = make_jobs(header, payload, /*values=*/nullptr);
  return patches::check(jobs);
}

uint8_t* locate(const Slot& slot, const std::vector<uint8_t*>& messages) {
  return messages.at(slot.message) + slot.offset;
}

// Adds up checked packets into the destination that `sum` has.
EncodeResult add_up(const std::vector<Slot>& addends, const std::vector<uint8_t*>& messages, ReduceRequest sum) {
  std::vector<DecodeRequest> packets(addends.size());
  for (std::size_t i = 0; i < packets.size(); ++i) {
    const uint8_t* packet = locate(addends[i], messages);
    const Header header = parse_header(packet, kHeaderSize);
    packets[i].codec = header.codec;
    packets[i].dtype = header.dtype;
    packets[i].seed = header.seed;
    packets[i].payload = packet + kHeaderSize;
    packets[i].payload_size = header.payload_size;
    packets[i].numel = header.numel;
  }
  if (packets.size() == 1 && sum.out != nullptr) {
    packets[0].out = sum.out;
    packets[0].out_dtype = sum.out_dtype;
    packets[0].weight = sum.weight;
    decode(packets[0]);
    return {};
  }
  sum.packets = packets.data();
  sum.num_packets = static_cast<uint32_t>(packets.size());
  sum.numel = addends[0].numel;
  return reduce(sum);
}

}  // namespace

CallCoder::CallCoder(Dtype dtype, uint32_t rank, std::vector<Slot> slots, Copy copy, std::vector<float> weights,
                     uint32_t nonfinite_flag)
    : dtype_(dtype),
      rank_(rank),
      slots_(std::move(slots)),
      copy_(copy),
      weights_(std::move(weights)),
      nonfinite_flag_(nonfinite_flag) {
  for (const Slot& slot : slots_) {
    if (slot.output_start != kNowhere) addends_[{slot.phase, slot.vector, slot.output_start}].push_back(slot);
  }
  for (auto& [place, addends] : addends_) {
    std::sort(addends.begin(), addends.end(), [](const Slot& a, const Slot& b) { return a.sender < b.sender; });
  }
}

Encoded CallCoder::encode(uint32_t phase, const std::vector<Input>& inputs, const std::vector<uint64_t>& seeds,
                          uint32_t round, const std::vector<uint8_t*>& messages) const {
  Encoded encoded;
  std::vector<std::pair<Header, uint8_t*>> packets;
  for (const Slot& slot : slots_) {
    if (slot.phase != phase || slot.sender != rank_) continue;
    Header header{slot.codec, slot.numel == 0 ? Dtype::float32 : dtype_, slot.numel};
    header.seed = seeds.empty() ? 0 : seeds.at(packets.size());
    header.sender = rank_;
    const int64_t index = slot.numel == 0 ? kNowhere : encode_payload(slot, inputs.at(slot.vector), messages, header);
    if (index != kNowhere && encoded.nonfinite_index == kNowhere) {
      encoded.nonfinite_vector = slot.vector;
      encoded.nonfinite_index = static_cast<int64_t>(slot.input_start) + index;
    }
    uint8_t* packet = locate(slot, messages);
    header.payload_crc = crc32c(packet + kHeaderSize, header.payload_size);
    if (slot.offset == 0) encoded.sizes.emplace_back();
    encoded.sizes.back() = slot.offset + kHeaderSize + header.payload_size;
    packets.emplace_back(header, packet);
  }
  // The headers come last, so that all of them carry the flag.
  for (auto& [header, packet] : packets) {
    header.round = encoded.nonfinite_index == kNowhere ? round : round | nonfinite_flag_;
    write_header(header, packet);
  }
  return encoded;
}

// Sets the size in `header`. Returns the index of the first non-finite element of the slot, or kNowhere.
int64_t CallCoder::encode_payload(const Slot& slot, const Input& input, const std::vector<uint8_t*>& messages,
                                  Header& header) const {
  const uint8_t* values = input.values + slot.input_start * dtype_nbytes(dtype_);
  uint8_t* payload = locate(slot, messages) + kHeaderSize;
  const uint64_t capacity = find_capacity(slot, dtype_);
  if (is_lossless(slot.codec)) {
    if (input.residual != nullptr || slot.phase != 0) throw ArgumentError("lossless: a call can only copy with it");
    std::vector<patches::Job> jobs = make_jobs(header, payload, values);
    patches::encode(jobs, payload, capacity);
    header.payload_size = jobs[0].nbytes;
    return kNowhere;
  }
  EncodeRequest request;
  request.codec = slot.codec;
  request.x = values;
  request.dtype = dtype_;
  // The residual of this rank's own shard is added when its sum is encoded.
  const bool is_encoded_again = slot.phase + 1 < weights_.size() && slot.output_start != kNowhere;
  if (input.residual != nullptr && !is_encoded_again) {
    request.operation = Operation::feedback;
    request.state = input.residual + slot.input_start * dtype_nbytes(input.residual_dtype);
    request.state_dtype = input.residual_dtype;
  }
  request.numel = slot.numel;
  request.seed = header.seed;
  request.payload = payload;
  request.payload_size = capacity;
  ReduceRequest sum;
  sum.weight = weights_.at(0);
  sum.encode_into = &request;
  const EncodeResult result = slot.phase == 0 ? dance::encode(request)
                                              : add_up(addends_.at({0, slot.vector, slot.output_start}), messages, sum);
  if (!slot.has_fixed_size) header.codec.count = result.count;
  header.payload_size = payload_nbytes(header.codec, dtype_, slot.numel);
  return result.first_nonfinite;
}

int64_t CallCoder::check(uint32_t phase, uint32_t round, const std::vector<uint8_t*>& messages) const {
  std::vector<uint64_t> sizes(messages.size());
  try {
    for (const Slot& slot : slots_) {
      if (slot.phase != phase || slot.sender == rank_) continue;
      const uint8_t* packet = locate(slot, messages);
      const Header header = parse_header(packet, kHeaderSize);
      if (!is_expected(slot, header, round) || !is_valid(header, packet + kHeaderSize)) return kNowhere;
      sizes[slot.message] = slot.offset + kHeaderSize + header.payload_size;
    }
  } catch (const FrameError&) {
    return kNowhere;
  }
  uint64_t total = 0;
  for (const uint64_t size : sizes) total += size;
  return static_cast<int64_t>(total);
}

bool CallCoder::is_expected(const Slot& slot, const Header& header, uint32_t round) const {
  const CodecSpec &got = header.codec, &expected = slot.codec;
  const bool is_same_codec = got.id == expected.id && got.mode == expected.mode && got.values == expected.values &&
                             got.block == expected.block && got.levels == expected.levels &&
                             got.scope == expected.scope && got.argument == expected.argument &&
                             (got.count == expected.count || !slot.has_fixed_size);
  return is_same_codec && header.round == round && header.sender == slot.sender && header.numel == slot.numel &&
         header.dtype == (slot.numel == 0 ? Dtype::float32 : dtype_) &&
         header.payload_size <= find_capacity(slot, dtype_);
}

void CallCoder::store(const std::vector<uint8_t*>& messages, const uint8_t* input, const std::vector<uint8_t*>& outputs,
                      Dtype output_dtype) const {
  const uint64_t width = dtype_nbytes(output_dtype);
  if (copy_.numel != 0) {  // first, because the input may be a part of the output
    uint8_t* target = outputs.at(0) + copy_.output_start * width;
    const uint8_t* source = input + copy_.input_start * width;
    if (target != source) std::memmove(target, source, copy_.numel * width);
  }
  for (const auto& [place, addends] : addends_) {
    const auto [phase, vector, start] = place;
    if (phase + 1 != weights_.size()) continue;
    uint8_t* out = outputs.at(vector) + start * width;
    if (is_lossless(addends[0].codec)) {
      const uint8_t* packet = locate(addends[0], messages);
      std::vector<patches::Job> jobs = make_jobs(parse_header(packet, kHeaderSize), packet + kHeaderSize, out);
      if (!patches::decode(jobs)) throw FrameError("lossless: a chunk is invalid");
      continue;
    }
    ReduceRequest sum;
    sum.weight = weights_.back();
    sum.out = out;
    sum.out_dtype = output_dtype;
    add_up(addends, messages, sum);
  }
}

}  // namespace dance::messages
