// Codes of less than a byte in 32-bit words: word w of a block holds elements w, w + W, w + 2W, ... (spec/format.md).
// Included by kernels.cpp alone, once for each CPU target.
//
// Oracle: tests/reference/packing.py. Test: tests/codecs/test_bits.py.
#pragma once

#include <type_traits>

#include "codecs/dense.h"
#include "cpu/elements.h"

namespace dance::cpu {
namespace {

// Calls loops(n), with n as a constant if it is a common block size.
template <class Loops>
inline void with_block_size(uint32_t n, const Loops& loops) {
  switch (n) {
    case 32:
      return loops(std::integral_constant<uint32_t, 32>());
    case 64:
      return loops(std::integral_constant<uint32_t, 64>());
    case 128:
      return loops(std::integral_constant<uint32_t, 128>());
    case 256:
      return loops(std::integral_constant<uint32_t, 256>());
    case 1024:
      return loops(std::integral_constant<uint32_t, 1024>());
    default:
      return loops(n);
  }
}

// Packs bits [shift, shift + width) of every code into words, and returns the end of those words. Each round of the
// outer loop fills the same slot of all words, from consecutive codes.
template <uint32_t width, class Size>
inline uint32_t* pack_field(const uint8_t* __restrict codes, uint32_t shift, uint32_t* __restrict words, Size n) {
  constexpr uint32_t mask = (1u << width) - 1;
  const uint32_t num_words = static_cast<uint32_t>(divide_up(n * width, 32));
  for (uint32_t w = 0; w < num_words; ++w) words[w] = 0;
  for (uint32_t first_code = 0, slot_shift = 0; first_code < n; first_code += num_words, slot_shift += width) {
    const uint32_t count = n - first_code < num_words ? n - first_code : num_words;
    for (uint32_t w = 0; w < count; ++w) words[w] |= (codes[first_code + w] >> shift & mask) << slot_shift;
  }
  return words + num_words;
}

// The inverse of pack_field. It ORs the field into `codes`.
template <uint32_t width, class Size>
inline const uint32_t* unpack_field(const uint32_t* __restrict words, uint32_t shift, uint8_t* __restrict codes,
                                    Size n) {
  constexpr uint32_t mask = (1u << width) - 1;
  const uint32_t num_words = static_cast<uint32_t>(divide_up(n * width, 32));
  for (uint32_t first_code = 0, slot_shift = 0; first_code < n; first_code += num_words, slot_shift += width) {
    const uint32_t count = n - first_code < num_words ? n - first_code : num_words;
    for (uint32_t w = 0; w < count; ++w) {
      codes[first_code + w] |= static_cast<uint8_t>((words[w] >> slot_shift & mask) << shift);
    }
  }
  return words + num_words;
}

// Packs the n codes of a block, given one per byte, into words. `bits` is less than 8. A code is cut into
// fields of 4, 2 and 1 bits, one for each bit that is set in `bits`. Wider fields take the higher bits of the code, so
// the shift of a field is the total width of the narrower ones.
DANCE_OUTLINE void pack(const uint8_t* codes, uint32_t bits, uint32_t* words, uint32_t n) {
  with_block_size(n, [&](auto size) {
    if (bits & 4) words = pack_field<4>(codes, bits & 3, words, size);
    if (bits & 2) words = pack_field<2>(codes, bits & 1, words, size);
    if (bits & 1) pack_field<1>(codes, 0, words, size);
  });
}

// The inverse of pack.
DANCE_OUTLINE void unpack(const uint32_t* words, uint32_t bits, uint8_t* codes, uint32_t n) {
  with_block_size(n, [&](auto size) {
    std::memset(codes, 0, size);
    if (bits & 4) words = unpack_field<4>(words, bits & 3, codes, size);
    if (bits & 2) words = unpack_field<2>(words, bits & 1, codes, size);
    if (bits & 1) unpack_field<1>(words, 0, codes, size);
  });
}

// Sign-extends codes of `bits` bits to whole bytes.
inline void extend_sign(uint8_t* codes, uint32_t bits, uint32_t n) {
  const uint32_t sign = 1u << (bits - 1);
  for (uint32_t i = 0; i < n; ++i) codes[i] = static_cast<uint8_t>((codes[i] ^ sign) - sign);
}

// The offset in bytes at which the codes of block b begin.
template <class Codec>
inline uint64_t codes_offset(uint64_t b, uint32_t block, uint32_t bits) {
  if (packs_words<Codec> && bits < 8) return 4 * b * count_code_words(block, bits);
  return b * block * (bits / 8);
}

}  // namespace
}  // namespace dance::cpu
