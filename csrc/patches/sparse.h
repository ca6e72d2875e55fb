// Sparse chunks. Elements are grouped into classes by their old exponent, and each class is written as a list (bits.h)
// of its steps, most of which are zero. An element is identified by its rank among the members of its class.
//
// Oracle: tests/reference/lossless.py. Test: tests/patches/test_payloads.py.
#pragma once

#include "patches/bits.h"
#include "patches/scan.h"

namespace dance::patches {
namespace {

// The 64-bit words of a bitmap that cover one block, which count_before takes at once.
constexpr uint32_t kBlockWords = kBlock / 64;
// The decoder searches the words of a bitmap in groups of the size that count_at_most takes.
constexpr uint32_t kGroupWords = 32;
constexpr uint32_t kNumGroups = kChunkWords / kGroupWords;

// Builds the bitmap of a class's members and its prefix counts, from the bit planes of the scan. Returns their number.
uint32_t find_members(uint32_t class_index, Mode mode, uint32_t n, Scratch& scratch, Prefetcher& caller_prefetcher) {
  Prefetcher prefetcher = caller_prefetcher;
  const bool fine = mode == Mode::fine;
  // A plane is inverted where the class has a 0, so that its ones mark the elements that agree with the class in that
  // bit. A coarse class stands for two fine ones, and ignores bit 0.
  uint64_t flips[4];
  for (uint32_t bit = 0; bit < 4; ++bit) flips[bit] = uint64_t{(fine ? class_index : 2 * class_index) >> bit & 1} - 1;
  uint64_t* members = scratch.sparse.members;
  uint32_t count = 0;
  for (uint32_t start = 0; start < padded(n) / 64; start += kBlockWords) {
    prefetch_lines(prefetcher, 1);
    Longs bitmap[kBlockWords * 8 / kVectorNbytes];
    for (uint32_t i = 0, word = start; i < kBlockWords * 8 / kVectorNbytes; ++i, word += kVectorNbytes / 8) {
      const auto plane = [&](uint32_t bit) { return load<Longs>(scratch.planes[bit] + word) ^ flips[bit]; };
      const Longs coarse = plane(1) & plane(2) & plane(3);
      store(members + word, bitmap[i] = fine ? coarse & plane(0) : coarse);
    }
    count = count_before(bitmap, members + start, count, scratch.sparse.before + start);
  }
  caller_prefetcher = prefetcher;
  return count;
}

// Writes the changes that the scan has listed, and returns the size of the chunk. It also updates scratch.sums from the
// old elements to the new ones, which saves a second pass for the digest.
template <class T>
uint32_t encode_sparse(const Chunk& chunk, const T* old, const T* now, uint32_t top_exponent, uint8_t* out,
                       Scratch& scratch, Prefetcher& prefetcher) {
  Scratch::Sparse& sparse = scratch.sparse;
  const uint32_t class_shift = chunk.mode == Mode::coarse;  // a coarse chunk halves its classes
  const uint32_t changed = chunk.changed;
  const Layout layout = chunk.layout;
  constexpr uint32_t kUnusedBits = 32 - 8 * sizeof(T);
  Prefetcher local_prefetcher = prefetcher;
  // Loads the changed elements, computes their steps and classes, and sorts them by class. These are three loops,
  // because stores to addresses that depend on a cache miss would delay later loads.
  for (uint32_t i = 0, last_word = ~0u; i < changed; ++i) {
    if (i % 2 == 0) prefetch_lines(local_prefetcher, 1);
    const uint32_t position = scratch.positions[i];
    const uint32_t word = word_start<T>(position);
    const uint64_t old_word = load<uint64_t>(old + word);
    const uint64_t new_word = load<uint64_t>(now + word);
    // Several changed elements may share a hashed word, which only the first of them accounts for.
    scratch.sums[position / kBlock] +=
        (hash_word<T>(new_word, word) - hash_word<T>(old_word, word)) & (0 - uint64_t{word != last_word});
    last_word = word;
    sparse.values[i] = old[position];  // becomes the class
    sparse.sizes[i] = now[position];   // becomes the step
  }
  for (uint32_t i = 0; i < changed; ++i) {
    // The step is shifted up, so that its sign becomes that of an int32.
    sparse.sizes[i] = (sparse.sizes[i] - sparse.values[i]) << kUnusedBits;
    sparse.values[i] = class_of(layout.exponent(sparse.values[i]), top_exponent) >> class_shift;
  }
  uint32_t counts[kClasses] = {};
  for (uint32_t i = 0; i < changed; ++i) {
    const uint32_t c = sparse.values[i];
    const uint32_t slot = counts[c]++;
    sparse.positions[c][slot] = scratch.positions[i];
    sparse.steps[c][slot] = sparse.sizes[i];
  }
  prefetcher = local_prefetcher;
  BitWriter writer(out);
  // For each class: turns positions into ranks, writes the list of magnitudes, and then the signs.
  for (uint32_t c = 0; c < kClasses >> class_shift; ++c) {
    const uint32_t *positions = sparse.positions[c], *steps = sparse.steps[c], count = counts[c];
    const uint32_t length = count == 0 ? 0 : find_members(c, chunk.mode, chunk.n, scratch, prefetcher);
    local_prefetcher = prefetcher;
    for (uint32_t i = 0; i < count; ++i) {
      const uint32_t word = positions[i] / 64;
      // The two shifts leave only the members below the position.
      sparse.ranks[i] = sparse.before[word] + count_ones(sparse.members[word] << 1 << (~positions[i] % 64));
    }
    for (uint32_t i = 0; i < count; i += kWords) {
      const Ints signed_steps = load<Ints>(steps + i);
      store(sparse.sizes + i, (signed_steps < 0 ? -(Words)signed_steps : (Words)signed_steps) >> kUnusedBits);
    }
    prefetch_lines(local_prefetcher, 8);
    write_list(writer, head_order(c == 0 ? 0 : counts[c - 1]), length, count, sparse.ranks, sparse.sizes,
               sparse.values);
    prefetch_lines(local_prefetcher, 8);
    prefetcher = local_prefetcher;
    // Four vectors of steps give a mask of kVectorNbytes signs, which is written in pieces of at most 32 bits.
    for (uint32_t start = 0; start < count; start += kVectorNbytes) {
      Words signs[4];
      for (uint32_t i = 0; i < 4; ++i) signs[i] = load<Words>(steps + start + i * kWords) >> 31;
      uint64_t bits = extract_bit(low_bytes<uint32_t>(signs), 0);
      for (uint32_t i = start; i < min_of(count, start + kVectorNbytes); i += 32, bits >>= 32) {
        const uint32_t num_signs = min_of(min_of(32, kVectorNbytes), count - i);
        writer.put(bits & ((uint64_t{1} << num_signs) - 1), num_signs);
      }
    }
  }
  return static_cast<uint32_t>(writer.end() - out);
}

// Adds the steps of a sparse chunk to `data`, updates scratch.sums, and records the elements whose exponent changes.
// Returns whether the chunk was valid.
template <class T>
bool decode_sparse(Chunk& chunk, const uint8_t* bytes, T* data, Scratch& scratch, Prefetcher& prefetcher) {
  Scratch::Sparse& sparse = scratch.sparse;
  BitReader reader(bytes, chunk.nbytes);
  const uint32_t num_words = padded(chunk.n) / 64;
  const uint32_t exponent_mask = chunk.layout.mask() << chunk.layout.shift();
  uint32_t num_recorded = 0;
  // For each class: reads the list of magnitudes, finds their positions, reads their signs, and applies them.
  for (uint32_t c = 0, count = 0; c < (chunk.mode == Mode::fine ? kClasses : kClasses / 2); ++c) {
    const uint32_t head = reader.exp_golomb(head_order(count));
    count = 0;
    if (head == kEmptyListHead) continue;
    const uint32_t length = find_members(c, chunk.mode, chunk.n, scratch, prefetcher);
    Prefetcher local_prefetcher = prefetcher;
    prefetch_lines(local_prefetcher, 8);
    count = read_list(reader, head, length, sparse.ranks, sparse.sizes);
    prefetch_lines(local_prefetcher, 8);
    // Turns ranks into positions. A rank lies in the last word that has at most that many members before it, which is
    // found in two steps among 32 groups of 32 words. Words past the end of a short chunk count as above every rank.
    uint16_t before_group[kNumGroups];
    for (uint32_t word = num_words; word % kGroupWords != 0; ++word) sparse.before[word] = 0xffff;
    for (uint32_t g = 0; g < kNumGroups; ++g) {
      before_group[g] = kGroupWords * g < num_words ? sparse.before[kGroupWords * g] : 0xffff;
    }
    uint32_t* positions = sparse.values;
    for (uint32_t i = 0; i < count; ++i) {
      positions[i] = kGroupWords * (count_at_most(before_group, sparse.ranks[i]) - 1);
    }
    for (uint32_t i = 0; i < count; ++i) {
      if (i % 2 == 0) prefetch_lines(local_prefetcher, 1);
      const uint32_t rank = sparse.ranks[i];
      const uint32_t group_start = positions[i];
      const uint32_t word = group_start + count_at_most(sparse.before + group_start, rank) - 1;
      positions[i] = 64 * word + nth_one(sparse.members[word], rank - sparse.before[word]);
      __builtin_prefetch(data + positions[i], 1);  // the scan has left it in the L2 cache
    }
    // Negates the magnitudes whose sign bit is set.
    for (uint32_t start = 0; start < count; start += 32) {
      const uint32_t signs = static_cast<uint32_t>(reader.get(min_of(32, count - start)));
      uint32_t* sizes = sparse.sizes + start;
      for (uint32_t i = 0; i < 32; ++i) sizes[i] = signs >> i & 1 ? 0 - sizes[i] : sizes[i];
    }
    for (uint32_t i = 0; i < count; ++i) {
      if (i % 4 == 0) prefetch_lines(local_prefetcher, 1);
      const uint32_t position = positions[i];
      const uint32_t word = word_start<T>(position);
      const T old_value = data[position], new_value = static_cast<T>(old_value + sparse.sizes[i]);
      const uint64_t old_word = load<uint64_t>(data + word);
      const uint64_t flipped_bits = uint64_t{static_cast<T>(old_value ^ new_value)}
                                    << 8 * sizeof(T) * (position - word);
      scratch.sums[position / kBlock] += hash_word<T>(old_word ^ flipped_bits, word) - hash_word<T>(old_word, word);
      data[position] = new_value;
      // Every element is recorded, but the next one overwrites it unless its exponent has changed.
      scratch.positions[num_recorded] = static_cast<uint16_t>(position);
      reinterpret_cast<T*>(scratch.old_values)[num_recorded] = old_value;
      num_recorded += ((old_value ^ new_value) & exponent_mask) != 0;
    }
    prefetcher = local_prefetcher;
  }
  chunk.changed = num_recorded;
  return reader.ok() && reader.nbytes_read() == chunk.nbytes;
}

}  // namespace
}  // namespace dance::patches
