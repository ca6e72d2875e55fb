// Hand-vectorized loops over a full block of 256, with AVX2 or AVX-512, for codecs whose encode accepts vectors. From
// the plain loops in encode.h, GCC 12 makes 1.3 to 2 times as many instructions, and those leave memory idle while they
// encode a group of 2,048 elements.
//
// Oracle: tests/reference/operations.py. Test: tests/codecs/test_bits.py.
#pragma once

#include <type_traits>

#include "codecs/operation.h"
#include "cpu/cache_line.h"
#include "cpu/elements.h"
#include "cpu/prefetch.h"
#include "cpu/shuffle.h"

namespace dance::cpu {
namespace {

// Whether Codec::encode accepts vectors on this target.
template <class Codec, class = void>
constexpr bool takes_vectors = false;

// The two passes over a block for such a codec: compute_statistic and encode.
template <class Codec, Operation op, class = void>
struct VectorLoops;

#if defined(DANCE_HAS_VECTORS)
template <class Codec>
constexpr bool
    takes_vectors<Codec, std::void_t<decltype(Codec::encode(typename Codec::Coder(), Floats(), FloatsBits()))>> = true;

constexpr uint32_t kFloats = 8;  // lanes of a vector
// Each step of a loop takes four vectors, which together are the 32 lanes of base/reduce.h.
constexpr uint32_t kStepVectors = 4;
constexpr uint32_t kStepFloats = kStepVectors * kFloats;

// Blocks that are encoded together. These loops are bound by memory, so a batch is small enough to share the L1 cache
// with the next one, which is prefetched meanwhile.
template <class Codec>
constexpr uint32_t kBlocksPerBatch = Codec::kStochastic ? 4 : 2;

inline __attribute__((always_inline)) Floats load_floats(const float* source) {
  Floats values;
  std::memcpy(&values, source, sizeof values);
  return values;
}

// Reduces the 32 lanes of four vectors in the order of base/reduce.h. Every lane of the result holds the total.
template <class Vector, class Reduce>
inline __attribute__((always_inline)) Vector reduce_lanes(const Vector* lanes, const Reduce& reduce) {
  Vector total = reduce(reduce(lanes[0], lanes[2]), reduce(lanes[1], lanes[3]));
  total = reduce(total, shuffle<4, 5, 6, 7, 0, 1, 2, 3>(total, total));
  total = reduce(total, shuffle<2, 3, 0, 1, 6, 7, 4, 5>(total, total));
  return reduce(total, shuffle<1, 0, 3, 2, 5, 4, 7, 6>(total, total));
}

// Sums term(v) over a block, in the order of base/reduce.h.
template <class Term>
inline __attribute__((always_inline)) float sum_block(const float* v, const Term& term) {
  Floats lanes[kStepVectors] = {};
  for (uint32_t i = 0; i < kDefaultBlock; i += kStepFloats) {
#pragma GCC unroll 4
    for (uint32_t k = 0; k < kStepVectors; ++k) lanes[k] += term(load_floats(v + i + k * kFloats));
  }
  return reduce_lanes(lanes, [](Floats a, Floats b) { return a + b; })[0];
}

// NOLINTBEGIN(portability-simd-intrinsics): beside the rest of what AVX2 alone runs
inline __attribute__((always_inline)) FloatsBits load_noise(const uint16_t* noise) {
  return (FloatsBits)_mm256_cvtepu16_epi32(_mm_loadu_si128(reinterpret_cast<const __m128i*>(noise)));
}

// Narrows 32 codes from -128 to 127 to bytes. Each half of a vector is narrowed separately, which permutes them.
inline __attribute__((always_inline)) __m256i narrow(const FloatsBits* codes) {
  return _mm256_packs_epi16(_mm256_packs_epi32((__m256i)codes[0], (__m256i)codes[1]),
                            _mm256_packs_epi32((__m256i)codes[2], (__m256i)codes[3]));
}

// Clamps signed bytes to [-bound, bound].
inline __attribute__((always_inline)) __m256i clamp_bytes(__m256i bytes, float bound) {
  const __m256i high = _mm256_set1_epi8(static_cast<char>(bound));
  const __m256i low = _mm256_set1_epi8(static_cast<char>(-bound));
  return _mm256_max_epi8(_mm256_min_epi8(bytes, high), low);
}

// Stores the result of narrow in the order of the elements.
inline __attribute__((always_inline)) void store_bytes(__m256i bytes, uint8_t* out) {
  _mm256_storeu_si256(reinterpret_cast<__m256i*>(out),
                      _mm256_permutevar8x32_epi32(bytes, _mm256_setr_epi32(0, 4, 1, 5, 2, 6, 3, 7)));
}
// NOLINTEND(portability-simd-intrinsics)

template <class Codec, Operation op, class>
struct VectorLoops {
  // Returns the statistic of a block, which is infinite or NaN if an element is. With a state it also writes v.
  static inline float compute_statistic(const float* x, const float* state, float* v) {
    FloatsInts largest[kStepVectors] = {};
    Floats sums[kStepVectors] = {};
    // If this loop were unrolled, GCC 12 would take the maxima at the very end, from copies of v on the stack.
#pragma GCC unroll 1
    for (uint32_t i = 0; i < kDefaultBlock; i += kStepFloats) {
#pragma GCC unroll 4
      for (uint32_t k = 0; k < kStepVectors; ++k) {
        const uint32_t offset = i + k * kFloats;
        Floats value = load_floats(x + offset);
        if (op != Operation::encode) {
          value = combine<op>(value, load_floats(state + offset));
          std::memcpy(v + offset, &value, sizeof value);
        }
        if (Codec::statistic == Statistic::sum_abs) {
          sums[k] += summand(value);
        } else {
          const FloatsInts abs_bits = magnitude(value);
          largest[k] = abs_bits > largest[k] ? abs_bits : largest[k];
        }
      }
    }
    if (Codec::statistic == Statistic::sum_abs) return reduce_lanes(sums, [](Floats a, Floats b) { return a + b; })[0];
    const auto larger = [](FloatsInts a, FloatsInts b) { return a > b ? a : b; };
    const uint32_t max_abs = static_cast<uint32_t>(reduce_lanes(largest, larger)[0]);
    if (Codec::statistic == Statistic::max_abs || max_abs >= kInfinityBits) return bits_float(max_abs);
    const float factor = l2_factor(max_abs);
    return l2_norm(sum_block(op == Operation::encode ? x : v, [&](Floats a) { return l2_summand(a, factor); }),
                   max_abs);
  }

  // Encodes a block from its v. Meanwhile it prefetches the elements `prefetch_distance` further on: a whole block of
  // them, or half a block if the codec is stochastic, since fill_noise prefetches the other half.
  static inline void encode(typename Codec::Coder coder, uint32_t prefetch_distance, const float* x, const float* v,
                            float* state, const uint16_t* noise, uint8_t* codes) {
    constexpr bool kIsPacked = Codec::bits < 8;
    FloatsBits lane_codes[kStepVectors];
    // Returns the codes of the eight elements from `offset` on, and updates their state.
    const auto encode_vector = [&](uint64_t offset) __attribute__((always_inline)) {
      Floats value = load_floats(v + offset);
      // Keeps GCC 12 from loading the value a second time for the state.
      if (op != Operation::encode) asm("" : "+x"(value));  // NOLINT(portability-no-assembler)
      const auto coded = Codec::encode(coder, value, Codec::kStochastic ? load_noise(noise + offset) : FloatsBits{});
      if (op != Operation::encode) {
        const Floats new_state =
            next_state<op>(op == Operation::feedback ? value : load_floats(state + offset), value, coded.decoded);
        std::memcpy(state + offset, &new_state, sizeof new_state);
      }
      return coded.code;
    };
    // Prefetches for the step at `offset`: two cache lines, or for a stochastic codec one line at half the offset.
    const auto prefetch = [&](uint64_t offset) __attribute__((always_inline)) {
#pragma GCC unroll 2
      for (uint64_t i = 0; i < (Codec::kStochastic ? kLineFloats : kStepFloats); i += kLineFloats) {
        const uint64_t target = prefetch_distance + (Codec::kStochastic ? offset / 2 : offset) + i;
        __builtin_prefetch(x + target);
        if (op != Operation::encode) __builtin_prefetch(state + target);
      }
    };
    if constexpr (kIsPacked) {
      // Of the W words of a block, word w holds elements w, w + W, w + 2 W, ..., with the first in its lowest bits.
      // So the loop runs backwards, and shifts its sums before it adds the next 32 codes. After its 8 steps, each of
      // the 32 lanes has 8 codes that are kSlotBits apart.
      //
      // Negative codes borrow from their neighbours. Adding kSignBits, the highest bit of every field, makes all fields
      // non-negative, and the final XOR restores two's complement. Codes of one bit are never negative.
      constexpr int kSlotBits = 4;
      constexpr uint32_t kWordVectors = Codec::bits;  // the vectors that the W words fill
      constexpr uint32_t kSignBits = Codec::bits == 1 ? 0 : 0x88888888u | 0x22222222u * (Codec::bits == 2);
      for (FloatsBits& sum : lane_codes) sum = FloatsBits{};
      // This loop is not unrolled, for the same reason as in compute_statistic.
#pragma GCC unroll 1
      for (uint64_t i = kDefaultBlock; i > 0;) {
        prefetch(kDefaultBlock - i);
        i -= kStepFloats;
#pragma GCC unroll 4
        for (uint32_t k = 0; k < kStepVectors; ++k) {
          lane_codes[k] = (lane_codes[k] << kSlotBits) + encode_vector(i + k * kFloats);
        }
      }
      // Codes of 1 or 2 bits leave gaps in their slots. The lanes that belong to the same word fill these.
#pragma GCC unroll 4
      for (uint32_t w = 0; w < kWordVectors; ++w) {
        FloatsBits word = lane_codes[w] + kSignBits;
#pragma GCC unroll 4
        for (uint32_t k = 1; k < kStepVectors / kWordVectors; ++k) {
          word += lane_codes[w + k * kWordVectors] << k * Codec::bits;
        }
        word ^= kSignBits;
        std::memcpy(codes + 4 * kFloats * w, &word, sizeof word);
      }
    } else {
#pragma GCC unroll 1
      for (uint64_t i = 0; i < kDefaultBlock; i += kStepFloats) {
        prefetch(i);
        if (kPlainLoopsPrefetch) prefetch_ahead(codes + i, kStepFloats);
        // Without a state no decoded values are needed, so codes are clamped as bytes, four times as many at once.
        if constexpr (Codec::kStochastic && op == Operation::encode) {
#pragma GCC unroll 4
          for (uint32_t k = 0; k < kStepVectors; ++k) {
            const uint64_t offset = i + k * kFloats;
            lane_codes[k] = nearest(Codec::scaled(coder, load_floats(v + offset), load_noise(noise + offset))).code;
          }
          store_bytes(clamp_bytes(narrow(lane_codes), coder.bound), codes + i);
        } else {
#pragma GCC unroll 4
          for (uint32_t k = 0; k < kStepVectors; ++k) lane_codes[k] = encode_vector(i + k * kFloats);
          store_bytes(narrow(lane_codes), codes + i);
        }
      }
    }
  }
};

#if defined(__AVX512BW__)
// Stochastic rounding to bytes is bound by arithmetic and not by memory, so it takes vectors of 512 bits.
// NOLINTBEGIN(portability-simd-intrinsics)
template <class Codec, Operation op>
struct VectorLoops<Codec, op,
                   std::enable_if_t<Codec::kStochastic && Codec::bits == 8 && Codec::statistic == Statistic::max_abs>> {
  static constexpr uint32_t kWideFloats = 16;
  static constexpr uint32_t kWideStep = kStepVectors * kWideFloats;

  static inline float compute_statistic(const float* __restrict x, const float* __restrict state, float* __restrict v) {
    for (uint32_t i = 0; op != Operation::encode && i < kDefaultBlock; ++i) v[i] = combine<op>(x[i], state[i]);
    const float* values = op == Operation::encode ? x : v;
    __m512i largest{};
    for (uint32_t i = 0; i < kDefaultBlock; i += kWideFloats) {
      largest = _mm512_max_epu32(largest, _mm512_loadu_si512(values + i) & _mm512_set1_epi32(kMagnitudeMask));
    }
    return bits_float(_mm512_reduce_max_epu32(largest));
  }

  // Returns 16 codes, not yet clamped. The compiler turns the loop into one step on vectors.
  static inline __m512i round_vector(typename Codec::Coder coder, const float* x, const uint16_t* noise) {
    alignas(64) uint32_t wide_noise[kWideFloats];
    alignas(64) float scaled[kWideFloats];
    _mm512_store_si512(wide_noise, _mm512_cvtepu16_epi32(_mm256_loadu_si256(reinterpret_cast<const __m256i*>(noise))));
#pragma GCC unroll 1
    for (uint32_t l = 0; l < kWideFloats; ++l) scaled[l] = Codec::scaled(coder, x[l], wide_noise[l]);
    return _mm512_cvtps_epi32(_mm512_load_ps(scaled));
  }

  // Updates the state of 16 elements, given the result of round_vector.
  static inline void update_vector(typename Codec::Coder coder, __m512i rounded, const float* __restrict v,
                                   float* __restrict state) {
    const __m512 levels = _mm512_max_ps(_mm512_min_ps(_mm512_cvtepi32_ps(rounded), _mm512_set1_ps(coder.bound)),
                                        _mm512_set1_ps(-coder.bound));
    alignas(64) float decoded[kWideFloats];
    _mm512_store_ps(decoded, levels * coder.scale);
#pragma GCC unroll 1
    for (uint32_t l = 0; l < kWideFloats; ++l) state[l] = next_state<op>(state[l], v[l], decoded[l]);
  }

  static inline void encode(typename Codec::Coder coder, uint32_t prefetch_distance, const float* x, const float* v,
                            float* state, const uint16_t* noise, uint8_t* codes) {
    const __m512i high = _mm512_set1_epi8(static_cast<char>(coder.bound));
    const __m512i low = _mm512_set1_epi8(static_cast<char>(-coder.bound));
    // Narrowing works within each 128 bits, and this permutation restores the order.
    const __m512i order = _mm512_setr_epi32(0, 4, 8, 12, 1, 5, 9, 13, 2, 6, 10, 14, 3, 7, 11, 15);
    for (uint64_t i = 0; i < kDefaultBlock; i += kWideStep) {
      __builtin_prefetch(x + prefetch_distance + i / 2);
      __builtin_prefetch(x + prefetch_distance + i / 2 + kLineFloats);
      if (op != Operation::encode) {
        __builtin_prefetch(state + prefetch_distance + i / 2);
        __builtin_prefetch(state + prefetch_distance + i / 2 + kLineFloats);
      }
      prefetch_ahead(codes + i, kWideStep);
      __m512i rounded[kStepVectors];
#pragma GCC unroll 4
      for (uint32_t k = 0; k < kStepVectors; ++k) {
        const uint64_t offset = i + uint64_t{k} * kWideFloats;
        rounded[k] = round_vector(coder, v + offset, noise + offset);
        if (op != Operation::encode) update_vector(coder, rounded[k], v + offset, state + offset);
      }
      const __m512i bytes =
          _mm512_packs_epi16(_mm512_packs_epi32(rounded[0], rounded[1]), _mm512_packs_epi32(rounded[2], rounded[3]));
      const __m512i clamped = _mm512_max_epi8(_mm512_min_epi8(bytes, high), low);
      _mm512_storeu_si512(codes + i, _mm512_permutexvar_epi32(order, clamped));
    }
  }
};
// NOLINTEND(portability-simd-intrinsics)
#endif
#endif

}  // namespace
}  // namespace dance::cpu
