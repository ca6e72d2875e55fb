// The kernels of codecs with kRotates (codecs/eden.h). A warp takes one block of 1024 elements at a time, and keeps it
// in registers: lane l holds elements l, l + 32, ... (stripes.h).
//
// Oracle: csrc/cpu/rotate.h. Test: tests/codecs/test_ptx.py.
#include <type_traits>

#include "cuda/check.h"
#include "cuda/decode.h"
#include "cuda/rotate.h"

namespace dance::cuda {
namespace {

// Thread blocks that must fit on a multiprocessor; this limits a thread to 128 registers.
constexpr uint32_t kResidentThreadBlocks = 4;

// The elements of a block and their decoded values are at most 2^15 times its scale. So below this scale neither these
// nor their differences overflow.
constexpr float kSafeScale = 0x1p100f;

// Clamps the values of a block to the finite range, if its scale is large enough for them to overflow.
__device__ __forceinline__ void saturate_block(float scale, Stripe<float>& v) {
  if (fabsf(scale) < kSafeScale) return;
#pragma unroll
  for (uint32_t j = 0; j < kStripeLength; ++j) v[j] = fminf(fmaxf(v[j], -kLargest), kLargest);
}

template <class T>
__device__ __forceinline__ void fill(Stripe<T>& v, T value) {
#pragma unroll
  for (uint32_t j = 0; j < kStripeLength; ++j) v[j] = value;
}

// Rotates the codes of a block back and scales them. Overwrites `codes`.
template <class Codec>
__device__ __forceinline__ void decode_codes(const StripedBlock& block, uint64_t seed, float scale,
                                             Stripe<int32_t>& codes, Stripe<float>& decoded) {
  if (scale == 0.0f) return fill(decoded, 0.0f);
  Rotation<Codec>(block, seed).decode(codes);
#pragma unroll
  for (uint32_t j = 0; j < kStripeLength; ++j) decoded[j] = static_cast<float>(codes[j]) * scale;
  saturate_block(scale, decoded);
}

// Decodes this lane's stripe of one block of a payload.
template <class Codec>
__device__ __forceinline__ void decode_block(const StripedBlock& block, const uint8_t* payload, const void* scales,
                                             uint64_t seed, Stripe<float>& decoded) {
  const float scale = static_cast<const float*>(scales)[block.block_index];
  Stripe<int32_t> codes;
  block.load_codes<Codec::bits>(payload, codes);
  decode_codes<Codec>(block, seed, scale, codes, decoded);
}

// Sets `sum` to the weighted sum of one block of all packets, or adds to it.
template <class Codec>
__device__ __forceinline__ void sum_block(const StripedBlock& block, const Packets& packets, bool add,
                                          Stripe<float>& sum) {
#pragma unroll 1
  for (uint32_t p = 0; p < packets.count; ++p) {
    const uint8_t* payload = packets.payload[p];
    Stripe<float> decoded;
    if (p == packets.uncompressed_index) {
      block.load(payload, packets.uncompressed_dtype, decoded);
    } else {
      decode_block<Codec>(block, payload, payload + packets.codes_nbytes, packets.seed[p], decoded);
    }
    if (p == 0 && !add) {
#pragma unroll
      for (uint32_t j = 0; j < kStripeLength; ++j) sum[j] = accumulate</*add=*/false>(0.0f, packets.weight, decoded[j]);
    } else {
#pragma unroll
      for (uint32_t j = 0; j < kStripeLength; ++j) {
        sum[j] = accumulate</*add=*/true>(sum[j], packets.weight, decoded[j]);
      }
    }
  }
}

// Sums the squares of v * factor over the warp, in the order of base/reduce.h.
__device__ __forceinline__ float sum_squares(const Warp& warp, const Stripe<float>& v, float factor) {
  float lane_sum = 0.0f;
#pragma unroll
  for (uint32_t j = 0; j < kStripeLength; ++j) lane_sum += l2_summand(v[j], factor);
  return warp.sum(lane_sum);
}

// Returns the largest magnitude of the block, as bits, in every lane.
__device__ __forceinline__ uint32_t find_largest(const Warp& warp, const Stripe<float>& v) {
  uint32_t largest = 0;
#pragma unroll
  for (uint32_t j = 0; j < kStripeLength; ++j) largest = magnitude(v[j]) > largest ? magnitude(v[j]) : largest;
  return warp.max(largest);
}

// Elements are multiplied by `normalizer`, a power of two, and by `factor` before the rotation. `scale` is sent, and is
// 0 if the block is not finite.
struct Scaling {
  bool finite;
  float normalizer, factor, scale;
};

// Derives the scaling from the block's norm. If the sum of squares overflows or underflows, it is taken again after the
// largest element has been brought near 1.
template <class Codec>
__device__ __forceinline__ Scaling find_scaling(const Warp& warp, const Stripe<float>& v) {
  float sum = sum_squares(warp, v, 1.0f);
  float normalizer = 1.0f;
  float unit = 1.0f;
  if (!Codec::is_in_safe_range(sum)) {
    const uint32_t largest = find_largest(warp, v);
    if (largest >= kInfinityBits) return {false, 0.0f, 0.0f, 0.0f};
    normalizer = l2_factor(largest);
    unit = bits_float(l2_exponent(largest) << 23);  // the power of two with this biased exponent
    sum = sum_squares(warp, v, normalizer);
  }
  const typename Codec::Coder coder = Codec::coder(sum, unit);
  return {true, normalizer, coder.factor, coder.scale};
}

// Reports the first element that is not finite, and keeps the state of its block.
template <Operation op>
__device__ __forceinline__ void reject_block(const StripedBlock& block, const EncodeJob& job, const Stripe<float>& v,
                                             int64_t* nonfinite) {
  block.visit_elements(v, [&](uint64_t i, float value) {
    if (!is_finite(value)) atomic_min_index(nonfinite, i);
    if (op != Operation::difference) return;
    const float state = load_element(job.state, job.state_dtype, i);
    if (is_finite(state)) store_element(job.state, job.state_dtype, i, unsent_state<op>(state));
  });
}

// Decodes the block as receivers will, and stores the new residual or reference. Overwrites `codes` and `v`.
template <class Codec, Operation op>
__device__ __forceinline__ void update_state(const StripedBlock& block, const EncodeJob& job, float scale,
                                             Stripe<int32_t>& codes, Stripe<float>& v) {
  Stripe<float> decoded;
  decode_codes<Codec>(block, job.seed, scale, codes, decoded);
  // A residual follows from v alone, and a reference from its old value alone, so one array serves both.
  if constexpr (op == Operation::difference) block.load(job.state, job.state_dtype, v);
#pragma unroll
  for (uint32_t j = 0; j < kStripeLength; ++j) v[j] = next_state<op>(v[j], v[j], decoded[j]);
  if constexpr (op == Operation::feedback) saturate_block(scale, v);
  block.store(job.state, job.state_dtype, v);
}

// Loads v, the values to encode, with zeros in the gaps of a shorter block.
template <class Codec, Operation op, class Source>
__device__ __forceinline__ void load_input(const StripedBlock& block, const EncodeJob& job, const Source& source,
                                           bool zero_nonfinite, Stripe<float>& v) {
  if constexpr (std::is_same<Source, Packets>::value) {
    fill(v, 0.0f);
    sum_block<Codec>(block, source, /*add=*/false, v);
    block.clear_gaps(v);
  } else {
    block.load(job.x, job.dtype, v);
  }
  if constexpr (op != Operation::encode) {
    Stripe<float> state;
    block.load(job.state, job.state_dtype, state);
#pragma unroll
    for (uint32_t j = 0; j < kStripeLength; ++j) v[j] = combine<op>(v[j], state[j]);
  } else if (zero_nonfinite) {
#pragma unroll
    for (uint32_t j = 0; j < kStripeLength; ++j) v[j] = is_finite(v[j]) ? v[j] : 0.0f;
  }
}

// Each warp encodes one block of an array, or of the sum of packets.
template <class Codec, Operation op, class Source>
__global__ void __launch_bounds__(kThreads, kResidentThreadBlocks)
    encode_rotated_blocks(EncodeArgs args, Source source) {
  const Warp warp;
  EncodeJob job = args.job;
  locate_values<Codec>(args.values, kRotatedBlock, Codec::bits, job.codes, job.scales, job.numel);
  for (uint64_t block_index = Warp::first(); block_index * kRotatedBlock < job.numel; block_index += Warp::stride()) {
    const StripedBlock block(warp, block_index, job.numel);
    Stripe<float> v;
    load_input<Codec, op>(block, job, source, args.zero_nonfinite, v);
    const Scaling scaling = find_scaling<Codec>(warp, v);
    if (!scaling.finite) reject_block<op>(block, job, v, args.nonfinite);
    Stripe<int32_t> codes;
    if (scaling.scale == 0.0f) {
      fill(codes, 0);
    } else {
      Rotation<Codec>(block, job.seed).encode(v, scaling.normalizer, scaling.factor, codes);
    }
    block.store_codes<Codec::bits>(job.codes, codes);
    if (warp.lane == 0) static_cast<float*>(job.scales)[block_index] = scaling.scale;
    if constexpr (op != Operation::encode) {
      if (scaling.finite) update_state<Codec, op>(block, job, scaling.scale, codes, v);
    }
  }
}

// Each warp sums one block of all packets, and writes or adds it to `out`.
template <class Codec>
__global__ void __launch_bounds__(kThreads, kResidentThreadBlocks)
    decode_rotated_blocks(Packets packets, uint64_t numel, void* out, Dtype dtype, bool add) {
  const Warp warp;
  for (uint64_t block_index = Warp::first(); block_index * kRotatedBlock < numel; block_index += Warp::stride()) {
    const StripedBlock block(warp, block_index, numel);
    Stripe<float> sum = {};
    if (add) block.load(out, dtype, sum);
    sum_block<Codec>(block, packets, add, sum);
    block.store(out, dtype, sum);
  }
}

// Each warp decodes one block of a sparse packet's values, and applies each value to its element.
template <class Codec>
__global__ void __launch_bounds__(kThreads, kResidentThreadBlocks)
    scatter_rotated_blocks(uint8_t* codes, void* scales, uint64_t seed, uint64_t num_values, float weight,
                           DeviceCount values, ScatterJob job) {
  const Warp warp;
  locate_values<Codec>(values, kRotatedBlock, Codec::bits, codes, scales, num_values);
  for (uint64_t block_index = Warp::first(); block_index * kRotatedBlock < num_values; block_index += Warp::stride()) {
    const StripedBlock block(warp, block_index, num_values);
    Stripe<float> decoded;
    decode_block<Codec>(block, codes, scales, seed, decoded);
    block.visit_elements(decoded, [&](uint64_t i, float value) { scatter_value(job, i, weight, value); });
  }
}

// Calls f with the codec of a layout.
template <class F>
void with_rotating_codec(const DenseLayout& layout, F&& f) {
  with_mode(DenseCodecs{}, layout.id, layout.mode, [&](auto codec) {
    if constexpr (decltype(codec)::kRotates) f(codec);
  });
}

// Plans a launch with one warp for each block, and a stage in shared memory for each warp.
Launch plan_launch(uint64_t numel, DeviceCount values, cudaStream_t stream) {
  Launch config = plan_warp_per_span(numel, kRotatedBlock, values.count == nullptr, stream);
  config.shared_nbytes = config.threads / kLanes * kStageWords * sizeof(uint32_t);
  return config;
}

template <Operation op, class Source>
void launch_encode(const DenseLayout& layout, const EncodeArgs& args, const Source& source, cudaStream_t stream) {
  const Launch config = plan_launch(args.job.numel, args.values, stream);
  with_rotating_codec(layout, [&](auto codec) {
    launch("dance encode", encode_rotated_blocks<decltype(codec), op, Source>, config, args, source);
  });
}

}  // namespace

void encode_rotated(const DenseLayout& layout, Operation operation, const EncodeArgs& args, const NoPackets& source,
                    cudaStream_t stream) {
  switch (operation) {
    case Operation::encode:
      return launch_encode<Operation::encode>(layout, args, source, stream);
    case Operation::feedback:
      return launch_encode<Operation::feedback>(layout, args, source, stream);
    case Operation::difference:
      return launch_encode<Operation::difference>(layout, args, source, stream);
  }
}

void encode_rotated(const DenseLayout& layout, Operation operation, const EncodeArgs& args, const Packets& source,
                    cudaStream_t stream) {
  if (operation == Operation::encode) return launch_encode<Operation::encode>(layout, args, source, stream);
  launch_encode<Operation::feedback>(layout, args, source, stream);
}

void decode_rotated(const DenseLayout& layout, const Packets& packets, uint64_t numel, void* out, Dtype dtype, bool add,
                    cudaStream_t stream) {
  const Launch config = plan_launch(numel, {}, stream);
  with_rotating_codec(layout, [&](auto codec) {
    launch("dance decode", decode_rotated_blocks<decltype(codec)>, config, packets, numel, out, dtype, add);
  });
}

void scatter_rotated(const DenseLayout& layout, uint8_t* payload, uint64_t seed, uint64_t num_values, float weight,
                     DeviceCount values, const ScatterJob& scatter, cudaStream_t stream) {
  const Launch config = plan_launch(num_values, values, stream);
  void* scales = payload + layout.codes_nbytes;
  with_rotating_codec(layout, [&](auto codec) {
    launch("dance scatter", scatter_rotated_blocks<decltype(codec)>, config, payload, scales, seed, num_values, weight,
           values, scatter);
  });
}

}  // namespace dance::cuda
