// Sparse codecs on the CPU: which elements are sent, how their indices are coded, and where received ones go.
//
// Oracle: tests/reference/sparse.py. Test: tests/codecs/test_bits.py.
#pragma once

#include <optional>

#include "codec_api.h"
#include "cpu/kernels.h"

namespace dance::cpu {

class PieceSum;

// Encodes with a sparse codec (arguments checked, numel > 0): selects, writes indices and values, finishes the state.
// Any number of threads gives the same bits. A `sum` that can_gather, in pieces of kSelectChunk, may stand in for
// request.x.
EncodeResult encode_sparse(const EncodeRequest& request, PieceSum* sum = nullptr);

// Whether encode_sparse takes a sum for this request.
bool selects_from_pieces(const EncodeRequest& request);

// Some elements of an array, in order of index.
struct Entries {
  uint32_t* indices;
  float* values;
  uint64_t count;
};

// Whether the selection of a request depends only on the nonzero elements, as long as there are enough of them.
bool selects_from_entries(const EncodeRequest& request);

// Does encode_sparse for such a request, and an array that is zero but for `entries`, which are finite and nonzero.
// Returns nothing if they are too few.
std::optional<EncodeResult> encode_entries(const EncodeRequest& request, const Entries& entries);

// Writes the indices of a packet and its weighted values, once check_indices has passed.
void read_entries(const DecodeRequest& packet, float weight, const Entries& entries);

// Throws FrameError unless the indices are those of the codec (nothing to check where none are sent).
void check_indices(const CodecSpec& codec, const uint8_t* payload, uint64_t numel);

// Scatters the values, once check_indices has passed. All other elements become +0.0, or are kept if the request adds.
void decode_sparse(const DecodeRequest& request);

// Writes the indices of a packet's values to `out`, in increasing order.
void read_indices(const CodecSpec& codec, uint64_t seed, const uint8_t* payload, uint64_t numel, int64_t* out);

}  // namespace dance::cpu
