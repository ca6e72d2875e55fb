// The decode half of the CPU driver, and the check of received codes. Included by kernels.cpp alone, once for each CPU
// target.
//
// Oracle: tests/reference/operations.py. Test: tests/codecs/test_bits.py.
#pragma once

#include "codecs/operation.h"
#include "cpu/elements.h"
#include "cpu/packing.h"
#include "cpu/prefetch.h"
#include "cpu/rotate.h"

namespace dance::cpu {
namespace {

template <class Codec>
using CodeOf = typename CodeType<Codec::bits>::Type;

// Returns the n codes of block b, one per integer: in place in the payload, or unpacked into `buffer`.
template <class Codec>
inline const CodeOf<Codec>* load_codes(const DecodeJob& job, uint64_t b, uint8_t* buffer, uint32_t n) {
  const uint8_t* codes = job.codes + codes_offset<Codec>(b, job.block, job.bits);
  if constexpr (packs_words<Codec>) {
    if (job.bits < 8) {
      unpack(reinterpret_cast<const uint32_t*>(codes), job.bits, buffer, n);
      if (Codec::kVariableBits) extend_sign(buffer, job.bits, n);
      return buffer;
    }
  }
  return reinterpret_cast<const CodeOf<Codec>*>(codes);
}

// Decodes n codes with one scale. kFixedSize is n if that is known at compile time, and otherwise 0.
template <class Codec, bool add, uint32_t kFixedSize>
inline void decode_codes(const CodeOf<Codec>* __restrict codes, float scale, float weight, float* __restrict out,
                         uint32_t n) {
  for (uint32_t i = 0; i < loop_length<kFixedSize>(n); ++i) {
    out[i] = accumulate<add>(add ? out[i] : 0.0f, weight, Codec::decode(codes[i], scale));
  }
}

// Like decode_codes, with prefetching if the size is fixed. The compiler unrolls each step, which `none` needs even
// without prefetching: half of its instructions would be those of the loop.
template <class Codec, bool add, uint32_t kFixedSize>
inline void decode_block(const CodeOf<Codec>* codes, float scale, float weight, float* out, uint32_t n) {
  if constexpr (kFixedSize != kRuntimeSize && (kPrefetches || Codec::bits == 32)) {
    constexpr uint32_t kStep = kFixedSize < kPrefetchStep ? kFixedSize : kPrefetchStep;
#pragma GCC unroll 1
    for (uint64_t i = 0; i < kFixedSize; i += kStep) {
      prefetch_ahead(codes + i, kStep);
      prefetch_ahead(out + i, kStep);
      decode_codes<Codec, add, kStep>(codes + i, scale, weight, out + i, kStep);
    }
  } else {
    decode_codes<Codec, add, kFixedSize>(codes, scale, weight, out, n);
  }
}

// Codes of 1, 2 or 4 bits in a block of 32 or 256 are decoded in two steps, which invert encode_lanes. This first one
// gives lane l a word with the codes of elements l, l + 32, ..., the first in its lowest bits. Codes of other lanes may
// remain between them.
template <class Codec, uint32_t kFixedSize>
inline void spread_words(const uint32_t* __restrict words, uint32_t* __restrict lane) {
  constexpr uint32_t num_words = kFixedSize * Codec::bits / 32;
#pragma GCC unroll 8
  for (uint32_t j = 0; j < kLanes / num_words; ++j) {
    for (uint32_t w = 0; w < num_words; ++w) lane[j * num_words + w] = words[w] >> j * Codec::bits;
  }
}

// The second step: decodes the block from the 32 words of spread_words.
template <class Codec, bool add, uint32_t kFixedSize>
inline void decode_lanes(const uint32_t* __restrict lane, float scale, float weight, float* __restrict out) {
  constexpr uint32_t mask = (1u << Codec::bits % 32) - 1;
  constexpr uint32_t stripe_bits = 32 / (kFixedSize / kLanes);  // the distance between the codes of a lane
  // Elements are written in order, because stores that skip cache lines take up to 3 times as long from memory.
#pragma GCC unroll 8
  for (uint32_t stripe = 0; stripe < kFixedSize / kLanes; ++stripe) {
    prefetch_ahead(out + stripe * kLanes, kLanes);
    for (uint32_t l = 0; l < kLanes; ++l) {
      float* target = out + stripe * kLanes + l;
      *target =
          accumulate<add>(add ? *target : 0.0f, weight, Codec::decode(lane[l] >> stripe * stripe_bits & mask, scale));
    }
  }
}

template <class Codec>
inline float load_scale(const DecodeJob& job, uint64_t b) {
  if constexpr (!has_scales<Codec>) return 1.0f;
  return scale_value(static_cast<const typename Codec::Scale*>(job.scales)[b]);
}

// Decodes `num_blocks` blocks of n elements each, from block b of the array on.
template <class Codec, bool add, uint32_t kFixedSize>
inline void decode_group(const DecodeJob& job, uint64_t b, uint32_t num_blocks, float* out, uint32_t n) {
  if constexpr (Codec::kRotates) {
    alignas(64) uint16_t noise[kNoiseSize];
    const Signs signs = Signs::fill(job.seed, b, num_blocks, noise);
    for (uint32_t i = 0; i < num_blocks; ++i) {
      decode_rotated<Codec, add, kFixedSize>(job, signs.of_block(i), b + i, out + i * n, n);
    }
  } else if constexpr (packs_words<Codec> && !Codec::kVariableBits && kFixedSize != 0) {
    // All blocks are spread before any is decoded, because a wide load that directly follows narrow stores stalls.
    alignas(64) uint32_t lane[kGroupNumel / kFixedSize * kLanes];
    constexpr uint32_t kBlockWords = kFixedSize * Codec::bits / 32;
    const uint32_t* words = reinterpret_cast<const uint32_t*>(job.codes) + b * kBlockWords;
    for (uint32_t i = 0; i < num_blocks; ++i) {
      spread_words<Codec, kFixedSize>(words + i * kBlockWords, lane + i * kLanes);
    }
    for (uint32_t i = 0; i < num_blocks; ++i) {
      prefetch_ahead(words + i * kBlockWords, kBlockWords);
      decode_lanes<Codec, add, kFixedSize>(lane + i * kLanes, load_scale<Codec>(job, b + i), job.weight,
                                           out + i * kFixedSize);
    }
  } else {
    alignas(64) uint8_t unpacked[kMaxBlock];
    for (uint32_t i = 0; i < num_blocks; ++i) {
      const auto* codes = load_codes<Codec>(job, b + i, unpacked, n);
      if constexpr (has_float16_codes<Codec>) {
        // Conversion instructions decode float16. If they meet a code that is not finite, the plain loop below starts
        // again.
        alignas(64) float values[add ? kChunk : 1];
        float* target = out + i * n;
        if (widen_halves(codes, add ? values : target, n, job.weight)) {
          for (uint32_t e = 0; add && e < n; ++e) target[e] = add_finite(target[e], values[e]);
          continue;
        }
      }
      decode_block<Codec, add, kFixedSize>(codes, load_scale<Codec>(job, b + i), job.weight, out + i * n, n);
    }
  }
}

// Decodes blocks [first, last) into job.out. Full blocks of the default size go in groups, by loops of constant length.
// An output of 16 bits passes through a float32 buffer.
template <class Codec, bool add>
void decode_blocks(const DecodeJob& job, uint64_t first, uint64_t last) {
  constexpr uint32_t kBlock = fixed_block<Codec>;
  alignas(64) float converted[kMaxBlock];
  const Blocks blocks{job.numel, job.block};
  for (uint64_t b = first, num_blocks; b < last; b += num_blocks) {
    const bool grouped = job.block == kBlock && b < blocks.num_full();
    num_blocks = grouped ? blocks.count_in_group(b, last, kGroupNumel / kBlock) : 1;
    const uint32_t n = blocks.size(b);
    const uint32_t group_numel = n * static_cast<uint32_t>(num_blocks);
    const uint64_t offset = b * job.block - job.begin;
    float* out = job.dtype == Dtype::float32 ? static_cast<float*>(job.out) + offset : converted;
    if (add && job.dtype != Dtype::float32) load_elements(job.out, job.dtype, offset, converted, group_numel);
    if (grouped) {
      decode_group<Codec, add, kBlock>(job, b, static_cast<uint32_t>(num_blocks), out, kBlock);
    } else {
      decode_group<Codec, add, kRuntimeSize>(job, b, 1, out, n);
    }
    store_elements(out, job.out, job.dtype, offset, group_numel);
  }
}

// Whether all codes of blocks [first, last) are ones that an encoder makes. Packed codes are checked word by word,
// since their order does not matter here. The padding is already known to be zero, which is valid in every codec.
template <class Codec>
bool check_blocks(const DecodeJob& job, uint32_t levels, uint64_t first, uint64_t last) {
  const Blocks blocks{job.numel, job.block};
  uint32_t any_invalid = 0;
  if constexpr (Codec::kRotates) {  // all codes are valid
  } else if constexpr (packs_words<Codec> && !Codec::kVariableBits) {
    constexpr uint32_t mask = (1u << Codec::bits) - 1;
    const auto* words = reinterpret_cast<const uint32_t*>(job.codes);
    const uint64_t words_per_block = count_code_words(job.block, Codec::bits);
    // The last block may be shorter than the others.
    const uint64_t end_word = last == first
                                  ? first * words_per_block
                                  : (last - 1) * words_per_block + count_code_words(blocks.size(last - 1), Codec::bits);
    for (uint64_t w = first * words_per_block; w < end_word; ++w) {
      for (uint32_t shift = 0; shift < 32; shift += Codec::bits) {
        any_invalid |= Codec::valid(words[w] >> shift & mask, levels) ? 0u : 1u;
      }
    }
  } else {
    alignas(64) uint8_t unpacked[kMaxBlock];
    // Codes of whole bytes are consecutive, so many blocks go into one loop.
    const uint64_t step = job.bits < 8 ? 1 : 256;
    for (uint64_t b = first; b < last; b += step) {
      const uint64_t last_block = b + step < last ? b + step - 1 : last - 1;
      const uint32_t n = static_cast<uint32_t>(last_block - b) * job.block + blocks.size(last_block);
      const auto* codes = load_codes<Codec>(job, b, unpacked, n);
      // A flag as narrow as the codes saves widening them.
      CodeOf<Codec> is_invalid = 0;
      for (uint32_t i = 0; i < n; ++i) is_invalid |= Codec::valid(codes[i], levels) ? 0 : 1;
      any_invalid |= is_invalid;
    }
  }
  return any_invalid == 0;
}

}  // namespace
}  // namespace dance::cpu
