// The loops over a whole block of 256 for codecs that encode vectors, with AVX2 or AVX-512. gcc 12 makes 1.3 to 2 times
// as many instructions of the loops in encode.h, and memory is idle while they encode a group of 2,048 elements.
#pragma once

#include <type_traits>

#include "codecs/operation.h"
#include "cpu/elements.h"
#include "cpu/shuffle.h"

namespace dance::cpu {
namespace {

template <class Codec, class = void>
constexpr bool takes_vectors = false;

// The loops of such a codec: `measure` and `encode`.
template <class Codec, Operation op>
struct VectorLoops;

#if defined(DANCE_HAS_VECTORS)
template <class Codec>
constexpr bool
    takes_vectors<Codec, std::void_t<decltype(Codec::encode(typename Codec::Coder(), Floats(), FloatsBits()))>> = true;

constexpr uint32_t kFloats = 8;

// Blocks that are driven together. So little is left to compute that memory counts: they and those behind them, which
// are asked for meanwhile, fit into L1.
template <class Codec>
constexpr uint32_t kTogether = Codec::kStochastic ? 4 : 2;

inline __attribute__((always_inline)) Floats load_floats(const float* from) {
  Floats values;
  std::memcpy(&values, from, sizeof values);
  return values;
}

// Joins 32 lanes in the order of base/reduce.h.
template <class Vector, class Join>
inline __attribute__((always_inline)) Vector join_lanes(const Vector* lanes, const Join& join) {
  Vector all = join(join(lanes[0], lanes[2]), join(lanes[1], lanes[3]));
  all = join(all, shuffle<4, 5, 6, 7, 0, 1, 2, 3>(all, all));
  all = join(all, shuffle<2, 3, 0, 1, 6, 7, 4, 5>(all, all));
  return join(all, shuffle<1, 0, 3, 2, 5, 4, 7, 6>(all, all));
}

template <class Term>
inline __attribute__((always_inline)) float sum_block(const float* v, const Term& term) {
  Floats lanes[4] = {};
  for (uint32_t i = 0; i < kDefaultBlock; i += 4 * kFloats) {
#pragma GCC unroll 4
    for (uint32_t k = 0; k < 4; ++k) lanes[k] += term(load_floats(v + i + k * kFloats));
  }
  return join_lanes(lanes, [](Floats a, Floats b) { return a + b; })[0];
}

// NOLINTBEGIN(portability-simd-intrinsics): beside the rest of what AVX2 alone runs
inline __attribute__((always_inline)) FloatsBits load_noise(const uint16_t* noise) {
  return (FloatsBits)_mm256_cvtepu16_epi32(_mm_loadu_si128(reinterpret_cast<const __m128i*>(noise)));
}

// 32 codes of -128 to 127 as bytes, in another order: each half of a vector is narrowed by itself.
inline __attribute__((always_inline)) __m256i narrow(const FloatsBits* codes) {
  return _mm256_packs_epi16(_mm256_packs_epi32((__m256i)codes[0], (__m256i)codes[1]),
                            _mm256_packs_epi32((__m256i)codes[2], (__m256i)codes[3]));
}

inline __attribute__((always_inline)) __m256i clamp_bytes(__m256i bytes, float bound) {
  const __m256i high = _mm256_set1_epi8(static_cast<char>(bound)), low = _mm256_set1_epi8(static_cast<char>(-bound));
  return _mm256_max_epi8(_mm256_min_epi8(bytes, high), low);
}

// What was narrowed, in the order of the elements.
inline __attribute__((always_inline)) void store_bytes(__m256i bytes, uint8_t* to) {
  _mm256_storeu_si256(reinterpret_cast<__m256i*>(to),
                      _mm256_permutevar8x32_epi32(bytes, _mm256_setr_epi32(0, 4, 1, 5, 2, 6, 3, 7)));
}
// NOLINTEND(portability-simd-intrinsics)

template <class Codec, Operation op>
struct VectorLoops {
  // The statistic of a block; infinite or NaN where the block holds such a value. Unless v is x, it is kept.
  static inline float measure(const float* x, const float* state, float* v) {
    FloatsSizes largest[4] = {};
    Floats sums[4] = {};
    // Not unrolled: gcc 12 would take the maxima last of all, from copies of v on the stack.
#pragma GCC unroll 1
    for (uint32_t i = 0; i < kDefaultBlock; i += 4 * kFloats) {
#pragma GCC unroll 4
      for (uint32_t k = 0; k < 4; ++k) {
        const uint32_t at = i + k * kFloats;
        Floats value = load_floats(x + at);
        if (op != Operation::encode) {
          value = combine<op>(value, load_floats(state + at));
          std::memcpy(v + at, &value, sizeof value);
        }
        if (Codec::statistic == Statistic::sum_abs) {
          sums[k] += summand(value);
        } else {
          const FloatsSizes size = magnitude(value);
          largest[k] = size > largest[k] ? size : largest[k];
        }
      }
    }
    if (Codec::statistic == Statistic::sum_abs) return join_lanes(sums, [](Floats a, Floats b) { return a + b; })[0];
    const auto larger = [](FloatsSizes a, FloatsSizes b) { return a > b ? a : b; };
    const uint32_t most = static_cast<uint32_t>(join_lanes(largest, larger)[0]);
    if (Codec::statistic == Statistic::max_abs || most >= kInfinityBits) return bits_float(most);
    const float factor = l2_factor(most);
    return l2_norm(sum_block(op == Operation::encode ? x : v, [&](Floats a) { return l2_summand(a, factor); }), most);
  }

  // Encodes a block whose v is known, and meanwhile asks for the elements that lie `ahead` behind it: as many
  // as it has, or half as many if it needs noise.
  static inline void encode(typename Codec::Coder coder, uint32_t ahead, const float* x, const float* v, float* state,
                            const uint16_t* noise, uint8_t* codes) {
    constexpr bool words = Codec::bits < 8;
    FloatsBits found[4];
    const auto code = [&](uint64_t at) __attribute__((always_inline)) {
      Floats value = load_floats(v + at);
      // Else gcc 12 loads it a second time for the state.
      if (op != Operation::encode) asm("" : "+x"(value));  // NOLINT(portability-no-assembler)
      const auto coded = Codec::encode(coder, value, Codec::kStochastic ? load_noise(noise + at) : FloatsBits{});
      if (op != Operation::encode) {
        const Floats next =
            next_state<op>(op == Operation::feedback ? value : load_floats(state + at), value, coded.decoded);
        std::memcpy(state + at, &next, sizeof next);
      }
      return coded.code;
    };
    const auto ask = [&](uint64_t at) __attribute__((always_inline)) {
#pragma GCC unroll 2
      for (uint64_t i = 0; i < (Codec::kStochastic ? 16 : 32); i += 16) {
        const uint64_t later = ahead + (Codec::kStochastic ? at / 2 : at) + i;
        __builtin_prefetch(x + later);
        if (op != Operation::encode) __builtin_prefetch(state + later);
      }
    };
    if constexpr (words) {
      // Word w of a block holds elements w, w + W, w + 2 W, ..., the first in its lowest bits: from the last element
      // on, each sum makes room for 32 elements more. Negative codes borrow from their neighbours, until they are no
      // longer negative for a number that every field is larger by.
      constexpr uint32_t per_field = Codec::bits,
                         negative = Codec::bits == 1 ? 0 : 0x88888888u | 0x22222222u * (Codec::bits == 2);
      for (FloatsBits& sum : found) sum = FloatsBits{};
      // Not unrolled further, for the reason above.
#pragma GCC unroll 1
      for (uint64_t i = kDefaultBlock; i > 0;) {
        ask(kDefaultBlock - i);
        i -= 4 * kFloats;
#pragma GCC unroll 4
        for (uint32_t k = 0; k < 4; ++k) found[k] = (found[k] << 4) + code(i + k * kFloats);
      }
#pragma GCC unroll 4
      for (uint32_t w = 0; w < per_field; ++w) {
        FloatsBits word = found[w] + negative;
#pragma GCC unroll 4
        for (uint32_t k = 1; k < 4 / per_field; ++k) word += found[w + k * per_field] << k * Codec::bits;
        word ^= negative;
        std::memcpy(codes + 4 * kFloats * w, &word, sizeof word);
      }
    } else {
#pragma GCC unroll 1
      for (uint64_t i = 0; i < kDefaultBlock; i += 4 * kFloats) {
        ask(i);
        // Where only codes are wanted, four times as many are clamped at once.
        if constexpr (Codec::kStochastic && op == Operation::encode) {
#pragma GCC unroll 4
          for (uint32_t k = 0; k < 4; ++k) {
            const uint64_t at = i + k * kFloats;
            found[k] = nearest(Codec::scaled(coder, load_floats(v + at), load_noise(noise + at))).code;
          }
          store_bytes(clamp_bytes(narrow(found), coder.bound), codes + i);
        } else {
#pragma GCC unroll 4
          for (uint32_t k = 0; k < 4; ++k) found[k] = code(i + k * kFloats);
          store_bytes(narrow(found), codes + i);
        }
      }
    }
  }
};
#endif

}  // namespace
}  // namespace dance::cpu
