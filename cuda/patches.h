// Lossless coding on a GPU, with the bytes of the CPU (csrc/patches): patches, and the packets of the codec.
#pragma once

#include <cstdint>

#include "codec_api.h"
#include "patches/arrays.h"

namespace dance::cuda {

// A kernel's report on one chunk. `nbytes` includes the frame, and a decoder sets it to 0 for an invalid chunk. `base`
// and `result` are the chunk's shares of the old and new digest, and `changed` counts elements.
struct ChunkReport {
  uint64_t nbytes, base, result, changed;
};

constexpr uint64_t kChunkScratch = 1540 << 10;  // bytes for each chunk of a call

// All addresses are of the device, and all work goes on its stream, without waiting. `reports` has one for each chunk.
// Writes the payload of job.old (or null) and job.now to `out`, which has room for its bound.
void encode_patch(const patches::Job& job, uint8_t* out, ChunkReport* reports, void* scratch, Device device);

// Decodes into job.now, which may be job.old, or null. The payload is untrusted and may go on behind the job's
// chunks; eight bytes behind it can be read.
void decode_patch(const patches::Job& job, ChunkReport* reports, void* scratch, Device device);

// Packets have no base and no digests, and kernels of their own (lossless.cu). A launch takes up to `batch_chunks`
// chunks, by default more than any GPU runs at once. Scratch memory is aligned to 16 bytes.
constexpr uint32_t kBatchChunks = 1024;

uint64_t packet_scratch_nbytes(const patches::Job& job, uint32_t batch_chunks = kBatchChunks);

// Writes the payload of job.now, which is not empty, to `out`, and its size to `nbytes`.
void encode_packet(const patches::Job& job, uint8_t* out, uint64_t* nbytes, void* scratch, Device device,
                   uint32_t batch_chunks = kBatchChunks);

// Decodes into job.now. The payload is untrusted and may go on behind its chunks; invalid chunks are skipped.
void decode_packet(const patches::Job& job, void* scratch, Device device, uint32_t batch_chunks = kBatchChunks);

}  // namespace dance::cuda
