// The common case of int8, int4, fp8 and sign: arrays and payloads that are aligned, and whole blocks of the sizes in
// with_shape.
//
// The size of a block is a constant here. So no access is guarded, a place in a block costs a shift instead of a
// quotient, and a lane finds the codes of four neighbouring elements at one height of four neighbouring words. Nothing
// is known about the rest: encode.h and decode.h have the kernels for it.
#include <cmath>

#include "cuda/check.h"
#include "cuda/conversions.h"
#include "cuda/dense.h"
#include "cuda/elements.h"
#include "cuda/packing.h"

namespace dance::cuda {
namespace {

template <class Codec_, uint32_t block_>
struct Shape {
  using Codec = Codec_;
  static constexpr uint32_t block = block_;
  static constexpr uint32_t rows = block > kRow ? block / kRow : 1;  // that a warp takes at a time
  static constexpr uint32_t span = rows * kRow;
  static constexpr uint32_t words = block * Codec::bits / 32;  // of the codes of a block
  static_assert(words % 4 == 0, "codes are accessed four words at a time");
  // Blocks that the two runs of a lane in a row may belong to.
  static constexpr uint32_t blocks_of_lane = block < kRow ? 2 : 1;
};
template <class Shape>
using Floats = float[Shape::rows][kElementsPerLane];
template <class Shape>
using Words = uint32_t[Shape::rows][kElementsPerLane];

// Element 0 of a lane's run in a span; runs of four are numbered from 0, two a row.
__device__ __forceinline__ uint32_t run_start(uint32_t lane, uint32_t run) { return run * kHalfRow + 4 * lane; }

// The codes of a span as they lie in memory: loaded at once, taken apart later.
template <class Shape>
struct Loaded {
  using Codec = typename Shape::Codec;
  static constexpr uint32_t num_runs = Shape::rows * 2;

  uint32_t word[num_runs][Codec::bits == 8 ? 1 : 4];  // runs that share their words are loaded once, by the compiler
  float scale[Shape::blocks_of_lane];

  __device__ __forceinline__ void load(const Warp& warp, const uint8_t* payload, uint64_t codes_nbytes, uint64_t span) {
    const uint32_t* codes = reinterpret_cast<const uint32_t*>(payload) + span * (Shape::span * Codec::bits / 32);
#pragma unroll
    for (uint32_t run = 0; run < num_runs; ++run) {
      const uint32_t e = run_start(warp.lane, run);
      if constexpr (Codec::bits == 8) {
        word[run][0] = codes[e / 4];
      } else {
        const uint32_t at = e / Shape::block * Shape::words + e % Shape::block % Shape::words;
        const uint4 four = *reinterpret_cast<const uint4*>(codes + at);
        word[run][0] = four.x;
        word[run][1] = four.y;
        word[run][2] = four.z;
        word[run][3] = four.w;
      }
    }
    const float* scales = reinterpret_cast<const float*>(payload + codes_nbytes) + span * (Shape::span / Shape::block);
#pragma unroll
    for (uint32_t h = 0; h < Shape::blocks_of_lane; ++h) scale[h] = scales[run_start(warp.lane, h) / Shape::block];
  }

  // The values of row r.
  __device__ __forceinline__ void decode(const Warp& warp, uint32_t r, float (&decoded)[kElementsPerLane]) const {
#pragma unroll
    for (uint32_t half = 0; half < 2; ++half) {
      const uint32_t run = 2 * r + half;
      const float run_scale = scale[half % Shape::blocks_of_lane];
      if constexpr (Codec::bits == 8) {
        FourBytes<Codec>::decode(word[run][0], run_scale, decoded + 4 * half);
      } else {
        const uint32_t height = run_start(warp.lane, run) % Shape::block / Shape::words;
#pragma unroll
        for (uint32_t i = 0; i < 4; ++i) {
          decoded[4 * half + i] = Codec::decode(word[run][i] >> (height * Codec::bits), run_scale);
        }
      }
    }
  }
};

// The same for the uncompressed packet of a sum.
template <class Shape>
struct LoadedExact {
  Raw raw[Shape::rows];
  Dtype dtype;

  __device__ __forceinline__ LoadedExact(const Warp& warp, const Packets& packets, uint64_t span)
      : dtype(packets.exact_dtype) {
#pragma unroll
    for (uint32_t r = 0; r < Shape::rows; ++r) {
      raw[r] = load_whole(warp, packets.payload[packets.exact], dtype, span * Shape::span + r * kRow);
    }
  }

  __device__ __forceinline__ void decode(const Warp&, uint32_t r, float (&decoded)[kElementsPerLane]) const {
    convert(raw[r], dtype, decoded);
  }
};

// The weighted sum of a span of all packets. `onto`: added to an array whose elements are `before`.
template <class Shape, bool onto>
__device__ __forceinline__ void sum_whole(const Warp& warp, const Packets& packets, uint64_t span,
                                          const Raw (&before)[Shape::rows], Dtype dtype, Floats<Shape>& v) {
  const auto take = [&](const auto& loaded, auto&& sum) {
#pragma unroll
    for (uint32_t r = 0; r < Shape::rows; ++r) {
      float decoded[kElementsPerLane];
      loaded.decode(warp, r, decoded);
#pragma unroll
      for (uint32_t t = 0; t < kElementsPerLane; ++t) v[r][t] = sum(v[r][t], packets.weight * decoded[t]);
    }
  };
  const auto assign = [](float, float value) { return value; };
  const auto add = [](float sum, float value) {
    // Without an array all is finite, and less does the same.
    return onto ? add_finite(sum, value) : fminf(fmaxf(sum + value, -kLargest), kLargest);
  };
  Loaded<Shape> leading;
  if constexpr (onto) {
    leading.load(warp, packets.payload[0], packets.codes_nbytes, span);
#pragma unroll
    for (uint32_t r = 0; r < Shape::rows; ++r) convert(before[r], dtype, v[r]);
    take(leading, add);
  } else if (packets.exact == 0) {
    take(LoadedExact<Shape>(warp, packets, span), assign);
  } else {
    leading.load(warp, packets.payload[0], packets.codes_nbytes, span);
    take(leading, assign);
  }
  constexpr uint32_t at_once = Shape::rows == 1 ? 3 : 1;  // packets whose codes are under way
#pragma unroll 1
  for (uint32_t first = 1; first < packets.count;) {
    if (!onto && first == packets.exact) {
      take(LoadedExact<Shape>(warp, packets, span), add);
      ++first;
      continue;
    }
    uint32_t end = first + at_once < packets.count ? first + at_once : packets.count;
    if (!onto && first < packets.exact && packets.exact < end) end = packets.exact;
    Loaded<Shape> loaded[at_once];
#pragma unroll
    for (uint32_t i = 0; i < at_once; ++i) {
      if (i == 0 || first + i < end) loaded[i].load(warp, packets.payload[first + i], packets.codes_nbytes, span);
    }
#pragma unroll
    for (uint32_t i = 0; i < at_once; ++i) {
      if (i == 0 || first + i < end) take(loaded[i], add);
    }
    first = end;
  }
}

// Eight codes of four bits in one word.
__device__ __forceinline__ uint32_t join_nibbles(uint32_t c0, uint32_t c1, uint32_t c2, uint32_t c3, uint32_t c4,
                                                 uint32_t c5, uint32_t c6, uint32_t c7) {
  return (join_bytes(c0, c2, c4, c6) & 0x0f0f0f0fu) | (join_bytes(c1, c3, c5, c7) << 4 & 0xf0f0f0f0u);
}

// Writes the codes of four bits of a span; `codes` is where its words start.
template <class Shape>
__device__ __forceinline__ void store_nibbles(const Warp& warp, uint32_t* codes, const Words<Shape>& c) {
  constexpr uint32_t groups = Shape::words / 4;  // of four words, which four neighbouring elements share
  if constexpr (groups == kLanes) {
    uint32_t word[4];
#pragma unroll
    for (uint32_t t = 0; t < 4; ++t) {
      word[t] = join_nibbles(c[0][t], c[0][t + 4], c[1][t], c[1][t + 4], c[2][t], c[2][t + 4], c[3][t], c[3][t + 4]);
    }
    reinterpret_cast<uint4*>(codes)[warp.lane] = make_uint4(word[0], word[1], word[2], word[3]);
  } else {
    // A lane has a column of several words. Lanes that have columns of the same words exchange them for rows: bit k of
    // a nibble's number in its word changes places with a bit of the lane's number.
    uint32_t word = join_nibbles(c[0][0], c[0][1], c[0][2], c[0][3], c[0][4], c[0][5], c[0][6], c[0][7]);
#pragma unroll
    for (uint32_t k = 0; k < 3; ++k) {
      const uint32_t distance = groups << k, shift = 4u << k;
      if (distance >= kLanes) break;
      const uint32_t other = warp.shuffle_xor(word, distance);
      const uint32_t low = k == 0 ? 0x0f0f0f0fu : k == 1 ? 0x00ff00ffu : 0x0000ffffu;
      const uint32_t kept = warp.lane & distance ? ~low : low, turn = warp.lane & distance ? 32 - shift : shift;
      word = (word & kept) | ((other << turn | other >> (32 - turn)) & ~kept);
    }
    const uint32_t column = warp.lane / groups % 8;
    const uint32_t block = column / 4 * (kHalfRow / Shape::block) + warp.lane / (8 * groups);
    codes[block * Shape::words + warp.lane % groups * 4 + column % 4] = word;
  }
}

// A sum needs elements l, l + 32, ... in lane l (base/reduce.h), and those are also what a word of one-bit codes is
// made of. So the span goes through shared memory once, for both.
template <class Shape>
struct Striped {
  static constexpr uint32_t depth = Shape::span / kLanes;
  float v[depth];

  __device__ __forceinline__ Striped(const Warp& warp, float4* stage, const Floats<Shape>& from) {
    warp.sync();  // all have read what is overwritten
#pragma unroll
    for (uint32_t run = 0; run < 2 * Shape::rows; ++run) {
      const float* four = from[run / 2] + run % 2 * 4;
      stage[run * kLanes + warp.lane] = make_float4(four[0], four[1], four[2], four[3]);
    }
    warp.sync();
#pragma unroll
    for (uint32_t t = 0; t < depth; ++t) v[t] = reinterpret_cast<const float*>(stage)[t * kLanes + warp.lane];
  }

  __device__ __forceinline__ float sum(const Warp& warp) const {
    float mine = 0.0f;
#pragma unroll
    for (uint32_t t = 0; t < depth; ++t) mine += summand(v[t]);
    // The shape of Warp::sum for every lane, as a + b is b + a.
#pragma unroll
    for (uint32_t half = kLanes / 2; half > 0; half /= 2) mine += warp.shuffle_xor(mine, half);
    return mine;
  }

  __device__ __forceinline__ void store_bits(const Warp& warp, uint32_t* codes,
                                             const typename Shape::Codec::Coder& coder) const {
    constexpr uint32_t lanes_of_word = kLanes / Shape::words;
    uint32_t word = 0;
#pragma unroll
    for (uint32_t t = 0; t < depth; ++t)
      word |= (Shape::Codec::encode(coder, v[t], 0).code & 1u) << (t * lanes_of_word);
    word <<= warp.lane / Shape::words;
#pragma unroll
    for (uint32_t distance = Shape::words; distance < kLanes; distance *= 2) {
      word |= warp.shuffle_xor(word, distance);
    }
    if (warp.lane < Shape::words) codes[warp.lane] = word;
  }
};

// The largest magnitude of each block that the lane has elements of.
template <class Shape>
__device__ __forceinline__ void largest_of(const Warp& warp, const Floats<Shape>& v,
                                           uint32_t (&largest)[Shape::blocks_of_lane]) {
#pragma unroll
  for (uint32_t h = 0; h < Shape::blocks_of_lane; ++h) {
    uint32_t most = 0;
#pragma unroll
    for (uint32_t r = 0; r < Shape::rows; ++r) {
#pragma unroll
      for (uint32_t t = h * 4; t < (Shape::blocks_of_lane == 2 ? h * 4 + 4 : kElementsPerLane); ++t) {
        const uint32_t size = magnitude(v[r][t]);
        most = size > most ? size : most;
      }
    }
    largest[h] = Shape::block < kHalfRow ? warp.max_of(most, Shape::block / 4) : warp.max(most);
  }
}

// Encodes a span whose v is given; `start` is its first element.
template <class Shape, Operation op>
__device__ __forceinline__ void encode_span(const Warp& warp, const EncodeJob& job, int64_t* nonfinite, uint64_t span,
                                            float4* stage, Floats<Shape>& v) {
  using Codec = typename Shape::Codec;
  constexpr uint32_t num_blocks = Shape::blocks_of_lane;
  uint32_t* codes = reinterpret_cast<uint32_t*>(job.codes) + span * (Shape::span * Codec::bits / 32);
  const uint64_t start = span * Shape::span;
  bool sound[num_blocks];
  typename Codec::Coder coder[num_blocks];
  if constexpr (Codec::statistic == Statistic::sum_abs) {
    const Striped<Shape> striped(warp, stage, v);
    const float sum = striped.sum(warp);
    sound[0] = is_finite(sum);
    coder[0] = Codec::coder(sound[0] ? sum : 0.0f, Shape::block, 0);
    striped.store_bits(warp, codes, coder[0]);
  } else {
    uint32_t largest[num_blocks];
    largest_of<Shape>(warp, v, largest);
#pragma unroll
    for (uint32_t h = 0; h < num_blocks; ++h) {
      sound[h] = largest[h] < kInfinityBits;
      coder[h] = Codec::coder(sound[h] ? bits_float(largest[h]) : 0.0f, Shape::block, 0);
    }
  }
  float* scales = static_cast<float*>(job.scales) + span * (Shape::span / Shape::block);
#pragma unroll
  for (uint32_t h = 0; h < num_blocks; ++h) {
    const uint32_t e = run_start(warp.lane, h);
    if (e % Shape::block == 0) scales[e / Shape::block] = coder[h].scale;
  }
  // A block with a value that is not finite is sent as zeros, and its state stays.
  if (!sound[0] || !sound[num_blocks - 1]) {
#pragma unroll
    for (uint32_t r = 0; r < Shape::rows; ++r) {
#pragma unroll
      for (uint32_t t = 0; t < kElementsPerLane; ++t) {
        if (!is_finite(v[r][t])) atomic_min_index(nonfinite, start + r * kRow + place_of(warp.lane, t));
        if (!sound[t / 4 % num_blocks]) v[r][t] = 0.0f;
      }
    }
  }
  [[maybe_unused]] Words<Shape> code;
#pragma unroll
  for (uint32_t run = 0; run < 2 * Shape::rows; ++run) {
    float* values = v[run / 2] + run % 2 * 4;
    float decoded[4];
    if constexpr (Codec::bits == 8) {
      (codes + warp.lane)[run * kLanes] = FourBytes<Codec>::encode(coder[run % num_blocks], values, decoded);
    } else {
#pragma unroll
      for (uint32_t i = 0; i < 4; ++i) {
        const Coded coded = Codec::encode(coder[run % num_blocks], values[i], 0);
        code[run / 2][run % 2 * 4 + i] = coded.code;
        decoded[i] = coded.decoded;
      }
    }
#pragma unroll
    for (uint32_t i = 0; i < 4; ++i) values[i] = next_state<op>(0.0f, values[i], decoded[i]);
  }
  if constexpr (Codec::bits == 4) store_nibbles<Shape>(warp, codes, code);
  if constexpr (op == Operation::feedback) {
#pragma unroll
    for (uint32_t run = 0; run < 2 * Shape::rows; ++run) {
      if (!sound[run % num_blocks]) continue;
      store_run(job.state, job.state_dtype, start / 4 + run * kLanes + warp.lane, v[run / 2], run % 2 * 4);
    }
  }
}

// Encodes an array, or the sum of packets.
template <class Shape, Operation op, class... Source>
__global__ void __launch_bounds__(kThreads) encode_whole_blocks(EncodeJob job, int64_t* nonfinite, Source... packets) {
  constexpr bool reduces = sizeof...(Source) > 0;
  constexpr uint32_t stage_size = Shape::Codec::statistic == Statistic::sum_abs ? Shape::span / 4 : 1;
  __shared__ float4 stage[kThreads / kLanes][stage_size];
  const Warp warp;
  for (uint64_t span = Warp::first(); span < job.numel / Shape::span; span += Warp::stride()) {
    Raw x[Shape::rows], state[Shape::rows];
#pragma unroll
    for (uint32_t r = 0; r < Shape::rows; ++r) {
      const uint64_t start = span * Shape::span + r * kRow;
      if constexpr (!reduces) x[r] = load_whole(warp, job.x, job.dtype, start);
      if constexpr (op == Operation::feedback) state[r] = load_whole(warp, job.state, job.state_dtype, start);
    }
    Floats<Shape> v = {};
    (sum_whole<Shape, false>(warp, packets, span, x, Dtype::float32, v), ...);
#pragma unroll
    for (uint32_t r = 0; r < Shape::rows; ++r) {
      if constexpr (!reduces) convert(x[r], job.dtype, v[r]);
      if constexpr (op == Operation::feedback) {
        float before[kElementsPerLane];
        convert(state[r], job.state_dtype, before);
#pragma unroll
        for (uint32_t t = 0; t < kElementsPerLane; ++t) v[r][t] = combine<op>(v[r][t], before[t]);
      }
    }
    encode_span<Shape, op>(warp, job, nonfinite, span, stage[threadIdx.x / kLanes], v);
  }
}

template <class Shape, bool add>
__global__ void __launch_bounds__(kThreads)
    decode_whole_blocks(Packets packets, uint64_t numel, void* out, Dtype dtype) {
  const Warp warp;
  for (uint64_t span = Warp::first(); span < numel / Shape::span; span += Warp::stride()) {
    Raw before[Shape::rows];
#pragma unroll
    for (uint32_t r = 0; r < Shape::rows; ++r) {
      if constexpr (add) before[r] = load_whole(warp, out, dtype, span * Shape::span + r * kRow);
    }
    Floats<Shape> v = {};
    sum_whole<Shape, add>(warp, packets, span, before, dtype, v);
#pragma unroll
    for (uint32_t r = 0; r < Shape::rows; ++r) {
      store_whole(out, dtype, span * (Shape::span / 4) + r * (kRow / 4) + warp.lane, v[r]);
    }
  }
}

// Calls f with the Shape of a layout, if it has one.
template <class F>
void with_shape(const DenseLayout& layout, F&& f) {
  with_mode(CodecList<Int8, Int4, Fp8E4m3, Fp8E5m2, Sign>{}, layout.id, layout.mode, [&](auto c) {
    using Codec = decltype(c);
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

// How many elements are taken. A rest costs a launch more, which only large arrays make good.
template <class Shape>
uint64_t take(uint64_t numel) {
  const uint64_t whole = numel / Shape::span * Shape::span;
  return whole == numel || whole >= kLeastDivided ? whole : 0;
}

template <class Shape>
Launch warp_a_span(uint64_t numel, cudaStream_t stream) {
  return {divide_up(numel / Shape::span, kThreads / kLanes), kThreads, stream};
}

// Whether codes can be read in whole runs, and all sums of decoded values are finite.
bool fit(const Packets& packets) {
  for (uint32_t p = 0; p < packets.count; ++p) {
    if (reinterpret_cast<uintptr_t>(packets.payload[p]) % kCodesAlignment != 0) return false;
  }
  return std::fabs(packets.weight) <= 1.0f;
}

// An EncodeJob without its x where packets are summed.
template <class... Source>
uint64_t launch_encode(const DenseLayout& layout, Operation operation, EncodeJob job, uint8_t* payload,
                       int64_t* nonfinite, cudaStream_t stream, const Source&... packets) {
  const bool feedback = operation == Operation::feedback;
  if (operation == Operation::difference || reinterpret_cast<uintptr_t>(payload) % kCodesAlignment != 0) return 0;
  if (feedback && !is_wide(job.state, job.state_dtype)) return 0;
  const uint64_t numel = job.numel;
  job.codes = payload;
  job.scales = payload + layout.codes_nbytes;
  job.numel = 0;
  with_shape(layout, [&](auto shape) {
    using Chosen = decltype(shape);
    job.numel = take<Chosen>(numel);
    if (job.numel == 0) return;
    const auto kernel = feedback ? encode_whole_blocks<Chosen, Operation::feedback, Source...>
                                 : encode_whole_blocks<Chosen, Operation::encode, Source...>;
    launch("dance encode", kernel, warp_a_span<Chosen>(job.numel, stream), job, nonfinite, packets...);
  });
  return job.numel;
}

}  // namespace

uint64_t encode_whole(const DenseLayout& layout, Operation operation, const EncodeJob& job, uint8_t* payload,
                      int64_t* nonfinite, cudaStream_t stream) {
  if (!is_wide(job.x, job.dtype)) return 0;
  return launch_encode(layout, operation, job, payload, nonfinite, stream);
}

uint64_t reduce_whole(const DenseLayout& layout, Operation operation, const EncodeJob& job, const Packets& packets,
                      uint8_t* payload, int64_t* nonfinite, cudaStream_t stream) {
  if (!fit(packets)) return 0;
  return launch_encode(layout, operation, job, payload, nonfinite, stream, packets);
}

uint64_t decode_whole(const DenseLayout& layout, const Packets& packets, uint64_t numel, void* out, Dtype dtype,
                      bool add, cudaStream_t stream) {
  uint64_t taken = 0;
  if (!fit(packets) || !is_wide(out, dtype)) return taken;
  with_shape(layout, [&](auto shape) {
    using Chosen = decltype(shape);
    taken = take<Chosen>(numel);
    if (taken == 0) return;
    launch("dance decode", add ? decode_whole_blocks<Chosen, true> : decode_whole_blocks<Chosen, false>,
           warp_a_span<Chosen>(taken, stream), packets, taken, out, dtype);
  });
  return taken;
}

}  // namespace dance::cuda
