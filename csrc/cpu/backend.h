// The interface of the CPU backend, which codec_api.cpp calls. It mirrors cuda/backend.h.
#pragma once

#include "codec_api.h"

namespace dance::cpu {

// codec_api.cpp has checked the arguments and payloads, and numel > 0. Any number of threads gives the same bits.
EncodeResult encode(const EncodeRequest& request);
void decode(const DecodeRequest& request);
// Dense packets are summed in pieces that stay in the cache. If a codec is sparse, or the block sizes have no small
// common multiple, the sum takes a float32 buffer of numel elements.
EncodeResult reduce(const ReduceRequest& request);
void mix(void* x, const void* neighbour_sum, const void* reference, Dtype dtype, float step_size, uint64_t numel);

}  // namespace dance::cpu
