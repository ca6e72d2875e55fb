// The kernels of `lossless` packets (patches.h). One thread block codes one plain chunk (plain_chunks.h). A payload is
// a sequence of chunks, each behind a frame that gives its size. Unlike patches, packets have no digests.
//
// Oracle: csrc/patches/arrays.cpp. Test: tests/patches/test_patches_cuda.py.
#include <algorithm>

#include "cuda/check.h"
#include "cuda/patches.h"
#include "cuda/plain_decode.h"
#include "cuda/plain_encode.h"

namespace dance::cuda {
namespace {

using patches::Job;
using patches::kChunk;

constexpr uint32_t kChunkThreads = 256;

// The chunks of one launch, and their scratch memory. Longer arrays take several batches, which bounds that memory.
struct Batch {
  uint64_t first_chunk;
  uint32_t num_chunks;
  plain::Slot* slots;
  // The offset of each chunk in the payload, and of the end of the last. The next batch continues from there.
  uint64_t* offsets;

  __device__ plain::Slot* slots_of(uint32_t chunk, const Job& job) const {
    return slots + chunk * (job.layout.width + 1);
  }
  __device__ uint8_t* elements_of(uint32_t chunk, const Job& job) const {
    return static_cast<uint8_t*>(job.now) + (first_chunk + chunk) * kChunk * job.layout.width;
  }
  __device__ uint32_t numel_of(uint32_t chunk, const Job& job) const {
    const uint64_t remaining = job.numel - (first_chunk + chunk) * kChunk;
    return remaining < kChunk ? static_cast<uint32_t>(remaining) : kChunk;
  }
  // The offset in the payload at which this batch begins.
  __device__ uint64_t begin() const { return first_chunk == 0 ? 0 : offsets[0]; }
};

// Each thread block encodes one chunk into its slots of scratch memory.
__global__ void __launch_bounds__(kChunkThreads) encode_plain_chunks(Job job, Batch batch) {
  for (uint32_t chunk = blockIdx.x; chunk < batch.num_chunks; chunk += gridDim.x) {
    plain::encode_chunk(batch.elements_of(chunk, job), batch.numel_of(chunk, job), job.layout,
                        batch.slots_of(chunk, job));
  }
}

// Each thread block adds up the sizes of the earlier chunks, and copies its chunk to the payload behind them.
__global__ void __launch_bounds__(kChunkThreads)
    join_plain_chunks(Job job, Batch batch, uint8_t* payload, uint64_t* payload_nbytes) {
  const uint32_t width = job.layout.width;
  for (uint32_t chunk = blockIdx.x; chunk < batch.num_chunks; chunk += gridDim.x) {
    uint32_t earlier_nbytes = 0;
    for (uint32_t earlier = threadIdx.x; earlier < chunk; earlier += blockDim.x) {
      const uint32_t nbytes = plain::encoded_nbytes(batch.slots_of(earlier, job), width);
      earlier_nbytes += patches::frame_nbytes(nbytes) + nbytes;
    }
    const plain::Slot* slots = batch.slots_of(chunk, job);
    const uint32_t nbytes = plain::encoded_nbytes(slots, width);
    const uint64_t frame_offset = batch.begin() + sum_over_thread_block(earlier_nbytes).total;
    const uint64_t planes_offset = frame_offset + patches::frame_nbytes(nbytes);
    plain::join_planes(slots, width, payload + planes_offset);
    if (threadIdx.x != 0) continue;
    patches::write_frame(payload + frame_offset, nbytes, patches::Mode::plain);
    if (chunk + 1 == batch.num_chunks) *payload_nbytes = batch.offsets[chunk + 1] = planes_offset + nbytes;
  }
}

// Finds the offset of each chunk. A single thread does so, because each frame tells where the next one is. All chunks
// after an invalid frame are empty.
__global__ void __launch_bounds__(kLanes) locate_plain_chunks(Job job, Batch batch) {
  if (threadIdx.x != 0) return;
  const uint8_t* end = job.payload + job.nbytes;
  const uint8_t* next = job.payload + batch.begin();
  batch.offsets[0] = next - job.payload;
  for (uint32_t chunk = 0; chunk < batch.num_chunks; ++chunk) {
    patches::Frame frame;
    if (!patches::read_frame(next, end, frame)) next = end;
    batch.offsets[chunk + 1] = next - job.payload;
  }
}

// Each thread block decodes one chunk, or skips it if it is invalid.
__global__ void __launch_bounds__(kChunkThreads) decode_plain_chunks(Job job, Batch batch) {
  for (uint32_t chunk = blockIdx.x; chunk < batch.num_chunks; chunk += gridDim.x) {
    const uint8_t* begin = job.payload + batch.offsets[chunk];
    patches::Frame frame;
    if (!patches::read_frame(begin, job.payload + job.nbytes, frame) || frame.mode != patches::Mode::plain) continue;
    plain::decode_chunk(frame, batch.numel_of(chunk, job), job.layout, batch.slots_of(chunk, job),
                        batch.elements_of(chunk, job));
  }
}

uint64_t count_chunks(const Job& job) { return (job.numel + kChunk - 1) / kChunk; }

uint64_t count_slots(const Job& job, uint64_t batch_chunks) {
  return std::min(count_chunks(job), batch_chunks) * (job.layout.width + 1);
}

// Scratch memory holds the slots of one batch, which all batches reuse, and then the offsets of all chunks.
Batch make_batch(const Job& job, uint64_t first_chunk, uint64_t batch_chunks, void* scratch) {
  auto* slots = static_cast<plain::Slot*>(scratch);
  auto* offsets = reinterpret_cast<uint64_t*>(slots + count_slots(job, batch_chunks));
  const auto num_chunks = static_cast<uint32_t>(std::min(count_chunks(job) - first_chunk, batch_chunks));
  return {first_chunk, num_chunks, slots, offsets + first_chunk};
}

}  // namespace

uint64_t packet_scratch_nbytes(const Job& job, uint32_t batch_chunks) {
  return count_slots(job, batch_chunks) * sizeof(plain::Slot) + (count_chunks(job) + 1) * sizeof(uint64_t);
}

void encode_packet(const Job& job, uint8_t* out, uint64_t* nbytes, void* scratch, Device device,
                   uint32_t batch_chunks) {
  const DeviceGuard guard(device.ordinal);
  for (uint64_t first_chunk = 0; first_chunk < count_chunks(job); first_chunk += batch_chunks) {
    const Batch batch = make_batch(job, first_chunk, batch_chunks, scratch);
    const Launch per_chunk = {batch.num_chunks, kChunkThreads, stream_of(device)};
    launch("dance encode lossless", encode_plain_chunks, per_chunk, job, batch);
    launch("dance join lossless", join_plain_chunks, per_chunk, job, batch, out, nbytes);
  }
}

void decode_packet(const Job& job, void* scratch, Device device, uint32_t batch_chunks) {
  const DeviceGuard guard(device.ordinal);
  for (uint64_t first_chunk = 0; first_chunk < count_chunks(job); first_chunk += batch_chunks) {
    const Batch batch = make_batch(job, first_chunk, batch_chunks, scratch);
    const Launch per_chunk = {batch.num_chunks, kChunkThreads, stream_of(device)};
    launch("dance locate lossless", locate_plain_chunks, {1, kLanes, stream_of(device)}, job, batch);
    launch("dance decode lossless", decode_plain_chunks, per_chunk, job, batch);
  }
}

}  // namespace dance::cuda
