// The codec `rice` on a GPU. The caller has checked the request, and made its device current.
#pragma once

#include <cuda_runtime.h>

#include "codec_api.h"

namespace dance::cuda {

uint64_t rice_scratch_nbytes(uint64_t numel);

// Encodes `x` of `dtype` in place of request.x. With `error` it reports the payload's words in request.count.
void encode_rice(const EncodeRequest& request, const void* x, Dtype dtype, cudaStream_t stream);

// It needs no scratch memory. A chunk whose parts lie outside its words decodes to zeros.
void decode_rice(const DecodeRequest& request, cudaStream_t stream);

}  // namespace dance::cuda
