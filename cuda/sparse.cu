// The sparse codecs on the GPU. Encoding selects elements into scratch memory, codes their indices, and encodes their
// values with a dense codec. Where only the device knows how many are sent, launches are sized for the maximum.
//
// Oracle: csrc/cpu/sparse.cpp. Test: tests/codecs/test_ptx.py.
#include "cuda/sparse.h"

#include <cmath>

#include "cuda/check.h"
#include "cuda/elements.h"
#include "cuda/elias_fano.h"
#include "cuda/select.h"

namespace dance::cuda {
namespace {

// The largest number of values that a packet of this codec can hold.
uint64_t max_values(const CodecSpec& codec, uint64_t numel) {
  if (codec.id == Threshold::id) return numel;
  if (codec.id != Dgc::id) return total_count(numel, codec.scope, codec.count);
  return uint64_t{2} * codec.count < numel ? uint64_t{2} * codec.count : numel;
}

// Whether the codec selects from the whole array, and sends an Elias-Fano code.
bool is_global(const CodecSpec& codec) { return codec.id != RandK::id && codec.scope == 0; }

// Returns the rule by which threshold, dgc or topk selects from a whole array.
Cut make_cut(const CodecSpec& codec, uint64_t numel, uint64_t seed) {
  const uint64_t k = codec.count;
  if (codec.id == Threshold::id) {
    // `argument` holds the bits of the threshold, so the keys that reach it are those above argument - 1.
    return {
        /*min_count=*/0,   /*max_count=*/numel, /*includes_ties=*/false, /*threshold=*/codec.argument - 1,
        /*sample_seed=*/0, /*sample_rank=*/0,   /*sample_size=*/0,
    };
  }
  const uint32_t sample_size = codec.id == Dgc::id ? dgc_sample(numel) : topk_sample(numel);
  if (codec.id == Dgc::id) {
    // dgc aims at 1.5 k elements, in the middle of the k to 2 k that it may send.
    const uint64_t rank = divide_up(3 * k * sample_size, 2 * numel);
    return {
        /*min_count=*/k,
        /*max_count=*/max_values(codec, numel),
        /*includes_ties=*/true,
        /*threshold=*/0,
        seed,
        /*sample_rank=*/static_cast<uint32_t>(rank < sample_size ? rank : sample_size),
        sample_size,
    };
  }
  // The threshold of topk lies six standard deviations below where the k-th key is expected in the sample. This rank
  // and the sample's seed affect only the speed, not the result.
  const double mean = static_cast<double>(k) * static_cast<double>(sample_size) / static_cast<double>(numel);
  const auto rank = sample_size == numel ? k : static_cast<uint64_t>(mean + 6.0 * std::sqrt(mean) + 8.0);
  return {
      /*min_count=*/k,
      /*max_count=*/k,
      /*includes_ties=*/true,
      /*threshold=*/0,
      /*sample_seed=*/0,
      /*sample_rank=*/static_cast<uint32_t>(rank < sample_size ? rank : sample_size),
      sample_size,
  };
}

// Estimates how many elements lie above the threshold, to size the pool of candidates. Without a sample, it guesses
// an eighth of the array.
uint64_t estimate_candidates(const CodecSpec& codec, uint64_t numel) {
  const Cut cut = make_cut(codec, numel, /*seed=*/0);
  return cut.sample_rank == 0 ? numel / 8 : cut.sample_rank * numel / cut.sample_size;
}

// Scratch memory begins with the chosen indices and values, of 4 bytes each. The workspace of the selection or of the
// Elias-Fano reader follows.
struct SparseScratch {
  Chosen chosen;
  void* workspace;
};
uint64_t align16(uint64_t num_bytes) { return divide_up(num_bytes, 16) * 16; }
SparseScratch split_scratch(void* scratch, uint64_t capacity) {
  auto* base = static_cast<uint8_t*>(scratch);
  auto* values = base + align16(4 * capacity);
  return {{reinterpret_cast<uint32_t*>(base), reinterpret_cast<float*>(values), capacity},
          values + align16(4 * capacity)};
}

// Reports the elements that are too large for float16, whether sent or not, and clears their residuals in job.state.
__global__ void __launch_bounds__(kThreads) clear_overflows(SelectJob job, Operation operation, int64_t* nonfinite) {
  const uint64_t stride = uint64_t{gridDim.x} * blockDim.x;
  for (uint64_t i = uint64_t{blockIdx.x} * blockDim.x + threadIdx.x; i < job.numel; i += stride) {
    if (!overflows_float16(load_element(job.x, job.dtype, i))) continue;
    if (operation == Operation::feedback) store_element(job.state, job.state_dtype, i, 0.0f);
    atomic_min_index(nonfinite, i);
  }
}

}  // namespace

uint64_t sparse_scratch_nbytes(const CodecSpec& codec, uint64_t numel) {
  const uint64_t capacity = max_values(codec, numel);
  uint64_t workspace_nbytes = 0;
  if (is_global(codec)) {
    const uint64_t select_nbytes = select_scratch_nbytes(numel, estimate_candidates(codec, numel));
    const uint64_t read_nbytes = elias_fano_scratch_nbytes(numel, capacity);
    // The margin covers a packet with fewer values, whose bit vector can be one word longer if low_bits differs.
    workspace_nbytes = select_nbytes > read_nbytes + 16 ? select_nbytes : read_nbytes + 16;
  }
  return 2 * align16(4 * capacity) + workspace_nbytes;
}

void encode_sparse(const EncodeRequest& request, const void* x, Dtype dtype, cudaStream_t stream) {
  const CodecSpec& codec = request.codec;
  const uint64_t numel = request.numel;
  const uint64_t capacity = max_values(codec, numel);
  const SelectJob job{x, request.state, dtype, request.state_dtype, numel};
  const SparseScratch buffers = split_scratch(request.scratch, capacity);
  const Chosen& chosen = buffers.chosen;
  DeviceCount device_count;
  uint8_t* payload = request.payload;
  // Fills `chosen`, and writes the indices to the payload unless they follow from the seed.
  if (codec.id == RandK::id) {
    draw_indices(request.seed, numel, codec.scope, codec.count, capacity, chosen.indices, stream);
    gather(request.operation, job, chosen, request.nonfinite, stream);
  } else if (codec.scope != 0) {
    select_blocks(request.operation, job, codec.scope, codec.count, chosen, reinterpret_cast<uint16_t*>(payload),
                  request.nonfinite, stream);
  } else {
    const uint32_t* count =
        select_global(request.operation, job, make_cut(codec, numel, request.seed), chosen, request.nonfinite,
                      request.count, buffers.workspace, estimate_candidates(codec, numel), stream);
    if (codec.id != TopK::id) device_count = {count, numel};
    write_elias_fano(chosen.indices, numel, capacity, device_count, payload, stream);
  }
  // The values follow the indices. If only the device knows their number, the kernels skip the indices themselves.
  if (device_count.count == nullptr) payload += sent_indices_nbytes(codec, numel, capacity);
  const DenseLayout layout = dense_layout(codec.values, codec.mode, codec.block, codec.levels, request.dtype, capacity);
  EncodeJob values_job{};
  values_job.x = chosen.values;
  values_job.numel = capacity;
  values_job.seed = request.seed;
  encode_dense(layout, Operation::encode, values_job, payload, device_count, /*zero_nonfinite=*/true,
               /*nonfinite=*/nullptr, stream);
  if (request.operation != Operation::encode) {
    // The sender decodes its own values, to update the state by exactly what receivers will see.
    const Sink sink = request.operation == Operation::feedback ? Sink::feedback : Sink::difference;
    scatter_dense(layout, payload, request.seed, capacity, /*weight=*/1.0f, device_count,
                  {chosen.indices, numel, sink, request.state, request.state_dtype, chosen.values}, stream);
  }
  if (request.reports_overflow) {
    launch("dance overflows", clear_overflows, plan_warp_per_span(numel, kRowSize, /*numel_is_exact=*/true, stream),
           job, request.operation, request.nonfinite);
  }
}

void decode_sparse(const DecodeRequest& request, cudaStream_t stream) {
  const CodecSpec& codec = request.codec;
  const uint64_t numel = request.numel;
  const uint64_t total = total_count(numel, codec.scope, codec.count);
  if (!request.add) {
    check(cudaMemsetAsync(request.out, 0, numel * dtype_nbytes(request.out_dtype), stream), "cudaMemsetAsync");
  }
  if (total == 0) return;
  const SparseScratch buffers = split_scratch(request.scratch, total);
  uint32_t* indices = buffers.chosen.indices;
  if (codec.id == RandK::id) {
    draw_indices(request.seed, numel, codec.scope, codec.count, total, indices, stream);
  } else if (codec.scope != 0) {
    read_block_indices(reinterpret_cast<const uint16_t*>(request.payload), codec.scope, codec.count, total, indices,
                       stream);
  } else {
    read_elias_fano(request.payload, numel, total, indices, buffers.workspace, stream);
  }
  const DenseLayout layout = dense_layout(codec.values, codec.mode, codec.block, codec.levels, request.dtype, total);
  scatter_dense(layout, request.payload + sent_indices_nbytes(codec, numel, total), request.seed, total, request.weight,
                {}, {indices, numel, request.add ? Sink::add : Sink::write, request.out, request.out_dtype, nullptr},
                stream);
}

}  // namespace dance::cuda
