// Packs and unpacks codes of less than a byte (spec/format.md). A code is cut into fields of 4, 2 and 1 bits. If a
// block needs W words for one field, word w holds that field of elements w, w + W, w + 2 W, ... in consecutive slots.
// A slot is as wide as the field, and slot 0 has the lowest bits. The words of wider fields come first, and hold the
// higher bits of the code.
//
// Oracle: csrc/cpu/packing.h. Test: tests/codecs/test_ptx.py.
#pragma once

#include "codecs/dense.h"
#include "cuda/warp.h"

namespace dance::cuda {

// Packs the lowest bytes of four words into one word. Each hexadecimal digit of a selector of __byte_perm picks one
// byte of the result: 0 to 3 from the first word, and 4 to 7 from the second.
__device__ __forceinline__ uint32_t join_bytes(uint32_t a, uint32_t b, uint32_t c, uint32_t d) {
  return __byte_perm(__byte_perm(a, b, 0x0040), __byte_perm(c, d, 0x0040), 0x5410);
}

// Divides by a run-time constant in two instructions, by multiplying with its reciprocal. Dividends go up to kMaxBlock.
struct Divider {
  uint32_t divisor, reciprocal;

  __device__ __forceinline__ explicit Divider(uint32_t d) : divisor(d), reciprocal(d > 1 ? 0xffffffffu / d + 1u : 0u) {}
  __device__ __forceinline__ uint32_t quotient(uint32_t dividend) const {
    return reciprocal == 0 ? dividend : __umulhi(dividend, reciprocal);
  }
};

// Packs the codes of `num_blocks` blocks of n elements, one byte each in shared memory, into their words.
__device__ __forceinline__ void pack_words(const Warp& warp, const uint8_t* codes, uint32_t num_blocks, uint32_t n,
                                           uint32_t bits, uint32_t* words) {
  const uint32_t words_per_block = static_cast<uint32_t>(count_code_words(n, bits));
  uint32_t first_word = 0;  // of the field
#pragma unroll
  for (uint32_t field_bits = 4; field_bits > 0; field_bits /= 2) {
    if (!(bits & field_bits)) continue;
    const uint32_t num_words = (n * field_bits + 31) / 32;  // of this field in one block
    const uint32_t total_words = num_blocks * num_words;
    const uint32_t shift = bits & (field_bits - 1);  // the narrower fields lie below this one in a code
    const uint32_t mask = (1u << field_bits) - 1u;
    // Each lane builds words lane, lane + 32, ... If there are fewer words than lanes, several groups of lanes share
    // the slots of each word, and their parts are joined by shuffles.
    const uint32_t group_size = total_words < kLanes ? total_words : kLanes;
    const uint32_t num_groups = kLanes / group_size;
    const uint32_t group = warp.lane / group_size;
    const uint32_t lane_in_group = warp.lane - group * group_size;
    const Divider by_words(num_words);
    for (uint32_t round_begin = 0; round_begin < total_words; round_begin += kLanes) {
      const uint32_t word_index = round_begin + lane_in_group;
      const uint32_t block = by_words.quotient(word_index);
      const uint32_t word_in_block = word_index - block * num_words;
      uint32_t word = 0;
      if (group < num_groups && word_index < total_words) {
        const uint8_t* block_codes = codes + block * n;
        // This lane fills every num_groups-th slot. e is the element of the block that belongs in the slot.
#pragma unroll 4
        for (uint32_t slot = group, e = group * num_words + word_in_block; e < n;
             slot += num_groups, e += num_groups * num_words) {
          word |= (block_codes[e] >> shift & mask) << (slot * field_bits);
        }
      }
      uint32_t joined = word;
      for (uint32_t other_group = 1; other_group < num_groups; ++other_group) {
        joined |= warp.shuffle(word, (warp.lane + other_group * group_size) % kLanes);
      }
      if (warp.lane < group_size && word_index < total_words) {
        words[block * words_per_block + first_word + word_in_block] = joined;
      }
    }
    first_word += num_words;
  }
}

// Where the codes of a block of n elements lie among its words.
struct WordLayout {
  static constexpr uint32_t kNumFields = 3;
  uint32_t bits;
  Divider by_words[kNumFields];  // divide by the number of words of the fields of 4, 2 and 1 bits

  __device__ __forceinline__ WordLayout(uint32_t n, uint32_t bits_)
      : bits(bits_), by_words{Divider((4 * n + 31) / 32), Divider((2 * n + 31) / 32), Divider((n + 31) / 32)} {}

  // Returns the code of element e, joined from its fields. `words` points at the first word of the block.
  __device__ __forceinline__ uint32_t code(const uint32_t* words, uint32_t e) const {
    uint32_t code = 0;
#pragma unroll
    for (uint32_t field_index = 0; field_index < kNumFields; ++field_index) {
      const uint32_t field_bits = 4 >> field_index;
      if (!(bits & field_bits)) continue;
      const uint32_t slot = by_words[field_index].quotient(e);
      const uint32_t word_index = e - slot * by_words[field_index].divisor;
      code = code << field_bits | (words[word_index] >> (slot * field_bits) & ((1u << field_bits) - 1u));
      words += by_words[field_index].divisor;
    }
    return code;
  }
};

}  // namespace dance::cuda
