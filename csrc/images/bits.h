// Streams of bits, lowest bit first. Both ends touch whole words, and leave the bounds to their callers.
#pragma once

#include <cstdint>
#include <cstring>

namespace dance::images {

// Reading and writing may touch so many bytes after the last bit.
constexpr uint64_t kOverrunNbytes = 16;

constexpr uint32_t low_mask(uint32_t count) { return (1u << count) - 1; }

class BitWriter {
 public:
  explicit BitWriter(uint8_t* bytes) : start_(bytes), next_(bytes) {}

  void write(uint64_t bits, uint32_t count) {
    append(bits, count);
    flush();
  }

  // At most 56 bits fit between two flushes.
  void append(uint64_t bits, uint32_t count) {
    word_ |= bits << count_;
    count_ += count;
  }

  void flush() {
    std::memcpy(next_, &word_, sizeof word_);
    next_ += count_ / 8;
    word_ >>= count_ & ~7u;
    count_ %= 8;
  }

  uint64_t count_bytes() const { return static_cast<uint64_t>(next_ - start_) + (count_ > 0); }

 private:
  uint8_t* start_;
  uint8_t* next_;
  uint64_t word_ = 0;
  uint32_t count_ = 0;
};

class BitReader {
 public:
  explicit BitReader(const uint8_t* bytes) : start_(bytes), next_(bytes) {}

  // Returns the next 32 bits. The address of the load does not depend on the last skip, which hides its latency.
  uint32_t peek() {
    uint64_t more;
    std::memcpy(&more, next_, sizeof more);
    word_ |= more << count_;
    next_ += (63 - count_) / 8;
    count_ |= 56;
    return static_cast<uint32_t>(word_);
  }

  void skip(uint32_t count) {
    word_ >>= count;
    count_ -= count;
  }

  uint32_t read(uint32_t count) {
    const uint32_t bits = peek() & low_mask(count);
    skip(count);
    return bits;
  }

  uint64_t count_bytes() const { return static_cast<uint64_t>(next_ - start_) - count_ / 8; }

 private:
  const uint8_t* start_;
  const uint8_t* next_;
  uint64_t word_ = 0;
  uint32_t count_ = 0;
};

}  // namespace dance::images
