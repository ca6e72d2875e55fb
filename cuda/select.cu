// Selects the largest elements of a whole array. The result is exact and independent of the order of thread blocks. It
// normally takes one pass over memory, and never waits for the host.
//
// The array is cut into tiles of eight rows (elements.h). These kernels run in order:
//
//   sample_keys         estimates from a sample a `threshold` slightly below the k-th largest key
//   collect_candidates  copies the elements above the threshold to a pool, and stores v as the residual
//   histogram_digit     runs three times, and finds the k-th key among the candidates by radix select
//   count_chosen        counts the chosen elements of each tile; a scan turns the counts into offsets
//   write_chosen        writes the chosen elements of each tile, in order of index
//
// Tiles claim their parts of the pool in any order, but the content of each part is deterministic. Keys equal to the
// threshold are counted and not stored, so that an array of zeros does not fill the pool.
//
// If the estimate was bad, so that the pool overflows or fewer than k elements reach the threshold, the later kernels
// read the tiles again. They take v from the state where it was stored. It is not stored in a 16-bit state, nor for a
// tile with a non-finite element; with feedback, write_chosen then reads the tile again to update it.
//
// With feedback and float32, memory traffic is 12 bytes per element, plus 8 per candidate for each pass over the pool.
//
// Oracle: csrc/cpu/select.cpp. Test: tests/codecs/test_ptx.py.
#include "cuda/select.h"

#include "cuda/check.h"
#include "cuda/elements.h"
#include "cuda/radix.h"
#include "cuda/scan.h"

namespace dance::cuda {
namespace {

constexpr uint32_t kTileWarps = 8;
constexpr uint32_t kTileThreads = kTileWarps * kLanes;
constexpr uint32_t kTile = kTileWarps * kRowSize;
constexpr uint32_t kSampleThreads = 1024;
using KeyDigit = Digit<kWideDigitBits>;
// The largest grid of histogram_digit. Each thread block adds its bins to the global ones, so more would cost more
// atomics.
constexpr uint64_t kHistogramGrid = 264;

// What collect_candidates records for a tile. `above` and `equal` count its keys relative to the threshold.
struct Tile {
  uint32_t pool_offset;  // where its candidates begin in the pool
  uint32_t above, equal;
  bool is_pooled;  // whether the pool had room for them
  bool state_holds_v;
};

// The head of the scratch memory, zeroed before each selection.
struct Selection {
  uint32_t bins[KeyDigit::kDigitsPerKey][KeyDigit::bins];
  uint32_t tickets[KeyDigit::kDigitsPerKey + 1];  // for is_last_thread_block: one for each digit, one for the sample
  uint32_t threshold;                             // as estimated from the sample
  uint32_t above;                                 // elements above the threshold, and thus the end of the pool
  uint32_t equal;                                 // elements equal to the threshold
  uint32_t num_unpooled;                          // tiles that did not fit into the pool
  uint32_t kth_key;                               // the digits of the k-th key found so far, zeros below
  // The rank of the k-th key among the keys with these digits. After the last digit, this is the number of chosen
  // elements that equal the k-th key.
  uint32_t ties;
  uint32_t count;  // elements chosen
};

struct Scratch {
  Selection* selection;
  uint32_t* sample;
  Tile* tiles;
  Counts* counts;
  uint32_t* pool_indices;
  float* pool_values;
  uint32_t pool_size;
};

// The arguments that all kernels share.
struct SelectArgs {
  SelectJob job;
  Cut cut;
  Scratch scratch;
  uint64_t num_tiles;
  int64_t* nonfinite;
};

// Where the selection cuts: it takes `count` elements, namely all above `kth_key` and the first `ties` equal to it.
struct Cutoff {
  uint32_t threshold, count, kth_key, ties;
  bool at_threshold;     // the threshold itself is the cut, so that no radix select is needed
  bool needs_full_scan;  // too few elements reach the threshold, so that the radix select reads the whole array
};

// Derives the cutoff from the counts of collect_candidates, and from the digits that have been found so far.
__device__ __forceinline__ Cutoff derive_cutoff(const SelectArgs& args) {
  const Selection& selection = *args.scratch.selection;
  const Cut& cut = args.cut;
  Cutoff cutoff;
  cutoff.threshold = cut.sample_rank != 0 ? selection.threshold : cut.threshold;
  const uint64_t num_reaching = uint64_t{selection.above} + (cut.includes_ties ? selection.equal : 0u);
  const uint64_t count = num_reaching < cut.min_count   ? cut.min_count
                         : num_reaching > cut.max_count ? cut.max_count
                                                        : num_reaching;
  cutoff.count = static_cast<uint32_t>(count);
  cutoff.needs_full_scan = num_reaching < cut.min_count;
  cutoff.at_threshold = !cutoff.needs_full_scan && selection.above <= count;
  cutoff.kth_key = cutoff.at_threshold ? cutoff.threshold : selection.kth_key;
  cutoff.ties = cutoff.at_threshold ? cutoff.count - selection.above : selection.ties;
  return cutoff;
}

// The number of elements in the row that begins at `start`.
__device__ __forceinline__ uint32_t row_size(uint64_t start, uint64_t numel) {
  return start >= numel ? 0u : numel - start < kRowSize ? static_cast<uint32_t>(numel - start) : kRowSize;
}

// Loads v of a row: from the state if that already holds it, and otherwise from x and the state.
template <Operation op>
__device__ __forceinline__ void load_values(const Warp& warp, const SelectJob& job, uint64_t start, uint32_t n,
                                            bool state_holds_v, float (&v)[kElementsPerLane]) {
  RawRow raw_x{}, raw_state{};
  if (op != Operation::feedback || !state_holds_v) {
    raw_x = load_raw_row(warp, job.x, job.dtype, start, n, is_vector_aligned(job.x, job.dtype));
  }
  if (op != Operation::encode) {
    raw_state = load_raw_row(warp, job.state, job.state_dtype, start, n, is_vector_aligned(job.state, job.state_dtype));
  }
  float state[kElementsPerLane];
  convert(raw_x, job.dtype, v);
  convert(raw_state, job.state_dtype, state);
#pragma unroll
  for (uint32_t t = 0; t < kElementsPerLane; ++t) {
    v[t] = op == Operation::feedback && state_holds_v ? state[t] : combine<op>(v[t], state[t]);
  }
}

// Each thread loads one key of the sample. The last thread block to finish then selects the threshold among them.
template <Operation op>
__global__ void __launch_bounds__(kSampleThreads) sample_keys(SelectArgs args) {
  const Warp warp;
  Selection* selection = args.scratch.selection;
  const uint32_t thread_index = blockIdx.x * blockDim.x + threadIdx.x;
  const uint32_t sample_size = args.cut.sample_size;
  for (uint32_t i = thread_index; i < sample_size; i += gridDim.x * blockDim.x) {
    const uint64_t index = stratified_index(args.cut.sample_seed, i, sample_size, args.job.numel);
    args.scratch.sample[i] = selection_key(load_input_element<op>(args.job, index));
  }
  if (!is_last_thread_block(&selection->tickets[KeyDigit::kDigitsPerKey])) return;
  constexpr uint32_t kKeysPerThread = kMaxSample / kSampleThreads;
  // Other thread blocks may have written the sample, so __ldcg reads it past the L1 cache.
  uint32_t key[kKeysPerThread], kth_key, ties;
#pragma unroll
  for (uint32_t t = 0; t < kKeysPerThread; ++t) {
    const uint32_t i = t * kSampleThreads + threadIdx.x;
    key[t] = i < sample_size ? __ldcg(args.scratch.sample + i) : kNoKey;
  }
  find_kth_key<kWideDigitBits, kKeysPerThread>(warp, key, args.cut.sample_rank, &kth_key, &ties);
  if (threadIdx.x == 0) selection->threshold = kth_key;
}

// Three counts of a row or tile in one word, so that one sum adds them all: the elements above the threshold, those
// equal to it, and the rows with a non-finite value.
struct PackedCounts {
  static constexpr uint32_t bits = 12, mask = (1u << bits) - 1u;  // a tile has 2048 elements
  uint32_t word;

  __device__ __forceinline__ uint32_t above() const { return word & mask; }
  __device__ __forceinline__ uint32_t equal() const { return word >> bits & mask; }
  __device__ __forceinline__ uint32_t nonfinite_rows() const { return word >> 2 * bits; }
};

// Each thread block takes one tile, and each warp one row of it. The warps count their candidates, thread 0 claims room
// for them in the pool, and each lane copies its own there, in order of index.
template <Operation op>
__global__ void __launch_bounds__(kTileThreads) collect_candidates(SelectArgs args) {
  __shared__ uint32_t row_counts[kTileWarps];
  __shared__ Tile shared_tile;
  const Warp warp;
  const uint32_t warp_index = threadIdx.x / kLanes;
  const SelectJob& job = args.job;
  const Scratch& scratch = args.scratch;
  const uint32_t threshold = args.cut.sample_rank != 0 ? scratch.selection->threshold : args.cut.threshold;
  const bool state_can_hold_v = op != Operation::feedback || job.state_dtype == Dtype::float32;
  for (uint64_t tile_index = blockIdx.x; tile_index < args.num_tiles; tile_index += gridDim.x) {
    const uint64_t start = tile_index * kTile + warp_index * kRowSize;
    const uint32_t n = row_size(start, job.numel);
    float v[kElementsPerLane];
    load_values<op>(warp, job, start, n, /*state_holds_v=*/false, v);
    uint32_t above_mask = 0, equal = 0, largest = 0;  // the mask has a bit for each element of the lane
#pragma unroll
    for (uint32_t t = 0; t < kElementsPerLane; ++t) {
      const uint32_t abs_bits = magnitude(v[t]);
      above_mask |= abs_bits > threshold ? 1u << t : 0u;
      equal += abs_bits == threshold;
      largest = abs_bits > largest ? abs_bits : largest;
    }
    const bool has_nonfinite = largest >= kInfinityBits;
    // Counts again by keys, which differ from magnitudes for non-finite values and padding.
    if (has_nonfinite || n < kRowSize) {
      above_mask = equal = 0;
#pragma unroll
      for (uint32_t t = 0; t < kElementsPerLane; ++t) {
        const uint32_t e = position_in_row(warp.lane, t);
        const uint32_t key = selection_key(v[t]);
        above_mask |= e < n && key > threshold ? 1u << t : 0u;
        equal += e < n && key == threshold;
        if (!is_finite(v[t])) atomic_min_index(args.nonfinite, start + e);
      }
    }
    // The low half counts the candidates of the lane's first run, and the high half those of its second.
    const uint32_t run_counts = static_cast<uint32_t>(__popc(above_mask & kRunMask)) |
                                static_cast<uint32_t>(__popc(above_mask >> kRunLength)) << 16;
    const uint32_t prefix = warp.prefix_sum(run_counts);
    const uint32_t row_totals = warp.shuffle(prefix, kLanes - 1);
    equal = warp.sum(equal);
    const uint32_t row_has_nonfinite = warp.ballot(has_nonfinite) != 0;
    if (warp.lane == 0) {
      row_counts[warp_index] = ((row_totals & 0xffffu) + (row_totals >> 16)) | equal << PackedCounts::bits |
                               row_has_nonfinite << 2 * PackedCounts::bits;
    }
    __syncthreads();
    // Lane r takes the PackedCounts of row r, so that sums over the warp give those of the tile and of earlier rows.
    const uint32_t row_count = warp.lane < kTileWarps ? row_counts[warp.lane] : 0u;
    const PackedCounts tile_counts{warp.sum(row_count)},
        earlier_rows{warp.sum(warp.lane < warp_index ? row_count : 0u)};
    if (threadIdx.x == 0) {
      Tile tile{/*pool_offset=*/0, tile_counts.above(), tile_counts.equal(), /*is_pooled=*/true,
                /*state_holds_v=*/state_can_hold_v && tile_counts.nonfinite_rows() == 0};
      if (tile.above > 0) tile.pool_offset = atomicAdd(&scratch.selection->above, tile.above);
      if (tile.equal > 0) atomicAdd(&scratch.selection->equal, tile.equal);
      tile.is_pooled = tile.above == 0 || uint64_t{tile.pool_offset} + tile.above <= scratch.pool_size;
      if (!tile.is_pooled) atomicAdd(&scratch.selection->num_unpooled, 1u);
      scratch.tiles[tile_index] = tile;
      shared_tile = tile;
    }
    __syncthreads();
    const Tile tile = shared_tile;
    // In order of index, the first runs of all lanes come before the second runs. prefix - run_counts has the
    // candidates of the lower lanes, in the same two halves.
    if (tile.is_pooled && above_mask != 0) {
      const uint32_t row_offset = tile.pool_offset + earlier_rows.above();
      uint32_t pool_offset = row_offset + ((prefix - run_counts) & 0xffffu);
#pragma unroll
      for (uint32_t t = 0; t < kElementsPerLane; ++t) {
        if (t == kRunLength) pool_offset = row_offset + (row_totals & 0xffffu) + ((prefix - run_counts) >> 16);
        if (!(above_mask >> t & 1u)) continue;
        scratch.pool_indices[pool_offset] = static_cast<uint32_t>(start + position_in_row(warp.lane, t));
        scratch.pool_values[pool_offset++] = v[t];
      }
    }
    if (op == Operation::feedback && tile.state_holds_v) {
      store_row(warp, job.state, job.state_dtype, start, n, is_vector_aligned(job.state, job.state_dtype), kAllElements,
                v);
    }
  }
}

// The lanes of a warp call f with each key of a tile: with those in the pool if `pooled`, and otherwise with all.
template <Operation op, class F>
__device__ __forceinline__ void for_each_key(const Warp& warp, const SelectArgs& args, const Tile& tile,
                                             uint64_t tile_index, bool pooled, F&& f) {
  if (pooled) {
    for (uint32_t i = warp.lane; i < tile.above; i += kLanes) {
      f(selection_key(args.scratch.pool_values[tile.pool_offset + i]));
    }
    return;
  }
  for (uint64_t start = tile_index * kTile; start < (tile_index + 1) * kTile; start += kRowSize) {
    const uint32_t n = row_size(start, args.job.numel);
    float v[kElementsPerLane];
    load_values<op>(warp, args.job, start, n, tile.state_holds_v, v);
#pragma unroll
    for (uint32_t t = 0; t < kElementsPerLane; ++t) {
      if (position_in_row(warp.lane, t) < n) f(selection_key(v[t]));
    }
  }
}

// Whether the pool holds every element of the tile that is above the k-th key.
__device__ __forceinline__ bool in_pool(const Tile& tile, const Cutoff& cutoff) {
  return tile.is_pooled && !cutoff.needs_full_scan;
}

// One pass of the radix select. Each thread block counts its share of the candidates in shared memory, and adds its
// bins to the global ones. The last thread block to finish picks digit `digit_index` of the k-th key.
template <Operation op>
__global__ void __launch_bounds__(kTileThreads) histogram_digit(SelectArgs args, uint32_t digit_index) {
  __shared__ uint32_t bins[KeyDigit::bins];
  const Warp warp;
  const Scratch& scratch = args.scratch;
  Selection* selection = scratch.selection;
  const Cutoff cutoff = derive_cutoff(args);
  if (cutoff.at_threshold) return;
  const KeyDigit digit(digit_index);
  const uint32_t prefix = digit_index == 0 ? 0u : selection->kth_key;
  for (uint32_t b = threadIdx.x; b < KeyDigit::bins; b += blockDim.x) bins[b] = 0;
  __syncthreads();
  const auto count_key = [&](uint32_t key) {
    if (digit.matches_prefix(key, prefix)) atomicAdd(&bins[digit.bin(key)], 1u);
  };
  // If the pool has all candidates, it is read as one array. Otherwise each warp takes one tile at a time.
  if (!cutoff.needs_full_scan && selection->num_unpooled == 0) {
    const uint64_t stride = uint64_t{gridDim.x} * blockDim.x;
#pragma unroll 4
    for (uint64_t i = uint64_t{blockIdx.x} * blockDim.x + threadIdx.x; i < selection->above; i += stride) {
      count_key(selection_key(scratch.pool_values[i]));
    }
  } else {
    for (uint64_t tile_index = Warp::first(); tile_index < args.num_tiles; tile_index += Warp::stride()) {
      const Tile tile = scratch.tiles[tile_index];
      for_each_key<op>(warp, args, tile, tile_index, in_pool(tile, cutoff), [&](uint32_t key) {
        if (cutoff.needs_full_scan || key > cutoff.threshold) count_key(key);
      });
    }
  }
  __syncthreads();
  for (uint32_t b = threadIdx.x; b < KeyDigit::bins; b += blockDim.x) {
    if (bins[b] != 0) atomicAdd(&selection->bins[digit_index][b], bins[b]);
  }
  if (!is_last_thread_block(&selection->tickets[digit_index])) return;
  for (uint32_t b = threadIdx.x; b < KeyDigit::bins; b += blockDim.x) {
    bins[b] = __ldcg(&selection->bins[digit_index][b]);
  }
  __syncthreads();
  uint32_t bin, rank_in_bin;
  pick_bin(warp, bins, digit_index == 0 ? cutoff.count : cutoff.ties, &bin, &rank_in_bin);
  if (threadIdx.x == 0) {
    selection->kth_key = prefix | bin << digit.shift;
    selection->ties = rank_in_bin;
  }
}

// Each warp counts the keys of one tile that are above the k-th key, and equal to it.
template <Operation op>
__global__ void __launch_bounds__(kTileThreads) count_chosen(SelectArgs args, uint32_t* count_out) {
  const Warp warp;
  const Scratch& scratch = args.scratch;
  const Cutoff cutoff = derive_cutoff(args);
  if (blockIdx.x == 0 && threadIdx.x == 0) {
    scratch.selection->count = cutoff.count;
    if (count_out != nullptr) *count_out = cutoff.count;
  }
  for (uint64_t tile_index = Warp::first(); tile_index < args.num_tiles; tile_index += Warp::stride()) {
    const Tile tile = scratch.tiles[tile_index];
    uint32_t above = 0;
    uint32_t equal = 0;
    if (cutoff.at_threshold) {
      if (warp.lane == 0) scratch.counts[tile_index] = {tile.above, tile.equal};
      continue;
    }
    for_each_key<op>(warp, args, tile, tile_index, in_pool(tile, cutoff), [&](uint32_t key) {
      above += key > cutoff.kth_key;
      equal += key == cutoff.kth_key;
    });
    above = warp.sum(above);
    equal = warp.sum(equal);
    if (warp.lane == 0) scratch.counts[tile_index] = {above, equal};
  }
}

// Writes an element to the output if it is chosen. `before` counts the keys above and equal to the k-th key at lower
// indices, which gives the element's position.
__device__ __forceinline__ void write_if_chosen(const Chosen& chosen, const Cutoff& cutoff, Counts before, uint32_t key,
                                                uint32_t index, float v) {
  if (key < cutoff.kth_key || (key == cutoff.kth_key && before.equal >= cutoff.ties)) return;
  const uint64_t position = uint64_t{before.above} + (before.equal < cutoff.ties ? before.equal : cutoff.ties);
  if (position >= chosen.capacity) return;  // never, unless another stream writes to x meanwhile
  chosen.indices[position] = index;
  chosen.values[position] = v;
}

// The slow path of write_chosen: a warp reads the whole tile again, and updates its state if that is still due.
// `before` is as in write_if_chosen, for the first element of the tile.
template <Operation op>
__device__ __forceinline__ void write_tile(const Warp& warp, const SelectArgs& args, const Cutoff& cutoff,
                                           const Tile& tile, uint64_t tile_index, Counts before, const Chosen& chosen) {
  const SelectJob& job = args.job;
  for (uint64_t start = tile_index * kTile; start < (tile_index + 1) * kTile; start += kRowSize) {
    const uint32_t n = row_size(start, job.numel);
    float v[kElementsPerLane];
    load_values<op>(warp, job, start, n, tile.state_holds_v, v);
    uint32_t finite_mask = 0;
    // `counts` packs four bytes: the keys above and equal to the k-th key in the first run, and then in the second. One
    // prefix sum serves all four, since half a row has only 128 keys.
    constexpr uint32_t kCountBits = 8;
    constexpr uint32_t kCountMask = (1u << kCountBits) - 1u;
    constexpr uint32_t kRunBits = 2 * kCountBits;
    constexpr uint32_t kOneEqual = 1u << kCountBits;
    constexpr uint32_t kShiftPerElement = kRunBits / kRunLength;  // a run's counts begin at bit run_begin * this
    uint32_t counts = 0;
#pragma unroll
    for (uint32_t t = 0; t < kElementsPerLane; ++t) {
      const uint32_t key = selection_key(v[t]);
      const uint32_t shift = t < kRunLength ? 0 : kRunBits;
      finite_mask |= is_finite(v[t]) ? 1u << t : 0u;
      if (position_in_row(warp.lane, t) >= n) continue;
      counts += key > cutoff.kth_key ? 1u << shift : key == cutoff.kth_key ? kOneEqual << shift : 0u;
    }
    const uint32_t prefix = warp.prefix_sum(counts);
    const uint32_t row_totals = warp.shuffle(prefix, kLanes - 1);
    // Writes the first runs of all lanes, and then the second runs, which is the order of their indices.
#pragma unroll
    for (uint32_t run_begin = 0; run_begin < kElementsPerLane; run_begin += kRunLength) {
      const uint32_t lower_lanes = (prefix - counts) >> (run_begin * kShiftPerElement);
      Counts running{before.above + (lower_lanes & kCountMask),
                     before.equal + (lower_lanes >> kCountBits & kCountMask)};
#pragma unroll
      for (uint32_t t = run_begin; t < run_begin + kRunLength; ++t) {
        const uint32_t e = position_in_row(warp.lane, t);
        const uint32_t key = selection_key(v[t]);
        if (e >= n) continue;
        write_if_chosen(chosen, cutoff, running, key, static_cast<uint32_t>(start + e), v[t]);
        running.above += key > cutoff.kth_key;
        running.equal += key == cutoff.kth_key;
      }
      before.above += row_totals >> (run_begin * kShiftPerElement) & kCountMask;
      before.equal += row_totals >> (run_begin * kShiftPerElement + kCountBits) & kCountMask;
    }
    if (op == Operation::feedback && !tile.state_holds_v) {
      store_row(warp, job.state, job.state_dtype, start, n, is_vector_aligned(job.state, job.state_dtype), finite_mask,
                v);
    }
  }
}

// Each warp writes the chosen elements of one tile. As a rule it reads only the tile's candidates, one per lane.
template <Operation op>
__global__ void __launch_bounds__(kTileThreads) write_chosen(SelectArgs args, Chosen chosen) {
  const Warp warp;
  const Scratch& scratch = args.scratch;
  const Cutoff cutoff = derive_cutoff(args);
  const uint32_t lower_lanes_mask = (1u << warp.lane) - 1u;
  for (uint64_t tile_index = Warp::first(); tile_index < args.num_tiles; tile_index += Warp::stride()) {
    const Tile tile = scratch.tiles[tile_index];
    Counts before = scratch.counts[tile_index];
    // Elements equal to the threshold are not in the pool, so the tile must be read again if any of them is chosen.
    const bool takes_ties = cutoff.at_threshold && tile.equal > 0 && before.equal < cutoff.ties;
    if (!in_pool(tile, cutoff) || takes_ties || (op == Operation::feedback && !tile.state_holds_v)) {
      write_tile<op>(warp, args, cutoff, tile, tile_index, before, chosen);
      continue;
    }
    for (uint32_t i = 0; i < tile.above; i += kLanes) {
      const bool has_candidate = i + warp.lane < tile.above;
      const float v = has_candidate ? scratch.pool_values[tile.pool_offset + i + warp.lane] : 0.0f;
      const uint32_t index = has_candidate ? scratch.pool_indices[tile.pool_offset + i + warp.lane] : 0u;
      const uint32_t key = selection_key(v);
      const uint32_t above = warp.ballot(has_candidate && key > cutoff.kth_key);
      const uint32_t equal = warp.ballot(has_candidate && key == cutoff.kth_key);
      const Counts before_lane{before.above + static_cast<uint32_t>(__popc(above & lower_lanes_mask)),
                               before.equal + static_cast<uint32_t>(__popc(equal & lower_lanes_mask))};
      if (has_candidate) write_if_chosen(chosen, cutoff, before_lane, key, index, v);
      before.above += static_cast<uint32_t>(__popc(above));
      before.equal += static_cast<uint32_t>(__popc(equal));
    }
  }
}

uint64_t count_tiles(uint64_t numel) { return divide_up(numel, kTile); }

// Room for the expected candidates, with a margin of six standard deviations of the sample's error.
uint64_t pool_size_for(uint64_t numel, uint64_t expected) {
  const uint64_t size = expected + expected / 2 + 4096;
  return size < numel ? size : numel;
}

// Divides the scratch memory into arrays aligned to 16 bytes, and returns its total size.
uint64_t lay_out_scratch(void* memory, uint64_t numel, uint64_t expected, Scratch* scratch) {
  auto* base = static_cast<uint8_t*>(memory);
  uint64_t offset = 0;
  const auto allocate = [&](uint64_t num_bytes) {
    uint8_t* start = base + offset;
    offset += divide_up(num_bytes, 16) * 16;
    return start;
  };
  const uint64_t num_tiles = count_tiles(numel);
  const uint64_t pool_size = pool_size_for(numel, expected);
  scratch->selection = reinterpret_cast<Selection*>(allocate(sizeof(Selection)));
  scratch->sample = reinterpret_cast<uint32_t*>(allocate(sizeof(uint32_t) * (numel < kMaxSample ? numel : kMaxSample)));
  scratch->tiles = reinterpret_cast<Tile*>(allocate(sizeof(Tile) * num_tiles));
  scratch->counts = reinterpret_cast<Counts*>(allocate(sizeof(Counts) * num_tiles));
  scratch->pool_indices = reinterpret_cast<uint32_t*>(allocate(sizeof(uint32_t) * pool_size));
  scratch->pool_values = reinterpret_cast<float*>(allocate(sizeof(float) * pool_size));
  scratch->pool_size = static_cast<uint32_t>(pool_size);
  return offset;
}

template <Operation op>
void launch_selection(const SelectArgs& args, const Chosen& chosen, uint32_t* count, cudaStream_t stream) {
  Selection* selection = args.scratch.selection;
  check(cudaMemsetAsync(selection, 0, sizeof(Selection), stream), "cudaMemsetAsync");
  if (args.cut.sample_rank != 0) {
    launch("dance select sample", sample_keys<op>,
           {divide_up(args.cut.sample_size, kSampleThreads), kSampleThreads, stream}, args);
  }
  launch("dance select collect", collect_candidates<op>, {args.num_tiles, kTileThreads, stream}, args);
  // All thread blocks derive the cutoff from the same memory, so either all of them build a histogram or none does.
  const uint64_t grid = divide_up(args.num_tiles, kTileWarps);
  for (uint32_t digit = 0; digit < KeyDigit::kDigitsPerKey && args.cut.sample_rank != 0; ++digit) {
    launch("dance select histogram", histogram_digit<op>,
           {grid < kHistogramGrid ? grid : kHistogramGrid, kTileThreads, stream}, args, digit);
  }
  launch("dance select count", count_chosen<op>, {grid, kTileThreads, stream}, args, count);
  scan_counts(args.scratch.counts, args.num_tiles, stream);
  launch("dance select write", write_chosen<op>, {grid, kTileThreads, stream}, args, chosen);
}

}  // namespace

const uint32_t* select_global(Operation operation, const SelectJob& job, const Cut& cut, const Chosen& chosen,
                              int64_t* nonfinite, uint32_t* count, void* scratch, uint64_t expected,
                              cudaStream_t stream) {
  SelectArgs args{job, cut, {}, count_tiles(job.numel), nonfinite};
  lay_out_scratch(scratch, job.numel, expected, &args.scratch);
  switch (operation) {
    case Operation::encode:
      launch_selection<Operation::encode>(args, chosen, count, stream);
      break;
    case Operation::feedback:
      launch_selection<Operation::feedback>(args, chosen, count, stream);
      break;
    case Operation::difference:
      launch_selection<Operation::difference>(args, chosen, count, stream);
      break;
  }
  return &args.scratch.selection->count;
}

uint64_t select_scratch_nbytes(uint64_t numel, uint64_t expected) {
  Scratch scratch;
  return lay_out_scratch(nullptr, numel, expected, &scratch);
}

}  // namespace dance::cuda
