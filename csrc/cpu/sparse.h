// Sparse codecs on the CPU: which elements are sent, how their indices are coded, and where received ones go.
//
// Oracle: tests/reference/sparse.py. Test: tests/codecs/test_bits.py.
#pragma once

#include "codec_api.h"
#include "cpu/kernels.h"

namespace dance::cpu {

// Encodes with a sparse codec (arguments checked, numel > 0): selects, writes indices and values, finishes the state.
// Any number of threads gives the same bits.
EncodeResult encode_sparse(const EncodeRequest& request);

// Throws FrameError unless the indices are those of the codec (nothing to check where none are sent).
void check_indices(const CodecSpec& codec, const uint8_t* payload, uint64_t numel);

// Scatters the values, once check_indices has passed. All other elements become +0.0, or are kept if the request adds.
void decode_sparse(const DecodeRequest& request);

// Writes the indices of a packet's values to `out`, in increasing order.
void read_indices(const CodecSpec& codec, uint64_t seed, const uint8_t* payload, uint64_t numel, int64_t* out);

}  // namespace dance::cpu
