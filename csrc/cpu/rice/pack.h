// Turns the codes of a chunk into its words, and back. Compiled per CPU target.
#pragma once

#include "cpu/cache_line.h"
#include "cpu/elements.h"
#include "cpu/rice/blocks.h"
#include "cpu/rice/kernels.h"

namespace dance::rice {
namespace {

// The memory that will be needed next, in up to two arrays. Each loop over a chunk requests a part of it, so that it
// arrives while the processor computes.
struct Ahead {
  uintptr_t first, second;

  DANCE_INLINE void request(uint64_t offset) const {
    __builtin_prefetch(reinterpret_cast<const void*>(first + offset), /*rw=*/0, /*locality=*/2);
    __builtin_prefetch(reinterpret_cast<const void*>(second + offset), /*rw=*/0, /*locality=*/2);
  }
  // Block b of a loop requests one line of a quarter of the floats of a chunk.
  DANCE_INLINE void request(uint32_t quarter, uint64_t b) const { request(quarter * kChunk + b * cpu::kLineBytes); }
};

// A chunk in the cache. An encoder's codes beyond its last element are 0.
struct Chunk {
  Codes codes[kBlocksPerChunk];
  alignas(64) uint8_t kinds[kBlocksPerChunk];
  uint16_t masks[kBlocksPerChunk];  // the groups that enter the queue
  uint32_t num_blocks;
  float step;
  int32_t centre;
};

// All quotients that enter the queue, in order.
struct Queue {
  alignas(64) uint8_t bytes[kMaxUnaryBits + 8 * kMarginWords];
};

// Sets the kinds and masks, and returns the slope.
DANCE_OUTLINE uint32_t choose_kinds(Chunk& chunk, bool stochastic, Ahead ahead) {
  const uint32_t num_blocks = chunk.num_blocks;
  uint32_t sums[kBlocksPerChunk];
  for (uint64_t b = 0; b < num_blocks; ++b) {
    sums[b] = sum_codes(chunk.codes[b]);
    ahead.request(/*quarter=*/1, b);
  }
  for (uint32_t b = num_blocks; b < kBlocksPerChunk; ++b) sums[b] = 0;
  uint32_t least_sum = ~0u;
  for (uint32_t b = 0; b < num_blocks; ++b) least_sum = sums[b] < least_sum ? sums[b] : least_sum;
  // Groups count only in blocks whose k is 0.
  uint32_t num_groups[kBlocksPerChunk] = {};
  std::memset(chunk.masks, 0, sizeof chunk.masks);
  for (uint64_t b = 0, end = choose_k(least_sum) == 0 ? num_blocks : 0; b < end; ++b) {
    const uint32_t mask = find_groups(narrow(chunk.codes[b]));
    chunk.masks[b] = static_cast<uint16_t>(mask);
    num_groups[b] = count_ones(mask);
  }
  uint32_t slope = 0;
  for (uint32_t b = 0; b < kBlocksPerChunk; ++b) {
    const uint32_t kind = choose_kind(choose_k(sums[b]), num_groups[b]);
    chunk.kinds[b] = static_cast<uint8_t>(kind);
    chunk.masks[b] |= kind >= kDense ? kAllGroups : 0;
    slope += estimate_slope(sums[b], stochastic);
  }
  return slope;
}

// Returns the words that `pack` would write.
DANCE_OUTLINE uint32_t measure(const Chunk& chunk, Ahead ahead) {
  uint32_t bits = 0;
  for (uint64_t b = 0, num_blocks = chunk.num_blocks; b < num_blocks; ++b) {
    bits += count_fixed_bits(chunk.kinds[b], count_ones(chunk.masks[b]));
    bits += sum_codes(shift_right(chunk.codes[b], count_planes(chunk.kinds[b])));
    ahead.request(/*quarter=*/2, b);
    ahead.request(/*quarter=*/3, b);
  }
  return count_chunk_words(chunk.num_blocks, bits, chunk.centre);
}

// Sends the quotients from `first` to `tail` in a queue, and returns the number of bits. It writes zeros after them.
DANCE_OUTLINE uint32_t write_unary(const uint8_t* first, uint8_t* tail, uint8_t* out, Ahead ahead) {
  const uint8_t* head = first;
  for (uint64_t offset = 3 * kChunk; head + 4 * kRound <= tail; head += 4 * kRound, out += 16) {
#pragma GCC unroll 4
    for (uint32_t i = 0; i < 4; ++i) run_round(head + kRound * i, tail, out + 4 * i);
    ahead.request(offset);
    ahead.request(offset + cpu::kLineBytes);
    offset += 2 * cpu::kLineBytes;
  }
  for (; head + kRound <= tail; head += kRound, out += 4) run_round(head, tail, out);
  // Each of the last quotients is that many ones and a zero. So the zeros are cleared in words of ones.
  uint32_t length = 0;
  uint64_t word = ~uint64_t{0};
  const auto num_sent = static_cast<uint32_t>(head - first);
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

inline uint8_t* append(uint8_t* out, const void* source, uint64_t nbytes) {
  std::memcpy(out, source, nbytes);
  return out + nbytes;
}

// Writes a chunk whose kinds are chosen, and up to kMarginWords more. Returns its words.
//
// Rounds are bound by their stores, and planes by arithmetic, so the first rounds run between the blocks. The quotients
// that they put back are kept apart until the last block has entered the queue.
DANCE_OUTLINE uint32_t pack(const Chunk& chunk, uint32_t* __restrict words, Ahead ahead) {
  const uint32_t num_blocks = chunk.num_blocks;
  words[0] = float_bits(chunk.step);
  words[1] = static_cast<uint16_t>(chunk.centre);
  auto* kinds = reinterpret_cast<uint8_t*>(words + kKindsAt);
  for (uint32_t i = 0; i < kBlocksPerChunk / 2; ++i) {
    kinds[i] = static_cast<uint8_t>(chunk.kinds[2 * i] | chunk.kinds[2 * i + 1] << 4);
  }
  auto* const planes = reinterpret_cast<uint8_t*>(words + planes_at(num_blocks));
  uint8_t* out = planes;
  Queue queue;
  const uint8_t* head = queue.bytes;
  uint8_t* entered = queue.bytes;
  uint8_t* const returned = queue.bytes + kChunk + kBlock;
  uint8_t* tail = returned;
  uint8_t first_rounds[kChunk / 8];
  uint8_t* round = first_rounds;
  uint16_t masks[kBlocksPerChunk];  // of the sparse blocks
  uint32_t num_sparse = 0;
  for (uint64_t b = 0; b < num_blocks; ++b) {
    const Codes& codes = chunk.codes[b];
    const uint32_t kind = chunk.kinds[b];
    if (const uint32_t k = count_planes(kind); k > 0) {
      if (head + 2 * kBlock <= entered) {  // newer quotients may not have been stored yet
        run_round(head, tail, round);
        run_round(head + kRound, tail, round + 4);
        head += 2 * kRound;
        round += 8;
      }
      store_bytes(out, transpose(low_bytes(codes)));
      if (k > 8) store_bytes(out + kBlock, transpose(narrow(shift_right(codes, 8))));
      out += 8 * k;
      store_bytes(entered, narrow(shift_right(codes, k)));
      entered += kBlock;
    } else {
      const uint16_t mask = chunk.masks[b];
      store_groups(narrow(codes), mask, entered);
      entered += kGroup * count_ones(mask);
      masks[num_sparse] = mask;
      num_sparse += kind == kSparse ? 1 : 0;
    }
    ahead.request(/*quarter=*/2, b);
  }
  out = append(out, masks, 2 * num_sparse);
  out = append(out, first_rounds, round - first_rounds);
  uint8_t* const waiting = returned - (entered - head);
  std::memmove(waiting, head, entered - head);
  const uint32_t unary_bits = write_unary(waiting, tail, out, ahead);
  return count_chunk_words(num_blocks, 8 * static_cast<uint32_t>(out - planes) + unary_bits, chunk.centre);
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
DANCE_OUTLINE bool parse(const uint32_t* words, uint32_t num_words, Chunk& chunk, Parts& parts) {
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
  const uint8_t* unary = parts.unary;
  const uint32_t most_rounds = (nbytes - unary_at) / 4;
  uint64_t round = 0;
  for (; waiting >= 4 * kRound && round + 4 <= most_rounds; round += 4) {
    for (uint32_t i = 0; i < 4; ++i) waiting += count_ones(load<uint32_t>(unary + 4 * (round + i))) - kRound;
  }
  for (; waiting >= kRound && round < most_rounds; ++round) {
    waiting += count_ones(load<uint32_t>(unary + 4 * round)) - kRound;
  }
  parts.num_rounds = round;
  parts.num_last = waiting;
  return waiting < kRound && read_last_quotients(parts.unary + 4 * round, parts.planes + nbytes, parts);
}

// Restores the quotients, each one larger, at the start of the queue.
DANCE_OUTLINE void read_unary(const Parts& parts, Queue& queue, Ahead ahead) {
  const uint8_t* mask = parts.unary + 4 * parts.num_rounds;
  uint8_t* head = queue.bytes + kRound * parts.num_rounds;
  const uint8_t* tail = head + parts.num_last;
  std::memcpy(head, parts.last, kRound);
  for (uint32_t i = 0; i < parts.num_rounds % 4; ++i) undo_round(mask -= 4, tail, head -= kRound);
  for (uint64_t offset = 2 * kChunk; head > queue.bytes; offset += 2 * cpu::kLineBytes) {
#pragma GCC unroll 4
    for (uint32_t i = 0; i < 4; ++i) undo_round(mask -= 4, tail, head -= kRound);
    ahead.request(offset);
    ahead.request(offset + cpu::kLineBytes);
  }
}

// Restores the codes of a chunk that has been parsed.
DANCE_OUTLINE void unpack(const Parts& parts, Chunk& chunk, Ahead ahead) {
  Queue queue;
  read_unary(parts, queue, ahead);
  const uint8_t* planes = parts.planes;
  const uint8_t* head = queue.bytes;
  for (uint64_t b = 0, num_blocks = chunk.num_blocks; b < num_blocks; ++b) {
    const uint32_t k = count_planes(chunk.kinds[b]);
    if (k == 0) {
      const uint32_t mask = chunk.masks[b];
      store_codes(chunk.codes[b], join_bits(Bytes{}, load_groups(head, mask), 0));
      head += kGroup * count_ones(mask);
    } else {
      const Bytes low_bits = transpose(load_bytes(planes));
      const Bytes quotients = load_bytes(head);
      if (k <= 8) {
        store_codes(chunk.codes[b], join_bits(low_bits, quotients, k));
      } else {
        const Codes high = join_bits(transpose(load_bytes(planes + kBlock)), quotients, k - 8);
        store_codes(chunk.codes[b], widen(low_bits, low_bytes(high)));
      }
      planes += 8 * k;
      head += kBlock;
    }
    ahead.request(/*quarter=*/1, b);
  }
}

}  // namespace
}  // namespace dance::rice
