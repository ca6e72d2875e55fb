// Sums packets of one dense codec in registers, with AVX2. Included by kernels.cpp alone, once for each CPU target.
//
// A tile is eight vectors of eight consecutive elements. Every packet is added to it before it is stored. With codes of
// whole bytes its vectors are neighbours. With packed codes they share eight words, and so lie as many elements apart
// as a block has words (packing.h).
//
// Oracle: tests/reference/operations.py. Test: tests/codecs/test_sums.py.
#pragma once

#include <type_traits>

#include "cpu/encode_vectors.h"
#include "cpu/kernels.h"
#include "cpu/prefetch.h"
#include "cpu/rotate.h"

namespace dance::cpu {
namespace {

// Whether the vectors of a tile share their words. A block of mxfp4 is smaller than a tile, and is read as bytes.
template <class Codec>
constexpr bool has_strided_tiles = Codec::bits < 8 && !has_minifloats<Codec>;

// Such a block must have eight words.
template <class Codec>
constexpr uint32_t kMinSumBlock = has_strided_tiles<Codec> ? 8 * 32 / Codec::bits : kMinBlock;

#if defined(DANCE_HAS_VECTORS)
constexpr uint32_t kTileVectors = kSumTile / kFloats;

// Where a tile lies.
struct Tile {
  bool is_strided;
  uint64_t block;       // in which it begins. A tile of whole bytes may span two blocks of 32
  uint64_t number;      // the tiles before it, times kSumTile
  uint64_t first;       // its first element
  uint64_t stride;      // the elements from one of its vectors to the next
  uint64_t word;        // of packed codes: the first of its words
  uint32_t first_bit;   // and the bit of these words at which its codes begin
  uint32_t block_bits;  // the logarithm of the block size
};

template <class Codec>
DANCE_INLINE Tile locate_tile(uint64_t number, uint32_t block_bits) {
  const uint64_t block = number >> block_bits;
  if constexpr (!has_strided_tiles<Codec>) return {false, block, number, number, kFloats, 0, 0, block_bits};
  // The tiles of a block take its words in turn, and then go on to their next eight codes.
  const uint32_t word_bits = block_bits + __builtin_ctz(Codec::bits) - 5;
  const uint64_t words_passed = (number - (block << block_bits)) / kTileVectors;
  const uint64_t first_slot = (words_passed >> word_bits) * kTileVectors;
  const uint64_t column = words_passed & ((uint64_t{1} << word_bits) - 1);
  return {true,
          block,
          number,
          (block << block_bits) + (first_slot << word_bits) + column,
          uint64_t{1} << word_bits,
          (block << word_bits) + column,
          static_cast<uint32_t>(first_slot * Codec::bits),
          block_bits};
}

// NOLINTBEGIN(portability-simd-intrinsics): widening loads, F16C and permutations have no portable form
DANCE_INLINE __m128i load_8_bytes(const uint8_t* bytes) {
  return _mm_loadl_epi64(reinterpret_cast<const __m128i*>(bytes));
}

// Returns eight elements of a codec without scales.
template <class Codec>
DANCE_INLINE Floats load_unscaled(const uint8_t* codes) {
  if constexpr (Codec::id == None::id) return load<Floats>(codes);
  const auto halves = load<__m128i>(codes);
  if constexpr (Codec::id == Fp16::id) return (Floats)_mm256_cvtph_ps(halves);
  return bits_float((FloatsBits)_mm256_cvtepu16_epi32(halves) << 16);
}

// Returns eight codes of 8 or 16 bits, with their signs extended.
template <uint32_t bits>
DANCE_INLINE FloatsBits load_integers(const uint8_t* codes) {
  if constexpr (bits == 8) return (FloatsBits)_mm256_cvtepi8_epi32(load_8_bytes(codes));
  return (FloatsBits)_mm256_cvtepi16_epi32(load<__m128i>(codes));
}

// Returns vector k of a tile of 8-bit floats, converted as float16. That keeps subnormal numbers exact, but the values
// lack the factor 2^(15 - Format::kBias).
template <class Codec>
DANCE_INLINE Floats load_minifloats(const uint8_t* codes, uint32_t k) {
  using Format = typename Codec::Minifloat;
  constexpr int kShift = Format::kDropped - Binary16::kDropped;  // aligns the two mantissas
  constexpr auto kMask = static_cast<short>(kSignBit16 | (Format::kSign - 1) << kShift);
  const __m128i halves = _mm_slli_epi16(_mm_cvtepi8_epi16(load_8_bytes(codes + k * kFloats)), kShift);
  return (Floats)_mm256_cvtph_ps(halves & _mm_set1_epi16(kMask));
}

// Returns vector k of a tile of E2m1 codes. Tables give the two bytes of each value as bfloat16, for a whole block at a
// time; the compiler shares that among its four vectors.
DANCE_INLINE Floats load_nibbles(const uint8_t* codes, uint32_t k) {
  const auto both_halves = [](uint64_t low, uint64_t high) { return (__m256i)__v4du{low, high, low, high}; };
  // A block has four words. Their bytes k % 4 hold four elements in the low nibbles, and the next four in the high.
  const __m256i words = _mm256_broadcastsi128_si256(load<__m128i>(codes + k / 4 * 16));
  const __m256i bytes = _mm256_shuffle_epi8(words, both_halves(0x0d0c090805040100, 0x0f0e0b0a07060302));
  const __m256i nibbles = _mm256_srlv_epi64(bytes, _mm256_setr_epi64x(0, 0, 4, 4)) & _mm256_set1_epi8(15);
  const __m256i low = _mm256_shuffle_epi8(both_halves(0xc0804000c0800000, 0xc0804000c0800000), nibbles);
  const __m256i high = _mm256_shuffle_epi8(both_halves(0x404040403f3f3f00, 0xc0c0c0c0bfbfbf80), nibbles);
  const auto pairs = (FloatsBits)(k % 4 < 2 ? _mm256_unpacklo_epi8(low, high) : _mm256_unpackhi_epi8(low, high));
  return bits_float(k % 2 == 0 ? pairs << 16 : pairs & 0xffff0000u);
}

// scale_value of each byte. Loading it takes none of the shifts, which bound the sum of mxfp4.
struct Powers {
  float of[256] = {};

  constexpr Powers() {
    of[1] = kSmallestNormal;
    for (uint32_t exponent = 2; exponent < 255; ++exponent) of[exponent] = 2 * of[exponent - 1];
  }
};
constexpr Powers kPowers;

// A product that needs no rounding, so that fusing it with an addition changes no bit.
struct ExactProduct {
  Floats values, scale;
};
DANCE_INLINE Floats evaluate(Floats values) { return values; }
DANCE_INLINE Floats evaluate(ExactProduct product) { return product.values * product.scale; }
template <class Term>
DANCE_INLINE Floats add_term(Floats sum, Term term) {
#if defined(__FMA__)
  if constexpr (std::is_same_v<Term, ExactProduct>) return _mm256_fmadd_ps(term.values, term.scale, sum);
#endif
  return sum + evaluate(term);
}

// Takes entry `index & 3` of a table that stands in both halves of a vector.
DANCE_INLINE Floats look_up_floats(Floats table, FloatsBits index) {
  return (Floats)_mm256_permutevar_ps((__m256)table, (__m256i)index);
}
// NOLINTEND(portability-simd-intrinsics)

// Returns an address that the compiler cannot trace. GCC 12 would compute every offset from it ahead of the loop over
// the packets, for all their codecs, and keep them on the stack.
DANCE_INLINE const uint8_t* hide(const uint8_t* address) {
  asm("" : "+r"(address));  // NOLINT(portability-no-assembler)
  return address;
}

// Calls take(k, term) with each weighted vector of a packet's tile, as Floats or as an ExactProduct.
template <class Codec, bool is_weighted, class Take>
DANCE_INLINE void read_tile(const Addend& addend, const Tile& tile, float weight, const Take& take) {
  const auto weigh = [&](Floats values)
                         __attribute__((always_inline)) { return is_weighted ? values * weight : values; };
  const auto scale_of = [&](uint32_t k) __attribute__((always_inline)) {
    const auto* scales = static_cast<const typename Codec::Scale*>(addend.scales);
    return scale_value(scales[tile.block + (k * kFloats >> tile.block_bits)]);
  };
  const uint8_t* ahead = hide(addend.codes + tile.number / 8 * Codec::bits);
  prefetch_ahead(ahead, kSumTile / 8 * Codec::bits);
  const uint8_t* codes = has_strided_tiles<Codec> ? addend.codes + 4 * tile.word
                         : tile.is_strided        ? hide(addend.codes + tile.first / 8 * Codec::bits)
                                                  : ahead;
#pragma GCC unroll 8
  for (uint32_t k = 0; k < kTileVectors; ++k) {
    if constexpr (!has_scales<Codec>) {
      take(k, weigh(load_unscaled<Codec>(codes + k * tile.stride * (Codec::bits / 8))));
    } else if constexpr (Codec::id == MxFp4::id) {
      const Floats scale = kPowers.of[static_cast<const uint8_t*>(addend.scales)[tile.block + k / 4]] - Floats{};
      if constexpr (is_weighted) {
        take(k, weigh(load_nibbles(codes, k) * scale));
      } else {
        take(k, ExactProduct{load_nibbles(codes, k), scale});
      }
    } else if constexpr (has_minifloats<Codec>) {
      constexpr float kMissingFactor = 1 << (Binary16::kBias - Codec::Minifloat::kBias);
      take(k, weigh(load_minifloats<Codec>(codes, k) * (scale_of(k & 4) * kMissingFactor)));
    } else if constexpr (Codec::bits >= 8) {
      take(k, weigh(Codec::decode(load_integers<Codec::bits>(codes + k * Codec::bits), scale_of(k & 4))));
    } else if constexpr (Codec::bits == 4) {
      const auto codes_on_top = (FloatsInts)(load<FloatsBits>(codes) << (28 - 4 * k));
      take(k, weigh(Codec::decode((FloatsBits)(codes_on_top >> 28), scale_of(0))));
    } else {
      // Codes of 1 or 2 bits select from their four values, which the compiler computes once for the tile.
      const Floats table = weigh(Codec::decode((FloatsBits)FloatsInts{0, 1, -2, -1, 0, 1, -2, -1}, scale_of(0)));
      take(k, look_up_floats(table, load<FloatsBits>(codes) >> tile.first_bit >> k * Codec::bits));
    }
  }
}

// Does read_tile for a packet of Codec or of a codec without scales.
template <class Codec, bool is_weighted, class Take>
DANCE_INLINE void read_any_tile(const Addend& addend, const Tile& tile, float weight, const Take& take) {
  if (__builtin_expect(addend.id == Codec::id, 1)) return read_tile<Codec, is_weighted>(addend, tile, weight, take);
  if (addend.id == None::id) return read_tile<None, is_weighted>(addend, tile, weight, take);
  if (addend.id == Fp16::id) return read_tile<Fp16, is_weighted>(addend, tile, weight, take);
  read_tile<Bf16, is_weighted>(addend, tile, weight, take);
}

// kFixedSize is the block size if that is known at compile time, and otherwise 0.
template <class Codec, bool is_weighted, uint32_t kFixedSize>
DANCE_OUTLINE bool sum_tiles(const SumJob job, uint64_t begin, uint64_t n, float* __restrict out) {
  const uint32_t block_bits = __builtin_ctz(loop_length<kFixedSize>(job.block));
  // The total of all sums is not finite if one of them is not. If only the total overflows, the caller loses time.
  Floats total{};
  for (uint64_t number = begin; number < begin + n; number += kSumTile) {
    const Tile tile = locate_tile<Codec>(number, block_bits);
    Floats sums[kTileVectors];
    const auto set = [&](uint32_t k, auto term) __attribute__((always_inline)) { sums[k] = evaluate(term); };
    const auto add = [&](uint32_t k, auto term) __attribute__((always_inline)) { sums[k] = add_term(sums[k], term); };
    read_any_tile<Codec, is_weighted>(job.addends[0], tile, job.weight, set);
    for (const Addend* addend = job.addends + 1; addend != job.addends + job.num_addends; ++addend) {
      read_any_tile<Codec, is_weighted>(*addend, tile, job.weight, add);
    }
    if (job.prefetches_output) prefetch_ahead(out + (number - begin), kSumTile);
#pragma GCC unroll 8
    for (uint32_t k = 0; k < kTileVectors; ++k) {
      const Floats sum = sums[k];
      std::memcpy(out + (tile.first - begin) + k * tile.stride, &sum, sizeof sum);
    }
    total += ((sums[0] + sums[1]) + (sums[2] + sums[3])) + ((sums[4] + sums[5]) + (sums[6] + sums[7]));
  }
  return _mm256_movemask_ps((__m256)(magnitude(total) >= static_cast<int32_t>(kInfinityBits))) == 0;  // NOLINT
}

template <class Codec>
bool sum_blocks(const SumJob& job, uint64_t begin, uint64_t n, float* out) {
  constexpr uint32_t kBlock = fixed_block<Codec>;
  if constexpr (has_scales<Codec> && Codec::kFixedBlock == 0) {
    if (job.block != kBlock) return sum_tiles<Codec, /*is_weighted=*/true, kRuntimeSize>(job, begin, n, out);
  }
  return job.weight == 1.0f ? sum_tiles<Codec, /*is_weighted=*/false, kBlock>(job, begin, n, out)
                            : sum_tiles<Codec, /*is_weighted=*/true, kBlock>(job, begin, n, out);
}

// Whether a codec can be summed with vectors.
template <class Codec, class = void>
constexpr bool decodes_vectors = !has_scales<Codec> || has_minifloats<Codec>;
template <class Codec>
constexpr bool decodes_vectors<Codec, std::void_t<decltype(Codec::decode(FloatsBits(), 1.0f))>> = true;
#endif

template <class Codec>
constexpr SumBlocks find_sum() {
#if defined(DANCE_HAS_VECTORS)
  if constexpr (decodes_vectors<Codec>) return sum_blocks<Codec>;
#endif
  return nullptr;
}

}  // namespace
}  // namespace dance::cpu
