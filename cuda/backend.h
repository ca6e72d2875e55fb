// The CUDA backend as the front door sees it; stub.cpp gives the same symbols to a build without nvcc.
#pragma once

#include <cstdint>
#include <string>
#include <vector>

#include "codec_api.h"

namespace dance::cuda {

bool built();
// Why no device can be used, and what helps; empty where one can. Never throws.
std::string problem();
// The same after launching a kernel on the current device, which gets a context.
std::string launch_problem();
// The architectures this build has code for, e.g. {90}; the newest also as PTX.
std::vector<int> architectures();

// All work goes on device.stream, without allocation and without waiting for the device. Arguments are those of
// codec_api.h, checked there; numel > 0. Without a device: UnavailableError.
void encode(const EncodeRequest& request);
void decode(const DecodeRequest& request);
void reduce(const ReduceRequest& request);
void mix(void* x, const void* neighbour_sum, const void* reference, Dtype dtype, float step_size, uint64_t numel,
         Device device);

// Device memory that one call needs beside its payload.
uint64_t scratch_nbytes(const CodecSpec& codec, Dtype dtype, uint64_t numel);
uint64_t reduce_scratch_nbytes(const ReduceRequest& request);

}  // namespace dance::cuda
