// Runs the dense codecs on several CPU threads, for whole arrays and for the values of sparse packets.
//
// Oracle: tests/reference/dense.py. Test: tests/codecs/test_bits.py.
#pragma once

#include "codec_api.h"
#include "cpu/kernels.h"

namespace dance::cpu {

// How one codec and its parameters lie in a payload of numel elements of dtype. `none` of a 16-bit dtype is driven by
// the kernels of fp16 or bf16.
struct DenseLayout {
  const DenseKernels* kernels;
  uint32_t block;  // the codec's block size, or kChunk if it has none
  uint32_t bits, levels;
  uint64_t codes_size, payload_size;
  uint64_t tail_codes;  // the number of codes in a shorter last block
  bool has_scales, has_float_scales;
  uint32_t largest_scale;  // float bits, or the byte; no encoder makes a larger one
};

// The caller has checked that id, mode, block and levels describe a dense codec.
DenseLayout dense_layout(uint8_t id, uint8_t mode, uint32_t block, uint32_t levels, Dtype dtype, uint64_t numel);

// The layout of the `count` elements of a dense codec, or of the `count` values of a sparse codec.
inline DenseLayout dense_layout(const CodecSpec& codec, Dtype dtype, uint64_t count) {
  const uint8_t id = is_sparse(codec.id) ? codec.values : codec.id;
  return dense_layout(id, codec.mode, codec.block, codec.levels, dtype, count);
}

// Writes codes, padding and scales; returns the first non-finite index or -1. The layout stands for request.codec, and
// request.dtype is that of x.
int64_t encode_dense(const DenseLayout& layout, const EncodeRequest& request);

// Does for a piece of the array what encode_dense does for all. `x` has its n elements from `begin` on, as float32.
int64_t encode_piece(const DenseLayout& layout, const EncodeRequest& request, const float* x, uint64_t begin,
                     uint64_t n);

void decode_dense(const DenseLayout& layout, const uint8_t* payload, uint64_t seed, void* out, Dtype out_dtype,
                  uint64_t numel, bool add, float weight);

// Throws FrameError for nonzero padding, for a scale that no encoder makes, and with `check_codes` for such a code.
void check_dense(const DenseLayout& layout, const char* name, const uint8_t* payload, uint64_t numel, bool check_codes);

}  // namespace dance::cpu
