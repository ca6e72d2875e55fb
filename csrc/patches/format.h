// The constants and formulas of lossless payloads, for CPU and GPU (spec/format.md).
#pragma once

#include <cstdint>

#include "base/host_device.h"

namespace dance::patches {

// A chunk of elements is coded independently, and a block is hashed as a unit. Arrays are treated as if padded with
// zeros to whole blocks.
constexpr uint32_t kChunk = 1 << 16;
constexpr uint32_t kBlock = 1 << 10;

// How a chunk is coded. Coarse and fine chunks are sparse: they list the changed elements by class, with two exponents
// or one in each class. A dense chunk codes the step of every element, and a plain chunk needs no base.
enum class Mode : uint32_t { coarse = 0, fine = 1, dense = 2, plain = 3 };

constexpr uint32_t kClasses = 16;
constexpr uint32_t kTopSamples = 32;     // the elements that are sampled for the largest exponent
constexpr uint32_t kPlainSamples = 256;  // the bytes of a plane that are sampled for the commonest ones
constexpr uint32_t kEscape = 8;          // the largest quotient of a Rice code
constexpr uint32_t kLanes = 32;          // the interleaved rANS coders of a dense chunk
constexpr uint32_t kSymbols = 64;        // the symbols for steps in each class of a dense chunk
constexpr uint32_t kScaleBits = 10;
constexpr uint32_t kScale = 1 << kScaleBits;  // the sum of the rANS frequencies of a class
constexpr uint32_t kStateBits = 15;           // a rANS state lies in [2^kStateBits, 2^31)
constexpr uint32_t kLevels = 6;               // the most coded levels of a plane in a plain chunk
constexpr uint32_t kMaxSparseChanges = kChunk / 4;

// The most bytes that an encoded chunk can take beyond those of its elements.
constexpr uint32_t kChunkOverhead = 7;
// How many bytes an encoder may write before it finds that a plain chunk is shorter, and how many a decoder may read on
// either side of a chunk.
constexpr uint32_t kEncodeRoom = 16 * kChunk;
constexpr uint32_t kReadSlack = 128;

DANCE_HD uint64_t payload_bound(uint64_t numel, uint32_t width) {
  return numel * width + (numel + kChunk - 1) / kChunk * kChunkOverhead;
}

// The format of an element: its width of 1, 2 or 4 bytes, and the number of exponent bits after the sign, or 0 for
// integers.
struct Layout {
  uint32_t width, exponent_bits;

  // The exponent is the field mask() << shift() of an element.
  DANCE_HD uint32_t shift() const { return 8 * width - 1 - exponent_bits; }
  DANCE_HD uint32_t mask() const { return (1u << exponent_bits) - 1; }
  DANCE_HD uint32_t exponent(uint32_t element) const { return element >> shift() & mask(); }
  // Bits of the highest plane of a plain chunk that belong to the mantissa.
  DANCE_HD uint32_t low_bits() const { return exponent_bits == 0 ? 0 : 8 - exponent_bits; }
};

DANCE_HD uint32_t min_of(uint32_t a, uint32_t b) { return a < b ? a : b; }
DANCE_HD uint32_t padded(uint32_t n) { return (n + kBlock - 1) / kBlock * kBlock; }

// bit_length counts binary digits, and is 0 for 0. lowest_one gives the position of the lowest one, which must exist.
#if defined(__CUDA_ARCH__)
DANCE_HD uint32_t bit_length(uint32_t value) { return 32 - __clz(value); }
DANCE_HD uint32_t count_ones(uint64_t bits) { return __popcll(bits); }
DANCE_HD uint32_t lowest_one(uint64_t bits) { return __popcll(~bits & (bits - 1)); }
#else
DANCE_HD uint32_t bit_length(uint32_t value) { return 63 - __builtin_clzll(uint64_t{value} << 1 | 1); }
DANCE_HD uint32_t count_ones(uint64_t bits) { return __builtin_popcountll(bits); }
DANCE_HD uint32_t lowest_one(uint64_t bits) { return __builtin_ctzll(bits); }
#endif

// The position of sample i among n <= 2^16 elements. Multiples of the golden ratio spread evenly, whereas a fixed
// stride would hit only a few columns of a matrix. 40503 is 2^16 divided by that ratio.
DANCE_HD uint32_t sample_at(uint32_t i, uint32_t n) { return (i * 40503 & 0xffff) * n >> 16; }

// An element's class is the distance of its old exponent below the largest exponent in the chunk's sample.
DANCE_HD uint32_t class_of(uint32_t exponent, uint32_t top_exponent) {
  return exponent >= top_exponent ? 0 : min_of(top_exponent - exponent, kClasses - 1);
}

constexpr uint32_t kMaxCoarseChanges = 1536;
constexpr uint32_t kAlwaysSparseChanges = 4096;

// Chooses how to code a chunk of n elements with a base. Short chunks cannot pay for the tables of a dense one.
DANCE_HD Mode choose_mode(uint32_t changed, uint32_t n) {
  if (changed > n / 4 && changed > kAlwaysSparseChanges) return Mode::dense;
  return changed > kMaxCoarseChanges ? Mode::fine : Mode::coarse;
}

// Whether a patch of `nbytes` is so large that the encoder also tries a plain chunk.
DANCE_HD bool tries_plain(uint32_t nbytes, uint32_t n, Layout layout) { return 2 * nbytes > n * layout.width; }

// ---- digests

constexpr uint64_t kGolden = 0x9e3779b97f4a7c15;

// SplitMix64's output function (Steele et al. 2014).
DANCE_HD constexpr uint64_t mix(uint64_t x) {
  x = (x ^ x >> 30) * 0xbf58476d1ce4e5b9;
  x = (x ^ x >> 27) * 0x94d049bb133111eb;
  return x ^ x >> 31;
}

// The hash key of the 64-bit word with this index in its block.
DANCE_HD constexpr uint64_t key_of(uint64_t word) { return mix((word + 1) * kGolden); }

// A block's term of the digest, from the sum over its words (the NH hash of Black et al. 1999).
DANCE_HD uint64_t block_digest(uint64_t sum, uint64_t block) { return mix(sum + (block + 1) * kGolden); }

// ---- dense chunks

// Replaces the weights of a class's symbols by frequencies that add up to kScale. They are proportional to the squared
// weights, and the largest takes the rounding error.
DANCE_HD void normalize_weights(uint32_t* weights, uint32_t count) {
  uint32_t num_used = 0;
  uint32_t total = 0;
  uint32_t largest = 0;
  uint32_t assigned = 0;
  for (uint32_t s = 0; s < count; ++s) {
    num_used += weights[s] != 0;
    total += weights[s] * weights[s];
    if (weights[s] > weights[largest]) largest = s;
  }
  for (uint32_t s = 0; s < count; ++s) {
    if (weights[s] != 0) weights[s] = 1 + weights[s] * weights[s] * (kScale - num_used) / total;
    assigned += weights[s];
  }
  weights[largest] += kScale - assigned;
}

constexpr uint32_t kLargestWeight = 128;

// The weight that is sent for a symbol's count: about half its square root. Finer steps would only describe noise.
DANCE_HD uint32_t weight_of(uint32_t count) {
  uint32_t root = 0;
  // Finds the integer square root bit by bit. A count is at most kChunk, whose root is 256.
  for (uint32_t bit = count == 0 ? 0 : 256; bit != 0; bit >>= 1) {
    if ((root + bit) * (root + bit) <= count) root += bit;
  }
  return (root + 1) / 2;
}

// ---- plain chunks

// The first byte of a plane. kCoded + e is a coded plane with e extra rows of low bits, so that a code stands for 2^e
// neighbouring bytes: that suits exponents which spread widely.
constexpr uint8_t kRaw = 0;
constexpr uint8_t kConstant = 1;
constexpr uint8_t kCoded = 2;

// The encoder codes a plane if it has this many bytes, and its three commonest bytes cover this many samples.
constexpr uint32_t kMinCodedBytes = 64;
constexpr uint32_t kMinCoveredSamples = 96;

// How many extra rows of low bits a plane may have. Only an outermost plane without low bits of its own has any.
DANCE_HD uint32_t max_extra_bits(uint32_t num_low_bits, uint32_t level) {
  return num_low_bits == 0 && level == 0 ? 2 : 0;
}

// Whether the encoder tries another extra bit. Random bytes cover fewer samples, and are not worth a second look.
DANCE_HD bool is_spread(uint32_t covered) { return covered >= 32 && covered < 112; }

// Whether a plane at this level of nesting may begin with the byte `kind`.
DANCE_HD bool is_valid_kind(uint32_t kind, uint32_t num_low_bits, uint32_t level) {
  return kind < kCoded || (level < kLevels && kind - kCoded <= max_extra_bits(num_low_bits, level));
}

// The size of a row with one bit for each of n bytes, padded to 8 bytes.
DANCE_HD uint32_t plane_nbytes(uint32_t n) { return (n + 63) / 64 * 8; }

// The size of a level after the byte that gives its kind, without its escapes. A coded level has its three
// commonest bytes, two rows for the bits of the codes, and a row for each low bit.
DANCE_HD uint32_t level_nbytes(uint32_t kind, uint32_t n, uint32_t num_low_bits) {
  if (kind == kRaw) return n;
  return kind == kConstant ? 1 : 3 + (2 + num_low_bits) * plane_nbytes(n);
}

// Rotates the highest 16 bits of an element, or all of a single byte, so that the exponent comes first. sign_first is
// the inverse.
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

// Picks the three commonest bytes of a histogram, preferring smaller bytes in a tie. Returns how many samples they
// cover.
DANCE_HD uint32_t choose_common(const uint16_t* counts, uint8_t* common) {
  // A key orders bytes by count, and then by smallness. Each round finds the largest key below that of the round
  // before; a mask turns the other keys into 0 without a branch.
  uint32_t covered = 0;
  uint32_t previous_key = ~0u;
  for (uint32_t i = 0; i < 3; ++i) {
    uint32_t best_key = 0;
    for (uint32_t byte = 0; byte < 256; ++byte) {
      const uint32_t key = uint32_t{counts[byte]} << 8 | (255 - byte);
      const uint32_t eligible_key = key & (0 - uint32_t{key < previous_key});
      best_key = eligible_key > best_key ? eligible_key : best_key;
    }
    common[i] = static_cast<uint8_t>(255 - best_key);
    covered += best_key >> 8;
    previous_key = best_key;
  }
  return covered;
}

// ---- the frame of a chunk: 4 * bytes + mode, in groups of seven bits

constexpr int kMaxFrameNbytes = 3;

// The mode takes two bits, so one byte holds sizes of 5 bits, and two bytes hold sizes of 12.
DANCE_HD uint32_t frame_nbytes(uint32_t nbytes) { return nbytes < 32 ? 1 : nbytes < 4096 ? 2 : kMaxFrameNbytes; }

// Writes the lowest group first. The top bit of a byte says that another follows (LEB128).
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

// Reads the frame of an untrusted chunk, and moves `cursor` past the chunk. Returns false if it runs beyond `end`.
DANCE_HD bool read_frame(const uint8_t*& cursor, const uint8_t* end, Frame& frame) {
  uint32_t value = 0;
  uint32_t shift = 0;
  do {
    if (cursor == end || shift == 7 * kMaxFrameNbytes) return false;
    value |= (*cursor & 127u) << shift;
    shift += 7;
  } while (*cursor++ >= 128);
  frame = {cursor, value / 4, static_cast<Mode>(value % 4)};
  if (frame.nbytes > end - cursor) return false;
  cursor += frame.nbytes;
  return true;
}

}  // namespace dance::patches
