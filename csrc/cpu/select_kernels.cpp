// The loops of the sparse codecs' selectors. Compiled once for each target of cmake/cpu_targets.cmake with DANCE_TARGET
// set; plain loops that the compiler vectorises for that target.
//
// Oracle: tests/reference/selectors.py. Test: tests/codecs/test_bits.py.
#include "cpu/select_kernels.h"

#include "cpu/cache_line.h"
#include "cpu/noise.h"
#include "cpu/prefetch.h"
#include "cpu/shuffle.h"
#include "cpu/target.h"
#include "cpu/threshold_mask.h"

namespace dance::cpu {
namespace {

// Masks are computed for this many elements at a time.
constexpr uint64_t kStep = 16 * kMaskBits;
// How many hits of each mask `scan` writes without a branch, where hits are rare and where they are frequent.
constexpr uint32_t kFewHits = 2;
constexpr uint32_t kManyHits = 8;

// Computes v of n elements. With `writes_state` it stores v as their state, or 0 from `sent_threshold` on. The
// overloads below choose the template arguments at run time.
template <Operation op, Dtype dtype, Dtype state_dtype, bool writes_state>
void combine_chunk(const SelectJob& job, uint64_t first, uint32_t n, uint32_t sent_threshold, float* __restrict v) {
  using X = Element<dtype>;
  using State = Element<state_dtype>;
  const typename X::Type* __restrict x = static_cast<const typename X::Type*>(job.x) + first;
  typename State::Type* __restrict state = static_cast<typename State::Type*>(job.state) + first;
  for (uint32_t i = 0; i < n; ++i) {
    const float value = combine<op>(X::load(x[i]), State::load(state[i]));
    v[i] = value;
    const float residual = magnitude(value) < sent_threshold ? value : 0.0f;
    // The state of an element that is not finite keeps its bits.
    if (writes_state) state[i] = is_finite(value) ? State::store(residual) : state[i];
  }
}

// Converts n elements of x to float32. Without a state, that is v.
template <Dtype dtype>
void convert_chunk(const SelectJob& job, uint64_t first, uint32_t n, float* __restrict v) {
  using X = Element<dtype>;
  const typename X::Type* x = static_cast<const typename X::Type*>(job.x) + first;
  for (uint32_t i = 0; i < n; ++i) v[i] = X::load(x[i]);
}

template <Operation op, Dtype dtype, Dtype state_dtype>
void combine_chunk(const SelectJob& job, uint64_t first, uint32_t n, bool writes_state, uint32_t sent_threshold,
                   float* v) {
  if (op == Operation::feedback && writes_state) {
    combine_chunk<op, dtype, state_dtype, /*writes_state=*/true>(job, first, n, sent_threshold, v);
  } else {
    combine_chunk<op, dtype, state_dtype, /*writes_state=*/false>(job, first, n, sent_threshold, v);
  }
}

template <Operation op, Dtype dtype>
void combine_chunk(const SelectJob& job, uint64_t first, uint32_t n, bool writes_state, uint32_t sent_threshold,
                   float* v) {
  if constexpr (op == Operation::encode) {
    convert_chunk<dtype>(job, first, n, v);
  } else {
    if (job.state_dtype == Dtype::float32) {
      combine_chunk<op, dtype, Dtype::float32>(job, first, n, writes_state, sent_threshold, v);
    }
    if (job.state_dtype == Dtype::float16) {
      combine_chunk<op, dtype, Dtype::float16>(job, first, n, writes_state, sent_threshold, v);
    }
    if (job.state_dtype == Dtype::bfloat16) {
      combine_chunk<op, dtype, Dtype::bfloat16>(job, first, n, writes_state, sent_threshold, v);
    }
  }
}

// Returns v of elements [first, first + n): x itself, or the values computed in `buffer`.
template <Operation op>
const float* load_chunk(const SelectJob& job, uint64_t first, uint32_t n, bool writes_state, uint32_t sent_threshold,
                        float* buffer) {
  if (op == Operation::encode && job.dtype == Dtype::float32) return static_cast<const float*>(job.x) + first;
  if (job.dtype == Dtype::float32) {
    combine_chunk<op, Dtype::float32>(job, first, n, writes_state, sent_threshold, buffer);
  }
  if (job.dtype == Dtype::float16) {
    combine_chunk<op, Dtype::float16>(job, first, n, writes_state, sent_threshold, buffer);
  }
  if (job.dtype == Dtype::bfloat16) {
    combine_chunk<op, Dtype::bfloat16>(job, first, n, writes_state, sent_threshold, buffer);
  }
  return buffer;
}

// Prefetches later elements for `scan`. Each of its two loops requests half of them, so that memory is never idle.
template <uint32_t num_arrays>
struct Prefetcher {
  static constexpr uint64_t kStepsAhead = num_arrays == 2 ? 1 : 2;  // more would crowd the L1 cache
  const float* arrays[2];

  // For the mask of the 64 elements at `offset`, this requests 32 elements of a later step. They
  // lie in the first half of that step if `loop` is 0, and in its second half if it is 1.
  inline __attribute__((always_inline)) void operator()(uint64_t offset, uint32_t loop) const {
    const uint64_t ahead = kStepsAhead * kStep + offset / kStep * kStep + loop * kStep / 2 + offset % kStep / 2;
    for (uint32_t i = 0; i != num_arrays; ++i) {
      __builtin_prefetch(arrays[i] + ahead);
      __builtin_prefetch(arrays[i] + ahead + kLineFloats);
      // Touches one line a few pages ahead, so that its address translation is ready in time.
      if (loop == 1 && offset % kStep == 0) {
        __builtin_prefetch(arrays[i] + offset + 8 * kStep, /*rw=*/0, /*locality=*/2);
      }
    }
  }
};

// Appends the index and the value of each element that reaches the threshold, and returns their number. The first
// kBranchFreeHits of every mask are written even if it has fewer, because the number of hits is unpredictable and
// seldom larger. With 2, this is twice as fast as a plain loop over the bits when one element in 80 is a hit.
// mask_of(i) returns the hits among the 64 elements from v[i] on, and v[0] has the index `first_index`.
template <uint32_t kBranchFreeHits, class Mask, class Fetch>
inline uint64_t scan(const float* v, uint64_t n, uint64_t first_index, uint32_t threshold, const Mask& mask_of,
                     const Fetch& prefetch, uint32_t* indices, float* values) {
  static_assert(kBranchFreeHits <= kSelectSlack);
  uint64_t num_hits = 0;
  uint64_t i = 0;
  const auto append = [&](uint64_t offset) {
    indices[num_hits] = static_cast<uint32_t>(first_index + offset);
    // NOLINTNEXTLINE(clang-analyzer-core.uninitialized.Assign): load_chunk knows all dtypes there are
    values[num_hits] = v[offset];
  };
  // Several masks are computed first, because stores to data-dependent addresses would delay the following loads.
  uint64_t masks[kStep / kMaskBits];
  while (i + kMaskBits <= n) {
    const uint64_t num_masks = (n - i < kStep ? n - i : kStep) / kMaskBits;
    for (uint64_t m = 0; m < num_masks; ++m) {
      prefetch(i + m * kMaskBits, /*loop=*/0);
      masks[m] = mask_of(i + m * kMaskBits);
    }
    for (uint64_t m = 0; m < num_masks; ++m, i += kMaskBits) {
      prefetch(i, /*loop=*/1);
      uint64_t mask = masks[m];
      const uint64_t num_hits_after = num_hits + static_cast<uint32_t>(__builtin_popcountll(mask));
      // `mask &= mask - 1` clears the lowest hit. Bit 63 keeps ctz defined once none is left; what is appended then
      // does not count.
#pragma GCC unroll 8
      for (uint32_t j = 0; j < kBranchFreeHits; ++j, ++num_hits, mask &= mask - 1) {
        append(i + static_cast<uint32_t>(__builtin_ctzll(mask | uint64_t{1} << 63)));
      }
      for (; __builtin_expect(mask != 0, 0); mask &= mask - 1, ++num_hits) {
        append(i + static_cast<uint32_t>(__builtin_ctzll(mask)));
      }
      num_hits = num_hits_after;
    }
  }
  for (; i < n; ++i) {
    append(i);
    num_hits += signed_magnitude(v[i]) >= static_cast<int32_t>(threshold);
  }
  return num_hits;
}

// Scans with threshold_mask. `in_array` says that v lies in the caller's array, and is worth prefetching.
template <uint32_t kBranchFreeHits, bool in_array = false>
inline uint64_t scan(const float* v, uint64_t n, uint64_t first_index, uint32_t threshold, uint32_t* indices,
                     float* values) {
  const auto mask = [&](uint64_t i) { return threshold_mask(v + i, threshold); };
  return scan<kBranchFreeHits>(v, n, first_index, threshold, mask, Prefetcher<in_array>{{v}}, indices, values);
}

// SelectKernels::collect. It scans kStep elements at a time, and expects as many hits as in the previous step.
template <Operation op>
uint64_t collect(const SelectJob& job, uint64_t first, uint64_t last, uint32_t threshold, bool writes_state,
                 uint32_t sent_threshold, uint32_t* indices, float* values) {
  alignas(64) float buffer[kStep];
  constexpr uint64_t step = sizeof buffer / sizeof *buffer;
  uint64_t num_collected = 0;
  bool has_many_hits = false;  // whether the previous step had more than kFewHits hits per mask
  for (uint64_t i = first; i < last; i += step) {
    const uint32_t n = static_cast<uint32_t>(last - i < step ? last - i : step);
#if defined(DANCE_HAS_VECTORS)
    // With a state of float32, one pass computes v, the mask and, with feedback, the new state.
    const bool is_fused = op == Operation::feedback ? writes_state : op == Operation::difference && kPlainLoopsPrefetch;
    if (is_fused && job.dtype == Dtype::float32 && job.state_dtype == Dtype::float32 && n % kMaskBits == 0) {
      const float* x = static_cast<const float*>(job.x) + i;
      float* state = static_cast<float*>(job.state) + i;
      const Prefetcher</*num_arrays=*/2> prefetch{{x, state}};
      const auto mask = [&](uint64_t offset) {
        if (op == Operation::difference)
          return subtract_and_mask(x + offset, state + offset, buffer + offset, threshold);
        return add_and_mask(x + offset, state + offset, buffer + offset, threshold, sent_threshold);
      };
      const uint64_t num_hits = has_many_hits ? scan<kManyHits>(buffer, n, i, threshold, mask, prefetch,
                                                                indices + num_collected, values + num_collected)
                                              : scan<kFewHits>(buffer, n, i, threshold, mask, prefetch,
                                                               indices + num_collected, values + num_collected);
      has_many_hits = num_hits * kMaskBits > kFewHits * n;
      num_collected += num_hits;
      continue;
    }
#endif
    const float* v = load_chunk<op>(job, i, n, writes_state, sent_threshold, buffer);
    const uint64_t num_hits = has_many_hits ? scan<kManyHits, op == Operation::encode>(
                                                  v, n, i, threshold, indices + num_collected, values + num_collected)
                                            : scan<kFewHits, op == Operation::encode>(
                                                  v, n, i, threshold, indices + num_collected, values + num_collected);
    has_many_hits = num_hits * kMaskBits > kFewHits * n;
    num_collected += num_hits;
  }
  return num_collected;
}

// SelectKernels::draw_strata. It avoids a division for each stratum: one has numel / count elements, and one more
// whenever the remainders have added up to `count`.
void draw_strata(uint64_t seed, uint64_t count, uint64_t numel, uint64_t first, uint64_t last, uint32_t* indices) {
  // The noise consists of Philox words cut in halves, so two of its entries make one random_word.
  alignas(64) uint16_t noise[kNoiseSize];
  constexpr uint64_t kBatch = kMaxBlock / 2;
  const uint64_t min_size = numel / count;
  const uint64_t size_remainder = numel % count;
  uint64_t begin = stratum_begin(first, count, numel);
  uint64_t remainder = first * numel % count;
  for (uint64_t i = first; i < last; i += kBatch) {
    const uint32_t n = static_cast<uint32_t>(last - i < kBatch ? last - i : kBatch);
    const uint16_t* words = fill_noise(seed, 2 * i, noise, 2 * n);
    for (uint32_t j = 0; j < n; ++j) {
      remainder += size_remainder;
      const uint64_t is_longer = remainder >= count ? 1 : 0;
      const uint64_t stratum_size = min_size + is_longer;
      remainder -= is_longer * count;
      uint32_t word;
      std::memcpy(&word, words + 2 * j, sizeof word);
      // The high half of the product maps the random word to [0, stratum_size).
      *indices++ = static_cast<uint32_t>(begin + (word * stratum_size >> 32));
      begin += stratum_size;
    }
  }
}

// Counts the values whose magnitude, as bits, is `threshold` or more.
inline uint64_t count_at_least(const float* __restrict values, uint64_t n, uint32_t threshold) {
  uint32_t total = 0;
  for (uint64_t i = 0; i < n; ++i) total += signed_magnitude(values[i]) >= static_cast<int32_t>(threshold);
  return total;
}

// Copies those of 64 words whose bit is set in `mask` to consecutive positions, and returns their number. `target` may
// equal `source` or lie before it, and needs room for all 64.
template <class Word>
inline __attribute__((always_inline)) uint32_t compress_by_mask(const Word* source, uint64_t mask, Word* target) {
  uint32_t num_kept = 0;
#if defined(__AVX512F__) && !defined(DANCE_PLAIN_LOOPS)
  // Compresses into a register, because AMD's Zen 4 is slow at compressing into memory.
  for (uint32_t i = 0; i < kMaskBits; i += 16) {
    const auto submask = static_cast<__mmask16>(mask >> i);
    _mm512_storeu_si512(target + num_kept, _mm512_maskz_compress_epi32(submask, _mm512_loadu_si512(source + i)));
    num_kept += static_cast<uint32_t>(__builtin_popcount(submask));
  }
#elif defined(DANCE_HAS_VECTORS)
  for (uint32_t i = 0; i < kMaskBits; i += 8) {
    const uint32_t submask = mask >> i & 255;
    const __m256i permutation =
        _mm256_cvtepu8_epi32(_mm_cvtsi64_si128(static_cast<long long>(kShuffles.compress[submask])));
    const __m256i words = _mm256_loadu_si256(reinterpret_cast<const __m256i*>(source + i));
    _mm256_storeu_si256(reinterpret_cast<__m256i*>(target + num_kept), _mm256_permutevar8x32_epi32(words, permutation));
    num_kept += static_cast<uint32_t>(__builtin_popcount(submask));
  }
#else
  for (; mask != 0; mask &= mask - 1) target[num_kept++] = source[__builtin_ctzll(mask)];
#endif
  return num_kept;
}

// SelectKernels::find_kth_key. It finds the key by bisection, since counting is the fastest loop there is. Whenever
// fewer than a quarter of the remaining values lie within the interval, the others are dropped. The remaining values
// are the first n of `scratch`, with zeros for non-finite ones.
uint32_t find_kth_key(const float* values, uint64_t n, uint64_t rank, uint64_t slack, uint32_t threshold,
                      float* __restrict scratch, uint64_t* ties) {
  constexpr uint64_t kFewValues = 1024;  // from this many or fewer, none are dropped
  const uint64_t num_values = n;
  int32_t largest = 0;
  for (uint64_t i = 0; i < n; ++i) {
    const float value = is_finite(values[i]) ? values[i] : 0.0f;
    scratch[i] = value;
    largest = signed_magnitude(value) > largest ? signed_magnitude(value) : largest;
  }
  uint32_t low = threshold, high = static_cast<uint32_t>(largest);  // low <= the answer <= high
  // `dropped_above` counts the dropped values that exceed `high`. Of the remaining values, `num_at_low` reach `low`,
  // and `num_past_high` exceed `high`.
  uint64_t dropped_above = 0;
  uint64_t num_at_low = n;
  uint64_t num_past_high = 0;
  while (low < high && dropped_above + num_at_low > rank + slack) {
    const uint32_t middle = low + (high - low + 1) / 2;
    const uint64_t num_at_middle = count_at_least(scratch, n, middle);
    if (dropped_above + num_at_middle >= rank) {
      low = middle;
      num_at_low = num_at_middle;
    } else {
      high = middle - 1;
      num_past_high = num_at_middle;
    }
    if ((num_at_low - num_past_high) * 4 < n && n > kFewValues) {
      uint64_t num_kept = 0;
      uint64_t i = 0;
      for (; i + kMaskBits <= n; i += kMaskBits) {
        const uint64_t mask = threshold_mask(scratch + i, low) & ~threshold_mask(scratch + i, high + 1);
        num_kept += compress_by_mask(scratch + i, mask, scratch + num_kept);
      }
      for (; i < n; ++i) {
        const uint32_t key = magnitude(scratch[i]);
        if (key >= low && key <= high) scratch[num_kept++] = scratch[i];
      }
      dropped_above += num_past_high;
      num_past_high = 0;
      n = num_at_low = num_kept;
    }
  }
  // If too many values still reach `low`, the interval has shrunk to one key, and only some of its ties are wanted.
  *ties = dropped_above + num_at_low > rank + slack ? rank - dropped_above - num_past_high : num_values;
  return low;
}

// Copies the elements whose selection key is `min_key` or more, and returns their number. Non-finite values have key 0,
// so they stay only if `min_key` is 0.
inline uint64_t compact(const uint32_t* from_indices, const float* from_values, uint64_t n, uint32_t min_key,
                        uint32_t* indices, float* values) {
  uint64_t num_kept = 0;
  uint64_t i = 0;
  for (; i + kMaskBits <= n; i += kMaskBits) {
    uint64_t mask = threshold_mask(from_values + i, min_key) & ~threshold_mask(from_values + i, kInfinityBits);
    if (min_key == 0) mask = ~uint64_t{0};
#if defined(DANCE_HAS_VECTORS)
    compress_by_mask(from_indices + i, mask, indices + num_kept);
    num_kept += compress_by_mask(from_values + i, mask, values + num_kept);
#else
    for (; mask != 0; mask &= mask - 1, ++num_kept) {
      const uint64_t offset = i + static_cast<uint32_t>(__builtin_ctzll(mask));
      indices[num_kept] = from_indices[offset];
      values[num_kept] = from_values[offset];
    }
#endif
  }
  for (; i < n; ++i) {
    const bool stays = selection_key(from_values[i]) >= min_key;
    indices[num_kept] = from_indices[i];
    values[num_kept] = from_values[i];
    num_kept += stays;
  }
  return num_kept;
}

// SelectKernels::keep_largest. It compacts in two runs: with the ties up to position `cut`, and without them after it.
uint64_t keep_largest(uint32_t* indices, float* values, uint64_t n, uint32_t key, uint64_t ties) {
  // Finds the position after the last tie that is kept. All ties before it are kept, and none after it. Ties are
  // counted in batches, and only the batch with the last one is searched element by element.
  constexpr uint64_t kBatch = 512;
  uint64_t cut = ties < n ? 0 : n;
  while (ties > 0 && cut < n) {
    const uint64_t batch_size = n - cut < kBatch ? n - cut : kBatch;
    uint64_t num_ties = 0;
    for (uint64_t i = 0; i < batch_size; ++i) num_ties += selection_key(values[cut + i]) == key;
    if (num_ties >= ties) {
      for (; ties > 0; ++cut) ties -= selection_key(values[cut]) == key;
    } else {
      ties -= num_ties;
      cut += batch_size;
    }
  }
  const uint64_t num_kept = compact(indices, values, cut, key, indices, values);
  return num_kept + compact(indices + cut, values + cut, n - cut, key + 1, indices + num_kept, values + num_kept);
}

// SelectKernels::restore_between and zero_between.
template <bool zeroes>
void scatter_between(const uint32_t* indices, const float* values, uint64_t n, uint32_t low, uint32_t high,
                     float* state) {
  uint64_t i = 0;
  for (; i + kMaskBits <= n; i += kMaskBits) {
    uint64_t mask = threshold_mask(values + i, low) & ~threshold_mask(values + i, high);
    for (; mask != 0; mask &= mask - 1) {
      const uint64_t hit = i + static_cast<uint32_t>(__builtin_ctzll(mask));
      // The cache misses of prefetches overlap, unlike those of stores.
      __builtin_prefetch(state + indices[hit]);
      state[indices[hit]] = zeroes ? 0.0f : values[hit];
    }
  }
  for (; i < n; ++i) {
    if (magnitude(values[i]) >= low && magnitude(values[i]) < high) state[indices[i]] = zeroes ? 0.0f : values[i];
  }
}

// Raises each of n maxima to the key of the matching value. The loop is flat, because GCC 12 unrolls an inner
// loop over a constant number of lanes into scalar code, which is 4 times as slow.
inline __attribute__((noinline)) void update_maxima(const float* __restrict v, uint32_t n,
                                                    int32_t* __restrict largest) {
  for (uint32_t i = 0; i < n; ++i) {
    const int32_t key = static_cast<int32_t>(selection_key(v[i]));
    largest[i] = key > largest[i] ? key : largest[i];
  }
}

// Returns a tight lower bound of the rank-th largest key: the rank-th largest among the maxima of disjoint groups.
// Returns 0 if the groups would be too small to help. Element i belongs to group i % num_groups, and a last incomplete
// round is ignored. `largest` and `maxima` are scratch memory, for one and two numbers per group.
inline uint32_t bound_kth_key(const float* v, uint32_t n, uint32_t rank, int32_t* largest, float* maxima) {
  constexpr uint32_t kMinGroups = 256;
  constexpr uint32_t kMinGroupsPerRank = 4;
  constexpr uint32_t kMinGroupSize = 4;
  uint32_t num_groups = kMinGroups;
  while (num_groups < kMinGroupsPerRank * rank) num_groups *= 2;
  if (n < kMinGroupSize * num_groups) return 0;
  for (uint32_t g = 0; g < num_groups; ++g) largest[g] = 0;
  for (uint32_t i = 0; i + num_groups <= n; i += num_groups) update_maxima(v + i, num_groups, largest);
  for (uint32_t g = 0; g < num_groups; ++g) maxima[g] = bits_float(static_cast<uint32_t>(largest[g]));
  uint64_t ties;
  return find_kth_key(maxima, num_groups, rank, /*slack=*/rank / 8, /*threshold=*/0, maxima + num_groups, &ties);
}

// SelectKernels::topk_of_block. It bounds the count-th largest key from below, collects the candidates that reach the
// bound, and chooses among them. `scratch` is cut into four arrays: v, the candidates, their indices, and a workspace.
template <Operation op>
int64_t topk_of_block(const SelectJob& job, uint64_t first, uint32_t n, uint32_t count, float* scratch,
                      uint32_t* indices, float* values) {
  constexpr uint32_t kCapacity = kMaxScope + kSelectSlack;
  float* candidates = scratch + kCapacity;
  uint32_t* candidate_indices = reinterpret_cast<uint32_t*>(scratch + 2 * kCapacity);
  float* workspace = scratch + 3 * kCapacity;
  const float* v = load_chunk<op>(job, first, n, /*writes_state=*/true, kInfinityBits, scratch);
  const uint32_t threshold = bound_kth_key(v, n, count, reinterpret_cast<int32_t*>(candidate_indices), workspace);
  uint64_t num_candidates = scan<kFewHits>(v, n, first, threshold, candidate_indices, candidates);
  int64_t first_nonfinite = -1;
  for (uint64_t i = 0; i < num_candidates; ++i) {
    if (__builtin_expect(is_finite(candidates[i]), 1)) continue;
    first_nonfinite = candidate_indices[i];
    // Non-finite values count as zeros, so they must not take the places of elements that reach the threshold.
    if (threshold > 0) {
      num_candidates = keep_largest(candidate_indices, candidates, num_candidates, threshold - 1, /*ties=*/0);
    }
    break;
  }
  uint64_t ties;
  const uint32_t kth_key = find_kth_key(candidates, num_candidates, count, /*slack=*/0, threshold, workspace, &ties);
  keep_largest(candidate_indices, candidates, num_candidates, kth_key, ties);
  std::memcpy(indices, candidate_indices, count * sizeof *indices);
  std::memcpy(values, candidates, count * sizeof *values);
  return first_nonfinite;
}

constexpr SelectKernels table = {
    DANCE_TARGET_NAME,
    {collect<Operation::encode>, collect<Operation::feedback>, collect<Operation::difference>},
    draw_strata,
    find_kth_key,
    keep_largest,
    scatter_between</*zeroes=*/false>,
    scatter_between</*zeroes=*/true>,
    {topk_of_block<Operation::encode>, topk_of_block<Operation::feedback>, topk_of_block<Operation::difference>}};

}  // namespace

const SelectKernels& DANCE_TARGET_FUNCTION(select_kernels_)() { return table; }

}  // namespace dance::cpu
