// Sparse codecs on the GPU: selection, indices and values put together.
#pragma once

#include "cuda/dense.h"

namespace dance::cuda {

// Arguments are as in cuda/backend.h. encode_sparse reads `x` of `dtype` in place of request.x.
void encode_sparse(const EncodeRequest& request, const void* x, Dtype dtype, cudaStream_t stream);
void decode_sparse(const DecodeRequest& request, cudaStream_t stream);
uint64_t sparse_scratch_nbytes(const CodecSpec& codec, uint64_t numel);

}  // namespace dance::cuda
