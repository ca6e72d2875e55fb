// Indices in the code of Elias and Fano: writing, checking and reading them (codecs/sparse.h says how they lie).
//
// Oracle: tests/reference/elias_fano.py. Test: tests/codecs/test_bits.py.
#pragma once

#include <cstring>

#include "codecs/sparse.h"

namespace dance::cpu {

inline uint32_t load_word(const uint8_t* words, uint64_t w) {
  uint32_t word;
  std::memcpy(&word, words + 4 * w, 4);
  return word;
}

// Writes the whole code. `payload` has room for code.num_bytes(), and code.count > 0.
void write_elias_fano(const EliasFano& code, const uint32_t* indices, uint8_t* payload);

// Checks code.num_bytes() untrusted bytes. Returns nullptr if they hold code.count increasing indices below code.numel,
// and otherwise a description of the fault.
const char* check_elias_fano(const EliasFano& code, const uint8_t* payload);

// A range of words of the bit vector, and how many indices come before it. Threads can read such parts independently.
struct EliasFanoPart {
  uint64_t first_word, last_word, first_value;
};
// Cuts the bit vector into `num_parts` nearly equal parts, and returns one. It counts the set bits before that part.
EliasFanoPart elias_fano_part(const EliasFano& code, const uint8_t* payload, uint64_t part, uint64_t num_parts);

// Calls body(i, index) for all indices of a part, in order; the code has been checked. The loop visits the ones of the
// bit vector. The position of the i-th, minus i, is the high part of index i.
template <class Body>
void read_elias_fano(const EliasFano& code, const uint8_t* payload, EliasFanoPart part, Body&& body) {
  const uint8_t* bit_vector = payload + 4 * code.low_words;
  const uint64_t mask = (uint64_t{1} << code.low_bits) - 1;
  uint64_t i = part.first_value;
  for (uint64_t w = part.first_word; w < part.last_word; ++w) {
    for (uint32_t word = load_word(bit_vector, w); word != 0; word &= word - 1, ++i) {
      const uint64_t high_part = 32 * w + static_cast<uint32_t>(__builtin_ctz(word)) - i;
      uint64_t low = 0;
      if (code.low_bits > 0) {
        // Reading two words is safe, because the bit vector follows the low words.
        const uint64_t bit = i * code.low_bits;
        std::memcpy(&low, payload + 4 * (bit / 32), 8);
        low = low >> bit % 32 & mask;
      }
      body(i, high_part << code.low_bits | low);
    }
  }
}

}  // namespace dance::cpu
