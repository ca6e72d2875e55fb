// The general kernels that decode dense payloads. A warp takes one span at a time (decode.h), and each lane holds eight
// elements of a row.
//
// Oracle: csrc/cpu/decode.h. Test: tests/codecs/test_ptx.py.
#include "cuda/check.h"
#include "cuda/decode.h"

namespace dance::cuda {
namespace {

// Each warp sums one span of all packets at a time, from element `begin` on, and writes or adds it to `out`.
template <class Codec>
__global__ void __launch_bounds__(kThreads)
    decode_blocks(Packets packets, uint64_t begin, uint64_t numel, uint32_t block, uint32_t bits, void* out,
                  Dtype dtype, bool add) {
  const Warp warp;
  if constexpr (Codec::kFixedBlock != 0) block = Codec::kFixedBlock;
  if constexpr (!Codec::kVariableBits) bits = Codec::bits;
  const bool aligned = block % kRunLength == 0 && is_vector_aligned(out, dtype);
  Decoder<Codec> decoder(nullptr, nullptr, block, bits);
  for (uint64_t span_index = begin / decoder.span.size + Warp::first(); span_index < decoder.span.count_tasks(numel);
       span_index += Warp::stride()) {
    const Task task(decoder.span, span_index, numel);
    for (uint32_t r = 0; r * kRowSize < task.n; ++r) {
      const uint64_t start = task.start + r * kRowSize;
      const uint32_t n = min_of(task.n - r * kRowSize, kRowSize);
      RawRow addend{};
      if (add) addend = load_raw_row(warp, out, dtype, start, n, aligned);
      float v[kElementsPerLane];
      sum_row<Codec>(warp, packets, decoder, task, r, add ? &addend : nullptr, dtype, v);
      store_row(warp, out, dtype, start, n, aligned, kAllElements, v);
    }
  }
}

// Each warp decodes one span of a sparse packet's values at a time, and applies each value to the element that its
// index names.
template <class Codec>
__global__ void __launch_bounds__(kThreads)
    scatter_blocks(uint8_t* codes, void* scales, uint64_t num_values, uint32_t block, uint32_t bits, float weight,
                   DeviceCount values, ScatterJob job) {
  const Warp warp;
  if constexpr (Codec::kFixedBlock != 0) block = Codec::kFixedBlock;
  if constexpr (!Codec::kVariableBits) bits = Codec::bits;
  locate_values<Codec>(values, block, bits, codes, scales, num_values);
  const Decoder<Codec> decoder(codes, scales, block, bits);
  for (uint64_t span_index = Warp::first(); span_index < decoder.span.count_tasks(num_values);
       span_index += Warp::stride()) {
    const Task task(decoder.span, span_index, num_values);
    for (uint32_t r = 0; r * kRowSize < task.n; ++r) {
      float decoded[kElementsPerLane];
      decoder.decode_row(warp, task, r, decoded);
#pragma unroll
      for (uint32_t t = 0; t < kElementsPerLane; ++t) {
        const uint32_t e = r * kRowSize + position_in_row(warp.lane, t);
        if (e < task.n) scatter_value(job, task.start + e, weight, decoded[t]);
      }
    }
  }
}

}  // namespace

DenseLayout dense_layout(uint8_t id, uint8_t mode, uint32_t block, uint32_t levels, Dtype dtype, uint64_t numel) {
  id = stored_as(id, dtype);
  DenseLayout layout{id, mode, block, 0, levels, 0};
  with_mode(DenseCodecs{}, id, mode, [&](auto codec) {
    using Codec = decltype(codec);
    layout.bits = Codec::kVariableBits ? bits_of_levels(levels) : Codec::bits;
    if (!has_scales<Codec>) layout.block = kRowSize;
    layout.codes_nbytes = codes_nbytes<Codec>(numel, layout.block, layout.bits);
  });
  return layout;
}

void decode_dense(const DenseLayout& layout, const Packets& packets, uint64_t numel, void* out, Dtype dtype, bool add,
                  cudaStream_t stream) {
  const uint64_t begin = decode_whole(layout, packets, numel, out, dtype, add, stream);
  if (begin == numel) return;
  with_mode(DenseCodecs{}, layout.id, layout.mode, [&](auto codec) {
    if constexpr (decltype(codec)::kRotates) {
      decode_rotated(layout, packets, numel, out, dtype, add, stream);
    } else {
      launch("dance decode", decode_blocks<decltype(codec)>,
             plan_warp_per_span(numel - begin, layout.block, /*numel_is_exact=*/true, stream), packets, begin, numel,
             layout.block, layout.bits, out, dtype, add);
    }
  });
}

void scatter_dense(const DenseLayout& layout, const uint8_t* payload, uint64_t seed, uint64_t num_values, float weight,
                   DeviceCount values, const ScatterJob& scatter, cudaStream_t stream) {
  auto* codes = const_cast<uint8_t*>(payload);  // the kernel only reads them
  void* scales = codes + layout.codes_nbytes;
  with_mode(DenseCodecs{}, layout.id, layout.mode, [&](auto codec) {
    if constexpr (decltype(codec)::kRotates) {
      scatter_rotated(layout, codes, seed, num_values, weight, values, scatter, stream);
    } else {
      launch("dance scatter", scatter_blocks<decltype(codec)>,
             plan_warp_per_span(num_values, layout.block, values.count == nullptr, stream), codes, scales, num_values,
             layout.block, layout.bits, weight, values, scatter);
    }
  });
}

}  // namespace dance::cuda
