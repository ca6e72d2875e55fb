// The entry points of the CPU backend (backend.h): they pick kernels and compose them.
#include "cpu/backend.h"

#include <cstring>
#include <numeric>
#include <vector>

#include "codecs/list.h"
#include "cpu/buffer.h"
#include "cpu/dense.h"
#include "cpu/dispatch.h"
#include "cpu/parallel.h"
#include "cpu/sparse.h"

namespace dance::cpu {
namespace {

// Encodes `x` of `dtype` with a dense codec, in place of request.x. request.dtype remains the packet's type.
EncodeResult encode_array(const EncodeRequest& request, const void* x, Dtype dtype) {
  return {encode_dense(dense_layout(request.codec, request.dtype, request.numel), request.operation, x, dtype,
                       request.state, request.state_dtype, request.numel, request.seed, request.payload),
          0};
}

// A reduction works on pieces of float32. The preferred size stays in the L1 cache, and the largest fits on the stack.
constexpr uint64_t kPiece = 4096;
constexpr uint64_t kLargestPiece = 16384;

// Returns a piece size that is a multiple of every packet's block size, or 0 if it would be too large.
uint64_t choose_piece_size(const std::vector<DenseLayout>& layouts) {
  uint64_t piece = 1;
  for (const DenseLayout& layout : layouts) {
    piece = std::lcm(piece, uint64_t{layout.block});
    if (piece > kLargestPiece) return 0;
  }
  return piece < kPiece ? kPiece / piece * piece : piece;
}

void* element_address(void* array, Dtype dtype, uint64_t i) {
  return array == nullptr ? nullptr : static_cast<uint8_t*>(array) + dtype_nbytes(dtype) * i;
}

// Converts float32 values to `dtype`, by decoding them as a packet of `none`.
void store_sum(const float* sum, void* out, Dtype dtype, uint64_t numel) {
  const DenseLayout none = dense_layout(None::id, /*mode=*/0, /*block=*/0, /*levels=*/0, Dtype::float32, numel);
  const DecodeJob job{reinterpret_cast<const uint8_t*>(sum),
                      /*scales=*/nullptr,
                      out,
                      dtype,
                      numel,
                      /*begin=*/0,
                      none.block,
                      none.bits,
                      /*weight=*/1.0f,
                      /*seed=*/0};
  none.kernels->decode[0](job, 0, divide_up(numel, none.block));
}

// Sums dense packets one piece at a time, and stores or encodes each piece while it is in the cache. If the sum is
// encoded, the last of `layouts` is that of the new packet.
EncodeResult reduce_pieces(const ReduceRequest& request, const std::vector<DenseLayout>& layouts, uint64_t piece) {
  const EncodeRequest* target = request.encode_into;
  const uint64_t numel = request.numel;
  const bool in_place = target == nullptr && request.out_dtype == Dtype::float32;
  const DenseLayout* target_layout = target == nullptr ? nullptr : &layouts.back();
  // Zeroes the padding between the codes and the scales, which the kernels do not write.
  if (target != nullptr && target_layout->has_scales && target_layout->bits >= 8) {
    const uint64_t used_nbytes = numel * (target_layout->bits / 8);
    std::memset(target->payload + used_nbytes, 0, target_layout->codes_size - used_nbytes);
  }
  int64_t first_nonfinite[kMaxParts];
  for (int64_t& index : first_nonfinite) index = -1;
  auto reduce_range = [&](uint32_t part, uint64_t first, uint64_t last) {
    alignas(64) float buffer[kLargestPiece];
    for (uint64_t p = first; p < last; ++p) {
      const uint64_t begin = p * piece;
      const uint64_t n = numel - begin < piece ? numel - begin : piece;
      float* sum = in_place ? static_cast<float*>(request.out) + begin : buffer;
      for (uint32_t i = 0; i < request.num_packets; ++i) {
        const DenseLayout& layout = layouts[i];
        const uint8_t* payload = request.packets[i].payload;
        const DecodeJob job{
            payload,        payload + layout.codes_size, sum, Dtype::float32, numel, begin, layout.block, layout.bits,
            request.weight, request.packets[i].seed};
        layout.kernels->decode[/*add=*/i > 0](job, begin / layout.block, divide_up(begin + n, layout.block));
      }
      if (target == nullptr) {
        if (!in_place) store_sum(buffer, element_address(request.out, request.out_dtype, begin), request.out_dtype, n);
        continue;
      }
      const EncodeJob job{buffer,
                          element_address(target->state, target->state_dtype, begin),
                          Dtype::float32,
                          target->state_dtype,
                          target->payload,
                          target->payload + target_layout->codes_size,
                          numel,
                          begin,
                          target_layout->block,
                          target_layout->bits,
                          target_layout->levels,
                          target->seed};
      const int64_t index = target_layout->kernels->encode[static_cast<int>(target->operation)](
          job, begin / target_layout->block, divide_up(begin + n, target_layout->block));
      if (first_nonfinite[part] < 0) first_nonfinite[part] = index;
    }
  };
  const uint64_t work_per_piece = piece * request.num_packets;
  parallel_for(divide_up(numel, piece), work_per_piece < kGrain ? kGrain / work_per_piece : 1,
               [&](uint32_t part, uint64_t first, uint64_t last) { reduce_range(part, first, last); });
  for (const int64_t index : first_nonfinite) {
    if (index >= 0) return {index, 0};  // parts are in order
  }
  return {};
}

// Encodes the float32 `sum` in place of target.x. target.dtype remains the packet's type.
EncodeResult encode_sum(const EncodeRequest& target, const float* sum) {
  if (!is_sparse(target.codec.id)) return encode_array(target, sum, Dtype::float32);
  EncodeRequest request = target;
  request.x = sum;
  request.dtype = Dtype::float32;
  request.codec.values = stored_as(target.codec.values, target.dtype);
  return encode_sparse(request);
}

// Sums packets of any codec into a float32 array of the full size, and then stores or encodes it.
EncodeResult reduce_via_buffer(const ReduceRequest& request) {
  const bool in_place = request.encode_into == nullptr && request.out_dtype == Dtype::float32;
  thread_local Buffer<float> buffer;
  float* sum = in_place ? static_cast<float*>(request.out) : buffer.reserve(request.numel);
  for (uint32_t i = 0; i < request.num_packets; ++i) {
    DecodeRequest packet = request.packets[i];
    packet.out = sum;
    packet.out_dtype = Dtype::float32;
    packet.add = i > 0;
    packet.weight = request.weight;
    cpu::decode(packet);
  }
  if (request.encode_into != nullptr) {
    const EncodeResult result = encode_sum(*request.encode_into, sum);
    buffer.trim(kReductionCacheNbytes);
    return result;
  }
  if (!in_place) {
    parallel_for(request.numel, kGrain, [&](uint32_t, uint64_t first, uint64_t last) {
      store_sum(sum + first, element_address(request.out, request.out_dtype, first), request.out_dtype, last - first);
    });
    buffer.trim(kReductionCacheNbytes);
  }
  return {};
}

}  // namespace

EncodeResult encode(const EncodeRequest& request) {
  return is_sparse(request.codec.id) ? encode_sparse(request) : encode_array(request, request.x, request.dtype);
}

void decode(const DecodeRequest& request) {
  if (is_sparse(request.codec.id)) return decode_sparse(request);
  decode_dense(dense_layout(request.codec, request.dtype, request.numel), request.payload, request.seed, request.out,
               request.out_dtype, request.numel, request.add, request.weight);
}

EncodeResult reduce(const ReduceRequest& request) {
  const EncodeRequest* target = request.encode_into;
  bool sparse = target != nullptr && is_sparse(target->codec.id);
  for (uint32_t i = 0; i < request.num_packets; ++i) sparse = sparse || is_sparse(request.packets[i].codec.id);
  if (sparse) return reduce_via_buffer(request);
  std::vector<DenseLayout> layouts;
  layouts.reserve(request.num_packets + 1);
  for (uint32_t i = 0; i < request.num_packets; ++i) {
    layouts.push_back(dense_layout(request.packets[i].codec, request.packets[i].dtype, request.numel));
  }
  if (target != nullptr) layouts.push_back(dense_layout(target->codec, target->dtype, request.numel));
  const uint64_t piece = choose_piece_size(layouts);
  return piece == 0 ? reduce_via_buffer(request) : reduce_pieces(request, layouts, piece);
}

void mix(void* x, const void* neighbour_sum, const void* reference, Dtype dtype, float step_size, uint64_t numel) {
  const auto loop = kernels().mix;
  parallel_for(numel, kGrain, [&](uint32_t, uint64_t first, uint64_t last) {
    loop(x, neighbour_sum, reference, dtype, step_size, first, last);
  });
}

}  // namespace dance::cpu
