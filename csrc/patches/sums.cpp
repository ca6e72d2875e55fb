// Sums `lossless` packets: each slice is decoded, reduced as packets of `none`, and stored or encoded.
#include "patches/sums.h"

#include <algorithm>

#include "base/error.h"
#include "cpu/backend.h"
#include "cpu/buffer.h"
#include "cpu/float_mode.h"
#include "cpu/parallel.h"
#include "patches/arrays.h"

namespace dance::patches {
namespace {

// Returns the next n elements of `rest`, and removes them from it. Lossless ones are decoded into `buffer`.
const uint8_t* take_slice(Addend& rest, uint64_t n, void* buffer) {
  const uint8_t *begin = rest.payload, *end = rest.payload + rest.nbytes;
  if (!rest.is_lossless) rest.payload += n * dtype_nbytes(rest.dtype);
  for (uint64_t i = 0; rest.is_lossless && i < n; i += kChunk) {
    Frame frame = {};
    if (!read_frame(rest.payload, end, frame)) throw FrameError("lossless: the payload ends within a chunk");
  }
  rest.nbytes = end - rest.payload;
  if (!rest.is_lossless) return begin;
  std::vector<Job> jobs = {make_job(buffer, n, rest.dtype)};
  jobs[0].payload = begin;
  jobs[0].nbytes = rest.payload - begin;
  if (!decode(jobs)) throw FrameError("lossless: a chunk is invalid");
  return static_cast<const uint8_t*>(buffer);
}

}  // namespace

SumResult sum(const std::vector<Addend>& addends, uint64_t numel, float weight, const Destination& out) {
  const uint64_t num_threads = cpu::num_threads_for(numel, kChunksPerThread * kChunk);
  const uint64_t slice = std::min(numel, num_threads == 1 ? kChunk : num_threads * kChunksPerThread * kChunk);
  thread_local cpu::Buffer<float> buffer;
  float* total = buffer.reserve((addends.size() + 1) * slice);
  std::vector<Addend> rests = addends;
  std::vector<DecodeRequest> packets(addends.size());
  SumResult result;
  const cpu::FloatMode mode;
  for (uint64_t begin = 0; begin < numel; begin += slice) {
    const uint64_t n = std::min(slice, numel - begin);
    for (size_t i = 0; i < packets.size(); ++i) {
      packets[i].dtype = rests[i].dtype;
      packets[i].numel = n;
      packets[i].payload = take_slice(rests[i], n, total + (i + 1) * slice);
    }
    EncodeRequest uncompressed;
    uncompressed.dtype = out.dtype;
    uncompressed.numel = n;
    uncompressed.payload = reinterpret_cast<uint8_t*>(total);
    ReduceRequest request;
    request.packets = packets.data();
    request.num_packets = static_cast<uint32_t>(packets.size());
    request.numel = n;
    request.weight = weight;
    request.out = out.is_lossless ? nullptr : out.memory + begin * dtype_nbytes(out.dtype);
    request.out_dtype = out.dtype;
    request.encode_into = out.is_lossless ? &uncompressed : nullptr;
    const int64_t nonfinite = cpu::reduce(request).first_nonfinite;
    if (!out.is_lossless) continue;
    if (nonfinite >= 0 && result.first_nonfinite < 0) result.first_nonfinite = static_cast<int64_t>(begin) + nonfinite;
    std::vector<Job> jobs = {make_job(total, n, out.dtype)};
    encode(jobs, out.memory + result.nbytes, payload_bound(n, jobs[0].layout.width));
    result.nbytes += jobs[0].nbytes;
  }
  buffer.trim(cpu::kReductionCacheNbytes);
  return result;
}

}  // namespace dance::patches
