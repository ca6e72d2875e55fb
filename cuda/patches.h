// Lossless coding on a GPU, with the bytes of the CPU (csrc/patches): a warp for each chunk.
#pragma once

#include <cstdint>

#include "codec_api.h"
#include "patches/arrays.h"

namespace dance::cuda {

// What a kernel says of one chunk. nbytes includes the frame; a decode sets it to 0 where the chunk is invalid.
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

}  // namespace dance::cuda
