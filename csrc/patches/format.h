// The constants and formulas of lossless payloads, for CPU and GPU (docs/format.md).
#pragma once

#include <cstdint>

#include "base/host_device.h"

namespace dance::patches {

// Elements that are coded together, and that are hashed together. Both arrays count as padded with zeros to whole
// blocks.
constexpr uint32_t kChunk = 1 << 16, kBlock = 1 << 10;

// Coarse and fine are sparse chunks, with a class for each two exponents or for each one.
enum class Mode : uint32_t { coarse = 0, fine = 1, dense = 2, plain = 3 };

constexpr uint32_t kClasses = 16;
constexpr uint32_t kTopSamples = 32, kPlainSamples = 256;
constexpr uint32_t kEscape = 8;  // the largest quotient of a Rice code
constexpr uint32_t kLanes = 32, kSymbols = 64, kScaleBits = 10, kScale = 1 << kScaleBits, kStateBits = 15;
constexpr uint32_t kLevels = 6;  // of a plain chunk's bytes
constexpr uint32_t kMostSparse = kChunk / 4;

// No chunk takes more bytes than its elements and these.
constexpr uint32_t kChunkOverhead = 7;
// What an encoder may write before it finds that a plain chunk is shorter; what a decoder may read beside a chunk.
constexpr uint32_t kEncodeRoom = 16 * kChunk, kReadSlack = 128;

DANCE_HD uint64_t payload_bound(uint64_t numel, uint32_t width) {
  return numel * width + (numel + kChunk - 1) / kChunk * kChunkOverhead;
}

// Of an element: 1, 2 or 4 bytes, and the bits of the exponent behind the sign; 0 for integers.
struct Layout {
  uint32_t width, exponent_bits;

  DANCE_HD uint32_t shift() const { return 8 * width - 1 - exponent_bits; }
  DANCE_HD uint32_t mask() const { return (1u << exponent_bits) - 1; }
  DANCE_HD uint32_t exponent(uint32_t element) const { return element >> shift() & mask(); }
  // Bits of the highest plane of a plain chunk that belong to the mantissa.
  DANCE_HD uint32_t low_bits() const { return exponent_bits == 0 ? 0 : 8 - exponent_bits; }
};

DANCE_HD uint32_t least(uint32_t a, uint32_t b) { return a < b ? a : b; }
DANCE_HD uint32_t padded(uint32_t n) { return (n + kBlock - 1) / kBlock * kBlock; }

#if defined(__CUDA_ARCH__)
DANCE_HD uint32_t bit_length(uint32_t value) { return 32 - __clz(value); }
DANCE_HD uint32_t count_ones(uint64_t bits) { return __popcll(bits); }
DANCE_HD uint32_t lowest_one(uint64_t bits) { return __popcll(~bits & (bits - 1)); }
#else
DANCE_HD uint32_t bit_length(uint32_t value) { return 63 - __builtin_clzll(uint64_t{value} << 1 | 1); }
DANCE_HD uint32_t count_ones(uint64_t bits) { return __builtin_popcountll(bits); }
DANCE_HD uint32_t lowest_one(uint64_t bits) { return __builtin_ctzll(bits); }
#endif

// The i-th of evenly spread places below n <= 2^16, by the golden ratio: a stride would meet few columns of a matrix.
DANCE_HD uint32_t sample_at(uint32_t i, uint32_t n) { return (i * 40503 & 0xffff) * n >> 16; }

DANCE_HD uint32_t class_of(uint32_t exponent, uint32_t top) {
  return exponent >= top ? 0 : least(top - exponent, kClasses - 1);
}

// How the encoder codes a chunk of n elements with a base. Short chunks cannot pay for the tables of a dense one.
DANCE_HD Mode mode_for(uint32_t changed, uint32_t n) {
  if (changed > n / 4 && changed > 4096) return Mode::dense;
  return changed > 1536 ? Mode::fine : Mode::coarse;
}

// Whether the encoder then tries a plain chunk, too.
DANCE_HD bool tries_plain(uint32_t nbytes, uint32_t n, Layout layout) { return 2 * nbytes > n * layout.width; }

// ---- digests

constexpr uint64_t kGolden = 0x9e3779b97f4a7c15;

// SplitMix64's output function (Steele et al. 2014).
DANCE_HD constexpr uint64_t mix(uint64_t x) {
  x = (x ^ x >> 30) * 0xbf58476d1ce4e5b9;
  x = (x ^ x >> 27) * 0x94d049bb133111eb;
  return x ^ x >> 31;
}

DANCE_HD constexpr uint64_t key_of(uint64_t word) { return mix((word + 1) * kGolden); }

// What a block adds to the digest, from the sum over its words (NH, Black et al. 1999).
DANCE_HD uint64_t block_digest(uint64_t sum, uint64_t block) { return mix(sum + (block + 1) * kGolden); }

// ---- dense chunks

// Turns the weights of a class's symbols into frequencies whose sum is kScale.
DANCE_HD void frequencies_of(uint32_t* weights, uint32_t count) {
  uint32_t used = 0, total = 0, largest = 0, given = 0;
  for (uint32_t s = 0; s < count; ++s) {
    used += weights[s] != 0;
    total += weights[s] * weights[s];
    if (weights[s] > weights[largest]) largest = s;
  }
  for (uint32_t s = 0; s < count; ++s) {
    if (weights[s] != 0) weights[s] = 1 + weights[s] * weights[s] * (kScale - used) / total;
    given += weights[s];
  }
  weights[largest] += kScale - given;
}

constexpr uint32_t kLargestWeight = 128;

// About half the square root: finer steps would only describe the noise of the count.
DANCE_HD uint32_t weight_of(uint32_t count) {
  uint32_t root = 0;
  for (uint32_t bit = count == 0 ? 0 : 256; bit != 0; bit >>= 1) {
    if ((root + bit) * (root + bit) <= count) root += bit;
  }
  return (root + 1) / 2;
}

// ---- plain chunks

// The first byte of a plane. kCoded + e is a coded plane with e extra rows of low bits, so that a code stands for 2^e
// neighbouring bytes: that suits exponents which spread widely.
constexpr uint8_t kRaw = 0, kConstant = 1, kCoded = 2;

// The encoder codes a plane of at least so many bytes, if its three commonest cover so many samples.
constexpr uint32_t kLeastCoded = 64, kLeastCovered = 96;

DANCE_HD uint32_t max_extra_bits(uint32_t low, uint32_t level) { return low == 0 && level == 0 ? 2 : 0; }

// Whether the encoder tries another extra bit. Random bytes cover fewer samples, and are not worth a second look.
DANCE_HD bool is_spread(uint32_t covered) { return covered >= 32 && covered < 112; }

DANCE_HD bool is_valid_kind(uint32_t kind, uint32_t low, uint32_t level) {
  return kind < kCoded || (level < kLevels && kind - kCoded <= max_extra_bits(low, level));
}

// Of one bit for each of n bytes.
DANCE_HD uint32_t plane_nbytes(uint32_t n) { return (n + 63) / 64 * 8; }

// What follows the first byte of a plane, up to its escapes.
DANCE_HD uint32_t level_nbytes(uint32_t kind, uint32_t n, uint32_t low) {
  if (kind == kRaw) return n;
  return kind == kConstant ? 1 : 3 + (2 + low) * plane_nbytes(n);
}

// Rotates the highest 16 bits (of a byte: all) so that the exponent leads, and back.
template <class T>
DANCE_HD T exponent_first(T x) {
  if constexpr (sizeof(T) == 4) return T{exponent_first(static_cast<uint16_t>(x >> 16))} << 16 | (x & 0xffff);
  return static_cast<T>(static_cast<T>(x << 1) | static_cast<T>(x >> (8 * sizeof(T) - 1)));
}

template <class T>
DANCE_HD T sign_first(T x) {
  if constexpr (sizeof(T) == 4) return T{sign_first(static_cast<uint16_t>(x >> 16))} << 16 | (x & 0xffff);
  return static_cast<T>(static_cast<T>(x >> 1) | static_cast<T>(x << (8 * sizeof(T) - 1)));
}

// The three commonest bytes of a sample, the smaller first among equals; returns how many samples they cover.
DANCE_HD uint32_t choose_common(const uint16_t* counts, uint8_t* common) {
  uint32_t covered = 0, before = ~0u;
  for (uint32_t i = 0; i < 3; ++i) {
    uint32_t best = 0;
    for (uint32_t byte = 0; byte < 256; ++byte) {
      const uint32_t key = uint32_t{counts[byte]} << 8 | (255 - byte), open = key & (0 - uint32_t{key < before});
      best = open > best ? open : best;
    }
    common[i] = static_cast<uint8_t>(255 - best);
    covered += best >> 8;
    before = best;
  }
  return covered;
}

// ---- the frame of a chunk: 4 * bytes + mode, in groups of seven bits

DANCE_HD uint32_t frame_nbytes(uint32_t nbytes) { return nbytes < 32 ? 1 : nbytes < 4096 ? 2 : 3; }

DANCE_HD void write_frame(uint8_t* out, uint32_t nbytes, Mode mode) {
  uint32_t value = 4 * nbytes + static_cast<uint32_t>(mode);
  for (; value >= 128; value >>= 7) *out++ = static_cast<uint8_t>(value | 128);
  *out = static_cast<uint8_t>(value);
}

struct Frame {
  const uint8_t* bytes;
  uint32_t nbytes;
  Mode mode;
};

// Moves `at` behind an untrusted chunk; false if that does not end before `end`.
DANCE_HD bool read_frame(const uint8_t*& at, const uint8_t* end, Frame& frame) {
  uint32_t value = 0, shift = 0;
  do {
    if (at == end || shift == 21) return false;
    value |= (*at & 127u) << shift;
    shift += 7;
  } while (*at++ >= 128);
  frame = {at, value / 4, static_cast<Mode>(value % 4)};
  if (frame.nbytes > end - at) return false;
  at += frame.nbytes;
  return true;
}

}  // namespace dance::patches
