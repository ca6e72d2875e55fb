// The three ways to send the indices of a sparse packet: an Elias-Fano code, 16-bit offsets in blocks, or a seed.
#pragma once

#include <cuda_runtime.h>

#include "cuda/dense.h"

namespace dance::cuda {

// Writes the code of `count` increasing indices. If `values` holds a count on the device, `count` is an upper bound.
void write_elias_fano(const uint32_t* indices, uint64_t numel, uint64_t count, DeviceCount values, uint8_t* payload,
                      cudaStream_t stream);

// Reads `count` indices. A corrupt code gives arbitrary indices, which may be out of range. `scratch` is device memory
// of elias_fano_scratch_nbytes, aligned to 8.
void read_elias_fano(const uint8_t* payload, uint64_t numel, uint64_t count, uint32_t* indices, void* scratch,
                     cudaStream_t stream);
uint64_t elias_fano_scratch_nbytes(uint64_t numel, uint64_t count);

// Computes `total` indices from their offsets in blocks of `scope` elements, each of which sends `count`.
void read_block_indices(const uint16_t* block_offsets, uint32_t scope, uint32_t count, uint64_t total,
                        uint32_t* indices, cudaStream_t stream);
// Draws the `total` indices of randk from the seed. A `scope` of 0 means the whole array.
void draw_indices(uint64_t seed, uint64_t numel, uint32_t scope, uint32_t count, uint64_t total, uint32_t* indices,
                  cudaStream_t stream);

}  // namespace dance::cuda
