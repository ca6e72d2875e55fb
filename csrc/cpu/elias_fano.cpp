// Indices in the code of Elias and Fano: writing, checking and reading them.
#include "cpu/elias_fano.h"

#include <algorithm>

#include "cpu/parallel.h"

namespace dance::cpu {
namespace {

// The fewest indices that are worth a thread.
constexpr uint64_t kIndexGrain = 16384;

// Packs numbers of up to 32 bits into consecutive words, lowest bits first.
struct WordWriter {
  uint8_t* out;
  uint64_t pending = 0;
  uint32_t num_pending = 0;

  // The current word is written on every call, and `out` advances when it is full, so there is no branch to predict.
  // `out` must not be at the end of its array.
  void put(uint64_t number, uint32_t bits) {
    pending |= number << num_pending;
    const uint32_t word = static_cast<uint32_t>(pending);
    std::memcpy(out, &word, 4);
    num_pending += bits;
    out += num_pending / 32 * 4;
    pending >>= num_pending & 32;  // drops the word if it is full
    num_pending %= 32;
  }
  // Writes the last word if it is partly filled.
  void finish() {
    const uint32_t word = static_cast<uint32_t>(pending);
    if (num_pending > 0) std::memcpy(out, &word, 4);
  }
};

// Writes the low bits of indices [first, last). `first` is a multiple of 32, so they start on a word. Each put depends
// on the previous one, so kPerPut indices, of at most 32 bits in all, are joined for one put.
template <uint32_t kPerPut>
void write_low(const EliasFano& code, const uint32_t* indices, uint64_t first, uint64_t last, uint8_t* payload) {
  const uint32_t bits = code.low_bits;
  const uint32_t mask = static_cast<uint32_t>((uint64_t{1} << bits) - 1);
  WordWriter writer{payload + 4 * (first / 32 * bits)};
  uint64_t i = first;
  for (; i + kPerPut <= last; i += kPerPut) {
    uint64_t number = 0;
    for (uint32_t j = 0; j < kPerPut; ++j) number |= static_cast<uint64_t>(indices[i + j] & mask) << j * bits;
    writer.put(number, kPerPut * bits);
  }
  for (; i < last; ++i) writer.put(indices[i] & mask, bits);
  writer.finish();
}

// Writes the words of the bit vector that belong to indices [first, last). A word belongs to the range that holds its
// first one, so that threads never share a word.
void write_high(const EliasFano& code, const uint32_t* indices, uint64_t first, uint64_t last, uint8_t* high) {
  const uint64_t count = code.count;
  const uint32_t low_bits = code.low_bits;
  // The bit that index i sets. It increases with i.
  const auto position = [&](uint64_t i) { return (uint64_t{indices[i]} >> low_bits) + i; };
  const uint64_t first_word = first == 0 ? 0 : position(first - 1) / 32 + 1;
  const uint64_t end_word = last == count ? code.high_words : position(last - 1) / 32 + 1;
  if (first_word >= end_word) return;
  uint64_t i = first;
  // Skips the ones that fall into the last word of an earlier range.
  while (i < count && position(i) / 32 < first_word) ++i;
  // Each bit of a tile is first a byte, so that no index waits for the previous one.
  constexpr uint64_t kTileBits = 4096;
  constexpr uint64_t kBatch = 8;
  uint8_t flags[kTileBits];
  for (uint64_t begin = 32 * first_word; begin < 32 * end_word; begin += kTileBits) {
    const uint64_t num_bits = std::min(kTileBits, 32 * end_word - begin);
    std::memset(flags, 0, num_bits);
    // A batch is loaded first, because stores to data-dependent addresses would delay the following loads.
    for (; i + kBatch <= count && position(i + kBatch - 1) - begin < num_bits; i += kBatch) {
      uint64_t offsets[kBatch];
      for (uint64_t j = 0; j < kBatch; ++j) offsets[j] = position(i + j) - begin;
      for (const uint64_t offset : offsets) flags[offset] = 1;
    }
    for (; i < count && position(i) - begin < num_bits; ++i) flags[position(i) - begin] = 1;
    for (uint64_t byte = 0; byte < num_bits / 8; ++byte) {
      uint64_t eight_flags;
      std::memcpy(&eight_flags, flags + 8 * byte, 8);
      high[begin / 8 + byte] = static_cast<uint8_t>(eight_flags * 0x0102040810204080u >> 56);  // a bit of each byte
    }
  }
}

}  // namespace

void write_elias_fano(const EliasFano& code, const uint32_t* indices, uint8_t* payload) {
  // Threads take groups of 32 indices, whose low bits fill whole words.
  parallel_for(divide_up(code.count, 32), kIndexGrain / 32, [&](uint32_t, uint64_t first, uint64_t last) {
    first *= 32;
    last = last * 32 < code.count ? last * 32 : code.count;
    if (code.low_bits > 16) {
      write_low</*kPerPut=*/1>(code, indices, first, last, payload);
    } else if (code.low_bits > 8) {
      write_low</*kPerPut=*/2>(code, indices, first, last, payload);
    } else if (code.low_bits > 0) {
      write_low</*kPerPut=*/4>(code, indices, first, last, payload);
    }
    write_high(code, indices, first, last, payload + 4 * code.low_words);
  });
}

const char* check_elias_fano(const EliasFano& code, const uint8_t* payload) {
  const uint8_t* high = payload + 4 * code.low_words;
  // The tails are the numbers of bits that are used in the last word of each array, or 0 if it is full.
  const uint64_t low_tail = code.count * code.low_bits % 32;
  if (low_tail != 0 && load_word(payload, code.low_words - 1) >> low_tail != 0) return "unused low bits are not zero";
  const uint64_t high_tail = (((code.numel - 1) >> code.low_bits) + code.count) % 32;
  if (high_tail != 0 && load_word(high, code.high_words - 1) >> high_tail != 0) return "unused high bits are not zero";
  uint64_t ones = 0;
  for (uint64_t w = 0; w < code.high_words; ++w) ones += __builtin_popcount(load_word(high, w));
  if (ones != code.count) return "the number of indices is not that of the values";
  // There are exactly `count` ones, so the i-th is at position i or later, and reading stays within the low bits.
  bool is_increasing = true;
  uint64_t min_next = 0;
  read_elias_fano(code, payload, {0, code.high_words, 0}, [&](uint64_t, uint64_t index) {
    is_increasing &= index >= min_next;
    min_next = index + 1;
  });
  return is_increasing && min_next <= code.numel ? nullptr : "indices do not increase or are out of range";
}

EliasFanoPart elias_fano_part(const EliasFano& code, const uint8_t* payload, uint64_t part, uint64_t num_parts) {
  const uint8_t* high = payload + 4 * code.low_words;
  const uint64_t first = code.high_words * part / num_parts;
  const uint64_t last = code.high_words * (part + 1) / num_parts;
  uint64_t ones = 0;
  for (uint64_t w = 0; w < first; ++w) ones += __builtin_popcount(load_word(high, w));
  return {first, last, ones};
}

}  // namespace dance::cpu
