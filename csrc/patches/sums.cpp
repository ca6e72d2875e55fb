// Runs the kernels of `none` between those of `lossless`, one slice after the other.
#include "patches/sums.h"

#include <algorithm>

#include "base/error.h"
#include "cpu/buffer.h"
#include "cpu/float_mode.h"
#include "cpu/kernels.h"
#include "cpu/one_element.h"
#include "cpu/parallel.h"
#include "patches/arrays.h"

namespace dance::patches {
namespace {

// Returns the next n elements of `rest`, and removes them from it. Lossless ones are decoded into `buffer`, while
// `upcoming` is prefetched.
const uint8_t* take_slice(Addend& rest, uint64_t n, void* buffer, const void* upcoming) {
  const uint8_t *begin = rest.payload, *end = rest.payload + rest.nbytes;
  if (!rest.is_lossless) rest.payload += n * dtype_nbytes(rest.dtype);
  for (uint64_t i = 0; rest.is_lossless && i < n; i += kChunk) {
    Frame frame = {};
    if (!read_frame(rest.payload, end, frame)) throw FrameError("lossless: the payload ends within a chunk");
  }
  rest.nbytes = end - rest.payload;
  if (!rest.is_lossless) return begin;
  std::vector<Job> jobs = {make_job(buffer, n, rest.dtype)};
  jobs[0].upcoming = upcoming;
  jobs[0].payload = begin;
  jobs[0].nbytes = rest.payload - begin;
  jobs[0].slack = rest.nbytes;
  if (!decode(jobs)) throw FrameError("lossless: a chunk is invalid");
  return static_cast<const uint8_t*>(buffer);
}

// Calls body(begin, sum, spare) for each slice. `sum` has its size and its addends as packets of `none`, and `spare`
// has room for its elements. `out` is the array that the body will write, if there is one.
template <class Body>
void for_each_slice(std::vector<Addend> rests, uint64_t numel, float weight, const void* out, Dtype dtype,
                    const Body& body) {
  const uint64_t num_threads = cpu::num_threads_for(numel, kChunksPerThread * kChunk);
  const uint64_t slice = std::min(numel, num_threads == 1 ? kChunk : num_threads * kChunksPerThread * kChunk);
  thread_local cpu::Buffer<float> buffer;
  float* spare = buffer.reserve((rests.size() + 1) * slice);
  std::vector<DecodeRequest> packets(rests.size());
  const cpu::FloatMode mode;
  for (uint64_t begin = 0; begin < numel; begin += slice) {
    ReduceRequest sum;
    sum.packets = packets.data();
    sum.num_packets = static_cast<uint32_t>(packets.size());
    sum.numel = std::min(slice, numel - begin);
    sum.weight = weight;
    // Memory would be idle while an addend is decoded, so each prefetches one of the arrays that the sum needs.
    std::vector<const void*> upcoming = {cpu::element_address(out, dtype, begin)};
    for (const Addend& rest : rests) {
      if (!rest.is_lossless) upcoming.push_back(rest.payload);
    }
    upcoming.resize(rests.size() + 1);
    for (size_t i = 0, num_decoded = 0; i < packets.size(); ++i) {
      packets[i].dtype = rests[i].dtype;
      packets[i].numel = sum.numel;
      packets[i].payload = take_slice(rests[i], sum.numel, spare + (i + 1) * slice, upcoming[num_decoded]);
      num_decoded += rests[i].is_lossless ? 1 : 0;
    }
    body(begin, sum, spare);
  }
  buffer.trim(cpu::kReductionCacheNbytes);
}

}  // namespace

void decode_sum(const std::vector<Addend>& addends, uint64_t numel, float weight, void* out, Dtype dtype, bool add) {
  for_each_slice(addends, numel, weight, out, dtype, [&](uint64_t begin, ReduceRequest sum, float*) {
    sum.out = cpu::element_address(out, dtype, begin);
    sum.out_dtype = dtype;
    if (!add) cpu::reduce(sum);
    for (uint32_t i = 0; add && i < sum.num_packets; ++i) {
      DecodeRequest packet = sum.packets[i];
      packet.out = sum.out;
      packet.out_dtype = dtype;
      packet.add = true;
      packet.weight = weight;
      cpu::decode(packet);
    }
  });
}

Encoded encode_values(const EncodeRequest& request, const std::vector<Addend>& addends, float weight) {
  Encoded result;
  const auto encode_slice = [&](uint64_t begin, ReduceRequest sum, float* values) {
    EncodeRequest uncompressed = request;
    uncompressed.x = cpu::element_address(request.x, request.dtype, begin);
    uncompressed.state = cpu::element_address(request.state, request.state_dtype, begin);
    uncompressed.numel = sum.numel;
    uncompressed.payload = reinterpret_cast<uint8_t*>(values);
    sum.encode_into = &uncompressed;
    const int64_t nonfinite = (addends.empty() ? cpu::encode(uncompressed) : cpu::reduce(sum)).first_nonfinite;
    if (nonfinite >= 0 && result.first_nonfinite < 0) result.first_nonfinite = static_cast<int64_t>(begin) + nonfinite;
    std::vector<Job> jobs = {make_job(values, sum.numel, request.dtype)};
    jobs[0].upcoming = cpu::element_address(request.x, request.dtype, begin + sum.numel);
    encode(jobs, request.payload + result.nbytes, payload_bound(request.numel - begin, jobs[0].layout.width));
    result.nbytes += jobs[0].nbytes;
  };
  for_each_slice(addends, request.numel, weight, /*out=*/nullptr, request.dtype, encode_slice);
  return result;
}

}  // namespace dance::patches
