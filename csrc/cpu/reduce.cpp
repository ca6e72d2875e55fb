// `reduce` on the CPU (backend.h): stores or encodes each piece of a sum while it is in the cache.
//
// Oracle: tests/reference/operations.py. Test: tests/codecs/test_sums.py.
#include <algorithm>

#include "cpu/backend.h"
#include "cpu/buffer.h"
#include "cpu/one_element.h"
#include "cpu/parallel.h"
#include "cpu/piece_sum.h"
#include "cpu/rice/arrays.h"
#include "cpu/select_kernels.h"

namespace dance::cpu {
namespace {

// Calls body(part, begin, n) for every piece, on several threads.
template <class Body>
void for_each_piece(const ReduceRequest& request, uint64_t piece, const Body& body) {
  const uint64_t grain = std::max<uint64_t>(1, kGrain / (piece * request.num_packets));
  parallel_for(divide_up(request.numel, piece), grain, [&](uint32_t part, uint64_t first, uint64_t last) {
    for (uint64_t p = first; p < last; ++p) body(part, p * piece, std::min(piece, request.numel - p * piece));
  });
}

// Writes the whole sum as float32.
void write_floats(const ReduceRequest& request, PieceSum& sum, float* out) {
  if (sum.piece() != 0) {
    return for_each_piece(request, sum.piece(), [&](uint32_t part, uint64_t begin, uint64_t n) {
      sum.compute(part, begin, n, out + begin, /*is_array=*/true);
    });
  }
  for (uint32_t i = 0; i < request.num_packets; ++i) {
    DecodeRequest packet = request.packets[i];
    packet.out = out;
    packet.out_dtype = Dtype::float32;
    packet.add = i > 0;
    packet.weight = request.weight;
    cpu::decode(packet);
  }
}

// A float32 array of the whole sum, for the cases that cannot go in pieces. A thread keeps a small one.
class WholeSum {
 public:
  WholeSum(const ReduceRequest& request, PieceSum& sum) { write_floats(request, sum, buffer().reserve(request.numel)); }
  ~WholeSum() { buffer().trim(kReductionCacheNbytes); }
  WholeSum(const WholeSum&) = delete;
  WholeSum& operator=(const WholeSum&) = delete;

  const float* data() const { return buffer().data(); }

 private:
  static Buffer<float>& buffer() {
    thread_local Buffer<float> floats;
    return floats;
  }
};

// Writes the sum in 16 bits. Floats are converted by decoding them as a packet of `none`.
void write_halves(const ReduceRequest& request, PieceSum& sum) {
  const DenseLayout none = dense_layout(None::id, /*mode=*/0, /*block=*/0, /*levels=*/0, Dtype::float32, request.numel);
  if (sum.piece() == 0) {
    const WholeSum whole(request, sum);
    return decode_dense(none, reinterpret_cast<const uint8_t*>(whole.data()), /*seed=*/0, request.out,
                        request.out_dtype, request.numel, /*add=*/false, /*weight=*/1.0f);
  }
  for_each_piece(request, sum.piece(), [&](uint32_t part, uint64_t begin, uint64_t n) {
    alignas(64) float floats[kLargestPiece];
    sum.compute(part, begin, n, floats, /*is_array=*/false);
    const DecodeJob job{reinterpret_cast<const uint8_t*>(floats),
                        /*scales=*/nullptr,
                        element_address(request.out, request.out_dtype, begin),
                        request.out_dtype,
                        n,
                        /*begin=*/0,
                        none.block,
                        none.bits,
                        /*weight=*/1.0f,
                        /*seed=*/0};
    none.kernels->decode[0](job, 0, divide_up(n, none.block));
  });
}

EncodeResult encode_dense_sum(const ReduceRequest& request) {
  EncodeRequest target = *request.encode_into;
  const DenseLayout layout = dense_layout(target.codec, target.dtype, request.numel);
  PieceSum sum(request, layout.block);
  if (sum.piece() == 0) {
    const WholeSum whole(request, sum);
    target.x = whole.data();
    target.dtype = Dtype::float32;
    return {encode_dense(layout, target), 0};
  }
  int64_t first_nonfinite[kMaxParts];
  std::fill_n(first_nonfinite, kMaxParts, int64_t{-1});
  for_each_piece(request, sum.piece(), [&](uint32_t part, uint64_t begin, uint64_t n) {
    alignas(64) float floats[kLargestPiece];
    sum.compute(part, begin, n, floats, /*is_array=*/false);
    const int64_t index = encode_piece(layout, target, floats, begin, n);
    if (index >= 0 && first_nonfinite[part] < 0) first_nonfinite[part] = index;
  });
  for (const int64_t index : first_nonfinite) {
    if (index >= 0) return {index, 0};  // parts are in order
  }
  return {};
}

// A selection may be decided by the packets' few values. Otherwise it reads the sum, which is kept if it is small.
EncodeResult encode_sparse_sum(const ReduceRequest& request) {
  EncodeRequest target = *request.encode_into;
  // The sum is float32, and the values keep the type of the packet.
  target.codec.values = stored_as(target.codec.values, target.dtype);
  target.dtype = Dtype::float32;
  const bool is_streamed = sizeof(float) * request.numel > kReductionCacheNbytes && selects_from_pieces(target);
  PieceSum sum(request, is_streamed ? kSelectChunk : 1);
  const std::optional<Entries> entries = selects_from_entries(target) ? sum.merge() : std::nullopt;
  const std::optional<EncodeResult> result = entries ? encode_entries(target, *entries) : std::nullopt;
  if (result) return *result;
  if (is_streamed && sum.piece() == kSelectChunk && sum.can_gather()) return encode_sparse(target, &sum);
  const WholeSum whole(request, sum);
  target.x = whole.data();
  return encode_sparse(target);
}

// With `bits` the sum is read several times, and so it is kept whole.
EncodeResult encode_rice_sum(const ReduceRequest& request) {
  EncodeRequest target = *request.encode_into;
  target.dtype = Dtype::float32;
  PieceSum sum(request, rice::kChunk);
  if (!rice::is_sized(target.codec) && sum.piece() == rice::kChunk) {
    return rice::encode(target, [&](uint32_t part, uint64_t begin, uint32_t n, float* values) {
      sum.compute(part, begin, n, values, /*is_array=*/false);
    });
  }
  const WholeSum whole(request, sum);
  target.x = whole.data();
  return rice::encode(target);
}

}  // namespace

EncodeResult reduce(const ReduceRequest& request) {
  if (request.encode_into != nullptr) {
    if (rice::is_rice(request.encode_into->codec)) return encode_rice_sum(request);
    return is_sparse(request.encode_into->codec.id) ? encode_sparse_sum(request) : encode_dense_sum(request);
  }
  PieceSum sum(request, /*target_block=*/1);
  if (request.out_dtype == Dtype::float32) {
    write_floats(request, sum, static_cast<float*>(request.out));
  } else {
    write_halves(request, sum);
  }
  return {};
}

}  // namespace dance::cpu
