// The encode half of the CPU driver: one loop over blocks for every dense codec and operation. Included by kernels.cpp
// alone, once for each CPU target.
//
// A thread takes a range of blocks, and encodes them in groups that stay in the L1 cache. The template parameter
// kFixedSize is the block size if that is known at compile time, and 0 if the argument n gives it.
//
// Oracle: tests/reference/operations.py. Test: tests/codecs/test_bits.py.
#pragma once

#include "codecs/operation.h"
#include "cpu/elements.h"
#include "cpu/encode_minifloats.h"
#include "cpu/encode_vectors.h"
#include "cpu/kernels.h"
#include "cpu/noise.h"
#include "cpu/packing.h"
#include "cpu/rotate.h"

namespace dance::cpu {
namespace {

// Computes v of element i. The second pass over a block computes it again: both arrays are in L1, and storing it in a
// buffer would cost more than the extra load.
template <Operation op>
inline __attribute__((always_inline)) float load_input(const float* x, const float* state, uint32_t i) {
  return combine<op>(x[i], op == Operation::encode ? 0.0f : state[i]);
}

// The largest magnitude of the block as bits.
template <Operation op, uint32_t kFixedSize>
inline uint32_t find_max_magnitude(const float* __restrict x, const float* __restrict state, uint32_t n) {
  uint32_t largest = 0;
  for (uint32_t i = 0; i < loop_length<kFixedSize>(n); ++i) {
    const uint32_t abs_bits = magnitude(load_input<op>(x, state, i));
    largest = abs_bits > largest ? abs_bits : largest;
  }
  return largest;
}

// Sums term(i) over a block, in the fixed order of base/reduce.h.
template <uint32_t kFixedSize, class Term>
inline float striped_sum(uint32_t n, Term&& term) {
  float lane[kLanes] = {};
  const uint32_t striped = loop_length<kFixedSize>(n) / kLanes * kLanes;
  for (uint32_t i = 0; i < striped; i += kLanes) {
    for (uint32_t l = 0; l < kLanes; ++l) lane[l] += term(i + l);
  }
  for (uint32_t i = striped; i < loop_length<kFixedSize>(n); ++i) lane[i - striped] += term(i);
  for (uint32_t half = kLanes / 2; half > 0; half /= 2) {
    for (uint32_t l = 0; l < half; ++l) lane[l] += lane[l + half];
  }
  return lane[0];
}

// Returns the offset of the first element whose v is not finite, or -1.
template <Operation op>
DANCE_OUTLINE int64_t find_nonfinite(const float* x, const float* state, uint32_t n) {
  for (uint32_t i = 0; i < n; ++i) {
    if (!is_finite(load_input<op>(x, state, i))) return i;
  }
  return -1;
}

// Encodes n elements with a codec without scales. A non-finite element is sent as zero and keeps its state. With a
// state, v is also written to `v`. Returns the largest magnitude as bits.
template <class Codec, Operation op>
DANCE_OUTLINE uint32_t encode_unscaled(const float* __restrict x, float* __restrict state, float* __restrict v,
                                       uint8_t* __restrict codes, uint32_t n) {
  using Code = typename CodeType<Codec::bits>::Type;
  auto* __restrict out = reinterpret_cast<Code*>(codes);
  const typename Codec::Coder coder = Codec::coder(0.0f, n, 0);
  uint32_t largest = 0;
  for (uint32_t i = 0; i < n; ++i) {
    const float old_state = op == Operation::encode ? 0.0f : state[i];
    const float value = combine<op>(x[i], old_state);
    if (op != Operation::encode) v[i] = value;
    const uint32_t abs_bits = magnitude(value);
    largest = abs_bits > largest ? abs_bits : largest;
    const float sent = abs_bits < kInfinityBits ? value : 0.0f;
    const Coded coded = Codec::encode(coder, sent, 0);
    out[i] = static_cast<Code>(coded.code);
    if (op != Operation::encode) {
      const float new_state = next_state<op>(old_state, sent, coded.decoded);
      state[i] = abs_bits < kInfinityBits ? new_state : unsent_state<op>(old_state);
    }
  }
  return largest;
}

// The fast path of fp16 and bf16 without a state. If it returns false, the caller must encode again with
// encode_unscaled, which handles overflow and non-finite values.
template <class Codec>
inline bool try_encode_16bit(const float* x, uint8_t* codes, uint32_t n) {
  auto* target = reinterpret_cast<uint16_t*>(codes);
  return Codec::id == Fp16::id ? narrow_halves(x, target, n) : narrow_bfloats(x, target, n);
}

// Like encode_unscaled for fp16 with a state. It makes separate passes over L1, so that it can use conversion
// instructions. Returns 0 if all values are finite.
template <Operation op>
inline uint32_t encode_halves(const float* __restrict x, float* __restrict state, float* __restrict v,
                              uint8_t* __restrict codes, uint32_t n) {
  alignas(64) float decoded[kChunk];
  // `decoded` first holds v, and after the round trip through float16 what receivers will decode.
  for (uint32_t i = 0; i < n; ++i) decoded[i] = load_input<op>(x, state, i);
  if (!try_encode_16bit<Fp16>(decoded, codes, n)) return encode_unscaled<Fp16, op>(x, state, v, codes, n);
  widen_halves(reinterpret_cast<const uint16_t*>(codes), decoded, n, 1.0f);
  for (uint32_t i = 0; i < n; ++i) state[i] = next_state<op>(state[i], load_input<op>(x, state, i), decoded[i]);
  return 0;
}

// Encodes up to kChunk elements with a codec without scales. Returns the offset of the first non-finite one, or -1.
template <class Codec, Operation op>
inline int64_t encode_chunk(const float* x, float* state, float* v, uint8_t* codes, uint32_t n) {
  uint32_t largest;
  if constexpr (op != Operation::encode && has_float16_codes<Codec>) {
    largest = encode_halves<op>(x, state, v, codes, n);
  } else {
    if (op == Operation::encode && Codec::bits == 16 && try_encode_16bit<Codec>(x, codes, n)) return -1;
    largest = encode_unscaled<Codec, op>(x, state, v, codes, n);
  }
  if (__builtin_expect(largest < kInfinityBits, 1)) return -1;
  // Any state has been updated by now, so v cannot be computed again. encode_unscaled has left a copy of it.
  return find_nonfinite<Operation::encode>(op == Operation::encode ? x : v, nullptr, n);
}

// Clears the residuals of the elements that are too large for float16. Returns the offset of the first, or -1.
template <Operation op>
DANCE_OUTLINE int64_t clear_overflows(const float* __restrict x, float* __restrict state, uint32_t n) {
  uint32_t count = 0;
  for (uint32_t i = 0; i < n; ++i) count += overflows_float16(x[i]) ? 1 : 0;
  int64_t first = -1;
  for (uint32_t i = n; count > 0 && i-- > 0;) {
    if (!overflows_float16(x[i])) continue;
    if (op == Operation::feedback) state[i] = 0.0f;
    first = i;
  }
  return first;
}

// Writes each code into whole bytes, in the order of the elements, and updates the state.
template <class Codec, Operation op, uint32_t kFixedSize>
inline void encode_bytes(typename Codec::Coder coder, const float* __restrict x, float* __restrict state,
                         const uint16_t* __restrict noise, uint8_t* __restrict codes, uint32_t n) {
  using Code = typename CodeType<Codec::bits>::Type;
  for (uint32_t i = 0; i < loop_length<kFixedSize>(n); ++i) {
    const float v = load_input<op>(x, state, i);
    const Coded coded = Codec::encode(coder, v, Codec::kStochastic ? noise[i] : 0);
    reinterpret_cast<Code*>(codes)[i] = static_cast<Code>(coded.code);
    if (op != Operation::encode) state[i] = next_state<op>(state[i], v, coded.decoded);
  }
}

// Writes packed codes of 1, 2 or 4 bits for a block of 32 or 256, without going through bytes. Each of 32 lanes
// collects the codes of elements l, l + 32, l + 64, ... in a word, and then the lanes that share an output word are
// merged. For that, a lane leaves gaps between its codes, and lane w + j * num_words is shifted by j codes into word w.
template <class Codec, Operation op, uint32_t kFixedSize>
inline void encode_lanes(typename Codec::Coder coder, const float* __restrict x, float* __restrict state,
                         const uint16_t* __restrict noise, uint32_t* __restrict words) {
  constexpr uint32_t mask = (1u << Codec::bits % 32) - 1;
  constexpr uint32_t num_words = kFixedSize * Codec::bits / 32;
  constexpr uint32_t lanes_per_word = kLanes / num_words;
  alignas(64) uint32_t lane[kLanes];
  for (uint32_t l = 0; l < kLanes; ++l) {
    uint32_t word = 0;
#pragma GCC unroll 8
    for (uint32_t stripe = 0; stripe < kFixedSize / kLanes; ++stripe) {
      const uint32_t i = stripe * kLanes + l;
      const float v = load_input<op>(x, state, i);
      const Coded coded = Codec::encode(coder, v, Codec::kStochastic ? noise[i] : 0);
      word |= (coded.code & mask) << stripe * lanes_per_word * Codec::bits;
      if (op != Operation::encode) state[i] = next_state<op>(state[i], v, coded.decoded);
    }
    lane[l] = word;
  }
  for (uint32_t w = 0; w < num_words; ++w) {
    uint32_t word = lane[w];
#pragma GCC unroll 8
    for (uint32_t j = 1; j < lanes_per_word; ++j) word |= lane[w + j * num_words] << j * Codec::bits;
    words[w] = word;
  }
}

// A thread's buffers: float32 copies of 16-bit arrays, the noise, and codes before they are packed.
struct Scratch {
  alignas(64) float x[kMaxBlock], state[kMaxBlock], v[kChunk];
  alignas(64) uint16_t noise[kNoiseSize];
  alignas(64) uint8_t codes[kMaxBlock];
};

// The statistic of a block; infinite or NaN where the block holds such a value.
template <Statistic statistic, Operation op, uint32_t kFixedSize>
inline float compute_statistic(const float* x, const float* state, uint32_t n) {
  if constexpr (statistic == Statistic::sum_abs) {
    return striped_sum<kFixedSize>(n, [&](uint32_t i) { return summand(load_input<op>(x, state, i)); });
  } else {
    const uint32_t largest = find_max_magnitude<op, kFixedSize>(x, state, n);
    if (statistic == Statistic::max_abs || largest >= kInfinityBits) return bits_float(largest);
    const float factor = l2_factor(largest);
    const auto term = [&](uint32_t i) { return l2_summand(load_input<op>(x, state, i), factor); };
    return l2_norm(striped_sum<kFixedSize>(n, term), largest);
  }
}

// Computes the statistics of `num_blocks` blocks of n elements each. With a fixed size it prefetches the first half of
// the next group.
template <Statistic statistic, Operation op, uint32_t kFixedSize>
DANCE_OUTLINE void compute_statistics(const float* x, const float* state, uint32_t num_blocks, uint32_t n,
                                      float* __restrict statistics) {
  n = loop_length<kFixedSize>(n);
  for (uint32_t i = 0; i < num_blocks; ++i) {
    prefetch_inputs<op>(x, state, kGroupNumel + i * kFixedSize / 2, kFixedSize / 2);
    statistics[i] = compute_statistic<statistic, op, kFixedSize>(x + i * n, state + i * n, n);
  }
}

// Encodes one block of finite values with a codec that has scales.
template <class Codec, Operation op, uint32_t kFixedSize>
inline void encode_block(const EncodeJob& job, Scratch& scratch, typename Codec::Coder coder, const float* x,
                         float* state, const uint16_t* noise, uint8_t* codes, uint32_t n) {
  if constexpr (encodes_minifloats<Codec> && kFixedSize != 0) {
    encode_minifloats<Codec, op, kFixedSize>(coder, x, state, codes);
  } else if constexpr (packs_words<Codec> && !Codec::kVariableBits && kFixedSize != 0) {
    encode_lanes<Codec, op, kFixedSize>(coder, x, state, noise, reinterpret_cast<uint32_t*>(codes));
  } else {
    const bool is_packed = packs_words<Codec> && job.bits < 8;
    encode_bytes<Codec, op, kFixedSize>(coder, x, state, noise, is_packed ? scratch.codes : codes, n);
    if (is_packed) pack(scratch.codes, job.bits, reinterpret_cast<uint32_t*>(codes), n);
  }
}

// Sums the squares of v over a full block of a rotating codec.
template <Operation op>
DANCE_OUTLINE float sum_squares(const float* x, const float* state) {
  return striped_sum<kRotatedBlock>(kRotatedBlock,
                                    [&](uint32_t i) { return l2_summand(load_input<op>(x, state, i), 1.0f); });
}

// Writes the n values v of a block `spacing` apart, and returns their largest magnitude as bits.
template <Operation op>
DANCE_OUTLINE uint32_t spread_inputs(const float* __restrict x, const float* __restrict state, uint32_t n,
                                     uint32_t spacing, float* __restrict v) {
  for (uint32_t i = 0; i < n; ++i) v[i * spacing] = load_input<op>(x, state, i);
  return find_max_magnitude<op, kRuntimeSize>(x, state, n);
}

// Updates the state of n elements that were sent, with saturation.
template <Operation op>
DANCE_OUTLINE void update_state(const float* __restrict x, float* __restrict state, const float* __restrict decoded,
                                uint32_t n) {
  for (uint32_t i = 0; i < n; ++i) {
    state[i] = saturate(next_state<op>(state[i], load_input<op>(x, state, i), decoded[i]));
  }
}

// Updates the state of n elements that were sent as zeros, because one of them is not finite.
template <Operation op>
DANCE_OUTLINE void keep_state(float* state, uint32_t n) {
  for (uint32_t i = 0; op == Operation::difference && i < n; ++i) state[i] = unsent_state<op>(state[i]);
}

// The general path of a rotating codec, for short blocks and for extreme or non-finite values. Encodes the n elements
// at x and state as block b of the array, and returns whether all are finite.
template <class Codec, Operation op>
DANCE_OUTLINE bool encode_rotated_general(const EncodeJob& job, const Signs& signs, uint64_t b,
                                          const float* __restrict x, float* __restrict state, uint32_t n) {
  constexpr int kExponentShift = 23;  // the position of the exponent in a float32
  const uint32_t block_codes = static_cast<uint32_t>(num_codes<Codec>(n));
  const uint32_t spacing = kRotatedBlock / block_codes;
  // The elements of a short block are spread evenly over a full block of zeros.
  alignas(64) float v[kRotatedBlock] = {}, decoded[kRotatedBlock] = {};
  const uint32_t largest = spread_inputs<op>(x, state, n, spacing, v);
  // If the squares overflow or vanish, the elements are divided by `unit`, a power of two near the largest of them.
  float unit = 1.0f;
  float sum = sum_squares<Operation::encode>(v, nullptr);
  if (!Codec::is_in_safe_range(sum)) {
    const float normalizer = l2_factor(largest);
    unit = bits_float(l2_exponent(largest) << kExponentShift);
    for (float& value : v) value *= normalizer;
    sum = sum_squares<Operation::encode>(v, nullptr);
  }
  const bool finite = largest < kInfinityBits;
  const typename Codec::Coder coder = Codec::coder(sum, unit);
  const float scale = finite ? coder.scale : 0.0f;
  auto* words = reinterpret_cast<uint32_t*>(job.codes + codes_offset<Codec>(b, job.block, job.bits));
  static_cast<float*>(job.scales)[b] = scale;
  // A block with a scale of 0 is sent as zeros. Any other is encoded at full size, and `block_codes` of its codes are
  // sent.
  if (scale == 0.0f) {
    for (uint32_t w = 0; w < count_code_words(block_codes, Codec::bits); ++w) words[w] = 0;
  } else {
    uint32_t full_words[kRotatedBlock * Codec::bits / 32];
    encode_full<Codec, Operation::encode>(signs, coder.factor, v, nullptr, full_words);
    resize_codes(full_words, Codec::bits, kRotatedBlock, words, block_codes);
    if (op != Operation::encode) decode_rotated_general<Codec>(signs, words, scale, decoded, n);
  }
  if constexpr (op != Operation::encode) {
    if (finite) {
      update_state<op>(x, state, decoded, n);
    } else {
      keep_state<op>(state, n);
    }
  }
  return finite;
}

// The fast path of a rotating codec, for a full block with the given sum of squares. Returns whether all are finite.
template <class Codec, Operation op>
inline bool encode_rotated(const EncodeJob& job, const Signs& signs, float sum, uint64_t b, const float* __restrict x,
                           float* __restrict state) {
  if (__builtin_expect(!Codec::is_in_safe_range(sum), 0)) {
    return encode_rotated_general<Codec, op>(job, signs, b, x, state, kRotatedBlock);
  }
  const typename Codec::Coder coder = Codec::coder(sum, 1.0f);
  auto* words = reinterpret_cast<uint32_t*>(job.codes + codes_offset<Codec>(b, job.block, job.bits));
  static_cast<float*>(job.scales)[b] = coder.scale;
  encode_full<Codec, op>(signs, coder.factor, x, state, words);
  // The new state needs what receivers will decode, so the codes are rotated back.
  if constexpr (op == Operation::feedback) {
    decode_full<Codec>(
        signs, words, coder.scale,
        [=](uint32_t i, Words decoded) {
          const Words next = load_input_vector<op>(x, state, i) - decoded;
          std::memcpy(state + i, &next, sizeof next);
        },
        Prefetch<op>{x, state});
  }
  // The norm of the block is at most 2^32, so its decoded values are far too small to make a reference overflow.
  if constexpr (op == Operation::difference) {
    decode_full<Codec>(
        signs, words, coder.scale,
        [=](uint32_t i, Words decoded) {
          const Words next = load<Words>(state + i) + decoded;
          std::memcpy(state + i, &next, sizeof next);
        },
        Prefetch<op>{x, state});
  }
  return true;
}

// Counts the values before the first one that is not finite.
inline uint32_t count_finite(const float* values, uint32_t n) {
  return all_finite(values, n) ? n : static_cast<uint32_t>(find_nonfinite<Operation::encode>(values, nullptr, n));
}

// Whether a coder is made without a division, and so faster than it is stored and loaded.
template <class Codec>
constexpr bool has_cheap_coders = std::is_same_v<typename Codec::Scale, uint8_t>;

// Makes the scales of `num_blocks` blocks of n elements each, and their coders unless those are cheap.
template <class Codec>
DANCE_OUTLINE void make_coders(const float* __restrict statistics, uint32_t num_blocks, uint32_t n, uint32_t levels,
                               typename Codec::Coder* __restrict coders, typename Codec::Scale* __restrict scales) {
  for (uint32_t i = 0; i < num_blocks; ++i) {
    const typename Codec::Coder coder = Codec::coder(statistics[i], n, levels);
    if constexpr (!has_cheap_coders<Codec>) coders[i] = coder;
    scales[i] = coder.scale;
  }
}

// Encodes `num_blocks` blocks of n elements each, from block b of the array on. It computes all statistics, then all
// coders, then all codes, which hides the latency of one block's reductions and divisions behind the others.
//
// A block with a non-finite element is sent as zeros, and keeps its state. Returns the offset of the first such
// element, or -1.
template <class Codec, Operation op, uint32_t kFixedSize>
inline int64_t encode_group(const EncodeJob& job, Scratch& scratch, uint64_t b, uint32_t num_blocks, const float* x,
                            float* state, uint32_t n) {
  constexpr uint32_t kMaxBlocks = kGroupNumel / (kFixedSize ? kFixedSize : kMinBlock);
  float statistic[kMaxBlocks];
  typename Codec::Coder coder[kMaxBlocks];
  auto* scales = static_cast<typename Codec::Scale*>(job.scales) + b;
  const uint64_t codes_nbytes = codes_offset<Codec>(1, job.block, job.bits);
  uint8_t* codes = job.codes + b * codes_nbytes;
  const uint16_t* noise =
      Codec::kStochastic ? fill_noise(job.seed, b * job.block, scratch.noise, num_blocks * n) : scratch.noise;
  compute_statistics<Codec::statistic, op, kFixedSize>(x, state, num_blocks, n, statistic);
  make_coders<Codec>(statistic, num_blocks, n, job.levels, coder, scales);
  int64_t nonfinite_offset = -1;
  for (uint32_t i = 0; i < num_blocks; ++i) {
    // A test within this loop would make it up to 1.2 times as slow for blocks of 32.
    for (const uint32_t end = i + count_finite(statistic + i, num_blocks - i); i < end; ++i) {
      prefetch_inputs<op>(x, state, kGroupNumel * 3 / 2 + i * kFixedSize / 2, kFixedSize / 2);
      const auto block_coder = has_cheap_coders<Codec> ? Codec::coder(statistic[i], n, job.levels) : coder[i];
      encode_block<Codec, op, kFixedSize>(job, scratch, block_coder, x + i * n, state + i * n, noise + i * n,
                                          codes + i * codes_nbytes, n);
    }
    if (__builtin_expect(i == num_blocks, 1)) break;
    scales[i] = 0;
    const uint64_t used_nbytes =
        packs_words<Codec> && job.bits < 8 ? 4 * count_code_words(n, job.bits) : uint64_t{n} * (Codec::bits / 8);
    std::memset(codes + i * codes_nbytes, 0, used_nbytes);
    if (nonfinite_offset < 0) nonfinite_offset = i * n + find_nonfinite<op>(x + i * n, state + i * n, n);
    keep_state<op>(state + i * n, n);
  }
  return nonfinite_offset;
}

// Encodes the short last block of a codec with one block size. It has too few elements for vectors.
template <class Codec, Operation op>
DANCE_OUTLINE __attribute__((cold)) int64_t encode_short_block(const EncodeJob& job, Scratch& scratch, uint64_t b,
                                                               const float* x, float* state, uint32_t n) {
  return encode_group<Codec, op, kRuntimeSize>(job, scratch, b, 1, x, state, n);
}

#if defined(DANCE_HAS_VECTORS)
// Encodes up to a batch of full blocks of 256 from block b on, with the loops of encode_vectors.h. Returns false if one
// of them is not finite; then only scales have been written.
template <class Codec, Operation op>
inline bool try_encode_vectors(const EncodeJob& job, Scratch& scratch, uint64_t b, uint32_t num_blocks, const float* x,
                               float* state) {
  constexpr uint32_t n = kDefaultBlock;
  const uint32_t bits = Codec::kVariableBits ? job.bits : Codec::bits;
  auto* scales = static_cast<typename Codec::Scale*>(job.scales) + b;
  typename Codec::Coder coder[kBlocksPerBatch<Codec>];
  uint32_t largest = 0;
  // Reducing the lanes of eight blocks together, by shuffles of pairs of vectors, is no faster from L2.
  for (uint32_t i = 0; i < num_blocks; ++i) {
    const float statistic = VectorLoops<Codec, op>::compute_statistic(x + i * n, state + i * n, scratch.v + i * n);
    const uint32_t abs_bits = magnitude(statistic);
    largest = abs_bits > largest ? abs_bits : largest;
    coder[i] = Codec::coder(statistic, n, job.levels);
    scales[i] = coder[i].scale;
  }
  if (__builtin_expect(largest >= kInfinityBits, 0)) return false;
  // The next batch, which starts kPrefetchDistance elements after x, is prefetched meanwhile. Without noise, each block
  // prefetches the block at that distance. With noise, fill_noise prefetches the first half of the batch, and block i
  // the i-th piece of n / 2 elements of the second half. That piece starts num_blocks * n / 2 + i * n / 2 elements into
  // the next batch, and the block i * n elements into this one, which adds (num_blocks - i) * n / 2 to the distance.
  constexpr uint32_t kPrefetchDistance = kBlocksPerBatch<Codec> * n;
  const uint16_t* noise = scratch.noise;
  if constexpr (Codec::kStochastic) {
    noise = fill_noise</*kNumPrefetched=*/op == Operation::encode ? 1 : 2>(
        job.seed, b * n, scratch.noise, num_blocks * n, x + kPrefetchDistance, state + kPrefetchDistance);
  }
  const float* v = op == Operation::encode ? x : scratch.v;
  for (uint32_t i = 0; i < num_blocks; ++i) {
    uint8_t* codes = job.codes + codes_offset<Codec>(b + i, n, bits);
    const bool is_packed = Codec::kVariableBits && bits < 8;
    VectorLoops<Codec, op>::encode(
        coder[i], Codec::kStochastic ? kPrefetchDistance + (num_blocks - i) * n / 2 : kPrefetchDistance, x + i * n,
        v + i * n, state + i * n, noise + i * n, is_packed ? scratch.codes : codes);
    if (is_packed) pack(scratch.codes, bits, reinterpret_cast<uint32_t*>(codes), n);
  }
  return true;
}
#endif

// Encodes up to `num_blocks` full blocks from b on with vectors, and returns how many. It stops at a batch that is not
// finite.
template <class Codec, Operation op>
inline uint64_t encode_finite_prefix([[maybe_unused]] const EncodeJob& job, [[maybe_unused]] Scratch& scratch,
                                     [[maybe_unused]] uint64_t b, [[maybe_unused]] uint64_t num_blocks,
                                     [[maybe_unused]] const float* x, [[maybe_unused]] float* state) {
  uint64_t num_done = 0;
#if defined(DANCE_HAS_VECTORS)
  if constexpr (takes_vectors<Codec>) {
    constexpr uint32_t kBatch = kBlocksPerBatch<Codec>;
    while (num_done < num_blocks) {
      const uint64_t offset = num_done * kDefaultBlock;
      const uint32_t batch = num_blocks - num_done < kBatch ? static_cast<uint32_t>(num_blocks - num_done) : kBatch;
      if (!try_encode_vectors<Codec, op>(job, scratch, b + num_done, batch, x + offset, state + offset)) break;
      num_done += batch;
    }
  }
#endif
  return num_done;
}

// The size of a group of blocks that is read in place, without passing through Scratch.
constexpr uint32_t kMaxDirectBlocks = 4096;

// Encodes blocks [first, last), and returns the index of the first non-finite element, or -1. Each round of the loop
// loads a group of blocks as float32, encodes it by the path that suits the codec, and stores its state.
template <class Codec, Operation op>
int64_t encode_blocks(const EncodeJob& job, uint64_t first, uint64_t last) {
  constexpr uint32_t kBlock = fixed_block<Codec>;
  Scratch scratch;
  int64_t nonfinite_index = -1;
  const Blocks blocks{job.numel, job.block};
  const uint32_t blocks_per_group = job.block < kGroupNumel ? kGroupNumel / job.block : 1;
  for (uint64_t b = first, num_blocks; b < last; b += num_blocks) {
    const uint64_t start = b * job.block;
    const uint64_t array_offset = start - job.begin;
    // Full blocks go in groups. Those of the default size have loops of constant length.
    const bool is_full = b < blocks.num_full();
    const bool is_fixed = is_full && job.block == kBlock;
    // Arrays that need no conversion are not limited by the size of the buffers.
    const bool direct = takes_vectors<Codec> && is_fixed && job.dtype == Dtype::float32 &&
                        (op == Operation::encode || job.state_dtype == Dtype::float32);
    num_blocks = is_full ? blocks.count_in_group(b, last, direct ? kMaxDirectBlocks : blocks_per_group) : 1;
    const uint32_t n = blocks.size(b);
    uint32_t group_numel = n * static_cast<uint32_t>(num_blocks);
    const float* x = load_elements(job.x, job.dtype, array_offset, scratch.x, group_numel);
    float* state = scratch.state;
    if (op != Operation::encode) {
      state = const_cast<float*>(load_elements(job.state, job.state_dtype, array_offset, scratch.state, group_numel));
    }
    int64_t nonfinite_offset = -1;
    if constexpr (takes_vectors<Codec>) {
      // The group ends before a batch that is not finite. If that is its first, one block goes through the plain loops.
      const uint64_t num_done = is_fixed ? encode_finite_prefix<Codec, op>(job, scratch, b, num_blocks, x, state) : 0;
      if (is_fixed) num_blocks = num_done > 0 ? num_done : 1;
      group_numel = n * static_cast<uint32_t>(num_blocks);
      if (num_done == 0) {
        nonfinite_offset =
            encode_group<Codec, op, kRuntimeSize>(job, scratch, b, static_cast<uint32_t>(num_blocks), x, state, n);
      }
    } else if constexpr (Codec::kRotates) {
      // A rotating codec first draws the signs and sums the squares of all blocks of the group.
      const Signs signs = Signs::fill(job.seed, b, static_cast<uint32_t>(num_blocks), scratch.noise);
      float sum[kGroupNumel / kBlock];
      for (uint32_t i = 0; is_fixed && i < num_blocks; ++i) {
        sum[i] = sum_squares<op>(x + i * kBlock, state + i * kBlock);
      }
      for (uint32_t i = 0; i < num_blocks; ++i) {
        const uint32_t block_start = i * kBlock;
        const bool finite = is_fixed ? encode_rotated<Codec, op>(job, signs.of_block(i), sum[i], b + i, x + block_start,
                                                                 state + block_start)
                                     : encode_rotated_general<Codec, op>(job, signs, b, x, state, n);
        if (!finite && nonfinite_offset < 0) {
          nonfinite_offset = block_start + find_nonfinite<op>(x + block_start, state + block_start, n);
        }
      }
    } else if constexpr (Codec::kFixedBlock > 0) {
      nonfinite_offset = is_fixed ? encode_group<Codec, op, kBlock>(job, scratch, b, static_cast<uint32_t>(num_blocks),
                                                                    x, state, kBlock)
                                  : encode_short_block<Codec, op>(job, scratch, b, x, state, n);
    } else if constexpr (has_scales<Codec>) {
      nonfinite_offset =
          is_fixed
              ? encode_group<Codec, op, kBlock>(job, scratch, b, static_cast<uint32_t>(num_blocks), x, state, kBlock)
              : encode_group<Codec, op, kRuntimeSize>(job, scratch, b, static_cast<uint32_t>(num_blocks), x, state, n);
    } else {
      // A codec without scales has no blocks. With a state it goes in short steps, each of which prefetches.
      constexpr uint32_t kStep = op != Operation::encode && kPlainLoopsPrefetch ? 2 * kPrefetchStep : kChunk;
      for (uint32_t i = 0; i < group_numel; i += kStep) {
        if (kStep < kChunk) prefetch_inputs<op>(x, state, i + kPrefetchBytes / sizeof(float), kStep);
        uint8_t* codes = job.codes + (start + i) * (Codec::bits / 8);
        const uint32_t step_numel = group_numel - i < kStep ? group_numel - i : kStep;
        const int64_t offset = encode_chunk<Codec, op>(x + i, state + i, scratch.v, codes, step_numel);
        if (offset >= 0 && nonfinite_offset < 0) nonfinite_offset = i + offset;
      }
      if (Codec::id == Fp16::id && job.reports_overflow) {
        nonfinite_offset = earlier_index(nonfinite_offset, clear_overflows<op>(x, state, group_numel));
      }
    }
    if (op != Operation::encode) store_elements(state, job.state, job.state_dtype, array_offset, group_numel);
    if (nonfinite_offset >= 0 && nonfinite_index < 0) nonfinite_index = static_cast<int64_t>(start) + nonfinite_offset;
  }
  return nonfinite_index;
}

}  // namespace
}  // namespace dance::cpu
