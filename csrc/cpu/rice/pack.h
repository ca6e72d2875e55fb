// Turns the codes of a chunk into its words, and back. Compiled per CPU target.
#pragma once

#include "cpu/cache_line.h"
#include "cpu/rice/bytes.h"
#include "cpu/rice/kernels.h"

namespace dance::rice {
namespace {

// Requests the memory of a chunk a little at a time, so that it arrives while other chunks are being coded.
class Prefetcher {
 public:
  Prefetcher(const void* array, uint64_t offset, uint32_t nbytes)
      : next_(reinterpret_cast<uintptr_t>(array) + offset), end_(next_ + nbytes) {}

  DANCE_INLINE void request_line() {
    __builtin_prefetch(reinterpret_cast<const void*>(next_), /*rw=*/0, /*locality=*/2);
    next_ += next_ < end_ ? cpu::kLineBytes : 0;
  }

 private:
  uintptr_t next_, end_;
};

// A chunk in the cache. The codes beyond its last element are 0.
struct Chunk {
  alignas(64) uint16_t codes[kChunk];
  uint8_t kinds[kBlocksPerChunk];
  uint16_t masks[kBlocksPerChunk];  // the groups that enter the queue
  uint32_t num_blocks;
  float step;
  int32_t centre;
};

// All quotients that enter the queue, in order.
struct Queue {
  alignas(64) uint8_t bytes[kMaxUnaryBits + 4 * kMarginWords];
};

DANCE_INLINE uint32_t sum_quotients(const uint16_t* codes, uint32_t k) {
  uint32_t sum = 0;
  for (uint32_t i = 0; i < kBlock; ++i) sum += static_cast<uint16_t>(codes[i] >> (k & 15));
  return sum;
}

// Sets the kinds and masks, and returns the slope.
inline uint32_t choose_kinds(Chunk& chunk, Prefetcher& prefetcher) {
  uint32_t slope = 0;
  for (uint32_t b = 0; b < chunk.num_blocks; ++b) {
    const uint16_t* codes = chunk.codes + kBlock * b;
    const uint32_t sum = sum_quotients(codes, 0);
    const uint32_t groups = find_groups(codes);
    const uint32_t kind = choose_kind(choose_k(sum), count_ones(groups));
    chunk.kinds[b] = static_cast<uint8_t>(kind);
    chunk.masks[b] = static_cast<uint16_t>(kind >= kDense ? kAllGroups : groups);
    slope += estimate_slope(sum);
    prefetcher.request_line();
  }
  return slope;
}

// Returns the words that `pack` would write.
inline uint32_t measure(const Chunk& chunk, Prefetcher& prefetcher) {
  uint32_t bits = 0;
  for (uint32_t b = 0; b < chunk.num_blocks; ++b) {
    const uint32_t k = count_planes(chunk.kinds[b]);
    bits += kBlock * k + (chunk.kinds[b] == kSparse ? 16 : 0) + kGroup * count_ones(chunk.masks[b]);
    bits += sum_quotients(chunk.codes + kBlock * b, k);
    prefetcher.request_line();
  }
  return count_chunk_words(chunk.num_blocks, bits, chunk.centre);
}

// Sends the `waiting` quotients at the start of the queue, and returns the number of bits. It writes zeros after them.
inline uint32_t write_unary(Queue& queue, uint32_t waiting, uint8_t* out, Prefetcher& prefetcher) {
  const uint8_t* head = queue.bytes;
  uint8_t* tail = queue.bytes + waiting;
  for (; head + kRound <= tail; head += kRound, out += kRound / 8) {
    const uint32_t mask = run_round(head, tail);
    store(out, mask);
    tail += count_ones(mask);
    prefetcher.request_line();
  }
  // Each of the last quotients is that many ones and a zero. So the zeros are cleared in words of ones.
  uint32_t length = 0;
  uint64_t word = ~uint64_t{0};
  const auto num_sent = static_cast<uint32_t>(head - queue.bytes);
  uint32_t word_index = 0;
  for (; head < tail; ++head) {
    length += *head;
    for (; word_index < length / 64; word = ~uint64_t{0}) store(out + 8 * word_index++, word);
    word ^= uint64_t{1} << length++ % 64;
  }
  store(out + 8 * word_index, length == 64 * (word_index + 1) ? word : word & ((uint64_t{1} << length % 64) - 1));
  store(out + 8 * word_index + 8, uint32_t{0});
  return num_sent + length;
}

// Writes a chunk whose kinds are chosen, and up to kMarginWords more. Returns its words.
inline uint32_t pack(const Chunk& chunk, uint32_t* words, Prefetcher& prefetcher) {
  words[0] = float_bits(chunk.step);
  words[1] = static_cast<uint16_t>(chunk.centre);
  auto* kinds = reinterpret_cast<uint8_t*>(words + kKindsAt);
  for (uint32_t i = 0; i < kBlocksPerChunk / 2; ++i) {
    kinds[i] = static_cast<uint8_t>(chunk.kinds[2 * i] | chunk.kinds[2 * i + 1] << 4);
  }
  auto* const planes = reinterpret_cast<uint8_t*>(words + planes_at(chunk.num_blocks));
  uint8_t* out = planes;
  Queue queue;
  uint32_t waiting = 0;
  for (uint32_t b = 0; b < chunk.num_blocks; ++b) {
    const uint16_t* codes = chunk.codes + kBlock * b;
    const uint32_t k = count_planes(chunk.kinds[b]);
    store_bytes(out, transpose(take_bytes(codes, 0)));
    if (k > 8) store_bytes(out + kBlock, transpose(take_bytes(codes, 8)));
    out += 8 * k;
    store_groups(take_bytes(codes, k), chunk.masks[b], queue.bytes + waiting);
    waiting += kGroup * count_ones(chunk.masks[b]);
    prefetcher.request_line();
  }
  for (uint32_t b = 0; b < chunk.num_blocks; ++b) {
    store(out, chunk.masks[b]);
    out += chunk.kinds[b] == kSparse ? 2 : 0;
  }
  const uint32_t bits = 8 * static_cast<uint32_t>(out - planes) + write_unary(queue, waiting, out, prefetcher);
  return count_chunk_words(chunk.num_blocks, bits, chunk.centre);
}

// Where the parts of a valid chunk lie, and the quotients after its last round.
struct Parts {
  const uint8_t *planes, *unary;
  uint32_t num_rounds, num_last;
  uint8_t last[kRound];  // each is one larger
};

// Reads the quotients that follow the rounds, in the bytes from `begin` to `end`. Returns whether only the padding of a
// word is left.
inline bool read_last_quotients(const uint8_t* begin, const uint8_t* end, Parts& parts) {
  const auto num_bits = static_cast<uint32_t>(8 * (end - begin));
  uint32_t length = 0;
  uint32_t count = 0;
  for (uint32_t start = 0; start < num_bits && count < parts.num_last; start += 64) {
    for (uint64_t zeros = ~load<uint64_t>(begin + start / 8); zeros != 0 && count < parts.num_last;
         zeros &= zeros - 1) {
      const uint32_t next = start + static_cast<uint32_t>(__builtin_ctzll(zeros)) + 1;
      parts.last[count++] = static_cast<uint8_t>(next - length);
      length = next;
    }
  }
  if (count < parts.num_last || length > num_bits || num_bits - length >= 32) return false;
  const uint64_t padding = load<uint64_t>(begin + length / 8) >> length % 8;
  return (padding & ((uint64_t{1} << (num_bits - length)) - 1)) == 0;
}

// Reads all of a chunk but its codes, and returns whether it is valid. `words` are followed by a margin.
inline bool parse(const uint32_t* words, uint32_t num_words, Chunk& chunk, Parts& parts) {
  chunk.step = bits_float(words[0]);
  chunk.centre = static_cast<int16_t>(words[1]);
  const auto* kinds = reinterpret_cast<const uint8_t*>(words + kKindsAt);
  for (uint32_t i = 0; i < kBlocksPerChunk / 2; ++i) {
    chunk.kinds[2 * i] = kinds[i] & 15;
    chunk.kinds[2 * i + 1] = kinds[i] >> 4;
  }
  for (uint32_t b = chunk.num_blocks; b % 8 != 0; ++b) {
    if (chunk.kinds[b] != kZeros) return false;
  }
  uint32_t num_planes = 0;
  uint32_t num_sparse = 0;
  uint32_t waiting = 0;
  for (uint32_t b = 0; b < chunk.num_blocks; ++b) {
    num_planes += count_planes(chunk.kinds[b]);
    num_sparse += chunk.kinds[b] == kSparse ? 1 : 0;
    waiting += chunk.kinds[b] >= kDense ? kBlock : 0;
    chunk.masks[b] = chunk.kinds[b] >= kDense ? kAllGroups : 0;
  }
  const uint32_t nbytes = 4 * (num_words - planes_at(chunk.num_blocks));
  const uint32_t unary_at = 8 * num_planes + 2 * num_sparse;
  if (unary_at > nbytes || nbytes - unary_at > kMaxUnaryBits / 8) return false;
  parts.planes = reinterpret_cast<const uint8_t*>(words + planes_at(chunk.num_blocks));
  parts.unary = parts.planes + unary_at;
  const uint8_t* masks = parts.planes + 8 * num_planes;
  for (uint32_t b = 0; masks < parts.unary; ++b) {
    const uint32_t is_sparse = chunk.kinds[b] == kSparse ? 1 : 0;
    const uint32_t mask = load<uint16_t>(masks) & -is_sparse;
    chunk.masks[b] |= mask;
    waiting += kGroup * count_ones(mask);
    masks += 2 * is_sparse;
  }
  const uint32_t most_rounds = (nbytes - unary_at) / 4;
  uint32_t round = 0;
  for (; waiting >= kRound && round < most_rounds; ++round) {
    waiting += count_ones(load<uint32_t>(parts.unary + 4 * round)) - kRound;
  }
  parts.num_rounds = round;
  parts.num_last = waiting;
  return waiting < kRound && read_last_quotients(parts.unary + 4 * round, parts.planes + nbytes, parts);
}

// Restores the codes of a chunk that has been parsed.
inline void unpack(const Parts& parts, Chunk& chunk, Prefetcher& prefetcher) {
  Queue queue;
  uint8_t* head = queue.bytes + kRound * parts.num_rounds;
  const uint8_t* tail = head + parts.num_last;
  std::memcpy(head, parts.last, kRound);
  for (const uint8_t* unary = parts.unary + 4 * parts.num_rounds; head > queue.bytes;) {
    unary -= 4;
    head -= kRound;
    const auto mask = load<uint32_t>(unary);
    tail -= count_ones(mask);
    undo_round(mask, tail, head);
    prefetcher.request_line();
  }
  const uint8_t* planes = parts.planes;
  for (uint32_t b = 0; b < chunk.num_blocks; ++b) {
    const uint32_t k = count_planes(chunk.kinds[b]);
    const Bytes low = transpose(load_bytes(planes));
    const Bytes quotients = load_groups(head, chunk.masks[b]);
    if (k > 8) {
      join_codes(low, transpose(load_bytes(planes + kBlock)), quotients, k, chunk.codes + kBlock * b);
    } else {
      join_codes(low, low, quotients, k, chunk.codes + kBlock * b);
    }
    planes += 8 * k;
    head += kGroup * count_ones(chunk.masks[b]);
    prefetcher.request_line();
  }
}

}  // namespace
}  // namespace dance::rice
