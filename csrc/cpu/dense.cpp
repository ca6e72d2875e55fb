// Dense codecs on the CPU over several threads.
#include "cpu/dense.h"

#include <cstring>
#include <string>

#include "base/error.h"
#include "cpu/dispatch.h"
#include "cpu/one_element.h"
#include "cpu/parallel.h"

namespace dance::cpu {
namespace {

const DenseKernels& find_kernels(uint8_t id, uint8_t mode) {
  for (const DenseKernels& kernels : kernels().dense) {
    if (kernels.id == id && kernels.mode == mode) return kernels;
  }
  throw ArgumentError("codec " + std::to_string(id) + ", mode " + std::to_string(mode) + ": not a dense codec");
}

// The fewest blocks that are worth a thread.
uint64_t min_blocks_per_thread(const DenseLayout& layout) { return divide_up(kGrain, layout.block); }

// Throws unless the unused bits of a block of n codes are zero. They are the last slots of the words of each field.
void check_unused_bits(const char* name, const uint8_t* words, uint64_t first_word, uint64_t n, uint32_t bits) {
  for (uint32_t width = 4; width > 0; width /= 2) {
    if ((bits & width) == 0) continue;
    const uint64_t num_words = divide_up(n * width, 32);
    for (uint64_t w = 0; n * width % 32 != 0 && w < num_words; ++w) {
      // Word w holds this field of elements w, w + num_words, ... below n, from its lowest bits up.
      const uint64_t used_bits = divide_up(n - w, num_words) * width;
      uint32_t word;
      std::memcpy(&word, words + 4 * (first_word + w), 4);
      if (used_bits < 32 && word >> used_bits != 0) {
        throw FrameError(std::string(name) + ": unused bits of word " + std::to_string(first_word + w) +
                         " are not zero");
      }
    }
    first_word += num_words;
  }
}

// Throws unless all padding between and after the codes is zero.
void check_padding(const DenseLayout& layout, const char* name, const uint8_t* payload, uint64_t numel) {
  if (layout.bits >= 8) {
    for (uint64_t i = numel * (layout.bits / 8); i < layout.codes_size; ++i) {
      if (payload[i] != 0) {
        throw FrameError(std::string(name) + ": padding byte " + std::to_string(i) + " of the payload is not zero");
      }
    }
    return;
  }
  const uint64_t num_full_blocks = numel / layout.block;
  const uint64_t tail_codes = layout.tail_codes;
  const uint64_t words_per_block = count_code_words(layout.block, layout.bits);
  // A block of a multiple of 32 codes fills all its words.
  if (layout.block % 32 != 0) {
    for (uint64_t b = 0; b < num_full_blocks; ++b) {
      check_unused_bits(name, payload, b * words_per_block, layout.block, layout.bits);
    }
  }
  if (tail_codes != 0) check_unused_bits(name, payload, num_full_blocks * words_per_block, tail_codes, layout.bits);
}

// Throws unless each scale is zero or in [smallest, largest]. Scales are compared as unsigned integers, so negative
// ones fail. The first loop has no branch, and the second runs only to name the block.
template <class Bits>
void check_scales(const char* name, const uint8_t* scales, uint64_t num_scales, uint32_t smallest, uint32_t largest) {
  const auto is_invalid = [&](uint64_t b) -> Bits {
    Bits bits;
    std::memcpy(&bits, scales + b * sizeof bits, sizeof bits);
    // A scale below `smallest` wraps around, so one comparison tests both bounds.
    return bits != 0 && static_cast<Bits>(bits - smallest) > static_cast<Bits>(largest - smallest) ? 1 : 0;
  };
  Bits any_invalid = 0;
  for (uint64_t b = 0; b < num_scales; ++b) any_invalid |= is_invalid(b);
  for (uint64_t b = 0; any_invalid != 0 && b < num_scales; ++b) {
    if (is_invalid(b) == 0) continue;
    throw FrameError(std::string(name) + ": the scale of block " + std::to_string(b) +
                     " is negative, NaN or otherwise not one that an encoder makes");
  }
}

// Codes of whole bytes may be followed by padding, which the kernels do not write.
void clear_padding(const DenseLayout& layout, const EncodeRequest& request) {
  const uint64_t used_nbytes = layout.bits < 8 ? layout.codes_size : request.numel * (layout.bits / 8);
  if (used_nbytes < layout.codes_size) std::memset(request.payload + used_nbytes, 0, layout.codes_size - used_nbytes);
}

EncodeJob make_encode_job(const DenseLayout& layout, const EncodeRequest& request) {
  return {request.x,           request.state,   request.dtype,
          request.state_dtype, request.payload, request.payload + layout.codes_size,
          request.numel,
          /*begin=*/0,         layout.block,    layout.bits,
          layout.levels,       request.seed,    request.reports_overflow};
}

}  // namespace

DenseLayout dense_layout(uint8_t id, uint8_t mode, uint32_t block, uint32_t levels, Dtype dtype, uint64_t numel) {
  id = stored_as(id, dtype);
  DenseLayout layout{};
  layout.kernels = &find_kernels(id, mode);
  with_mode(DenseCodecs{}, id, mode, [&](auto codec) {
    using Codec = decltype(codec);
    layout.block = has_scales<Codec> ? block : kChunk;
    layout.bits = Codec::kVariableBits ? bits_of_levels(levels) : Codec::bits;
    layout.levels = levels;
    layout.codes_size = codes_nbytes<Codec>(numel, layout.block, layout.bits);
    layout.payload_size = dense_nbytes<Codec>(numel, layout.block, layout.bits);
    layout.tail_codes = num_codes<Codec>(numel % layout.block);
    layout.has_scales = has_scales<Codec>;
    layout.has_float_scales = has_scales<Codec> && sizeof(typename Codec::Scale) == sizeof(float);
    layout.largest_scale = Codec::largest_scale(levels);
  });
  return layout;
}

int64_t encode_piece(const DenseLayout& layout, const EncodeRequest& request, const float* x, uint64_t begin,
                     uint64_t n) {
  if (begin == 0) clear_padding(layout, request);
  EncodeJob job = make_encode_job(layout, request);
  job.x = x;
  job.dtype = Dtype::float32;
  job.state = element_address(request.state, request.state_dtype, begin);
  job.begin = begin;
  const EncodeBlocks encode = layout.kernels->encode[static_cast<int>(request.operation)];
  return encode(job, begin / layout.block, divide_up(begin + n, layout.block));
}

int64_t encode_dense(const DenseLayout& layout, const EncodeRequest& request) {
  const EncodeBlocks encode = layout.kernels->encode[static_cast<int>(request.operation)];
  clear_padding(layout, request);
  const EncodeJob job = make_encode_job(layout, request);
  const uint64_t num_blocks = divide_up(request.numel, layout.block);
  if (num_threads_for(num_blocks, min_blocks_per_thread(layout)) == 1) return encode(job, 0, num_blocks);
  int64_t first_nonfinite[kMaxParts];
  for (int64_t& index : first_nonfinite) index = -1;
  parallel_for(num_blocks, min_blocks_per_thread(layout),
               [&](uint32_t part, uint64_t first, uint64_t last) { first_nonfinite[part] = encode(job, first, last); });
  for (const int64_t index : first_nonfinite) {
    if (index >= 0) return index;
  }
  return -1;
}

void decode_dense(const DenseLayout& layout, const uint8_t* payload, uint64_t seed, void* out, Dtype out_dtype,
                  uint64_t numel, bool add, float weight) {
  const DecodeBlocks decode = layout.kernels->decode[add ? 1 : 0];
  const DecodeJob job{
      payload, payload + layout.codes_size, out, out_dtype, numel, /*begin=*/0, layout.block, layout.bits, weight,
      seed};
  parallel_for(divide_up(numel, layout.block), min_blocks_per_thread(layout),
               [&](uint32_t, uint64_t first, uint64_t last) { decode(job, first, last); });
}

void check_dense(const DenseLayout& layout, const char* name, const uint8_t* payload, uint64_t numel,
                 bool check_codes) {
  const uint64_t num_blocks = divide_up(numel, layout.block);
  const uint8_t* scales = payload + layout.codes_size;
  check_padding(layout, name, payload, numel);
  if (layout.has_float_scales) {
    check_scales<uint32_t>(name, scales, num_blocks, float_bits(kSmallestNormal), layout.largest_scale);
  } else if (layout.has_scales) {
    check_scales<uint8_t>(name, scales, num_blocks, /*smallest=*/1, layout.largest_scale);
  }
  if (!check_codes) return;
  const DecodeJob job{payload,     scales,       /*out=*/nullptr, Dtype::float32,  numel,
                      /*begin=*/0, layout.block, layout.bits,     /*weight=*/1.0f, /*seed=*/0};
  const auto are_valid = [&](uint64_t first, uint64_t last) {
    return layout.kernels->check(job, layout.levels, first, last);
  };
  // The parts are checked in parallel. Only if one fails are the blocks checked one by one, to name the first.
  bool parts_valid[kMaxParts];
  for (bool& part : parts_valid) part = true;
  parallel_for(num_blocks, min_blocks_per_thread(layout),
               [&](uint32_t part, uint64_t first, uint64_t last) { parts_valid[part] = are_valid(first, last); });
  bool all_valid = true;
  for (const bool part : parts_valid) all_valid &= part;
  for (uint64_t b = 0; !all_valid && b < num_blocks; ++b) {
    if (are_valid(b, b + 1)) continue;
    throw FrameError(std::string(name) + ": elements " + std::to_string(b * layout.block) + " and up hold a " +
                     (layout.has_scales ? "code that no encoder makes" : "value that is NaN or infinite"));
  }
}

}  // namespace dance::cpu
