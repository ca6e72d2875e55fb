// Dense chunks: the step of every element goes through one of 32 interleaved rANS coders (Duda 2013, Giesen 2014), with
// the frequencies of its class.
#pragma once

#include "patches/bits.h"
#include "patches/scan.h"

namespace dance::patches {
namespace {

constexpr uint32_t kVectors = kLanes / kWords;
using Reals = Vector<float>;

DANCE_HD Words at_most(Words words, uint32_t limit) {
  const Words limits = Words{} + limit;
  return words < limits ? words : limits;
}
DANCE_HD Words less_by(Words words, uint32_t amount) { return words - at_most(words, amount); }
DANCE_HD Words low_bits(Words words, Words count) { return words & (((Words{} + 1) << count) - 1); }

DANCE_HD Words classes_of(Words old, Layout layout, uint32_t top) {
  return at_most(top - at_most(old >> layout.shift() & layout.mask(), top), kClasses - 1);
}

// How many bits follow a symbol: the sign, and above it those of the size that the symbol leaves open.
template <class T>
DANCE_HD Words extra_bits(Words symbols) {
  const Words count = symbols < 2 ? symbols : symbols >> 1;
  return sizeof(T) == 4 ? at_most(count, 2 * kStateBits) : count;
}

// Of the bits that follow a symbol, those in the first or the second part.
template <class T>
DANCE_HD Words part_of(Words count, uint32_t part) {
  return sizeof(T) < 4 ? count : part == 1 ? less_by(count, kStateBits) : at_most(count, kStateBits);
}

struct Steps {
  Words sizes, signs;
};

template <class T>
DANCE_HD Steps steps_of(const T* old, const T* now) {
  const Ints steps = (Ints)((widen(now) - widen(old)) << (32 - 8 * sizeof(T))) >> (32 - 8 * sizeof(T));
  return {steps < 0 ? -(Words)steps : (Words)steps, (Words)steps >> 31};
}

// Sizes below 4, else twice the place of the highest bit plus the bit below it: the first nine bits of a float.
template <class T>
DANCE_HD Words symbols_of(Words sizes) {
  const Ints large = sizeof(T) == 4 ? sizes >> 24 != 0 : Ints{};
  const Words exact = large ? sizes >> 8 : sizes;
  const Words symbols = ((Words) __builtin_convertvector((Ints)exact, Reals) >> 22) - 254 + ((Words)large & 16);
  return sizes < 2 ? sizes : symbols;
}

template <class T>
uint32_t encode_dense(const Chunk& chunk, const T* old, const T* now, uint32_t top, uint8_t* out, Scratch& scratch,
                      Ahead& shared) {
  Scratch::Dense& dense = scratch.dense;
  Ahead ahead = shared;
  const uint32_t n = padded(chunk.n);
  const Layout layout = chunk.layout;
  for (size_t i = 0; i < n; i += kWords) {
    const Words symbols = symbols_of<T>(steps_of(old + i, now + i).sizes);
    narrow(classes_of(widen(old + i), layout, top) * kSymbols + symbols, dense.symbols + i);
  }
  std::memset(dense.counts, 0, sizeof dense.counts);
  for (size_t i = 0; i < n; i += 8) {
    for (size_t j = 0; j < 8; ++j) ++dense.counts[j % 4][dense.symbols[i + j]];
  }
  BitWriter writer(out);
  for (uint32_t first = 0; first < kClasses * kSymbols; first += kSymbols) {
    uint32_t* row = dense.table + first;
    for (uint32_t s = 0; s < kSymbols; ++s) {
      row[s] = 0;
      for (const uint32_t* counts : dense.counts) row[s] += counts[first + s];
      row[s] = weight_of(row[s]);
    }
    write_weights(writer, row);
    frequencies_of(row, 2 * 8 * sizeof(T));
    for (uint32_t s = 0, start = 0; s < kSymbols; start += row[s++] & 0xffff) row[s] |= start << 16;
  }
  uint8_t* at = writer.end();
  Words states[kVectors];
  for (Words& each : states) each = Words{} + (1 << kStateBits);
  for (size_t start = n; start != 0;) {
    start -= kLanes;
    fetch(ahead, 1);
    Words entries[kVectors], counts[kVectors], bits[kVectors];
    for (size_t v = 0, i = start; v < kVectors; ++v, i += kWords) {
      const Words symbols = widen(dense.symbols + i);
      const Steps steps = steps_of(old + i, now + i);
      entries[v] = gather(dense.table, symbols);
      counts[v] = extra_bits<T>(symbols % kSymbols);
      bits[v] = low_bits(steps.sizes << 1 | steps.signs, counts[v]);
    }
    for (uint32_t part = sizeof(T) == 4 ? 2 : 1; part-- > 0;) {
      for (uint32_t v = 0; v < kVectors; ++v) {
        const Words count = part_of<T>(counts[v], part);
        emit(states[v], (Words{} + (1u << 31)) >> count, at);
        states[v] = states[v] << count | (bits[v] >> part * kStateBits & ((1 << kStateBits) - 1));
      }
    }
    for (uint32_t v = 0; v < kVectors; ++v) {
      const Words frequencies = entries[v] & 0xffff;
      const Reals inverse = 0.9999997f / __builtin_convertvector((Ints)frequencies, Reals);
      emit(states[v], frequencies << (31 - kScaleBits), at);
      // The quotient is below 2^21, and the factor keeps its estimate from being too large: it is at most 2 too small.
      Words quotients =
          (Words) __builtin_convertvector(__builtin_convertvector((Ints)states[v], Reals) * inverse, Ints);
      const Ints rest = (Ints)(states[v] - quotients * frequencies);
      quotients -= (Words)(rest >= (Ints)frequencies) + (Words)(rest >= (Ints)(2 * frequencies));
      states[v] += (entries[v] >> 16) + quotients * (kScale - frequencies);
    }
  }
  std::memcpy(at, states, sizeof states);
  shared = ahead;
  return static_cast<uint32_t>(at + sizeof states - out);
}

template <class T>
bool decode_dense(const Chunk& chunk, const uint8_t* bytes, uint32_t top, T* data, Scratch& scratch, Ahead& shared) {
  uint32_t* table = scratch.dense.table;
  BitReader reader(bytes, chunk.nbytes);
  for (uint32_t c = 0; c < kClasses; ++c) {
    uint32_t row[kSymbols];
    if (!read_weights(reader, row, 2 * 8 * sizeof(T) - 1)) return false;
    frequencies_of(row, 2 * 8 * sizeof(T));
    uint32_t* slots = table + c * kScale;
    for (uint32_t s = 0; s < kSymbols; slots += row[s++]) {
      for (uint32_t i = 0, entry = s << 22 | row[s] << kScaleBits; i < row[s]; ++i) slots[i] = entry | i;
    }
  }
  Words states[kVectors];
  if (chunk.nbytes - reader.nbytes_read() < sizeof states) return false;
  // Reading stops one word before the first, so that a stream that is too short ends in the wrong place.
  const uint8_t *begin = bytes + reader.nbytes_read() - 2, *at = bytes + chunk.nbytes - sizeof states;
  for (uint32_t v = 0; v < kVectors; ++v) states[v] = for_refill(load<Words>(at + v * kVector));
  for (uint32_t i = 0; i < kLanes; ++i) {
    if (load<int32_t>(at + 4 * i) < 1 << kStateBits) return false;
  }
  Ahead ahead = shared;
  const Layout layout = chunk.layout;
  for (uint32_t start = 0, n = padded(chunk.n); start < n; start += kLanes) {
    fetch(ahead, 1);
    Words symbols[kVectors], bits[kVectors] = {};
    for (uint32_t v = kVectors; v-- > 0;) {
      const Words classes = for_refill(classes_of(widen(data + start + v * kWords), layout, top));
      const Words entries = gather(table, classes * kScale + states[v] % kScale);
      symbols[v] = entries >> 22;
      states[v] = (entries >> kScaleBits & 0xfff) * (states[v] / kScale) + entries % kScale;
      refill(states[v], at, begin);
    }
    for (uint32_t part = 0; part < (sizeof(T) == 4 ? 2 : 1); ++part) {
      for (uint32_t v = kVectors; v-- > 0;) {
        const Words count = part_of<T>(extra_bits<T>(symbols[v]), part);
        bits[v] |= low_bits(states[v], count) << part * kStateBits;
        states[v] >>= count;
        refill(states[v], at, begin);
      }
    }
    for (uint32_t v = 0; v < kVectors; ++v) {
      const Words s = symbols[v], sizes = (s < 2 ? s : (2 | s % 2) << less_by(s / 2, 1)) | bits[v] >> 1;
      T* some = data + start + v * kWords;
      narrow(widen(some) + for_refill(bits[v] % 2 == 0 ? sizes : -sizes), some);
    }
  }
  shared = ahead;
  for (uint32_t i = 0; i < kLanes; ++i) {
    if (states[i / kWords][i % kWords] != 1 << kStateBits) return false;
  }
  return at == begin + 2;
}

// Notes the elements that have another exponent than in `old`, as Kernels::decode says.
template <class T>
void note_moved(Chunk& chunk, const T* old, const T* now, Scratch& scratch) {
  const T field = static_cast<T>(chunk.layout.mask() << chunk.layout.shift());
  uint32_t count = 0;
  for (uint32_t word = 0, n = padded(chunk.n); word < n; word += 64) {
    uint64_t differ = 0;
    for (uint32_t part = 0; part < 64; part += kVector) {
      Vector<T> a[sizeof(T)], b[sizeof(T)];
      for (uint32_t i = 0, at = word + part; i < sizeof(T); ++i, at += kVector / sizeof(T)) {
        a[i] = load<Vector<T>>(old + at) & field;
        b[i] = load<Vector<T>>(now + at) & field;
      }
      differ |= uint64_t{differing<T>(a, b)} << part;
    }
    append_ones(differ, word, scratch.places + count);
    count += count_ones(differ);
  }
  for (uint32_t i = 0; i < count; ++i) reinterpret_cast<T*>(scratch.moved)[i] = old[scratch.places[i]];
  chunk.changed = count;
}

}  // namespace
}  // namespace dance::patches
