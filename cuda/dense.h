// The host functions that launch the kernels of dense codecs, and the arguments of those kernels.
#pragma once

#include <cuda_runtime.h>

#include "codec_api.h"
#include "codecs/list.h"
#include "codecs/sparse.h"

namespace dance::cuda {

// How one codec and its parameters lie in a payload of numel elements.
struct DenseLayout {
  // These choose the kernels: `none` of a 16-bit type uses those of fp16 or bf16.
  uint8_t id, mode;
  uint32_t block, bits, levels;
  uint64_t codes_nbytes;
};
DenseLayout dense_layout(uint8_t id, uint8_t mode, uint32_t block, uint32_t levels, Dtype dtype, uint64_t numel);
inline bool use_same_kernels(const DenseLayout& a, const DenseLayout& b) {
  return a.id == b.id && a.mode == b.mode && a.block == b.block && a.bits == b.bits;
}

// The number of values of a sparse packet, where only the device knows it. A job's `codes` then points at the start of
// the sparse payload, and its `numel` is an upper bound. The kernel corrects both with locate_values.
struct DeviceCount {
  const uint32_t* count = nullptr;  // device memory; null if the job's own figures are exact
  uint64_t numel = 0;               // of the array that the values were selected from
};

// The payloads of one codec that a kernel sums, passed by value in its launch. One of them may instead hold
// uncompressed elements, such as a rank's own share of a reduce-scatter. A sum with such a payload is never added to an
// array.
constexpr uint32_t kMaxPackets = 128;
struct Packets {
  const uint8_t* payload[kMaxPackets];
  uint64_t seed[kMaxPackets];
  uint64_t codes_nbytes;
  uint32_t count;
  float weight;
  uint32_t uncompressed_index = kMaxPackets;  // none if it is `count` or more
  Dtype uncompressed_dtype = Dtype::float32;
};

// Where the decoded values of a sparse packet go.
enum class Sink : int { write, add, feedback, difference };

// Value i goes to element indices[i]. An unchecked payload may hold any index, so those from numel on are skipped.
struct ScatterJob {
  const uint32_t* indices;
  uint64_t numel;
  Sink sink;
  void* out;  // the output array, or the state to update
  Dtype dtype;
  const float* values;  // v of each index, for the sinks feedback and difference
};

// The arguments of an encoding kernel, which starts at element `begin`. The others are as in encode_dense.
struct EncodeArgs {
  EncodeJob job;
  DeviceCount values;
  bool zero_nonfinite;
  int64_t* nonfinite;
  uint64_t begin;
};

// The source of a kernel that encodes an array. One that encodes a sum has Packets as its source.
struct NoPackets {};

// Encodes job.x into `payload`. The job's codes, scales, block, bits and levels are taken from the layout. With
// `zero_nonfinite`, which requires Operation::encode, non-finite values are sent as zeros and not reported.
void encode_dense(const DenseLayout& layout, Operation operation, EncodeJob job, uint8_t* payload, DeviceCount values,
                  bool zero_nonfinite, int64_t* nonfinite, cudaStream_t stream);

// Sums the weighted packets and encodes the sum with the same codec. The operation is encode or feedback.
void reduce_dense(const DenseLayout& layout, Operation operation, EncodeJob job, const Packets& packets,
                  uint8_t* payload, int64_t* nonfinite, cudaStream_t stream);

// Writes the weighted sum of the packets to `out`, or adds it to `out`.
void decode_dense(const DenseLayout& layout, const Packets& packets, uint64_t numel, void* out, Dtype dtype, bool add,
                  cudaStream_t stream);

// Fast paths of the three functions above, for aligned arrays and whole blocks of common sizes (whole.cu). Each handles
// a prefix of the array, which may be empty, and returns its length.
uint64_t encode_whole(const DenseLayout& layout, Operation operation, const EncodeJob& job, uint8_t* payload,
                      int64_t* nonfinite, cudaStream_t stream);
uint64_t reduce_whole(const DenseLayout& layout, Operation operation, const EncodeJob& job, const Packets& packets,
                      uint8_t* payload, int64_t* nonfinite, cudaStream_t stream);
uint64_t decode_whole(const DenseLayout& layout, const Packets& packets, uint64_t numel, void* out, Dtype dtype,
                      bool add, cudaStream_t stream);

// Decodes the values of a sparse packet, and applies each to its element.
void scatter_dense(const DenseLayout& layout, const uint8_t* payload, uint64_t seed, uint64_t num_values, float weight,
                   DeviceCount values, const ScatterJob& scatter, cudaStream_t stream);

// The kernels of codecs with kRotates (rotate.cu), to which the functions above pass their work.
void encode_rotated(const DenseLayout& layout, Operation operation, const EncodeArgs& args, const NoPackets& source,
                    cudaStream_t stream);
void encode_rotated(const DenseLayout& layout, Operation operation, const EncodeArgs& args, const Packets& source,
                    cudaStream_t stream);
void decode_rotated(const DenseLayout& layout, const Packets& packets, uint64_t numel, void* out, Dtype dtype, bool add,
                    cudaStream_t stream);
void scatter_rotated(const DenseLayout& layout, uint8_t* payload, uint64_t seed, uint64_t num_values, float weight,
                     DeviceCount values, const ScatterJob& scatter, cudaStream_t stream);

}  // namespace dance::cuda
