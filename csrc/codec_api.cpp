// The entry points of the core: each checks its arguments, and calls the CPU or the CUDA backend.
#include "codec_api.h"

#include <cstdio>

#include "base/error.h"
#include "codecs/list.h"
#include "cpu/backend.h"
#include "cpu/dense.h"
#include "cpu/float_mode.h"
#include "cpu/rice/arrays.h"
#include "cpu/sparse.h"
#include "cuda/backend.h"

namespace dance {
namespace {

[[noreturn]] void refuse(const CodecSpec& codec, const std::string& reason) {
  throw ArgumentError((rice::is_rice(codec) ? rice::kName : name_of(codec.id)) + (": " + reason));
}

std::string text(uint64_t value) { return std::to_string(value); }

std::string number_text(float value) {
  char written[32];
  std::snprintf(written, sizeof written, "%.9g", static_cast<double>(value));
  return written;
}

void check_unused(const CodecSpec& codec, const char* name, uint32_t value) {
  if (value != 0) refuse(codec, "has no parameter " + std::string(name) + ", which must be 0, got " + text(value));
}

// The id of the dense codec in a spec: its own, or that of the values if it is sparse.
uint8_t dense_id(const CodecSpec& codec) { return is_sparse(codec.id) ? codec.values : codec.id; }

// Checks the mode, block and levels of the dense codec in a spec.
void check_dense(const CodecSpec& codec) {
  const uint8_t id = dense_id(codec);
  const bool is_known = with_mode(DenseCodecs{}, id, codec.mode, [&](auto candidate) {
    using Codec = decltype(candidate);
    if constexpr (!has_scales<Codec>) {
      check_unused(codec, "block", codec.block);
    } else {
      constexpr uint32_t min_block = Codec::kFixedBlock != 0 ? Codec::kFixedBlock : kMinBlock;
      constexpr uint32_t max_block = Codec::kFixedBlock != 0 ? Codec::kFixedBlock : kMaxBlock;
      if (codec.block < min_block || codec.block > max_block) {
        refuse(codec, "block must be " + text(min_block) + (min_block == max_block ? "" : " to " + text(max_block)) +
                          ", got " + text(codec.block));
      }
    }
    if constexpr (!Codec::kVariableBits) {
      check_unused(codec, "levels", codec.levels);
    } else if (codec.levels < 3 || codec.levels > 255 || codec.levels % 2 == 0) {
      refuse(codec, "levels must be odd and 3 to 255, got " + text(codec.levels));
    }
  });
  if (is_known) return;
  if (!has_codec(DenseCodecs{}, id)) {
    refuse(codec, "values must be the number of a dense codec, got " + text(id));
  }
  refuse(codec, "has no mode " + text(codec.mode) + (id == codec.id ? "" : " of values " + std::string(name_of(id))));
}

// Checks the float parameter of a sparse codec: the value of threshold, or the ratio of dgc.
void check_argument(const CodecSpec& codec) {
  // Compared as integers: the caller's thread may flush subnormal numbers to zero. Subtracting 1 wraps the bits of
  // zero around, so that one comparison refuses zero, negative numbers, NaN, and numbers that are too large.
  const auto refuse_argument = [&](const char* expected) {
    refuse(codec, std::string("its argument") + expected + ", got " + number_text(bits_float(codec.argument)));
  };
  if (codec.id == Threshold::id) {
    if (codec.argument - 1u >= kInfinityBits - 1u) refuse_argument(" must be positive and finite");
  } else if (codec.id == Dgc::id) {
    if (codec.argument - 1u >= float_bits(1.0f)) refuse_argument(", the ratio, must be in (0, 1]");
  } else {
    check_unused(codec, "argument", codec.argument);
  }
}

void check_sparse(const CodecSpec& codec, uint64_t numel) {
  if (numel > kMaxSparseNumel) refuse(codec, text(numel) + " elements exceed 2^32 - 1");
  check_argument(codec);
  // Codecs that select by a threshold always work on the whole array.
  if (!is_fixed_size(codec.id)) {
    check_unused(codec, "scope", codec.scope);
  } else if (codec.scope != 0 && (codec.scope < kMinScope || codec.scope > kMaxScope)) {
    refuse(codec, "scope must be 0 or " + text(kMinScope) + " to " + text(kMaxScope) + ", got " + text(codec.scope));
  }
  const uint64_t max_count = codec.scope == 0 ? numel : codec.scope;
  if (codec.count > max_count) {
    refuse(codec, "count " + text(codec.count) + " exceeds the " + text(max_count) + " elements it is of");
  }
  if (codec.count == 0 && max_count != 0 && is_fixed_size(codec.id)) refuse(codec, "count must be at least 1");
}

// Checks all but the count, which for `error` is known only after the encode.
void check_rice(const CodecSpec& codec, uint64_t numel) {
  if (numel > rice::kMaxNumel) refuse(codec, text(numel) + " elements exceed 2^32 - 1");
  check_unused(codec, "block", codec.block);
  check_unused(codec, "levels", codec.levels);
  check_unused(codec, "values", codec.values);
  check_unused(codec, "scope", codec.scope);
  if (codec.mode > (rice::kStochastic | rice::kSized)) refuse(codec, "has no mode " + text(codec.mode));
  const float least = rice::is_sized(codec) ? rice::kLeastBits : rice::kLeastError;
  const float most = rice::is_sized(codec) ? rice::kMostBits : rice::kMostError;
  if (codec.argument < float_bits(least) || codec.argument > float_bits(most)) {
    refuse(codec, "its argument must be " + number_text(least) + " to " + number_text(most) + ", got " +
                      number_text(bits_float(codec.argument)));
  }
}

// The count of `rice` is the words of its payload.
uint64_t rice_payload_nbytes(const CodecSpec& codec, uint64_t numel) {
  const uint64_t most = rice::bound_words(codec, numel);
  const uint64_t least = rice::is_sized(codec) ? most : rice::count_chunks(numel);
  if (codec.count < least || codec.count > most) {
    refuse(codec, "count must be " + text(least) + (least == most ? "" : " to " + text(most)) + " for " + text(numel) +
                      " elements, got " + text(codec.count));
  }
  return uint64_t{4} * codec.count;
}

void check_spec(const CodecSpec& codec, uint64_t numel) {
  if (rice::is_rice(codec)) return check_rice(codec, numel);
  if (!is_codec(codec.id)) throw ArgumentError("codec id " + text(codec.id) + " is unknown");
  if (is_sparse(codec.id)) {
    check_sparse(codec, numel);
  } else {
    if (numel > kMaxNumel) refuse(codec, text(numel) + " elements exceed 2^40");
    check_unused(codec, "values", codec.values);
    check_unused(codec, "scope", codec.scope);
    check_unused(codec, "count", codec.count);
    check_unused(codec, "argument", codec.argument);
  }
  check_dense(codec);
}

// Bytes of the payload of `count` values of a sparse codec.
uint64_t sparse_payload_nbytes(const CodecSpec& codec, Dtype dtype, uint64_t numel, uint64_t count) {
  return sent_indices_nbytes(codec, numel, count) + cpu::dense_layout(codec, dtype, count).payload_size;
}

void check_memory(const CodecSpec& codec, const char* name, const void* array, uint64_t numel) {
  if (array == nullptr && numel > 0) refuse(codec, std::string(name) + " has no memory");
}

bool overlap(const void* a, uint64_t a_size, const void* b, uint64_t b_size) {
  const auto a_begin = reinterpret_cast<uintptr_t>(a);
  const auto b_begin = reinterpret_cast<uintptr_t>(b);
  return a_begin < b_begin + b_size && b_begin < a_begin + a_size;
}

// Checks that a payload has the expected size, has memory, and is aligned.
void check_size(const CodecSpec& codec, const uint8_t* payload, uint64_t size, uint64_t expected, uint64_t numel) {
  if (size != expected) {
    refuse(codec, "a payload of " + text(numel) + " elements has " + text(expected) + " bytes, got " + text(size));
  }
  check_memory(codec, "the payload", payload, size);
  if (reinterpret_cast<uintptr_t>(payload) % 4 != 0) refuse(codec, "the payload must be aligned to 4 bytes");
}

// Throws FrameError for indices, padding or scales that no encoder makes, and with `check_codes` also for such codes.
// The caller has checked the spec and the size.
void check_content(const CodecSpec& codec, Dtype dtype, const uint8_t* payload, uint64_t numel, bool check_codes) {
  if (numel == 0) return;
  if (rice::is_rice(codec)) return rice::check(codec, payload, numel, check_codes);
  uint64_t count = numel;
  if (is_sparse(codec.id)) {
    cpu::check_indices(codec, payload, numel);
    count = num_values(codec, numel);
    payload += sent_indices_nbytes(codec, numel, count);
  }
  if (count == 0) return;
  cpu::check_dense(cpu::dense_layout(codec, dtype, count), name_of(dense_id(codec)), payload, count, check_codes);
}

void check_decode(const DecodeRequest& request) {
  check_size(request.codec, request.payload, request.payload_size,
             payload_nbytes(request.codec, request.dtype, request.numel), request.numel);
}

void check_encode(const EncodeRequest& request) {
  check_size(request.codec, request.payload, request.payload_size,
             payload_bound(request.codec, request.dtype, request.numel), request.numel);
  if (request.operation == Operation::encode) return;
  if (request.state == nullptr && request.numel > 0) {
    refuse(request.codec, "this operation needs a residual or reference");
  }
  if (overlap(request.payload, request.payload_size, request.state,
              dtype_nbytes(request.state_dtype) * request.numel)) {
    refuse(request.codec, "the packet to write shares memory with the residual or reference; pass another out");
  }
}

}  // namespace

std::vector<CodecInfo> codecs() {
  std::vector<CodecInfo> list;
  // The modes of a codec are neighbours in the list, and share one entry.
  const auto add = [&](const char* name, uint8_t id) {
    if (list.empty() || list.back().id != id) {
      list.push_back({id, name, is_sparse(id), is_fixed_size(id), is_seeded(id)});
    }
  };
  for_each(DenseCodecs{}, [&](auto codec) { add(decltype(codec)::name, decltype(codec)::id); });
  for_each(SparseCodecs{}, [&](auto codec) { add(decltype(codec)::name, decltype(codec)::id); });
  list.push_back({rice::kId, rice::kName, /*sparse=*/false, /*fixed_size=*/false, /*seeded=*/false});
  return list;
}

uint64_t num_values(const CodecSpec& codec, uint64_t numel) {
  if (!is_sparse(codec.id)) return numel;
  return numel == 0 ? 0 : total_count(numel, codec.scope, codec.count);
}

uint64_t sent_indices_nbytes(const CodecSpec& codec, uint64_t numel, uint64_t count) {
  return is_seeded(codec.id) ? 0 : indices_nbytes(numel, codec.scope, count);
}

uint64_t payload_nbytes(const CodecSpec& codec, Dtype dtype, uint64_t numel) {
  check_spec(codec, numel);
  if (rice::is_rice(codec)) return rice_payload_nbytes(codec, numel);
  if (numel == 0) return 0;
  if (!is_sparse(codec.id)) return cpu::dense_layout(codec, dtype, numel).payload_size;
  return sparse_payload_nbytes(codec, dtype, numel, num_values(codec, numel));
}

uint64_t payload_bound(const CodecSpec& codec, Dtype dtype, uint64_t numel) {
  if (rice::is_rice(codec) && !rice::is_sized(codec)) {
    check_rice(codec, numel);
    return 4 * rice::bound_words(codec, numel);
  }
  uint64_t max_nbytes = payload_nbytes(codec, dtype, numel);
  if (is_fixed_size(codec.id) || numel == 0) return max_nbytes;
  // dgc sends between k and 2 k values, and threshold any number.
  const bool is_bounded_by_2k = codec.id == Dgc::id && uint64_t{2} * codec.count < numel;
  const uint64_t min_count = codec.id == Dgc::id ? codec.count : 1;
  // The size grows with the count while low_bits stays the same, but may drop by a word where low_bits changes. So the
  // largest count for each value of low_bits is tried.
  for (uint64_t count = is_bounded_by_2k ? uint64_t{2} * codec.count : numel; count >= min_count && count > 0;) {
    const uint64_t size = sparse_payload_nbytes(codec, dtype, numel, count);
    max_nbytes = size > max_nbytes ? size : max_nbytes;
    count = numel >> (EliasFano(numel, count).low_bits + 1);
  }
  return max_nbytes;
}

EncodeResult encode(const EncodeRequest& request) {
  check_encode(request);
  if (request.numel == 0) return {/*first_nonfinite=*/-1, request.codec.count};
  check_memory(request.codec, "the input", request.x, request.numel);
  if (overlap(request.payload, request.payload_size, request.x, dtype_nbytes(request.dtype) * request.numel)) {
    refuse(request.codec, "the packet to write shares memory with the input; pass another out");
  }
  if (request.device.ordinal >= 0) {
    cuda::encode(request);
    return {/*first_nonfinite=*/-1, request.codec.count};
  }
  const cpu::FloatMode mode;
  return cpu::encode(request);
}

void decode(const DecodeRequest& request) {
  check_decode(request);
  if (request.numel == 0) return;
  check_memory(request.codec, "the output", request.out, request.numel);
  // The checked indices are read again while the output is written, so the two must not overlap.
  if (overlap(request.payload, request.payload_size, request.out, dtype_nbytes(request.out_dtype) * request.numel)) {
    refuse(request.codec, "the output shares memory with the packet; pass another out");
  }
  if (request.device.ordinal >= 0) return cuda::decode(request);
  const cpu::FloatMode mode;
  check_content(request.codec, request.dtype, request.payload, request.numel, /*check_codes=*/false);
  cpu::decode(request);
}

namespace {

// The new packet is written while the others are still being read, so it must not overlap any of them.
void check_no_overlap(const ReduceRequest& request) {
  const EncodeRequest& into = *request.encode_into;
  for (uint32_t i = 0; i < request.num_packets; ++i) {
    if (overlap(into.payload, into.payload_size, request.packets[i].payload, request.packets[i].payload_size)) {
      throw ArgumentError("reduce: the new packet shares memory with packet " + text(i) + "; pass another out");
    }
  }
}

}  // namespace

EncodeResult reduce(const ReduceRequest& request) {
  if (request.num_packets == 0) throw ArgumentError("reduce: expected at least one packet");
  if ((request.out == nullptr) == (request.encode_into == nullptr) && request.numel > 0) {
    throw ArgumentError("reduce: expected either an output array or a packet to encode into");
  }
  for (uint32_t i = 0; i < request.num_packets; ++i) {
    if (request.packets[i].numel != request.numel) {
      throw ArgumentError("reduce: packet " + text(i) + " has " + text(request.packets[i].numel) + " elements, not " +
                          text(request.numel));
    }
    check_decode(request.packets[i]);
  }
  if (request.encode_into != nullptr) {
    if (request.encode_into->numel != request.numel) throw ArgumentError("reduce: the new packet has another size");
    check_encode(*request.encode_into);
    check_no_overlap(request);
  }
  const uint32_t count = request.encode_into == nullptr ? 0 : request.encode_into->codec.count;
  if (request.numel == 0) return {/*first_nonfinite=*/-1, count};
  if (request.device.ordinal >= 0) {
    cuda::reduce(request);
    return {/*first_nonfinite=*/-1, count};
  }
  const cpu::FloatMode mode;
  for (uint32_t i = 0; i < request.num_packets; ++i) {
    const DecodeRequest& packet = request.packets[i];
    check_content(packet.codec, packet.dtype, packet.payload, packet.numel, /*check_codes=*/false);
  }
  return cpu::reduce(request);
}

void check_received(const CodecSpec& codec, Dtype dtype, const uint8_t* payload, uint64_t payload_size,
                    uint64_t numel) {
  check_size(codec, payload, payload_size, payload_nbytes(codec, dtype, numel), numel);
  const cpu::FloatMode mode;
  check_content(codec, dtype, payload, numel, /*check_codes=*/true);
}

void indices(const CodecSpec& codec, Dtype dtype, uint64_t seed, const uint8_t* payload, uint64_t payload_size,
             uint64_t numel, int64_t* out) {
  check_size(codec, payload, payload_size, payload_nbytes(codec, dtype, numel), numel);
  if (!is_sparse(codec.id)) refuse(codec, "sends every element; only sparse packets have indices");
  if (num_values(codec, numel) == 0) return;
  cpu::check_indices(codec, payload, numel);
  cpu::read_indices(codec, seed, payload, numel, out);
}

void mix(void* x, const void* neighbour_sum, const void* reference, Dtype dtype, float step_size, uint64_t numel,
         Device device) {
  if (numel == 0) return;
  if (x == nullptr || neighbour_sum == nullptr || reference == nullptr) {
    throw ArgumentError("mix: an array has no memory");
  }
  if (device.ordinal >= 0) return cuda::mix(x, neighbour_sum, reference, dtype, step_size, numel, device);
  const cpu::FloatMode mode;
  cpu::mix(x, neighbour_sum, reference, dtype, step_size, numel);
}

uint64_t cuda_scratch_nbytes(const CodecSpec& codec, Dtype dtype, uint64_t numel) {
  check_spec(codec, numel);
  return numel == 0 ? 0 : cuda::scratch_nbytes(codec, dtype, numel);
}

uint64_t cuda_reduce_scratch_nbytes(const ReduceRequest& request) {
  return request.numel == 0 ? 0 : cuda::reduce_scratch_nbytes(request);
}

}  // namespace dance
