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
    for (uint32_t word = start; word < start + 16; word += kVector / 8) {
      const auto plane = [&](uint32_t bit) { return load<Longs>(scratch.planes[bit] + word) ^ flips[bit]; };
      const Longs coarse = plane(1) & plane(2) & plane(3);
      store(members + word, fine ? coarse & plane(0) : coarse);
    }
    asm("" ::: "memory");  // loads are cheaper than extracting from vectors
#pragma GCC unroll 16
    for (uint32_t word = start; word < start + 16; ++word) {
      scratch.sparse.before[word] = static_cast<uint16_t>(count);
      asm("" : "+r"(count));
      count += count_ones(members[word]);
    }
  }
  shared = ahead;
  return count;
}

template <class T>
uint32_t encode_sparse(const Chunk& chunk, const T* old, const T* now, uint32_t top, uint8_t* out, Scratch& scratch,
                       Ahead& ahead) {
  Scratch::Sparse& sparse = scratch.sparse;
  const uint32_t merged = chunk.mode == Mode::coarse, changed = chunk.changed;
  const Layout layout = chunk.layout;
  Scratch::Change* ends[kClasses];
  uint8_t classes[256];
  for (uint32_t c = 0; c < kClasses; ++c) ends[c] = sparse.changes[c];
  for (uint32_t e = 0; e < 256; ++e) classes[e] = static_cast<uint8_t>(class_of(e, top) >> merged);
  Ahead own = ahead;
  for (uint32_t i = 0; i < changed; ++i) {
    if (i % 4 == 0) fetch(own, 1);
    const uint32_t place = scratch.places[i];
    const T before = old[place];
    // In the high bits, so that its sign is that of an int32.
    *ends[classes[layout.exponent(before)]]++ = {place, static_cast<uint32_t>(now[place] - before)
                                                            << (32 - 8 * sizeof(T))};
  }
  ahead = own;
  BitWriter writer(out);
  for (uint32_t c = 0, count = 0; c < kClasses >> merged; ++c) {
    const Scratch::Change* changes = sparse.changes[c];
    const uint32_t order = head_order(count);
    count = static_cast<uint32_t>(ends[c] - changes);
    const uint32_t length = count == 0 ? 0 : find_members(c, chunk.mode, chunk.n, scratch, ahead);
    own = ahead;
    for (uint32_t i = 0; i < count; ++i) {
      if (i % 4 == 0) fetch(own, 1);
      const uint32_t word = changes[i].place / 64;
      const uint64_t below = (uint64_t{1} << changes[i].place % 64) - 1;
      sparse.ranks[i] = sparse.before[word] + count_ones(sparse.members[word] & below);
    }
    for (uint32_t i = 0; i < count; ++i) {
      const uint32_t step = changes[i].step;
      sparse.sizes[i] = (step >> 31 ? 0 - step : step) >> (32 - 8 * sizeof(T));
    }
    fetch(own, 8);
    write_list(writer, order, length, count, sparse.ranks, sparse.sizes, sparse.values);
    fetch(own, 8);
    ahead = own;
    for (uint32_t start = 0; start < count; start += 32) {
      uint32_t signs = 0;
      const uint32_t some = least(32, count - start);
      for (uint32_t i = 0; i < 32; ++i) signs |= changes[start + i].step >> 31 << i;
      writer.put(signs & ((uint64_t{1} << some) - 1), some);
    }
  }
  return static_cast<uint32_t>(writer.end() - out);
}

template <class T>
bool decode_sparse(Chunk& chunk, const uint8_t* bytes, T* data, Scratch& scratch, Ahead& ahead) {
  Scratch::Sparse& sparse = scratch.sparse;
  BitReader reader(bytes, chunk.nbytes);
  const uint32_t words = padded(chunk.n) / 64;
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
    uint16_t* places = scratch.places + chunk.changed;
    T* steps = reinterpret_cast<T*>(scratch.steps) + chunk.changed;
    for (uint32_t i = 0; i < count; ++i) sparse.values[i] = 32 * (count_at_most(groups, sparse.ranks[i]) - 1);
    for (uint32_t i = 0; i < count; ++i) {
      if (i % 2 == 0) fetch(own, 1);
      const uint32_t rank = sparse.ranks[i], group = sparse.values[i];
      const uint32_t word = group + count_at_most(sparse.before + group, rank) - 1;
      places[i] = static_cast<uint16_t>(64 * word + nth_one(sparse.members[word], rank - sparse.before[word]));
    }
    for (uint32_t start = 0; start < count; start += 32) {
      const uint32_t signs = static_cast<uint32_t>(reader.get(least(32, count - start)));
      uint32_t* sizes = sparse.sizes + start;
      for (uint32_t i = 0; i < 32; ++i) sizes[i] = signs >> i & 1 ? 0 - sizes[i] : sizes[i];
    }
    for (uint32_t i = 0; i < count; ++i) steps[i] = static_cast<T>(sparse.sizes[i]);
    for (uint32_t i = 0; i < count; ++i) data[places[i]] += steps[i];
    chunk.changed += count;
    ahead = own;
  }
  return reader.ok() && reader.nbytes_read() == chunk.nbytes;
}

}  // namespace
}  // namespace dance::patches
