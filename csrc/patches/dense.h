// Dense chunks: the step of every element goes through one of 32 interleaved rANS coders (Duda 2013, Giesen 2014), with
// the frequencies of its class.
//
// Oracle: tests/reference/lossless.py. Test: tests/patches/test_payloads.py.
#pragma once

#include "patches/bits.h"
#include "patches/scan.h"

namespace dance::patches {
namespace {

constexpr uint32_t kVectors = kLanes / kWords;  // the vectors that hold the states of all coders
using FloatVector = Vector<float>;

DANCE_HD Words clamp_above(Words words, uint32_t limit) {
  const Words limits = Words{} + limit;
  return words < limits ? words : limits;
}
// Subtracts, stopping at zero.
DANCE_HD Words saturating_subtract(Words words, uint32_t amount) { return words - clamp_above(words, amount); }
DANCE_HD Words low_bits(Words words, Words count) { return words & (((Words{} + 1) << count) - 1); }

// class_of for a vector of old elements.
DANCE_HD Words compute_classes(Words old, Layout layout, uint32_t top_exponent) {
  return clamp_above(top_exponent - clamp_above(old >> layout.shift() & layout.mask(), top_exponent), kClasses - 1);
}

// The number of raw bits that follow a symbol: the sign, and the low bits of the magnitude that the symbol leaves open.
template <class T>
DANCE_HD Words extra_bits(Words symbols) {
  const Words count = symbols < 2 ? symbols : symbols >> 1;
  return sizeof(T) == 4 ? clamp_above(count, 2 * kStateBits) : count;
}

// Up to kStateBits raw bits fit into one rANS step, so elements of 4 bytes need two. Returns the bits in part 0 or 1.
template <class T>
DANCE_HD Words bits_in_part(Words count, uint32_t part) {
  return sizeof(T) < 4 ? count : part == 1 ? saturating_subtract(count, kStateBits) : clamp_above(count, kStateBits);
}

struct Steps {
  Words magnitudes, signs;
};

// Computes now - old as signed integers of the element's width, and splits them into magnitudes and signs.
template <class T>
DANCE_HD Steps compute_steps(const T* old, const T* now) {
  // The two shifts extend the sign of the difference to 32 bits.
  const Ints steps = (Ints)((widen(now) - widen(old)) << (32 - 8 * sizeof(T))) >> (32 - 8 * sizeof(T));
  return {steps < 0 ? -(Words)steps : (Words)steps, (Words)steps >> 31};
}

// Maps magnitudes to symbols. Those below 4 are their own symbol. Larger ones get twice the position of their leading
// one, plus the next bit, which can be read off the exponent and the top mantissa bit of a float.
template <class T>
DANCE_HD Words compute_symbols(Words magnitudes) {
  // A float holds 24 bits exactly. Larger magnitudes are shifted down by 8 bits, and their symbols raised by 2 * 8.
  const Ints large = sizeof(T) == 4 ? magnitudes >> 24 != 0 : Ints{};
  const Words exact = large ? magnitudes >> 8 : magnitudes;
  // Bits 22 and up of a float are twice its biased exponent plus the top mantissa bit; 254 is twice the bias.
  const Words symbols = ((Words) __builtin_convertvector((Ints)exact, FloatVector) >> 22) - 254 + ((Words)large & 16);
  return magnitudes < 2 ? magnitudes : symbols;
}

// The symbols that elements of type T can use: two for each bit. The last of them never occurs, because a magnitude is
// at most half of the range of T.
template <class T>
constexpr size_t kSymbolsOf = 2 * 8 * sizeof(T);

// Encodes a dense chunk, and returns its size. The output holds the symbol weights of each class, the rANS words, and
// the 32 final states.
template <class T>
uint32_t encode_dense(const Chunk& chunk, const T* old, const T* now, uint32_t top_exponent, uint8_t* out,
                      Scratch& scratch, Prefetcher& caller_prefetcher) {
  Scratch::Dense& dense = scratch.dense;
  Prefetcher prefetcher = caller_prefetcher;
  const uint32_t n = padded(chunk.n);
  const Layout layout = chunk.layout;
  // Finds the class and the symbol of each element, which together index the histograms and the table.
  for (size_t i = 0; i < n; i += kWords) {
    const Words symbols = compute_symbols<T>(compute_steps(old + i, now + i).magnitudes);
    narrow(compute_classes(widen(old + i), layout, top_exponent) * kSymbols + symbols, dense.symbols + i);
  }
  // Four histograms are filled in turn, so that repeated symbols do not wait for the same counter.
  std::memset(dense.counts, 0, sizeof dense.counts);
  for (size_t i = 0; i < n; i += 8) {
    for (size_t j = 0; j < 8; ++j) ++dense.counts[j % 4][dense.symbols[i + j]];
  }
  // Writes the weights of each class, and builds its row of the table. An entry holds the frequency of a symbol in its
  // low half, and the cumulative frequency in its high half.
  BitWriter writer(out);
  for (uint32_t row_start = 0; row_start < kClasses * kSymbols; row_start += kSymbols) {
    uint32_t* row = dense.table + row_start;
    for (uint32_t s = 0; s < kSymbols; ++s) {
      row[s] = 0;
      for (const uint32_t* counts : dense.counts) row[s] += counts[row_start + s];
      row[s] = weight_of(row[s]);
    }
    write_weights(writer, row);
    normalize_weights(row, kSymbolsOf<T>);
    for (uint32_t s = 0, cumulative = 0; s < kSymbols; cumulative += row[s++] & 0xffff) row[s] |= cumulative << 16;
  }
  // rANS decodes in reverse, so the elements are encoded from last to first.
  uint8_t* cursor = writer.end();
  Words states[kVectors];
  for (Words& state : states) state = Words{} + (1 << kStateBits);
  for (size_t start = n; start != 0;) {
    start -= kLanes;
    prefetch_lines(prefetcher, 1);
    Words entries[kVectors], num_raw_bits[kVectors], raw_bits[kVectors];
    for (size_t v = 0, i = start; v < kVectors; ++v, i += kWords) {
      const Words symbols = widen(dense.symbols + i);
      const Steps steps = compute_steps(old + i, now + i);
      entries[v] = gather(dense.table, symbols);
      num_raw_bits[v] = extra_bits<T>(symbols % kSymbols);
      raw_bits[v] = low_bits(steps.magnitudes << 1 | steps.signs, num_raw_bits[v]);
    }
    // Shifts the raw bits into the states, the high part first.
    for (uint32_t part = sizeof(T) == 4 ? 2 : 1; part-- > 0;) {
      for (uint32_t v = 0; v < kVectors; ++v) {
        const Words count = bits_in_part<T>(num_raw_bits[v], part);
        emit(states[v], (Words{} + (1u << 31)) >> count, cursor);
        states[v] = states[v] << count | (raw_bits[v] >> part * kStateBits & ((1 << kStateBits) - 1));
      }
    }
    // Encodes the symbols: state = state / frequency * kScale + state % frequency + cumulative frequency.
    for (uint32_t v = 0; v < kVectors; ++v) {
      const Words frequencies = entries[v] & 0xffff;
      const FloatVector inverse = 0.9999997f / __builtin_convertvector((Ints)frequencies, FloatVector);
      emit(states[v], frequencies << (31 - kScaleBits), cursor);
      // Divides by way of floats. The quotient is below 2^21, and the factor above makes its estimate too small by 0 to
      // 2, which the comparisons correct: a true one is -1.
      Words quotients =
          (Words) __builtin_convertvector(__builtin_convertvector((Ints)states[v], FloatVector) * inverse, Ints);
      const Ints remainders = (Ints)(states[v] - quotients * frequencies);
      quotients -= (Words)(remainders >= (Ints)frequencies) + (Words)(remainders >= (Ints)(2 * frequencies));
      states[v] += (entries[v] >> 16) + quotients * (kScale - frequencies);
    }
  }
  std::memcpy(cursor, states, sizeof states);
  caller_prefetcher = prefetcher;
  return static_cast<uint32_t>(cursor + sizeof states - out);
}

// The decoder's table has an entry for each class and rANS slot. From the lowest bit on, it holds the slot's offset
// within its symbol (kScaleBits bits), the symbol's frequency (12 bits), and the symbol.
constexpr int kEntryFrequencyMask = 0xfff;
constexpr int kEntrySymbolShift = 22;

// Adds the steps of a dense chunk to `data`, and returns whether the chunk was valid.
template <class T>
bool decode_dense(const Chunk& chunk, const uint8_t* bytes, uint32_t top_exponent, T* data, Scratch& scratch,
                  Prefetcher& caller_prefetcher) {
  uint32_t* table = scratch.dense.table;
  BitReader reader(bytes, chunk.nbytes);
  // Builds the table from the weights of each class.
  for (uint32_t c = 0; c < kClasses; ++c) {
    uint32_t row[kSymbols];
    if (!read_weights(reader, row, kSymbolsOf<T> - 1)) return false;
    normalize_weights(row, kSymbolsOf<T>);
    uint32_t* slots = table + c * kScale;
    for (uint32_t s = 0; s < kSymbols; slots += row[s++]) {
      for (uint32_t i = 0, entry = s << kEntrySymbolShift | row[s] << kScaleBits; i < row[s]; ++i) slots[i] = entry | i;
    }
  }
  // Loads and checks the states at the end of the chunk. The rANS words before them are read backwards.
  Words states[kVectors];
  if (chunk.nbytes - reader.nbytes_read() < sizeof states) return false;
  // Reading is clamped one word before the first, so a stream that is too short fails the final check of the position.
  const uint8_t *begin = bytes + reader.nbytes_read() - 2, *cursor = bytes + chunk.nbytes - sizeof states;
  for (uint32_t v = 0; v < kVectors; ++v) states[v] = for_refill(load<Words>(cursor + v * kVectorNbytes));
  for (uint32_t i = 0; i < kLanes; ++i) {
    if (load<int32_t>(cursor + 4 * i) < 1 << kStateBits) return false;
  }
  Prefetcher prefetcher = caller_prefetcher;
  const Layout layout = chunk.layout;
  for (uint32_t start = 0, n = padded(chunk.n); start < n; start += kLanes) {
    prefetch_lines(prefetcher, 1);
    Words symbols[kVectors], raw_bits[kVectors] = {};
    // Decodes a symbol from each state.
    for (uint32_t v = kVectors; v-- > 0;) {
      const Words classes = for_refill(compute_classes(widen(data + start + v * kWords), layout, top_exponent));
      const Words entries = gather(table, classes * kScale + states[v] % kScale);
      symbols[v] = entries >> kEntrySymbolShift;
      states[v] = (entries >> kScaleBits & kEntryFrequencyMask) * (states[v] / kScale) + entries % kScale;
      refill(states[v], cursor, begin);
    }
    // Shifts the raw bits out of the states, the low part first.
    for (uint32_t part = 0; part < (sizeof(T) == 4 ? 2 : 1); ++part) {
      for (uint32_t v = kVectors; v-- > 0;) {
        const Words count = bits_in_part<T>(extra_bits<T>(symbols[v]), part);
        raw_bits[v] |= low_bits(states[v], count) << part * kStateBits;
        states[v] >>= count;
        refill(states[v], cursor, begin);
      }
    }
    // Applies the steps. A symbol gives the two leading bits of a magnitude; the raw bits give the rest, and in bit 0
    // the sign.
    for (uint32_t v = 0; v < kVectors; ++v) {
      const Words symbol = symbols[v];
      const Words magnitudes =
          (symbol < 2 ? symbol : (2 | symbol % 2) << saturating_subtract(symbol / 2, 1)) | raw_bits[v] >> 1;
      T* elements = data + start + v * kWords;
      narrow(widen(elements) + for_refill(raw_bits[v] % 2 == 0 ? magnitudes : -magnitudes), elements);
    }
  }
  caller_prefetcher = prefetcher;
  // A valid stream ends in the encoder's initial states, with all of its words read.
  for (uint32_t i = 0; i < kLanes; ++i) {
    if (states[i / kWords][i % kWords] != 1 << kStateBits) return false;
  }
  return cursor == begin + 2;
}

// Records the positions and old values of the elements whose exponent differs from `old`, for the undo log.
template <class T>
void record_exponent_changes(Chunk& chunk, const T* old, const T* now, Scratch& scratch) {
  const T exponent_mask = static_cast<T>(chunk.layout.mask() << chunk.layout.shift());
  uint32_t count = 0;
  // Compares 64 elements for each mask, kVectorNbytes at a time; that many elements fill sizeof(T) vectors.
  for (uint32_t start = 0, n = padded(chunk.n); start < n; start += 64) {
    uint64_t changed_mask = 0;
    for (uint32_t offset = 0; offset < 64; offset += kVectorNbytes) {
      Vector<T> old_exponents[sizeof(T)], new_exponents[sizeof(T)];
      for (uint32_t i = 0, index = start + offset; i < sizeof(T); ++i, index += kVectorNbytes / sizeof(T)) {
        old_exponents[i] = load<Vector<T>>(old + index) & exponent_mask;
        new_exponents[i] = load<Vector<T>>(now + index) & exponent_mask;
      }
      changed_mask |= uint64_t{compare_unequal<T>(old_exponents, new_exponents)} << offset;
    }
    append_ones(changed_mask, start, scratch.positions + count);
    count += count_ones(changed_mask);
  }
  for (uint32_t i = 0; i < count; ++i) reinterpret_cast<T*>(scratch.old_values)[i] = old[scratch.positions[i]];
  chunk.changed = count;
}

}  // namespace
}  // namespace dance::patches
