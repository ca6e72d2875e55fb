// Streams of bits, lowest first, and the codes of numbers, lists and tables in them; for CPU and GPU.
#pragma once

#include <cstring>

#include "patches/format.h"

namespace dance::patches {

// Writes up to eight bytes beyond its last bit.
class BitWriter {
 public:
  DANCE_HD explicit BitWriter(uint8_t* out) : at_(out) {}

  // `bits` is below 2^count, and count at most 56.
  DANCE_HD void put(uint64_t bits, uint32_t count) {
    held_ |= bits << count_;
    count_ += count;
    std::memcpy(at_, &held_, 8);
    at_ += count_ >> 3;
    held_ >>= count_ & ~7u;
    count_ &= 7;
  }

  // An exponential Golomb code of this order.
  DANCE_HD void number(uint32_t value, uint32_t order) {
    const uint64_t high = (uint64_t{value} >> order) + 1;
    const uint32_t length = bit_length(static_cast<uint32_t>(high >> 1));
    put(uint64_t{1} << length, length + 1);
    put(value + (uint64_t{1} << order) - (uint64_t{1} << (length + order)), length + order);
  }

  // Rice codes in three parts, each of which decodes without waiting for another: quotients, what quotients have beyond
  // kEscape, remainders.
  DANCE_HD void rice(const uint32_t* values, uint32_t n, uint32_t k) {
    BitWriter own = *this;  // stays in registers
    uint32_t i = 0, any = 0;
    for (; i + 4 <= n; i += 4) {
      const uint32_t a = least(values[i] >> k, kEscape), b = a + 1 + least(values[i + 1] >> k, kEscape);
      const uint32_t c = b + 1 + least(values[i + 2] >> k, kEscape), d = c + 1 + least(values[i + 3] >> k, kEscape);
      own.put(uint64_t{1} << a | uint64_t{1} << b | uint64_t{1} << c | uint64_t{1} << d, d + 1);
    }
    for (; i < n; ++i) own.put(uint64_t{1} << least(values[i] >> k, kEscape), least(values[i] >> k, kEscape) + 1);
    for (i = 0; i < n; ++i) any = any < values[i] ? values[i] : any;
    for (i = 0; any >> k >= kEscape && i < n; ++i) {
      if (values[i] >> k >= kEscape) own.number((values[i] >> k) - kEscape, 0);
    }
    const uint64_t mask = (uint64_t{1} << k) - 1;
    for (i = k == 0 ? n : 0; k <= 14 && i + 4 <= n; i += 4) {
      const uint64_t first = (values[i] & mask) | (values[i + 1] & mask) << k;
      own.put(first | ((values[i + 2] & mask) | (values[i + 3] & mask) << k) << 2 * k, 4 * k);
    }
    for (; i < n; ++i) own.put(values[i] & mask, k);
    *this = own;
  }

  DANCE_HD uint8_t* end() const { return at_ + (count_ != 0); }

 private:
  uint8_t* at_;
  uint64_t held_ = 0;
  uint32_t count_ = 0;
};

// Reads untrusted bytes, and up to eight behind them. After a failure it returns zeros.
class BitReader {
 public:
  DANCE_HD BitReader(const uint8_t* data, uint32_t nbytes) : data_(data), end_(8 * nbytes) {}

  DANCE_HD bool ok() const { return at_ <= end_; }
  DANCE_HD bool fail() {
    at_ = end_ + 1;
    return false;
  }
  DANCE_HD uint32_t nbytes_read() const { return (at_ + 7) / 8; }

  // At most 56.
  DANCE_HD uint64_t get(uint32_t count) {
    if (at_ + count > end_) return fail();
    at_ += count;
    return peek(at_ - count) & ((uint64_t{1} << count) - 1);
  }

  DANCE_HD uint32_t number(uint32_t order) {
    const uint32_t length = lowest_one((ok() ? peek(at_) : 0) | uint64_t{1} << 40);
    if (length + order > 32) return fail();
    get(length + 1);
    return static_cast<uint32_t>(get(length + order) + (uint64_t{1} << (length + order)) - (uint64_t{1} << order));
  }

  // `values` has room for n + 56, and k is below 32.
  DANCE_HD bool rice(uint32_t* values, uint32_t n, uint32_t k) {
    uint32_t i = 0, at = at_, any = 0;
    while (i < n) {
      uint64_t bits = at < end_ ? peek(at) & ((uint64_t{1} << 56) - 1) : 0;
      if (bits == 0) return fail();
      const uint32_t stop = least(n, i + count_ones(bits));
      uint32_t next = 0;
      for (; i < stop; ++i, bits &= bits - 1) {
        values[i] = lowest_one(bits) - next;
        next = lowest_one(bits) + 1;
      }
      at += next;
    }
    at_ = at;
    for (i = 0; i < n; ++i) any = any < values[i] ? values[i] : any;
    if (any > kEscape) return fail();
    for (i = 0; any == kEscape && i < n; ++i) {
      if (values[i] == kEscape) values[i] += number(0);
    }
    at = at_;
    if (at + n * k > end_) return fail();
    at_ += n * k;
    const uint32_t mask = (1u << k) - 1;
    for (i = k == 0 ? n : 0; k <= 14 && i + 4 <= n; i += 4, at += 4 * k) {
      uint64_t bits = peek(at);
      for (uint32_t j = i; j < i + 4; ++j, bits >>= k) values[j] = values[j] << k | (bits & mask);
    }
    for (; i < n; ++i, at += k) values[i] = values[i] << k | (peek(at) & mask);
    return true;
  }

 private:
  DANCE_HD uint64_t peek(uint32_t at) const {
    uint64_t bits;
    std::memcpy(&bits, data_ + at / 8, 8);
    return bits >> at % 8;
  }

  const uint8_t* data_;
  uint32_t at_ = 0, end_;
};

// ---- lists of `length` numbers, as the ranks and sizes of the `count` that are not zero

DANCE_HD uint32_t gap_parameter(uint32_t length, uint32_t count) {
  return bit_length((length - count / 2) / count) - 1;
}

// What begins a list: 0 if all are zero, 1 if over two thirds are not, else count + 1.
DANCE_HD uint32_t list_head(uint32_t length, uint32_t count) {
  return count == 0 ? 0 : 3 * count > 2 * length ? 1 : count + 1;
}

// The order of the code of a class's head, after a class with so many changes.
DANCE_HD uint32_t head_order(uint32_t count) { return bit_length(count | 4); }

// Destroys ranks and sizes; `values` has room for twice the count.
DANCE_HD void write_list(BitWriter& writer, uint32_t order, uint32_t length, uint32_t count, uint32_t* __restrict ranks,
                         uint32_t* __restrict sizes, uint32_t* __restrict values) {
  for (;; order = 0) {
    const uint32_t head = list_head(length, count);
    writer.number(head, order);
    if (head == 0) return;
    if (head == 1) break;
    uint32_t any = sizes[0], larger = 0;
    values[0] = ranks[0];
    for (uint32_t i = 1; i < count; ++i) {
      values[i] = ranks[i] - ranks[i - 1] - 1;
      any |= sizes[i];
    }
    writer.rice(values, count, gap_parameter(length, count));
    for (uint32_t i = 0; any > 1 && i < count; ++i) {
      const uint32_t rest = sizes[i] - 1;
      ranks[larger] = i;
      sizes[larger] = rest;
      larger += rest != 0;
    }
    length = count;
    count = larger;
  }
  uint32_t bits = 0;
  for (uint32_t i = 0; i < length; ++i) values[i] = 0;
  for (uint32_t i = 0; i < count; ++i) {
    values[ranks[i]] = sizes[i];
    bits += bit_length(sizes[i]);
  }
  // NOLINTNEXTLINE(clang-analyzer-core.DivideZero): a list that is not empty has a length
  const uint32_t k = (4 * bits - length) / (4 * length);
  writer.number(k, 1);
  writer.rice(values, length, k);
}

// Returns the count of a list whose head has been read. Both arrays have room for 2 * length + 64: the lists
// within a list lie behind it, and each is at most two thirds as long.
DANCE_HD uint32_t read_list(BitReader& reader, uint32_t head, uint32_t length, uint32_t* __restrict ranks,
                            uint32_t* __restrict sizes) {
  uint32_t counts[28], depth = 0, count = 0;
  for (; head > 1; head = reader.number(0)) {
    count = head - 1;
    if (count > 2 * length / 3 || !reader.rice(sizes, count, gap_parameter(length, count))) return reader.fail();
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
    const uint32_t k = reader.number(1);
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

DANCE_HD void write_weights(BitWriter& writer, const uint32_t* weights) {
  uint32_t first = 0, last = kSymbols;
  while (last > 0 && weights[last - 1] == 0) --last;
  while (first < last && weights[first] == 0) ++first;
  writer.number(last - first, 3);
  if (last != 0) writer.number(first, 0);
  for (uint32_t s = first, before = 8; s < last; before = weights[s++])
    writer.number(weights[s], bit_length(before / 2));
}

// Fails for symbols from `limit` on.
DANCE_HD bool read_weights(BitReader& reader, uint32_t* weights, uint32_t limit) {
  for (uint32_t s = 0; s < kSymbols; ++s) weights[s] = 0;
  const uint32_t count = reader.number(3), first = count == 0 ? 0 : reader.number(0);
  if (count > limit || first > limit - count) return reader.fail();
  for (uint32_t s = first, before = 8; s < first + count; before = weights[s++]) {
    weights[s] = reader.number(bit_length(before / 2));
    if (weights[s] > kLargestWeight) return reader.fail();
  }
  return reader.ok();
}

}  // namespace dance::patches
