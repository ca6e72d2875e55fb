// The fast kernels of int8, int4, fp8 and sign, for aligned arrays and whole blocks of the sizes in with_shape.
//
// A warp takes one span at a time: one row of 256 elements, or one block if that is longer. Each lane holds two runs of
// four elements of each row (elements.h), and the whole span stays in registers.
//
// The block size is a compile-time constant. So no access needs a bounds check, and divisions become shifts. encode.h
// and decode.h handle all other cases.
//
// The four 8-bit codes of a run fill one word. Codes of 4 bits or 1 bit are interleaved (packing.h), so that those of a
// run lie in four neighbouring words, and in the same slot of each: at the same offset, counted in codes.
//
// Oracle: csrc/cpu/encode.h. Test: tests/codecs/test_ptx.py.
#include <cmath>

#include "cuda/check.h"
#include "cuda/conversions.h"
#include "cuda/dense.h"
#include "cuda/elements.h"
#include "cuda/packing.h"

namespace dance::cuda {
namespace {

// The compile-time geometry of a codec with one block size.
template <class Codec_, uint32_t block_>
struct Shape {
  using Codec = Codec_;
  static constexpr uint32_t block = block_;
  static constexpr uint32_t rows = block > kRowSize ? block / kRowSize : 1;  // in a span
  static constexpr uint32_t span = rows * kRowSize;
  static constexpr uint32_t words_per_block = block * Codec::bits / 32;  // of codes
  static_assert(words_per_block % kRunLength == 0, "codes are accessed four words at a time");
  // A lane's two runs of a row lie in different blocks if blocks are shorter than a row.
  static constexpr uint32_t blocks_per_lane = block < kRowSize ? kRunsPerLane : 1;
};

// A lane's values of a span, and their codes before packing.
template <class Shape>
using Floats = float[Shape::rows][kElementsPerLane];
template <class Shape>
using LaneCodes = uint32_t[Shape::rows][kElementsPerLane];

// The position in the span at which a lane's run begins. Runs are numbered from 0, two per row.
__device__ __forceinline__ uint32_t run_start(uint32_t lane, uint32_t run) {
  return run * kHalfRowSize + kRunLength * lane;
}

// A lane's codes and scales of one span of a packet. Loading and decoding are separate, so that loads can overlap.
template <class Shape>
struct LoadedCodes {
  using Codec = typename Shape::Codec;
  static constexpr uint32_t num_runs = Shape::rows * kRunsPerLane;

  // The words that hold the codes of each run. Where runs share their words, the compiler loads these only once.
  uint32_t word[num_runs][Codec::bits == 8 ? 1 : kRunLength];
  float scale[Shape::blocks_per_lane];

  __device__ __forceinline__ void load(const Warp& warp, const uint8_t* payload, uint64_t codes_nbytes,
                                       uint64_t span_index) {
    const uint32_t* codes = reinterpret_cast<const uint32_t*>(payload) + span_index * (Shape::span * Codec::bits / 32);
#pragma unroll
    for (uint32_t run = 0; run < num_runs; ++run) {
      const uint32_t run_position = run_start(warp.lane, run);
      if constexpr (Codec::bits == 8) {
        word[run][0] = codes[run_position / kRunLength];
      } else {
        // The run's words follow those of the earlier blocks. Within a block, elements take the words in turn.
        const uint32_t first_word =
            run_position / Shape::block * Shape::words_per_block + run_position % Shape::block % Shape::words_per_block;
        const uint4 words = *reinterpret_cast<const uint4*>(codes + first_word);
        word[run][0] = words.x;
        word[run][1] = words.y;
        word[run][2] = words.z;
        word[run][3] = words.w;
      }
    }
    const float* scales =
        reinterpret_cast<const float*>(payload + codes_nbytes) + span_index * (Shape::span / Shape::block);
#pragma unroll
    for (uint32_t lane_block = 0; lane_block < Shape::blocks_per_lane; ++lane_block) {
      scale[lane_block] = scales[run_start(warp.lane, lane_block) / Shape::block];
    }
  }

  // Decodes this lane's two runs of row r.
  __device__ __forceinline__ void decode(const Warp& warp, uint32_t r, float (&decoded)[kElementsPerLane]) const {
#pragma unroll
    for (uint32_t run_in_row = 0; run_in_row < kRunsPerLane; ++run_in_row) {
      const uint32_t run = kRunsPerLane * r + run_in_row;
      const float run_scale = scale[run_in_row % Shape::blocks_per_lane];
      if constexpr (Codec::bits == 8) {
        FourBytes<Codec>::decode(word[run][0], run_scale, decoded + kRunLength * run_in_row);
      } else {
        // Word i holds the code of the run's element i. A shift brings its slot to the lowest bits, and Codec::decode
        // ignores the bits above.
        const uint32_t slot = run_start(warp.lane, run) % Shape::block / Shape::words_per_block;
#pragma unroll
        for (uint32_t i = 0; i < kRunLength; ++i) {
          decoded[kRunLength * run_in_row + i] = Codec::decode(word[run][i] >> (slot * Codec::bits), run_scale);
        }
      }
    }
  }
};

// Like LoadedCodes, for the uncompressed packet of a sum.
template <class Shape>
struct LoadedUncompressed {
  RawRow raw[Shape::rows];
  Dtype dtype;

  __device__ __forceinline__ LoadedUncompressed(const Warp& warp, const Packets& packets, uint64_t span_index)
      : dtype(packets.uncompressed_dtype) {
#pragma unroll
    for (uint32_t r = 0; r < Shape::rows; ++r) {
      raw[r] = load_full_row(warp, packets.payload[packets.uncompressed_index], dtype,
                             span_index * Shape::span + r * kRowSize);
    }
  }

  __device__ __forceinline__ void decode(const Warp&, uint32_t r, float (&decoded)[kElementsPerLane]) const {
    convert(raw[r], dtype, decoded);
  }
};

// Sets v to the weighted sum of one span of all packets. With `has_addend`, the sum starts from `addend`, whose
// elements are of `dtype`.
template <class Shape, bool has_addend>
__device__ __forceinline__ void sum_span(const Warp& warp, const Packets& packets, uint64_t span_index,
                                         const RawRow (&addend)[Shape::rows], Dtype dtype, Floats<Shape>& v) {
  // Decodes one loaded packet, and merges it into v by `reduce`, which is `assign` or `add`.
  const auto fold_in = [&](const auto& loaded, auto&& reduce) {
#pragma unroll
    for (uint32_t r = 0; r < Shape::rows; ++r) {
      float decoded[kElementsPerLane];
      loaded.decode(warp, r, decoded);
#pragma unroll
      for (uint32_t t = 0; t < kElementsPerLane; ++t) v[r][t] = reduce(v[r][t], packets.weight * decoded[t]);
    }
  };
  const auto assign = [](float, float value) { return value; };
  const auto add = [](float sum, float value) {
    // Without an addend every term is finite, so a plain clamp gives the result of add_finite in fewer instructions.
    return has_addend ? add_finite(sum, value) : fminf(fmaxf(sum + value, -kLargest), kLargest);
  };
  LoadedCodes<Shape> first_packet;
  if constexpr (has_addend) {
    first_packet.load(warp, packets.payload[0], packets.codes_nbytes, span_index);
#pragma unroll
    for (uint32_t r = 0; r < Shape::rows; ++r) convert(addend[r], dtype, v[r]);
    fold_in(first_packet, add);
  } else if (packets.uncompressed_index == 0) {
    fold_in(LoadedUncompressed<Shape>(warp, packets, span_index), assign);
  } else {
    first_packet.load(warp, packets.payload[0], packets.codes_nbytes, span_index);
    fold_in(first_packet, assign);
  }
  // The other packets are loaded in batches, so that several loads are in flight. A batch ends before the uncompressed
  // packet.
  constexpr uint32_t kBatchSize = Shape::rows == 1 ? 3 : 1;
#pragma unroll 1
  for (uint32_t batch_begin = 1; batch_begin < packets.count;) {
    if (!has_addend && batch_begin == packets.uncompressed_index) {
      fold_in(LoadedUncompressed<Shape>(warp, packets, span_index), add);
      ++batch_begin;
      continue;
    }
    uint32_t batch_end = batch_begin + kBatchSize < packets.count ? batch_begin + kBatchSize : packets.count;
    if (!has_addend && batch_begin < packets.uncompressed_index && packets.uncompressed_index < batch_end) {
      batch_end = packets.uncompressed_index;
    }
    LoadedCodes<Shape> loaded[kBatchSize];
#pragma unroll
    for (uint32_t i = 0; i < kBatchSize; ++i) {
      if (i == 0 || batch_begin + i < batch_end) {
        loaded[i].load(warp, packets.payload[batch_begin + i], packets.codes_nbytes, span_index);
      }
    }
#pragma unroll
    for (uint32_t i = 0; i < kBatchSize; ++i) {
      if (i == 0 || batch_begin + i < batch_end) fold_in(loaded[i], add);
    }
    batch_begin = batch_end;
  }
}

// Packs eight 4-bit codes into one word.
__device__ __forceinline__ uint32_t join_nibbles(uint32_t c0, uint32_t c1, uint32_t c2, uint32_t c3, uint32_t c4,
                                                 uint32_t c5, uint32_t c6, uint32_t c7) {
  return (join_bytes(c0, c2, c4, c6) & 0x0f0f0f0fu) | (join_bytes(c1, c3, c5, c7) << 4 & 0xf0f0f0f0u);
}

// Packs and writes the 4-bit codes of a span. `codes` points at its first word.
template <class Shape>
__device__ __forceinline__ void store_nibbles(const Warp& warp, uint32_t* codes, const LaneCodes<Shape>& lane_codes) {
  // A run of four elements has its codes in a group of four neighbouring words. If a block has 32 groups, the eight
  // runs of a lane fill the eight slots of one group.
  constexpr uint32_t num_groups = Shape::words_per_block / kRunLength;
  if constexpr (num_groups == kLanes) {
    uint32_t word[kRunLength];
#pragma unroll
    for (uint32_t t = 0; t < kRunLength; ++t) {
      word[t] = join_nibbles(lane_codes[0][t], lane_codes[0][t + kRunLength], lane_codes[1][t],
                             lane_codes[1][t + kRunLength], lane_codes[2][t], lane_codes[2][t + kRunLength],
                             lane_codes[3][t], lane_codes[3][t + kRunLength]);
    }
    reinterpret_cast<uint4*>(codes)[warp.lane] = make_uint4(word[0], word[1], word[2], word[3]);
  } else {
    // The span is one row, and a lane's eight nibbles belong to several words. The lanes that share these words lie
    // num_groups apart, and transpose their nibbles by shuffles: round k swaps bit k of a nibble's position with one
    // bit of the lane's index.
    constexpr uint32_t kPositionBits = 3;  // of a nibble in a word
    uint32_t word = join_nibbles(lane_codes[0][0], lane_codes[0][1], lane_codes[0][2], lane_codes[0][3],
                                 lane_codes[0][4], lane_codes[0][5], lane_codes[0][6], lane_codes[0][7]);
#pragma unroll
    for (uint32_t k = 0; k < kPositionBits; ++k) {
      const uint32_t distance = num_groups << k;
      const uint32_t shift = 4u << k;
      if (distance >= kLanes) break;
      const uint32_t other = warp.shuffle_xor(word, distance);
      // The lower lane of a pair keeps the nibbles whose position has bit k clear, and the upper lane those where it is
      // set. The gaps are filled from the other lane's word, rotated into place.
      const uint32_t low_mask = k == 0 ? 0x0f0f0f0fu : k == 1 ? 0x00ff00ffu : 0x0000ffffu;
      const uint32_t keep_mask = warp.lane & distance ? ~low_mask : low_mask;
      const uint32_t rotation = warp.lane & distance ? 32 - shift : shift;
      word = (word & keep_mask) | ((other << rotation | other >> (32 - rotation)) & ~keep_mask);
    }
    // Each lane now holds one complete word. `origin` is the position that its first nibble had before the rounds,
    // which tells the half of the row, and the word within the group.
    const uint32_t origin = warp.lane / num_groups % kElementsPerLane;
    const uint32_t block =
        origin / kRunLength * (kHalfRowSize / Shape::block) + warp.lane / (kElementsPerLane * num_groups);
    codes[block * Shape::words_per_block + warp.lane % num_groups * kRunLength + origin % kRunLength] = word;
  }
}

// A span in striped order: lane l holds elements l, l + 32, ... Both the sum (base/reduce.h) and the words of 1-bit
// codes need that order, so the span passes through shared memory once for both.
template <class Shape>
struct Striped {
  static constexpr uint32_t kStripeLength = Shape::span / kLanes;
  float v[kStripeLength];

  // Writes the lane's runs to `stage` in the order of the span, and reads its stripe back.
  __device__ __forceinline__ Striped(const Warp& warp, float4* stage, const Floats<Shape>& rows) {
    warp.sync();  // all lanes have read what is overwritten
#pragma unroll
    for (uint32_t run = 0; run < kRunsPerLane * Shape::rows; ++run) {
      const float* run_values = rows[run / kRunsPerLane] + run % kRunsPerLane * kRunLength;
      stage[run * kLanes + warp.lane] = make_float4(run_values[0], run_values[1], run_values[2], run_values[3]);
    }
    warp.sync();
#pragma unroll
    for (uint32_t t = 0; t < kStripeLength; ++t) v[t] = reinterpret_cast<const float*>(stage)[t * kLanes + warp.lane];
  }

  // Returns the sum of the span's scaled magnitudes, in every lane.
  __device__ __forceinline__ float sum(const Warp& warp) const {
    float lane_sum = 0.0f;
#pragma unroll
    for (uint32_t t = 0; t < kStripeLength; ++t) lane_sum += summand(v[t]);
    // This butterfly gives every lane the bits of Warp::sum, because addition is commutative.
#pragma unroll
    for (uint32_t distance = kLanes / 2; distance > 0; distance /= 2) lane_sum += warp.shuffle_xor(lane_sum, distance);
    return lane_sum;
  }

  // Writes the 1-bit codes of the span. Each lane fills its slots of one word, and shuffles merge the lanes of a word.
  __device__ __forceinline__ void store_bits(const Warp& warp, uint32_t* codes,
                                             const typename Shape::Codec::Coder& coder) const {
    // With W words, entry t of lane l goes to word l % W, at bit t * lanes_per_word + l / W.
    constexpr uint32_t lanes_per_word = kLanes / Shape::words_per_block;
    uint32_t word = 0;
#pragma unroll
    for (uint32_t t = 0; t < kStripeLength; ++t) {
      word |= (Shape::Codec::encode(coder, v[t], /*noise=*/0).code & 1u) << (t * lanes_per_word);
    }
    word <<= warp.lane / Shape::words_per_block;
#pragma unroll
    for (uint32_t distance = Shape::words_per_block; distance < kLanes; distance *= 2) {
      word |= warp.shuffle_xor(word, distance);
    }
    if (warp.lane < Shape::words_per_block) codes[warp.lane] = word;
  }
};

// Finds the largest magnitude, as bits, of each block in which this lane has elements. If there are two such blocks,
// each has one of the lane's runs; otherwise the one block has all its elements.
template <class Shape>
__device__ __forceinline__ void find_largest(const Warp& warp, const Floats<Shape>& v,
                                             uint32_t (&largest)[Shape::blocks_per_lane]) {
#pragma unroll
  for (uint32_t lane_block = 0; lane_block < Shape::blocks_per_lane; ++lane_block) {
    uint32_t lane_max = 0;
#pragma unroll
    for (uint32_t r = 0; r < Shape::rows; ++r) {
#pragma unroll
      for (uint32_t t = lane_block * kRunLength;
           t < (Shape::blocks_per_lane == kRunsPerLane ? lane_block * kRunLength + kRunLength : kElementsPerLane);
           ++t) {
        const uint32_t abs_bits = magnitude(v[r][t]);
        lane_max = abs_bits > lane_max ? abs_bits : lane_max;
      }
    }
    // A block of less than half a row lies in a group of neighbouring lanes, and a longer one in all lanes.
    largest[lane_block] =
        Shape::block < kHalfRowSize ? warp.max_within(lane_max, Shape::block / kRunLength) : warp.max(lane_max);
  }
}

// Encodes the values v of one span: writes its scales, its codes and, with feedback, its residual. Overwrites v.
// `stage` is the shared memory of this warp.
template <class Shape, Operation op>
__device__ __forceinline__ void encode_span(const Warp& warp, const EncodeJob& job, int64_t* nonfinite,
                                            uint64_t span_index, float4* stage, Floats<Shape>& v) {
  using Codec = typename Shape::Codec;
  constexpr uint32_t num_blocks = Shape::blocks_per_lane;
  uint32_t* codes = reinterpret_cast<uint32_t*>(job.codes) + span_index * (Shape::span * Codec::bits / 32);
  const uint64_t start = span_index * Shape::span;
  bool block_finite[num_blocks];
  typename Codec::Coder coder[num_blocks];
  // Derives the coder of each block from its statistic. The codec sign also writes its codes here, while the span is in
  // striped order.
  if constexpr (Codec::statistic == Statistic::sum_abs) {
    const Striped<Shape> striped(warp, stage, v);
    const float sum = striped.sum(warp);
    block_finite[0] = is_finite(sum);
    coder[0] = Codec::coder(block_finite[0] ? sum : 0.0f, Shape::block, /*levels=*/0);
    striped.store_bits(warp, codes, coder[0]);
  } else {
    uint32_t largest[num_blocks];
    find_largest<Shape>(warp, v, largest);
#pragma unroll
    for (uint32_t lane_block = 0; lane_block < num_blocks; ++lane_block) {
      block_finite[lane_block] = largest[lane_block] < kInfinityBits;
      coder[lane_block] =
          Codec::coder(block_finite[lane_block] ? bits_float(largest[lane_block]) : 0.0f, Shape::block, /*levels=*/0);
    }
  }
  // The lane that holds the first element of a block writes its scale.
  float* scales = static_cast<float*>(job.scales) + span_index * (Shape::span / Shape::block);
#pragma unroll
  for (uint32_t lane_block = 0; lane_block < num_blocks; ++lane_block) {
    const uint32_t run_position = run_start(warp.lane, lane_block);
    if (run_position % Shape::block == 0) scales[run_position / Shape::block] = coder[lane_block].scale;
  }
  // A block with a non-finite value is sent as zeros, and keeps its state.
  if (!block_finite[0] || !block_finite[num_blocks - 1]) {
#pragma unroll
    for (uint32_t r = 0; r < Shape::rows; ++r) {
#pragma unroll
      for (uint32_t t = 0; t < kElementsPerLane; ++t) {
        if (!is_finite(v[r][t])) atomic_min_index(nonfinite, start + r * kRowSize + position_in_row(warp.lane, t));
        if (!block_finite[t / kRunLength % num_blocks]) v[r][t] = 0.0f;
      }
    }
  }
  // Encodes each run, and with feedback leaves its residual in v. Codes of 8 bits are written at once, and those of 4
  // bits are collected for store_nibbles.
  [[maybe_unused]] LaneCodes<Shape> code;
#pragma unroll
  for (uint32_t run = 0; run < kRunsPerLane * Shape::rows; ++run) {
    float* values = v[run / kRunsPerLane] + run % kRunsPerLane * kRunLength;
    float decoded[kRunLength];
    if constexpr (Codec::bits == 8) {
      (codes + warp.lane)[run * kLanes] = FourBytes<Codec>::encode(coder[run % num_blocks], values, decoded);
    } else {
#pragma unroll
      for (uint32_t i = 0; i < kRunLength; ++i) {
        const Coded coded = Codec::encode(coder[run % num_blocks], values[i], /*noise=*/0);
        code[run / kRunsPerLane][run % kRunsPerLane * kRunLength + i] = coded.code;
        decoded[i] = coded.decoded;
      }
    }
#pragma unroll
    for (uint32_t i = 0; i < kRunLength; ++i) values[i] = next_state<op>(0.0f, values[i], decoded[i]);
  }
  if constexpr (Codec::bits == 4) store_nibbles<Shape>(warp, codes, code);
  if constexpr (op == Operation::feedback) {
#pragma unroll
    for (uint32_t run = 0; run < kRunsPerLane * Shape::rows; ++run) {
      if (!block_finite[run % num_blocks]) continue;
      store_run(job.state, job.state_dtype, start / kRunLength + run * kLanes + warp.lane, v[run / kRunsPerLane],
                run % kRunsPerLane * kRunLength);
    }
  }
}

// Each warp encodes one span at a time: of job.x if `packets` is empty, and otherwise of their sum.
template <class Shape, Operation op, class... Source>
__global__ void __launch_bounds__(kThreads) encode_whole_blocks(EncodeJob job, int64_t* nonfinite, Source... packets) {
  constexpr bool reduces = sizeof...(Source) > 0;
  // Only Striped needs shared memory: one float4 for each run of a warp's span.
  constexpr uint32_t stage_size = Shape::Codec::statistic == Statistic::sum_abs ? Shape::span / kRunLength : 1;
  __shared__ float4 stage[kThreads / kLanes][stage_size];
  const Warp warp;
  for (uint64_t span_index = Warp::first(); span_index < job.numel / Shape::span; span_index += Warp::stride()) {
    RawRow x[Shape::rows], state[Shape::rows];
#pragma unroll
    for (uint32_t r = 0; r < Shape::rows; ++r) {
      const uint64_t start = span_index * Shape::span + r * kRowSize;
      if constexpr (!reduces) x[r] = load_full_row(warp, job.x, job.dtype, start);
      if constexpr (op == Operation::feedback) state[r] = load_full_row(warp, job.state, job.state_dtype, start);
    }
    Floats<Shape> v = {};
    // This fold makes one call if there are packets, and none otherwise. Without an addend, the call does not read x.
    (sum_span<Shape, /*has_addend=*/false>(warp, packets, span_index, x, Dtype::float32, v), ...);
#pragma unroll
    for (uint32_t r = 0; r < Shape::rows; ++r) {
      if constexpr (!reduces) convert(x[r], job.dtype, v[r]);
      if constexpr (op == Operation::feedback) {
        float state_row[kElementsPerLane];
        convert(state[r], job.state_dtype, state_row);
#pragma unroll
        for (uint32_t t = 0; t < kElementsPerLane; ++t) v[r][t] = combine<op>(v[r][t], state_row[t]);
      }
    }
    encode_span<Shape, op>(warp, job, nonfinite, span_index, stage[threadIdx.x / kLanes], v);
  }
}

// Each warp sums one span of all packets at a time, and writes or adds it to `out`.
template <class Shape, bool add>
__global__ void __launch_bounds__(kThreads)
    decode_whole_blocks(Packets packets, uint64_t numel, void* out, Dtype dtype) {
  const Warp warp;
  for (uint64_t span_index = Warp::first(); span_index < numel / Shape::span; span_index += Warp::stride()) {
    RawRow addend[Shape::rows];
#pragma unroll
    for (uint32_t r = 0; r < Shape::rows; ++r) {
      if constexpr (add) addend[r] = load_full_row(warp, out, dtype, span_index * Shape::span + r * kRowSize);
    }
    Floats<Shape> v = {};
    sum_span<Shape, add>(warp, packets, span_index, addend, dtype, v);
#pragma unroll
    for (uint32_t r = 0; r < Shape::rows; ++r) {
      store_full_row(out, dtype, span_index * (Shape::span / kRunLength) + r * (kRowSize / kRunLength) + warp.lane,
                     v[r]);
    }
  }
}

// Calls f with the Shape of the layout, if fast kernels exist for its codec and block size.
template <class F>
void with_shape(const DenseLayout& layout, F&& f) {
  with_mode(CodecList<Int8, Int4, Fp8E4m3, Fp8E5m2, Sign>{}, layout.id, layout.mode, [&](auto codec) {
    using Codec = decltype(codec);
    if (layout.block == 256) f(Shape<Codec, 256>{});
    if constexpr (Codec::id != Fp8E4m3::id) {
      if (layout.block == 1024) f(Shape<Codec, 1024>{});
    }
    if constexpr (Codec::statistic == Statistic::max_abs) {
      if (layout.block == 64) f(Shape<Codec, 64>{});
      if (layout.block == 128) f(Shape<Codec, 128>{});
    }
    if constexpr (Codec::bits == 8) {
      if (layout.block == 32) f(Shape<Codec, 32>{});
    }
  });
}

// How many elements the fast kernels take. A remainder needs a second launch, which pays only for large arrays.
template <class Shape>
uint64_t count_fast_elements(uint64_t numel) {
  const uint64_t whole = numel / Shape::span * Shape::span;
  return whole == numel || whole >= kLeastDivided ? whole : 0;
}

template <class Shape>
Launch plan_fast_launch(uint64_t numel, cudaStream_t stream) {
  return {divide_up(numel / Shape::span, kThreads / kLanes), kThreads, stream};
}

// Whether the payloads are aligned for vector loads, and the weight cannot make a decoded value overflow.
bool can_sum_fast(const Packets& packets) {
  for (uint32_t p = 0; p < packets.count; ++p) {
    if (reinterpret_cast<uintptr_t>(packets.payload[p]) % kCodesAlignment != 0) return false;
  }
  return std::fabs(packets.weight) <= 1.0f;
}

// Launches encode_whole_blocks if it applies, and returns how many elements it takes. With packets, job.x is unused.
template <class... Source>
uint64_t launch_encode(const DenseLayout& layout, Operation operation, EncodeJob job, uint8_t* payload,
                       int64_t* nonfinite, cudaStream_t stream, const Source&... packets) {
  const bool feedback = operation == Operation::feedback;
  if (operation == Operation::difference || reinterpret_cast<uintptr_t>(payload) % kCodesAlignment != 0) return 0;
  if (feedback && !is_vector_aligned(job.state, job.state_dtype)) return 0;
  const uint64_t numel = job.numel;
  job.codes = payload;
  job.scales = payload + layout.codes_nbytes;
  job.numel = 0;
  with_shape(layout, [&](auto shape) {
    using FastShape = decltype(shape);
    job.numel = count_fast_elements<FastShape>(numel);
    if (job.numel == 0) return;
    const auto kernel = feedback ? encode_whole_blocks<FastShape, Operation::feedback, Source...>
                                 : encode_whole_blocks<FastShape, Operation::encode, Source...>;
    launch("dance encode", kernel, plan_fast_launch<FastShape>(job.numel, stream), job, nonfinite, packets...);
  });
  return job.numel;
}

}  // namespace

uint64_t encode_whole(const DenseLayout& layout, Operation operation, const EncodeJob& job, uint8_t* payload,
                      int64_t* nonfinite, cudaStream_t stream) {
  if (!is_vector_aligned(job.x, job.dtype)) return 0;
  return launch_encode(layout, operation, job, payload, nonfinite, stream);
}

uint64_t reduce_whole(const DenseLayout& layout, Operation operation, const EncodeJob& job, const Packets& packets,
                      uint8_t* payload, int64_t* nonfinite, cudaStream_t stream) {
  if (!can_sum_fast(packets)) return 0;
  return launch_encode(layout, operation, job, payload, nonfinite, stream, packets);
}

uint64_t decode_whole(const DenseLayout& layout, const Packets& packets, uint64_t numel, void* out, Dtype dtype,
                      bool add, cudaStream_t stream) {
  uint64_t fast_numel = 0;
  if (!can_sum_fast(packets) || !is_vector_aligned(out, dtype)) return fast_numel;
  with_shape(layout, [&](auto shape) {
    using FastShape = decltype(shape);
    fast_numel = count_fast_elements<FastShape>(numel);
    if (fast_numel == 0) return;
    launch("dance decode", add ? decode_whole_blocks<FastShape, true> : decode_whole_blocks<FastShape, false>,
           plan_fast_launch<FastShape>(fast_numel, stream), packets, fast_numel, out, dtype);
  });
  return fast_numel;
}

}  // namespace dance::cuda
