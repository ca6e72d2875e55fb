// The entry points of the CUDA backend (backend.h): they pick kernels and compose them.
#include "codecs/rice.h"
#include "cuda/backend.h"
#include "cuda/check.h"
#include "cuda/dense.h"
#include "cuda/rice.h"
#include "cuda/sparse.h"

namespace dance::cuda {
namespace {

bool is_dense(const CodecSpec& codec) { return !is_sparse(codec.id) && codec.id != rice::kId; }

DenseLayout layout_of(const CodecSpec& codec, Dtype dtype, uint64_t numel) {
  return dense_layout(codec.id, codec.mode, codec.block, codec.levels, dtype, numel);
}

// The fields of a job that neither the input nor the layout gives.
EncodeJob make_job(const EncodeRequest& request) {
  EncodeJob job{};
  job.state = request.state;
  job.state_dtype = request.state_dtype;
  job.numel = request.numel;
  job.seed = request.seed;
  job.reports_overflow = request.reports_overflow;
  return job;
}

// Encodes `x` of `dtype` in place of request.x. request.dtype remains the type that the packet declares.
void encode_array(const EncodeRequest& request, const void* x, Dtype dtype, cudaStream_t stream) {
  if (request.codec.id == rice::kId) return encode_rice(request, x, dtype, stream);
  if (is_sparse(request.codec.id)) return encode_sparse(request, x, dtype, stream);
  EncodeJob job = make_job(request);
  job.x = x;
  job.dtype = dtype;
  encode_dense(layout_of(request.codec, request.dtype, request.numel), request.operation, job, request.payload, {},
               /*zero_nonfinite=*/false, request.nonfinite, stream);
}

// Decodes one packet with the kernels of its codec.
void decode_packet(const DecodeRequest& request, cudaStream_t stream) {
  if (request.codec.id == rice::kId) return decode_rice(request, stream);
  if (is_sparse(request.codec.id)) return decode_sparse(request, stream);
  const DenseLayout layout = layout_of(request.codec, request.dtype, request.numel);
  const Packets single_packet{{request.payload}, {request.seed}, layout.codes_nbytes, /*count=*/1, request.weight};
  decode_dense(layout, single_packet, request.numel, request.out, request.out_dtype, request.add, stream);
}

// Sums the packets in order into `sum`. Consecutive packets of the same dense codec share one launch.
void sum_packets(const ReduceRequest& request, float* sum, void* scratch, cudaStream_t stream) {
  for (uint32_t p = 0; p < request.num_packets;) {
    DecodeRequest packet = request.packets[p];
    const bool add = p > 0;
    if (!is_dense(packet.codec)) {
      packet.out = sum;
      packet.out_dtype = Dtype::float32;
      packet.add = add;
      packet.weight = request.weight;
      packet.scratch = scratch;
      decode_packet(packet, stream);
      ++p;
      continue;
    }
    const DenseLayout layout = layout_of(packet.codec, packet.dtype, request.numel);
    Packets batch{{}, {}, layout.codes_nbytes, /*count=*/0, request.weight};
    for (; p < request.num_packets && batch.count < kMaxPackets; ++p) {
      const DecodeRequest& next = request.packets[p];
      if (!is_dense(next.codec) || !use_same_kernels(layout, layout_of(next.codec, next.dtype, request.numel))) {
        break;
      }
      batch.seed[batch.count] = next.seed;
      batch.payload[batch.count++] = next.payload;
    }
    decode_dense(layout, batch, request.numel, sum, Dtype::float32, add, stream);
  }
}

// Returns whether one launch can sum all packets, and if so fills in its arguments. The packets must have the same
// dense codec, except for at most one of `none`.
bool try_fuse_packets(const ReduceRequest& request, DenseLayout* layout, Packets* packets) {
  if (request.num_packets == 0 || request.num_packets > kMaxPackets) return false;
  const bool starts_uncompressed = request.num_packets > 1 && request.packets[0].codec.id == None::id;
  const DecodeRequest& compressed = request.packets[starts_uncompressed ? 1 : 0];
  if (!is_dense(compressed.codec)) return false;
  *layout = layout_of(compressed.codec, compressed.dtype, request.numel);
  for (uint32_t p = 0; p < request.num_packets; ++p) {
    const DecodeRequest& packet = request.packets[p];
    if (!is_dense(packet.codec)) return false;
    if (!use_same_kernels(*layout, layout_of(packet.codec, packet.dtype, request.numel))) {
      // uncompressed_index is below p only if an earlier packet was uncompressed, too.
      if (packet.codec.id != None::id || packets->uncompressed_index < p) return false;
      packets->uncompressed_index = p;
      packets->uncompressed_dtype = packet.dtype;
    }
    packets->payload[p] = packet.payload;
    packets->seed[p] = packet.seed;
  }
  packets->codes_nbytes = layout->codes_nbytes;
  packets->count = request.num_packets;
  packets->weight = request.weight;
  return true;
}

// Whether the kernel that sums packets of `layout` can also encode the sum as `request` asks.
bool can_fuse_encoding(const EncodeRequest& request, const DenseLayout& layout) {
  if (!is_dense(request.codec) || request.operation == Operation::difference) return false;
  const DenseLayout requested = layout_of(request.codec, request.dtype, request.numel);
  return use_same_kernels(layout, requested) && layout.levels == requested.levels;
}

// The size of a float32 sum in scratch memory, rounded up to 16 bytes.
uint64_t sum_nbytes(uint64_t numel) { return divide_up(numel, 4) * 16; }

}  // namespace

bool built() { return true; }

std::string problem() { return find_problem(); }

std::vector<int> architectures() {
  std::vector<int> list = {__CUDA_ARCH_LIST__};  // nvcc's own: 750,800,900
  for (int& architecture : list) architecture /= 10;
  return list;
}

void encode(const EncodeRequest& request) {
  const DeviceGuard guard(request.device.ordinal);
  encode_array(request, request.x, request.dtype, stream_of(request.device));
}

void decode(const DecodeRequest& request) {
  const DeviceGuard guard(request.device.ordinal);
  decode_packet(request, stream_of(request.device));
}

void reduce(const ReduceRequest& request) {
  const DeviceGuard guard(request.device.ordinal);
  const cudaStream_t stream = stream_of(request.device);
  DenseLayout layout{};
  Packets packets{};
  const EncodeRequest* into = request.encode_into;
  if (try_fuse_packets(request, &layout, &packets)) {
    if (into == nullptr) {
      return decode_dense(layout, packets, request.numel, request.out, request.out_dtype, /*add=*/false, stream);
    }
    if (can_fuse_encoding(*into, layout)) {
      return reduce_dense(layout, into->operation, make_job(*into), packets, into->payload, into->nonfinite, stream);
    }
  }
  // No single kernel does it all, so the sum is formed in float32, and then encoded or converted.
  const bool in_place = into == nullptr && request.out_dtype == Dtype::float32;
  auto* sum = static_cast<float*>(in_place ? request.out : request.scratch);
  void* codec_scratch = static_cast<uint8_t*>(request.scratch) + (in_place ? 0 : sum_nbytes(request.numel));
  sum_packets(request, sum, codec_scratch, stream);
  if (into != nullptr) {
    EncodeRequest encode_request = *into;
    encode_request.scratch = codec_scratch;
    encode_array(encode_request, sum, Dtype::float32, stream);
  } else if (!in_place) {
    // The sum is rounded to the output's type only once, by decoding it as a packet of `none`.
    const DenseLayout plain =
        dense_layout(None::id, /*mode=*/0, /*block=*/0, /*levels=*/0, Dtype::float32, request.numel);
    const Packets single_packet{{reinterpret_cast<const uint8_t*>(sum)}, {}, plain.codes_nbytes, /*count=*/1, 1.0f};
    decode_dense(plain, single_packet, request.numel, request.out, request.out_dtype, /*add=*/false, stream);
  }
}

uint64_t scratch_nbytes(const CodecSpec& codec, Dtype, uint64_t numel) {
  if (codec.id == rice::kId) return rice_scratch_nbytes(numel);
  return is_sparse(codec.id) ? sparse_scratch_nbytes(codec, numel) : 0;
}

// A reduction that one kernel cannot do needs the float32 sum, and behind it the largest scratch of any of its codecs.
uint64_t reduce_scratch_nbytes(const ReduceRequest& request) {
  DenseLayout layout{};
  Packets packets{};
  const EncodeRequest* into = request.encode_into;
  if (try_fuse_packets(request, &layout, &packets) && (into == nullptr || can_fuse_encoding(*into, layout))) return 0;
  uint64_t codec_scratch = into == nullptr ? 0 : scratch_nbytes(into->codec, into->dtype, request.numel);
  for (uint32_t p = 0; p < request.num_packets; ++p) {
    const DecodeRequest& packet = request.packets[p];
    const uint64_t packet_scratch = scratch_nbytes(packet.codec, packet.dtype, request.numel);
    codec_scratch = packet_scratch > codec_scratch ? packet_scratch : codec_scratch;
  }
  return sum_nbytes(request.numel) + codec_scratch;
}

}  // namespace dance::cuda
