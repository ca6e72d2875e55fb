// The entry points of the CPU backend (backend.h), but for `reduce`, which has a file of its own.
#include "cpu/backend.h"

#include "codecs/list.h"
#include "cpu/dense.h"
#include "cpu/dispatch.h"
#include "cpu/parallel.h"
#include "cpu/rice/arrays.h"
#include "cpu/sparse.h"

namespace dance::cpu {

EncodeResult encode(const EncodeRequest& request) {
  if (rice::is_rice(request.codec)) return rice::encode(request);
  if (is_sparse(request.codec.id)) return encode_sparse(request);
  return {encode_dense(dense_layout(request.codec, request.dtype, request.numel), request), 0};
}

void decode(const DecodeRequest& request) {
  if (rice::is_rice(request.codec)) return rice::decode(request);
  if (is_sparse(request.codec.id)) return decode_sparse(request);
  decode_dense(dense_layout(request.codec, request.dtype, request.numel), request.payload, request.seed, request.out,
               request.out_dtype, request.numel, request.add, request.weight);
}

void mix(void* x, const void* neighbour_sum, const void* reference, Dtype dtype, float step_size, uint64_t numel) {
  const auto loop = kernels().mix;
  parallel_for(numel, kGrain, [&](uint32_t, uint64_t first, uint64_t last) {
    loop(x, neighbour_sum, reference, dtype, step_size, first, last);
  });
}

}  // namespace dance::cpu
