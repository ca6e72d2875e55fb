// Streams of bits, lowest first, and the codes of numbers, lists and tables in them; for CPU and GPU.
#pragma once

#include <cstring>

#include "patches/format.h"

namespace dance::patches {

// Appends bits to a byte array. It may write up to eight bytes beyond its last bit.
class BitWriter {
 public:
  DANCE_HD explicit BitWriter(uint8_t* out) : out_(out) {}

  // Appends the `count` low bits of `bits`. Its other bits must be zero, and `count` at most 56.
  DANCE_HD void put(uint64_t bits, uint32_t count) {
    pending_ |= bits << num_pending_;
    num_pending_ += count;
    std::memcpy(out_, &pending_, 8);
    out_ += num_pending_ >> 3;
    pending_ >>= num_pending_ & ~7u;
    num_pending_ &= 7;
  }

  // Appends an exponential Golomb code of the given order.
  DANCE_HD void exp_golomb(uint32_t value, uint32_t order) {
    const uint64_t high = (uint64_t{value} >> order) + 1;
    const uint32_t length = bit_length(static_cast<uint32_t>(high >> 1));
    put(uint64_t{1} << length, length + 1);
    put(value + (uint64_t{1} << order) - (uint64_t{1} << (length + order)), length + order);
  }

  // Appends n Rice codes with parameter k, in three sections that can each be decoded without waiting for another: the
  // unary quotients capped at kEscape, the excess of the capped quotients, and the k-bit remainders.
  DANCE_HD void rice(const uint32_t* values, uint32_t n, uint32_t k) {
    BitWriter writer = *this;  // a local copy stays in registers
    uint32_t i = 0;
    uint32_t largest = 0;
    for (; i + 4 <= n; i += 4) {
      const uint32_t a = min_of(values[i] >> k, kEscape);
      const uint32_t b = a + 1 + min_of(values[i + 1] >> k, kEscape);
      const uint32_t c = b + 1 + min_of(values[i + 2] >> k, kEscape);
      const uint32_t d = c + 1 + min_of(values[i + 3] >> k, kEscape);
      writer.put(uint64_t{1} << a | uint64_t{1} << b | uint64_t{1} << c | uint64_t{1} << d, d + 1);
    }
    for (; i < n; ++i) writer.put(uint64_t{1} << min_of(values[i] >> k, kEscape), min_of(values[i] >> k, kEscape) + 1);
    for (i = 0; i < n; ++i) largest = largest < values[i] ? values[i] : largest;
    for (i = 0; largest >> k >= kEscape && i < n; ++i) {
      if (values[i] >> k >= kEscape) writer.exp_golomb((values[i] >> k) - kEscape, 0);
    }
    const uint64_t mask = (uint64_t{1} << k) - 1;
    for (i = k == 0 ? n : 0; k <= 14 && i + 4 <= n; i += 4) {
      const uint64_t first = (values[i] & mask) | (values[i + 1] & mask) << k;
      writer.put(first | ((values[i + 2] & mask) | (values[i + 3] & mask) << k) << 2 * k, 4 * k);
    }
    for (; i < n; ++i) writer.put(values[i] & mask, k);
    *this = writer;
  }

  DANCE_HD uint8_t* end() const { return out_ + (num_pending_ != 0); }

 private:
  uint8_t* out_;
  uint64_t pending_ = 0;
  uint32_t num_pending_ = 0;
};

// Reads bits from untrusted bytes, and may touch up to eight bytes after them. After a failure it returns zeros.
class BitReader {
 public:
  DANCE_HD BitReader(const uint8_t* data, uint32_t nbytes) : data_(data), end_(8 * nbytes) {}

  DANCE_HD bool ok() const { return position_ <= end_; }
  DANCE_HD bool fail() {
    position_ = end_ + 1;
    return false;
  }
  DANCE_HD uint32_t nbytes_read() const { return (position_ + 7) / 8; }

  // Reads `count` bits, at most 56.
  DANCE_HD uint64_t get(uint32_t count) {
    if (position_ + count > end_) return fail();
    position_ += count;
    return peek(position_ - count) & ((uint64_t{1} << count) - 1);
  }

  DANCE_HD uint32_t exp_golomb(uint32_t order) {
    const uint32_t length = lowest_one((ok() ? peek(position_) : 0) | uint64_t{1} << 40);
    if (length + order > 32) return fail();
    get(length + 1);
    return static_cast<uint32_t>(get(length + order) + (uint64_t{1} << (length + order)) - (uint64_t{1} << order));
  }

  // Reads what BitWriter::rice wrote. `values` has room for n + 56, and k is below 32.
  DANCE_HD bool rice(uint32_t* values, uint32_t n, uint32_t k) {
    uint32_t i = 0;
    uint32_t position = position_;
    uint32_t largest = 0;
    while (i < n) {
      uint64_t bits = position < end_ ? peek(position) & ((uint64_t{1} << 56) - 1) : 0;
      if (bits == 0) return fail();
      const uint32_t stop = min_of(n, i + count_ones(bits));
      uint32_t next = 0;
      for (; i < stop; ++i, bits &= bits - 1) {
        values[i] = lowest_one(bits) - next;
        next = lowest_one(bits) + 1;
      }
      position += next;
    }
    position_ = position;
    for (i = 0; i < n; ++i) largest = largest < values[i] ? values[i] : largest;
    if (largest > kEscape) return fail();
    for (i = 0; largest == kEscape && i < n; ++i) {
      if (values[i] == kEscape) values[i] += exp_golomb(0);
    }
    position = position_;
    if (position + n * k > end_) return fail();
    position_ += n * k;
    const uint32_t mask = (1u << k) - 1;
    for (i = k == 0 ? n : 0; k <= 14 && i + 4 <= n; i += 4, position += 4 * k) {
      uint64_t bits = peek(position);
      for (uint32_t j = i; j < i + 4; ++j, bits >>= k) values[j] = values[j] << k | (bits & mask);
    }
    for (; i < n; ++i, position += k) values[i] = values[i] << k | (peek(position) & mask);
    return true;
  }

 private:
  DANCE_HD uint64_t peek(uint32_t position) const {
    uint64_t bits;
    std::memcpy(&bits, data_ + position / 8, 8);
    return bits >> position % 8;
  }

  const uint8_t* data_;
  uint32_t position_ = 0, end_;
};

// ---- Lists. A list of `length` numbers is given by the positions (ranks) and the values (sizes) of the `count` that
// are not zero.

// The Rice parameter for the gaps between the ranks: about log2 of the mean gap.
DANCE_HD uint32_t choose_rice_parameter(uint32_t length, uint32_t count) {
  return bit_length((length - count / 2) / count) - 1;
}

// The number that begins a list: 0 if all entries are zero, 1 if over two thirds are not, and otherwise count + 1.
DANCE_HD uint32_t list_head(uint32_t length, uint32_t count) {
  return count == 0 ? 0 : 3 * count > 2 * length ? 1 : count + 1;
}

// The Golomb order for the head of a class, given the number of changes in the previous class.
DANCE_HD uint32_t head_order(uint32_t count) { return bit_length(count | 4); }

// Writes a list. If few entries are nonzero, it writes the gaps between their ranks, and continues with the list of
// their sizes minus 1. Once most entries are nonzero, it writes them all as Rice codes. Overwrites `ranks` and `sizes`;
// `values` is scratch for twice the count.
DANCE_HD void write_list(BitWriter& writer, uint32_t order, uint32_t length, uint32_t count, uint32_t* __restrict ranks,
                         uint32_t* __restrict sizes, uint32_t* __restrict values) {
  for (;; order = 0) {
    const uint32_t head = list_head(length, count);
    writer.exp_golomb(head, order);
    if (head == 0) return;
    if (head == 1) break;
    uint32_t size_bits = sizes[0];
    uint32_t num_larger = 0;
    values[0] = ranks[0];
    for (uint32_t i = 1; i < count; ++i) {
      values[i] = ranks[i] - ranks[i - 1] - 1;
      size_bits |= sizes[i];
    }
    writer.rice(values, count, choose_rice_parameter(length, count));
    for (uint32_t i = 0; size_bits > 1 && i < count; ++i) {
      const uint32_t excess = sizes[i] - 1;
      ranks[num_larger] = i;
      sizes[num_larger] = excess;
      num_larger += excess != 0;
    }
    length = count;
    count = num_larger;
  }
  uint32_t bits = 0;
  for (uint32_t i = 0; i < length; ++i) values[i] = 0;
  for (uint32_t i = 0; i < count; ++i) {
    values[ranks[i]] = sizes[i];
    bits += bit_length(sizes[i]);
  }
  // NOLINTNEXTLINE(clang-analyzer-core.DivideZero): a list that is not empty has a length
  const uint32_t k = (4 * bits - length) / (4 * length);
  writer.exp_golomb(k, 1);
  writer.rice(values, length, k);
}

// Reads a list whose head has been read, and returns its count. It descends through the nested lists of write_list, and
// then adds each to the one around it. Both arrays need room for 2 * length + 64, since each nested list is stored
// after its parent and is at most two thirds as long.
DANCE_HD uint32_t read_list(BitReader& reader, uint32_t head, uint32_t length, uint32_t* __restrict ranks,
                            uint32_t* __restrict sizes) {
  uint32_t counts[28], depth = 0, count = 0;
  for (; head > 1; head = reader.exp_golomb(0)) {
    count = head - 1;
    if (count > 2 * length / 3 || !reader.rice(sizes, count, choose_rice_parameter(length, count))) {
      return reader.fail();
    }
    uint64_t next = 0;
    for (uint32_t i = 0; i < count; ++i) {
      next += uint64_t{sizes[i]} + 1;
      ranks[i] = static_cast<uint32_t>(next - 1);
    }
    if (next > length) return reader.fail();
    ranks += count;
    sizes += count;
    length = counts[depth++] = count;
  }
  count = 0;
  if (head == 1) {
    const uint32_t k = reader.exp_golomb(1);
    if (k > 31 || !reader.rice(sizes, length, k)) return reader.fail();
    for (uint32_t i = 0; i < length; ++i) {
      const uint32_t size = sizes[i];
      ranks[count] = i;
      sizes[count] = size;
      count += size != 0;
    }
  }
  while (depth > 0) {
    length = counts[--depth];
    uint32_t* outer = sizes - length;
    for (uint32_t i = 0; i < length; ++i) outer[i] = 1;
    for (uint32_t i = 0; i < count; ++i) outer[ranks[i]] += sizes[i];
    ranks -= length;
    sizes = outer;
    count = length;
  }
  return count;
}

// ---- the weights of the kSymbols symbols of a class

// Writes the range of symbols with nonzero weights, and then each weight with a Golomb order taken from the previous
// one.
DANCE_HD void write_weights(BitWriter& writer, const uint32_t* weights) {
  uint32_t first = 0;
  uint32_t last = kSymbols;
  while (last > 0 && weights[last - 1] == 0) --last;
  while (first < last && weights[first] == 0) ++first;
  writer.exp_golomb(last - first, 3);
  if (last != 0) writer.exp_golomb(first, 0);
  for (uint32_t s = first, previous = 8; s < last; previous = weights[s++]) {
    writer.exp_golomb(weights[s], bit_length(previous / 2));
  }
}

// Reads what write_weights wrote. Fails if the range includes symbols from `limit` on.
DANCE_HD bool read_weights(BitReader& reader, uint32_t* weights, uint32_t limit) {
  for (uint32_t s = 0; s < kSymbols; ++s) weights[s] = 0;
  const uint32_t count = reader.exp_golomb(3);
  const uint32_t first = count == 0 ? 0 : reader.exp_golomb(0);
  if (count > limit || first > limit - count) return reader.fail();
  for (uint32_t s = first, previous = 8; s < first + count; previous = weights[s++]) {
    weights[s] = reader.exp_golomb(bit_length(previous / 2));
    if (weights[s] > kLargestWeight) return reader.fail();
  }
  return reader.ok();
}

}  // namespace dance::patches
