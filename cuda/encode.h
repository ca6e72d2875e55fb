// The general kernel that encodes with a dense codec, for any block size and alignment.
//
// A warp encodes one span (decode.h) at a time, and each lane holds eight elements of a row (elements.h). There are up
// to three passes over the rows: for the largest magnitude, for the sum, and for the codes. A span of one row stays in
// registers. Longer spans are read again in each pass, from the L1 and L2 caches.
//
// Oracle: csrc/cpu/encode.h. Test: tests/codecs/test_ptx.py.
#pragma once

#include <type_traits>

#include "cuda/check.h"
#include "cuda/decode.h"

namespace dance::cuda {

template <class Codec>
constexpr bool needs_sum = Codec::statistic == Statistic::sum_abs || Codec::statistic == Statistic::l2;

// A warp's shared memory has two parts. The stage holds the summands of a row, or the unpacked codes of a span. The
// noise of a row takes 33 Philox outputs of 16 bytes, since a row need not start at a multiple of eight elements.
constexpr uint32_t kElementsPerPhilox = 8;  // each takes 16 bits of noise
constexpr uint32_t kPhiloxNbytes = 16;
constexpr uint32_t kNoiseNbytes = (kRowSize / kElementsPerPhilox + 1) * kPhiloxNbytes;
constexpr uint32_t kSummandNbytes = sizeof(float);

// The size of the stage. Packed codes need one byte for each element of a span, and a sum needs the summands of a row.
// The two use the same memory in turn.
template <class Codec>
DANCE_HD uint32_t stage_nbytes(uint32_t block, uint32_t bits) {
  const uint32_t staged_codes =
      packs_words<Codec> && bits < 8 ? static_cast<uint32_t>(divide_up(block, kRowSize)) * kRowSize : 0;
  return needs_sum<Codec> && staged_codes < kRowSize * kSummandNbytes ? kRowSize * kSummandNbytes : staged_codes;
}
template <class Codec>
DANCE_HD uint32_t shared_nbytes(uint32_t block, uint32_t bits) {
  return stage_nbytes<Codec>(block, bits) + (Codec::kStochastic ? kNoiseNbytes : 0);
}

// The state of one lane while its warp encodes spans. Arrays of two entries have one for each of the lane's two runs,
// which lie in different blocks if blocks are shorter than a row.
template <class Codec, Operation op, class Source>
struct Encoder {
  const Warp& warp;
  const EncodeJob& job;
  const Source& source;
  // Decodes the packets of a reduction. When an array is encoded, only its `span` is used.
  Decoder<Codec> decoder;
  uint8_t* stage;
  uint16_t* noise;
  bool x_aligned, state_aligned, zero_nonfinite;
  int64_t* nonfinite;
  float v[kElementsPerLane];
  float state[kElementsPerLane];
  uint32_t overflows = 0;  // a bit for each of these elements, if the job reports overflows

  static constexpr bool kReduces = !std::is_same<Source, NoPackets>::value;
  using Coder = typename Codec::Coder;

  __device__ __forceinline__ Encoder(const Warp& warp_, const EncodeJob& job_, const Source& source_,
                                     bool zero_nonfinite_, int64_t* nonfinite_)
      : warp(warp_),
        job(job_),
        source(source_),
        decoder(nullptr, nullptr, job_.block, job_.bits),
        stage(dynamic_shared() + threadIdx.x / kLanes * shared_nbytes<Codec>(job_.block, job_.bits)),
        noise(reinterpret_cast<uint16_t*>(stage + stage_nbytes<Codec>(job_.block, job_.bits))),
        x_aligned(job_.block % kRunLength == 0 && is_vector_aligned(job_.x, job_.dtype)),
        state_aligned(job_.block % kRunLength == 0 && is_vector_aligned(job_.state, job_.state_dtype)),
        zero_nonfinite(zero_nonfinite_),
        nonfinite(nonfinite_) {}

  // Loads row r into `v` and `state`.
  __device__ __forceinline__ void load_input_row(const Task& task, uint32_t r) {
    const uint64_t start = task.start + r * kRowSize;
    const uint32_t n = min_of(task.n - r * kRowSize, kRowSize);
    RawRow raw_x{}, raw_state{};
    if constexpr (!kReduces) raw_x = load_raw_row(warp, job.x, job.dtype, start, n, x_aligned);
    if constexpr (op != Operation::encode) {
      raw_state = load_raw_row(warp, job.state, job.state_dtype, start, n, state_aligned);
    }
    if constexpr (kReduces) {
      sum_row<Codec>(warp, source, decoder, task, r, nullptr, Dtype::float32, v);
    } else {
      convert(raw_x, job.dtype, v);
    }
    if (Codec::id == Fp16::id && job.reports_overflow) {
      overflows = 0;
#pragma unroll
      for (uint32_t t = 0; t < kElementsPerLane; ++t) overflows |= overflows_float16(v[t]) ? 1u << t : 0u;
    }
    if constexpr (op != Operation::encode) convert(raw_state, job.state_dtype, state);
#pragma unroll
    for (uint32_t t = 0; t < kElementsPerLane; ++t) v[t] = combine<op>(v[t], state[t]);
    if (op == Operation::encode && !kReduces && zero_nonfinite) {
#pragma unroll
      for (uint32_t t = 0; t < kElementsPerLane; ++t) v[t] = is_finite(v[t]) ? v[t] : 0.0f;
    }
  }

  // Finds the largest magnitude in the block of each of this lane's two runs.
  __device__ __forceinline__ void find_largest(const Task& task, uint32_t rows, uint32_t (&largest)[kRunsPerLane]) {
    largest[0] = largest[1] = 0;
    for (uint32_t r = 0; r < rows; ++r) {
      if (rows > 1) load_input_row(task, r);
#pragma unroll
      for (uint32_t t = 0; t < kElementsPerLane; ++t) {
        const uint32_t abs_bits = magnitude(v[t]);
        largest[t / kRunLength] = abs_bits > largest[t / kRunLength] ? abs_bits : largest[t / kRunLength];
      }
    }
    if (decoder.span.has_many_blocks) {
      largest[0] = warp.max_within(largest[0], job.block / kRunLength);
      largest[1] = warp.max_within(largest[1], job.block / kRunLength);
    } else {
      largest[0] = largest[1] = warp.max(largest[0] > largest[1] ? largest[0] : largest[1]);
    }
  }

  // Sums the block of each of this lane's two runs, in the order of base/reduce.h. Rows pass through shared memory,
  // from which lane l reads elements l, l + 32, ...
  __device__ __forceinline__ void sum_blocks(const Task& task, uint32_t rows, const uint32_t (&largest)[kRunsPerLane],
                                             float (&sum)[kRunsPerLane]) {
    float* staged = reinterpret_cast<float*>(stage);
    float lane_sum = 0.0f;
    for (uint32_t r = 0; r < rows; ++r) {
      if (rows > 1) load_input_row(task, r);
      warp.sync();  // all lanes have read what is overwritten
#pragma unroll
      for (uint32_t t = 0; t < kElementsPerLane; ++t) {
        staged[position_in_row(warp.lane, t)] =
            Codec::statistic == Statistic::l2 ? l2_summand(v[t], l2_factor(largest[t / kRunLength])) : summand(v[t]);
      }
      warp.sync();
      if (!decoder.span.has_many_blocks) {
#pragma unroll
        for (uint32_t t = 0; t < kElementsPerLane; ++t) lane_sum += staged[warp.lane + t * kLanes];
        continue;
      }
      // The warp sums the short blocks of the row one by one, and each lane keeps the sums that its runs need.
      for (uint32_t block = 0; block < kRowSize / job.block; ++block) {
        float block_sum = 0.0f;
        for (uint32_t e = warp.lane; e < job.block; e += kLanes) block_sum += staged[block * job.block + e];
        block_sum = warp.sum(block_sum);
        if (decoder.span.block_of(position_in_row(warp.lane, 0)) == block) sum[0] = block_sum;
        if (decoder.span.block_of(position_in_row(warp.lane, kRunLength)) == block) sum[1] = block_sum;
      }
    }
    if (!decoder.span.has_many_blocks) sum[0] = sum[1] = warp.sum(lane_sum);
  }

  // Draws the noise of the row that starts at element `start`. Each lane computes one Philox output, which serves eight
  // neighbouring elements, and then picks the noise of its own elements from shared memory.
  __device__ __forceinline__ void draw_noise(uint64_t start, uint32_t (&lane_noise)[kElementsPerLane]) {
    // The first output also serves `skipped` elements before the row. If there are any, lane 0 computes a 33rd.
    const uint32_t skipped = static_cast<uint32_t>(start % kElementsPerPhilox);
    warp.sync();  // all lanes have read what is overwritten
    for (uint32_t output = warp.lane; output < (skipped == 0 ? kLanes : kLanes + 1); output += kLanes) {
      const Random4 random = philox(job.seed, start / kElementsPerPhilox + output);
      reinterpret_cast<uint4*>(noise)[output] =
          make_uint4(random.word[0], random.word[1], random.word[2], random.word[3]);
    }
    warp.sync();
#pragma unroll
    for (uint32_t t = 0; t < kElementsPerLane; ++t) lane_noise[t] = noise[skipped + position_in_row(warp.lane, t)];
  }

  // Stores the codes of row r: in the payload, or in the stage if they still have to be packed into words.
  __device__ __forceinline__ void store_codes(const Task& task, uint32_t r, const uint32_t (&code)[kElementsPerLane]) {
    const uint64_t start = task.start + r * kRowSize;
    const uint32_t n = min_of(task.n - r * kRowSize, kRowSize);
    constexpr uint32_t code_nbytes = Codec::bits < 8 ? 1 : Codec::bits / 8;
    // The codes of each run as four bytes, for codes of at most 8 bits.
    const uint32_t code_words[kRunsPerLane] = {join_bytes(code[0], code[1], code[2], code[3]),
                                               join_bytes(code[4], code[5], code[6], code[7])};
    if (decoder.is_packed()) {  // pack_words reads them when the span is complete
      reinterpret_cast<uint32_t*>(stage + r * kRowSize)[warp.lane] = code_words[0];
      reinterpret_cast<uint32_t*>(stage + r * kRowSize)[warp.lane + kLanes] = code_words[1];
      return;
    }
    uint8_t* target = job.codes + start * code_nbytes;
    // A full, aligned row takes one store for each run. Any other is stored code by code.
    const bool vectorized = n == kRowSize && reinterpret_cast<uintptr_t>(target) % (kRunLength * code_nbytes) == 0;
#pragma unroll
    for (uint32_t run_begin = 0; run_begin < kElementsPerLane; run_begin += kRunLength) {
      const uint32_t run = warp.lane + run_begin / kRunLength * kLanes;
      if (vectorized) {
        if (code_nbytes == 1) reinterpret_cast<uint32_t*>(target)[run] = code_words[run_begin / kRunLength];
        if (code_nbytes == 2) {
          reinterpret_cast<uint2*>(target)[run] =
              make_uint2((code[run_begin] & 0xffffu) | code[run_begin + 1] << 16,
                         (code[run_begin + 2] & 0xffffu) | code[run_begin + 3] << 16);
        }
        if (code_nbytes == 4) {
          reinterpret_cast<uint4*>(target)[run] =
              make_uint4(code[run_begin], code[run_begin + 1], code[run_begin + 2], code[run_begin + 3]);
        }
        continue;
      }
#pragma unroll
      for (uint32_t t = run_begin; t < run_begin + kRunLength; ++t) {
        const uint32_t e = position_in_row(warp.lane, t);
        if (e >= n) continue;
        if (code_nbytes == 1) target[e] = static_cast<uint8_t>(code[t]);
        if (code_nbytes == 2) reinterpret_cast<uint16_t*>(target)[e] = static_cast<uint16_t>(code[t]);
        if (code_nbytes == 4) reinterpret_cast<uint32_t*>(target)[e] = code[t];
      }
    }
  }

  // Encodes row r and updates its state. With scales, a block that has a non-finite element is sent as zeros, and keeps
  // its state. Without scales, this applies to the non-finite elements alone.
  __device__ __forceinline__ void encode_row(const Task& task, uint32_t r, const Coder (&coder)[kRunsPerLane],
                                             const bool (&block_finite)[kRunsPerLane]) {
    const uint64_t start = task.start + r * kRowSize;
    uint32_t lane_noise[kElementsPerLane] = {};
    if constexpr (Codec::kStochastic) draw_noise(job.begin + start, lane_noise);
    uint32_t code[kElementsPerLane];
    uint32_t store_mask = 0;
#pragma unroll
    for (uint32_t t = 0; t < kElementsPerLane; ++t) {
      const bool finite = is_finite(v[t]);
      const bool is_overflow = (overflows >> t & 1) != 0;
      const bool sent = has_scales<Codec> ? block_finite[t / kRunLength] : finite;
      const float value = has_scales<Codec> || finite ? v[t] : 0.0f;
      const Coded coded = Codec::encode(coder[t / kRunLength], value, lane_noise[t]);
      code[t] = has_scales<Codec> && !sent ? 0u : coded.code;
      const bool clears_state = op == Operation::feedback && is_overflow;
      // A finite reference is stored even if its element is not sent, because unsent_state turns -0.0 into +0.0.
      const bool updates_state = sent || clears_state || (op == Operation::difference && is_finite(state[t]));
      store_mask |= updates_state ? 1u << t : 0u;
      state[t] = sent ? next_state<op>(state[t], v[t], coded.decoded) : unsent_state<op>(state[t]);
      if (clears_state) state[t] = 0.0f;
      if (!finite || is_overflow) atomic_min_index(nonfinite, job.begin + start + position_in_row(warp.lane, t));
    }
    store_codes(task, r, code);
    if constexpr (op != Operation::encode) {
      store_row(warp, job.state, job.state_dtype, start, min_of(task.n - r * kRowSize, kRowSize), state_aligned,
                store_mask, state);
    }
  }

  // Encodes one span: finds and stores the scales of its blocks, encodes its rows, and packs the codes.
  __device__ __forceinline__ void encode(const Task& task) {
    const Span& span = decoder.span;
    const uint32_t rows = (task.n + kRowSize - 1) / kRowSize;
    if (rows == 1) load_input_row(task, 0);
    Coder coder[kRunsPerLane];
    bool block_finite[kRunsPerLane] = {true, true};
    if constexpr (has_scales<Codec>) {
      uint32_t largest[kRunsPerLane];
      float statistic[kRunsPerLane] = {};
      if (Codec::statistic != Statistic::sum_abs) find_largest(task, rows, largest);
      if constexpr (needs_sum<Codec>) sum_blocks(task, rows, largest, statistic);
      // Derives the coder for the block of each run. If the span is one block, the second run copies that of the first.
#pragma unroll
      for (uint32_t run = 0; run < kRunsPerLane; ++run) {
        const uint32_t run_position = position_in_row(warp.lane, kRunLength * run);
        const uint32_t block = span.block_of(run_position);
        const uint32_t remaining = task.n - block * span.block;
        if (run == 1 && !span.has_many_blocks) {
          coder[1] = coder[0];
          block_finite[1] = block_finite[0];
          continue;
        }
        if (Codec::statistic == Statistic::sum_abs) {
          block_finite[run] = is_finite(statistic[run]);
        } else {
          block_finite[run] = largest[run] < kInfinityBits;
          statistic[run] =
              Codec::statistic == Statistic::l2 ? l2_norm(statistic[run], largest[run]) : bits_float(largest[run]);
        }
        coder[run] = Codec::coder(block_finite[run] ? statistic[run] : 0.0f,
                                  remaining < span.block ? remaining : span.block, job.levels);
        // The lane that holds the first element of a block writes its scale.
        if (span.has_many_blocks ? run_position < task.n && (run_position & (span.block - 1)) == 0 : warp.lane == 0) {
          auto* scales = static_cast<typename Codec::Scale*>(job.scales) + task.first_block;
          scales[block] = block_finite[run] ? coder[run].scale : typename Codec::Scale{};
        }
      }
    } else {
      coder[0] = coder[1] = Codec::coder(0.0f, task.n, job.levels);
    }
    // Waits until all lanes have read the summands, and the codes of the previous span.
    if (decoder.is_packed()) warp.sync();
    for (uint32_t r = 0; r < rows; ++r) {
      if (rows > 1) load_input_row(task, r);
      encode_row(task, r, coder, block_finite);
    }
    // Packs the staged codes: those of the full blocks, and then those of a shorter last block, with its own layout.
    if (decoder.is_packed()) {
      warp.sync();
      const uint32_t words_per_block = static_cast<uint32_t>(count_code_words(span.block, job.bits));
      uint32_t* words = reinterpret_cast<uint32_t*>(job.codes) + task.first_block * words_per_block;
      const uint32_t tail_numel = task.n - task.num_full_blocks * span.block;
      if (task.num_full_blocks > 0) pack_words(warp, stage, task.num_full_blocks, span.block, job.bits, words);
      if (tail_numel > 0) {
        pack_words(warp, stage + task.num_full_blocks * span.block, /*num_blocks=*/1, tail_numel, job.bits,
                   words + task.num_full_blocks * words_per_block);
      }
    }
  }
};

// Each warp encodes one span at a time, from element args.begin on: of job.x, or of the sum if `source` is Packets.
template <class Codec, Operation op, class Source>
__global__ void __launch_bounds__(kThreads) encode_blocks(EncodeArgs args, Source source) {
  const Warp warp;
  EncodeJob job = args.job;
  // Parameters that the codec fixes become compile-time constants.
  if constexpr (Codec::kFixedBlock != 0) job.block = Codec::kFixedBlock;
  if constexpr (!Codec::kVariableBits) job.bits = Codec::bits;
  locate_values<Codec>(args.values, job.block, job.bits, job.codes, job.scales, job.numel);
  Encoder<Codec, op, Source> encoder(warp, job, source, args.zero_nonfinite, args.nonfinite);
  const uint64_t num_tasks = encoder.decoder.span.count_tasks(job.numel);
  for (uint64_t span_index = args.begin / encoder.decoder.span.size + Warp::first(); span_index < num_tasks;
       span_index += Warp::stride()) {
    encoder.encode(Task(encoder.decoder.span, span_index, job.numel));
    // The warp of the last span zeroes the padding between the codes and the scales.
    if (span_index == num_tasks - 1 && has_scales<Codec> && !encoder.decoder.is_packed()) {
      const uint64_t used_nbytes = job.numel * (Codec::bits / 8);
      const uint64_t padding_index = used_nbytes + warp.lane;
      if (padding_index < divide_up(used_nbytes, 4) * 4) job.codes[padding_index] = 0;
    }
  }
}

// Launches encode_blocks. `payload` is the start of the codes or, with a DeviceCount, of the sparse payload.
template <Operation op, class Source>
void launch_encode(const DenseLayout& layout, EncodeArgs args, const Source& source, uint8_t* payload,
                   cudaStream_t stream) {
  args.job.codes = payload;
  args.job.scales = payload + layout.codes_nbytes;
  args.job.block = layout.block;
  args.job.bits = layout.bits;
  args.job.levels = layout.levels;
  with_mode(DenseCodecs{}, layout.id, layout.mode, [&](auto codec) {
    using Codec = decltype(codec);
    if constexpr (Codec::kRotates) {
      encode_rotated(layout, op, args, source, stream);
    } else {
      Launch config =
          plan_warp_per_span(args.job.numel - args.begin, layout.block, args.values.count == nullptr, stream);
      config.shared_nbytes = config.threads / kLanes * shared_nbytes<Codec>(layout.block, layout.bits);
      launch("dance encode", encode_blocks<Codec, op, Source>, config, args, source);
    }
  });
}

}  // namespace dance::cuda
