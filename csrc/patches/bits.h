// Streams of bits, lowest first, and the codes of numbers, lists and tables in them; for CPU and GPU.
#pragma once

#include <cstring>

#include "patches/format.h"

namespace dance::patches {

// The most bits that one 64-bit load or store can move, given that they may begin anywhere within a byte.
constexpr uint32_t kMaxBitsAtOnce = 56;
// Up to this Rice parameter, four remainders are moved at once.
constexpr uint32_t kMaxGroupedParameter = kMaxBitsAtOnce / 4;

// Appends bits to a byte array. It may write up to eight bytes beyond its last bit.
class BitWriter {
 public:
  DANCE_HD explicit BitWriter(uint8_t* out) : out_(out) {}

  // Appends the `count` low bits of `bits`. Its other bits must be zero, and `count` at most kMaxBitsAtOnce.
  DANCE_HD void put(uint64_t bits, uint32_t count) {
    pending_ |= bits << num_pending_;
    num_pending_ += count;
    // All eight bytes are stored, but only complete ones are passed. The last, partial byte stays pending.
    std::memcpy(out_, &pending_, 8);
    out_ += num_pending_ >> 3;
    pending_ >>= num_pending_ & ~7u;
    num_pending_ &= 7;
  }

  // Appends an exponential Golomb code of the given order: some zeros, a one, and the bits of value + 2^order below its
  // leading one. There are `order` more of these bits than zeros.
  DANCE_HD void exp_golomb(uint32_t value, uint32_t order) {
    const uint64_t high = (uint64_t{value} >> order) + 1;
    const uint32_t num_zeros = bit_length(static_cast<uint32_t>(high >> 1));
    put(uint64_t{1} << num_zeros, num_zeros + 1);
    put(value + (uint64_t{1} << order) - (uint64_t{1} << (num_zeros + order)), num_zeros + order);
  }

  // Appends n Rice codes with parameter k, in three sections that can each be decoded without waiting for another: the
  // unary quotients capped at kEscape, the excess of the capped quotients, and the k-bit remainders.
  DANCE_HD void rice(const uint32_t* values, uint32_t n, uint32_t k) {
    BitWriter writer = *this;  // a local copy stays in registers
    uint32_t i = 0;
    uint32_t largest = 0;
    // The quotients, four at a time. Each is that many zeros and a one; end0 to end3 are the positions of the ones.
    for (; i + 4 <= n; i += 4) {
      const uint32_t end0 = min_of(values[i] >> k, kEscape);
      const uint32_t end1 = end0 + 1 + min_of(values[i + 1] >> k, kEscape);
      const uint32_t end2 = end1 + 1 + min_of(values[i + 2] >> k, kEscape);
      const uint32_t end3 = end2 + 1 + min_of(values[i + 3] >> k, kEscape);
      writer.put(uint64_t{1} << end0 | uint64_t{1} << end1 | uint64_t{1} << end2 | uint64_t{1} << end3, end3 + 1);
    }
    for (; i < n; ++i) writer.put(uint64_t{1} << min_of(values[i] >> k, kEscape), min_of(values[i] >> k, kEscape) + 1);
    // The excess of each quotient that has reached kEscape.
    for (i = 0; i < n; ++i) largest = largest < values[i] ? values[i] : largest;
    for (i = 0; largest >> k >= kEscape && i < n; ++i) {
      if (values[i] >> k >= kEscape) writer.exp_golomb((values[i] >> k) - kEscape, 0);
    }
    // The remainders, four at a time if they fit. With k = 0 there are none.
    const uint64_t mask = (uint64_t{1} << k) - 1;
    for (i = k == 0 ? n : 0; k <= kMaxGroupedParameter && i + 4 <= n; i += 4) {
      const uint64_t first_pair = (values[i] & mask) | (values[i + 1] & mask) << k;
      writer.put(first_pair | ((values[i + 2] & mask) | (values[i + 3] & mask) << k) << 2 * k, 4 * k);
    }
    for (; i < n; ++i) writer.put(values[i] & mask, k);
    *this = writer;
  }

  // The end of the output, including a partial last byte.
  DANCE_HD uint8_t* end() const { return out_ + (num_pending_ != 0); }

 private:
  uint8_t* out_;
  uint64_t pending_ = 0;  // the bits of the partial byte at out_
  uint32_t num_pending_ = 0;
};

// Reads bits from untrusted bytes, and may touch up to eight bytes after them. After a failure it returns zeros.
class BitReader {
 public:
  DANCE_HD BitReader(const uint8_t* data, uint32_t nbytes) : data_(data), end_(8 * nbytes) {}

  DANCE_HD bool ok() const { return position_ <= end_; }
  // Marks the reader as failed. Functions that return a number pass the result on as 0.
  DANCE_HD bool fail() {
    position_ = end_ + 1;
    return false;
  }
  DANCE_HD uint32_t nbytes_read() const { return (position_ + 7) / 8; }

  // Reads `count` bits, at most kMaxBitsAtOnce.
  DANCE_HD uint64_t get(uint32_t count) {
    if (position_ + count > end_) return fail();
    position_ += count;
    return peek(position_ - count) & ((uint64_t{1} << count) - 1);
  }

  // Reads what BitWriter::exp_golomb wrote.
  DANCE_HD uint32_t exp_golomb(uint32_t order) {
    // Bit 40 is set so that there is always a one to find. A run of zeros that reaches it fails the next check.
    const uint32_t num_zeros = lowest_one((ok() ? peek(position_) : 0) | uint64_t{1} << 40);
    if (num_zeros + order > 32) return fail();
    get(num_zeros + 1);
    return static_cast<uint32_t>(get(num_zeros + order) + (uint64_t{1} << (num_zeros + order)) -
                                 (uint64_t{1} << order));
  }

  // Reads what BitWriter::rice wrote. k must be below 32.
  DANCE_HD bool rice(uint32_t* values, uint32_t n, uint32_t k) {
    uint32_t i = 0;
    uint32_t position = position_;
    uint32_t largest = 0;
    // The quotients. Each set bit in a window ends a unary code, whose value is the number of zeros before it. The next
    // window begins after the last code that was complete.
    while (i < n) {
      uint64_t window = position < end_ ? peek(position) & ((uint64_t{1} << kMaxBitsAtOnce) - 1) : 0;
      if (window == 0) return fail();
      const uint32_t num_complete = min_of(n, i + count_ones(window));
      uint32_t code_start = 0;
      for (; i < num_complete; ++i, window &= window - 1) {
        values[i] = lowest_one(window) - code_start;
        code_start = lowest_one(window) + 1;
      }
      position += code_start;
    }
    position_ = position;
    // The excess of each quotient that has reached kEscape.
    for (i = 0; i < n; ++i) largest = largest < values[i] ? values[i] : largest;
    if (largest > kEscape) return fail();
    for (i = 0; largest == kEscape && i < n; ++i) {
      if (values[i] == kEscape) values[i] += exp_golomb(0);
    }
    // The remainders, four at a time if they fit. With k = 0 there are none.
    position = position_;
    if (position + n * k > end_) return fail();
    position_ += n * k;
    const uint32_t mask = (1u << k) - 1;
    for (i = k == 0 ? n : 0; k <= kMaxGroupedParameter && i + 4 <= n; i += 4, position += 4 * k) {
      uint64_t bits = peek(position);
      for (uint32_t j = i; j < i + 4; ++j, bits >>= k) values[j] = values[j] << k | (bits & mask);
    }
    for (; i < n; ++i, position += k) values[i] = values[i] << k | (peek(position) & mask);
    return true;
  }

 private:
  // Returns at least kMaxBitsAtOnce bits from `position` on, without checking for the end.
  DANCE_HD uint64_t peek(uint32_t position) const {
    uint64_t bits;
    std::memcpy(&bits, data_ + position / 8, 8);
    return bits >> position % 8;
  }

  const uint8_t* data_;
  uint32_t position_ = 0, end_;  // in bits
};

// ---- Lists. A list of `length` numbers is given by the positions (ranks) and the values (sizes) of the `count` that
// are not zero.

// The heads of a list without nonzero entries, and of one that is written entry by entry.
constexpr uint32_t kEmptyListHead = 0;
constexpr uint32_t kFullListHead = 1;
// The Golomb order with which a full list gives its Rice parameter.
constexpr uint32_t kRiceParameterOrder = 1;
// Bounds the nesting of lists: kChunk * (2 / 3)^28 is less than one entry.
constexpr uint32_t kMaxListDepth = 28;

// The Rice parameter for the gaps between the ranks: about log2 of the mean gap.
DANCE_HD uint32_t choose_rice_parameter(uint32_t length, uint32_t count) {
  return bit_length((length - count / 2) / count) - 1;
}

// The number that begins a list. A list counts as full if over two thirds of its entries are not zero.
DANCE_HD uint32_t list_head(uint32_t length, uint32_t count) {
  return count == 0 ? kEmptyListHead : 3 * count > 2 * length ? kFullListHead : count + 1;
}

// The Golomb order for the head of a class, given the number of changes in the previous class. It is at least 3.
DANCE_HD uint32_t head_order(uint32_t count) { return bit_length(count | 4); }

// Writes a list. If few entries are nonzero, it writes the gaps between their ranks, and continues with the list of
// their sizes minus 1. Once most entries are nonzero, it writes them all as Rice codes. Overwrites `ranks` and `sizes`;
// `values` is scratch for twice the count.
DANCE_HD void write_list(BitWriter& writer, uint32_t order, uint32_t length, uint32_t count, uint32_t* __restrict ranks,
                         uint32_t* __restrict sizes, uint32_t* __restrict values) {
  for (;; order = 0) {
    const uint32_t head = list_head(length, count);
    writer.exp_golomb(head, order);
    if (head == kEmptyListHead) return;
    if (head == kFullListHead) break;
    uint32_t ored_sizes = sizes[0];
    uint32_t num_larger = 0;
    values[0] = ranks[0];
    for (uint32_t i = 1; i < count; ++i) {
      values[i] = ranks[i] - ranks[i - 1] - 1;
      ored_sizes |= sizes[i];
    }
    writer.rice(values, count, choose_rice_parameter(length, count));
    // Builds the nested list in place. It is empty if all sizes are 1. Every entry is stored, but only nonzero ones
    // advance the count, which avoids a branch.
    for (uint32_t i = 0; ored_sizes > 1 && i < count; ++i) {
      const uint32_t excess = sizes[i] - 1;
      ranks[num_larger] = i;
      sizes[num_larger] = excess;
      num_larger += excess != 0;
    }
    length = count;
    count = num_larger;
  }
  // A full list is written with its zeros. Its Rice parameter is the mean bit length less 1/4, rounded down.
  uint32_t total_bits = 0;
  for (uint32_t i = 0; i < length; ++i) values[i] = 0;
  for (uint32_t i = 0; i < count; ++i) {
    values[ranks[i]] = sizes[i];
    total_bits += bit_length(sizes[i]);
  }
  // NOLINTNEXTLINE(clang-analyzer-core.DivideZero): a list that is not empty has a length
  const uint32_t k = (4 * total_bits - length) / (4 * length);
  writer.exp_golomb(k, kRiceParameterOrder);
  writer.rice(values, length, k);
}

// Reads a list whose head has been read, and returns its count. It descends through the nested lists of write_list, and
// then adds each to the one around it. Both arrays need room for 2 * length + 64, since each nested list is stored
// after its parent and is at most two thirds as long.
DANCE_HD uint32_t read_list(BitReader& reader, uint32_t head, uint32_t length, uint32_t* __restrict ranks,
                            uint32_t* __restrict sizes) {
  uint32_t counts[kMaxListDepth], depth = 0, count = 0;
  // Descends: reads the gaps of each list into `sizes`, and turns them into its ranks.
  for (; head > kFullListHead; head = reader.exp_golomb(0)) {
    count = head - 1;
    if (count > 2 * length / 3 || !reader.rice(sizes, count, choose_rice_parameter(length, count))) {
      return reader.fail();
    }
    uint64_t next_rank = 0;
    for (uint32_t i = 0; i < count; ++i) {
      next_rank += uint64_t{sizes[i]} + 1;
      ranks[i] = static_cast<uint32_t>(next_rank - 1);
    }
    if (next_rank > length) return reader.fail();
    ranks += count;
    sizes += count;
    length = counts[depth++] = count;
  }
  // The innermost list is empty or full. Of a full one, the nonzero entries are kept.
  count = 0;
  if (head == kFullListHead) {
    const uint32_t k = reader.exp_golomb(kRiceParameterOrder);
    if (k > 31 || !reader.rice(sizes, length, k)) return reader.fail();
    for (uint32_t i = 0; i < length; ++i) {
      const uint32_t size = sizes[i];
      ranks[count] = i;
      sizes[count] = size;
      count += size != 0;
    }
  }
  // Ascends: each size of a list is 1 plus the entry of the list nested in it.
  while (depth > 0) {
    length = counts[--depth];
    uint32_t* outer_sizes = sizes - length;
    for (uint32_t i = 0; i < length; ++i) outer_sizes[i] = 1;
    for (uint32_t i = 0; i < count; ++i) outer_sizes[ranks[i]] += sizes[i];
    ranks -= length;
    sizes = outer_sizes;
    count = length;
  }
  return count;
}

// ---- the weights of the kSymbols symbols of a class

// The Golomb order of the number of symbols in the range, and what counts as the weight before the first.
constexpr uint32_t kSymbolRangeOrder = 3;
constexpr uint32_t kWeightBeforeFirst = 8;

// Writes the range of symbols with nonzero weights, and then each weight with a Golomb order taken from the previous
// one.
DANCE_HD void write_weights(BitWriter& writer, const uint32_t* weights) {
  uint32_t first = 0;
  uint32_t last = kSymbols;
  while (last > 0 && weights[last - 1] == 0) --last;
  while (first < last && weights[first] == 0) ++first;
  writer.exp_golomb(last - first, kSymbolRangeOrder);
  if (last != 0) writer.exp_golomb(first, 0);
  for (uint32_t s = first, previous = kWeightBeforeFirst; s < last; previous = weights[s++]) {
    writer.exp_golomb(weights[s], bit_length(previous / 2));
  }
}

// Reads what write_weights wrote. Fails if the range includes symbols from `limit` on.
DANCE_HD bool read_weights(BitReader& reader, uint32_t* weights, uint32_t limit) {
  for (uint32_t s = 0; s < kSymbols; ++s) weights[s] = 0;
  const uint32_t count = reader.exp_golomb(kSymbolRangeOrder);
  const uint32_t first = count == 0 ? 0 : reader.exp_golomb(0);
  if (count > limit || first > limit - count) return reader.fail();
  for (uint32_t s = first, previous = kWeightBeforeFirst; s < first + count; previous = weights[s++]) {
    weights[s] = reader.exp_golomb(bit_length(previous / 2));
    if (weights[s] > kLargestWeight) return reader.fail();
  }
  return reader.ok();
}

}  // namespace dance::patches
