// The codec `rice` for whole arrays: its parameters and sizes, and its operations on the threads of the CPU.
//
// Oracle: tests/reference/rice.py. Test: tests/codecs/test_bits.py.
#pragma once

#include <functional>

#include "codec_api.h"
#include "codecs/rice.h"

namespace dance::rice {

inline bool is_rice(const CodecSpec& codec) { return codec.id == kId; }
inline bool is_sized(const CodecSpec& codec) { return (codec.mode & kSized) != 0; }
inline bool is_stochastic(const CodecSpec& codec) { return (codec.mode & kStochastic) != 0; }

// The most words of a payload, its table of chunks included; with `bits` it has exactly these. The argument of the
// codec must be in its range.
uint64_t bound_words(const CodecSpec& codec, uint64_t numel);

// The callers of the others have checked their arguments, as for cpu/backend.h.

// Writes n values from element `begin` on. `part` is that of parallel_for; each part asks once for each of its chunks,
// in order.
using Source = std::function<void(uint32_t part, uint64_t begin, uint32_t n, float* values)>;

// With `error`, a `source` may stand in for request.x.
EncodeResult encode(const EncodeRequest& request, const Source& source = nullptr);

// Throws FrameError unless the table of chunks, their steps and the padding are valid, and with `check_codes` the rest.
void check(const CodecSpec& codec, const uint8_t* payload, uint64_t numel, bool check_codes);

void decode(const DecodeRequest& request);

// Decodes chunks [first, last) on this thread. request.out points at the first of them.
void decode_chunks(const DecodeRequest& request, uint64_t first, uint64_t last);

}  // namespace dance::rice
