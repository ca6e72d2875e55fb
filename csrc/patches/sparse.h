// Sparse chunks: each class lists the steps of its elements, which are mostly zero.
#pragma once

#include "patches/bits.h"
#include "patches/scan.h"

namespace dance::patches {
namespace {

// Fills sparse.members and sparse.before for a class; returns the number of its elements.
uint32_t find_members(uint32_t index, Mode mode, uint32_t n, Scratch& scratch, Ahead& shared) {
  Ahead ahead = shared;
  const bool fine = mode == Mode::fine;
  uint64_t flips[4];
  for (uint32_t bit = 0; bit < 4; ++bit) flips[bit] = uint64_t{(fine ? index : 2 * index) >> bit & 1} - 1;
  uint64_t* members = scratch.sparse.members;
  uint32_t count = 0;
  for (uint32_t start = 0; start < padded(n) / 64; start += 16) {
    fetch(ahead, 1);
    Longs some[16 * 8 / kVector];
    for (uint32_t i = 0, word = start; i < 16 * 8 / kVector; ++i, word += kVector / 8) {
      const auto plane = [&](uint32_t bit) { return load<Longs>(scratch.planes[bit] + word) ^ flips[bit]; };
      const Longs coarse = plane(1) & plane(2) & plane(3);
      store(members + word, some[i] = fine ? coarse & plane(0) : coarse);
    }
    count = count_before(some, members + start, count, scratch.sparse.before + start);
  }
  shared = ahead;
  return count;
}

// Both directions also turn scratch.sums from those of the old elements into those of the new.
template <class T>
uint32_t encode_sparse(const Chunk& chunk, const T* old, const T* now, uint32_t top, uint8_t* out, Scratch& scratch,
                       Ahead& ahead) {
  Scratch::Sparse& sparse = scratch.sparse;
  const uint32_t merged = chunk.mode == Mode::coarse, changed = chunk.changed;
  const Layout layout = chunk.layout;
  constexpr uint32_t kUnused = 32 - 8 * sizeof(T);
  Ahead own = ahead;
  // Three loops, because stores to addresses that come from a cache miss would hold up later loads.
  for (uint32_t i = 0, last_word = ~0u; i < changed; ++i) {
    if (i % 2 == 0) fetch(own, 1);
    const uint32_t place = scratch.places[i], word = word_of<T>(place);
    const uint64_t before = load<uint64_t>(old + word), after = load<uint64_t>(now + word);
    scratch.sums[place / kBlock] +=
        (product_of<T>(after, word) - product_of<T>(before, word)) & (0 - uint64_t{word != last_word});
    last_word = word;
    sparse.values[i] = old[place];
    sparse.sizes[i] = now[place];
  }
  for (uint32_t i = 0; i < changed; ++i) {
    sparse.sizes[i] = (sparse.sizes[i] - sparse.values[i]) << kUnused;  // its sign is that of an int32
    sparse.values[i] = class_of(layout.exponent(sparse.values[i]), top) >> merged;
  }
  uint32_t counts[kClasses] = {};
  for (uint32_t i = 0; i < changed; ++i) {
    const uint32_t c = sparse.values[i], at = counts[c]++;
    sparse.places[c][at] = scratch.places[i];
    sparse.steps[c][at] = sparse.sizes[i];
  }
  ahead = own;
  BitWriter writer(out);
  for (uint32_t c = 0; c < kClasses >> merged; ++c) {
    const uint32_t *places = sparse.places[c], *steps = sparse.steps[c], count = counts[c];
    const uint32_t length = count == 0 ? 0 : find_members(c, chunk.mode, chunk.n, scratch, ahead);
    own = ahead;
    for (uint32_t i = 0; i < count; ++i) {
      const uint32_t word = places[i] / 64;
      sparse.ranks[i] = sparse.before[word] + count_ones(sparse.members[word] << 1 << (~places[i] % 64));
    }
    for (uint32_t i = 0; i < count; i += kWords) {
      const Ints some = load<Ints>(steps + i);
      store(sparse.sizes + i, (some < 0 ? -(Words)some : (Words)some) >> kUnused);
    }
    fetch(own, 8);
    write_list(writer, head_order(c == 0 ? 0 : counts[c - 1]), length, count, sparse.ranks, sparse.sizes,
               sparse.values);
    fetch(own, 8);
    ahead = own;
    for (uint32_t start = 0; start < count; start += kVector) {
      Words signs[4];
      for (uint32_t i = 0; i < 4; ++i) signs[i] = load<Words>(steps + start + i * kWords) >> 31;
      uint64_t bits = bit_of(low_bytes<uint32_t>(signs), 0);
      for (uint32_t i = start; i < least(count, start + kVector); i += 32, bits >>= 32) {
        const uint32_t some = least(least(32, kVector), count - i);
        writer.put(bits & ((uint64_t{1} << some) - 1), some);
      }
    }
  }
  return static_cast<uint32_t>(writer.end() - out);
}

template <class T>
bool decode_sparse(Chunk& chunk, const uint8_t* bytes, T* data, Scratch& scratch, Ahead& ahead) {
  Scratch::Sparse& sparse = scratch.sparse;
  BitReader reader(bytes, chunk.nbytes);
  const uint32_t words = padded(chunk.n) / 64, field = chunk.layout.mask() << chunk.layout.shift();
  uint32_t moved = 0;
  for (uint32_t c = 0, count = 0; c < (chunk.mode == Mode::fine ? kClasses : kClasses / 2); ++c) {
    const uint32_t head = reader.number(head_order(count));
    count = 0;
    if (head == 0) continue;
    const uint32_t length = find_members(c, chunk.mode, chunk.n, scratch, ahead);
    Ahead own = ahead;
    fetch(own, 8);
    count = read_list(reader, head, length, sparse.ranks, sparse.sizes);
    fetch(own, 8);
    // The word of a rank is the last with no more members before it; it is found among 32 groups of 32 words. Words
    // behind a short chunk count as above all its ranks.
    uint16_t groups[32];
    for (uint32_t word = words; word % 32 != 0; ++word) sparse.before[word] = 0xffff;
    for (uint32_t g = 0; g < 32; ++g) groups[g] = 32 * g < words ? sparse.before[32 * g] : 0xffff;
    uint32_t* places = sparse.values;
    for (uint32_t i = 0; i < count; ++i) places[i] = 32 * (count_at_most(groups, sparse.ranks[i]) - 1);
    for (uint32_t i = 0; i < count; ++i) {
      if (i % 2 == 0) fetch(own, 1);
      const uint32_t rank = sparse.ranks[i], group = places[i];
      const uint32_t word = group + count_at_most(sparse.before + group, rank) - 1;
      places[i] = 64 * word + nth_one(sparse.members[word], rank - sparse.before[word]);
      __builtin_prefetch(data + places[i], 1);  // the scan has left it in the second level cache
    }
    for (uint32_t start = 0; start < count; start += 32) {
      const uint32_t signs = static_cast<uint32_t>(reader.get(least(32, count - start)));
      uint32_t* sizes = sparse.sizes + start;
      for (uint32_t i = 0; i < 32; ++i) sizes[i] = signs >> i & 1 ? 0 - sizes[i] : sizes[i];
    }
    for (uint32_t i = 0; i < count; ++i) {
      if (i % 4 == 0) fetch(own, 1);
      const uint32_t place = places[i], word = word_of<T>(place);
      const T before = data[place], after = static_cast<T>(before + sparse.sizes[i]);
      const uint64_t all = load<uint64_t>(data + word),
                     flipped = uint64_t{static_cast<T>(before ^ after)} << 8 * sizeof(T) * (place - word);
      scratch.sums[place / kBlock] += product_of<T>(all ^ flipped, word) - product_of<T>(all, word);
      data[place] = after;
      scratch.places[moved] = static_cast<uint16_t>(place);
      reinterpret_cast<T*>(scratch.moved)[moved] = before;
      moved += ((before ^ after) & field) != 0;
    }
    ahead = own;
  }
  chunk.changed = moved;
  return reader.ok() && reader.nbytes_read() == chunk.nbytes;
}

}  // namespace
}  // namespace dance::patches
