// The interface of the CUDA backend, which codec_api.cpp calls. stub.cpp defines the same symbols without nvcc.
#pragma once

#include <cstdint>
#include <string>
#include <vector>

#include "codec_api.h"

namespace dance::cuda {

bool built();
// Explains why no device can be used, and what helps. Returns an empty string if one can, and never throws.
std::string problem();
// Like problem(), but tries to launch a kernel on the current device, which creates a context there.
std::string launch_problem();
// The architectures this build has code for, e.g. {90}; the newest also as PTX.
std::vector<int> architectures();

// These enqueue their work on device.stream, without allocating or waiting. codec_api.cpp has checked the arguments,
// and numel > 0. They throw UnavailableError if there is no device.
void encode(const EncodeRequest& request);
void decode(const DecodeRequest& request);
void reduce(const ReduceRequest& request);
void mix(void* x, const void* neighbour_sum, const void* reference, Dtype dtype, float step_size, uint64_t numel,
         Device device);

// Device memory that one call needs beside its payload.
uint64_t scratch_nbytes(const CodecSpec& codec, Dtype dtype, uint64_t numel);
uint64_t reduce_scratch_nbytes(const ReduceRequest& request);

}  // namespace dance::cuda
