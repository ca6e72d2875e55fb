// Binds the lossless coding of arrays. A job is (old, new, numel, start, width, exponent bits, payload, nbytes, base,
// result), with addresses as integers.
#include <pybind11/stl.h>

#include <array>
#include <vector>

#include "bindings/bindings.h"
#include "cpu/dispatch.h"
#include "cuda/patches.h"
#include "patches/arrays.h"
#include "patches/sums.h"

namespace py = pybind11;

namespace dance {
namespace {

using patches::Job;
using Rows = std::vector<std::array<uint64_t, 10>>;
using Results = std::vector<std::array<uint64_t, 4>>;  // nbytes, base, result, changed

std::vector<Job> jobs_of(const Rows& rows, bool digests = true) {
  cpu::kernels();  // refuses a wrong DANCE_CPU
  std::vector<Job> jobs;
  jobs.reserve(rows.size());
  for (const auto& [old, now, numel, start, width, exponent_bits, payload, nbytes, base, result] : rows) {
    const patches::Layout layout = {static_cast<uint32_t>(width), static_cast<uint32_t>(exponent_bits)};
    jobs.push_back({reinterpret_cast<const void*>(old), reinterpret_cast<void*>(now), numel, start, layout,
                    reinterpret_cast<const uint8_t*>(payload), nbytes, base, result, /*changed=*/0, digests});
  }
  return jobs;
}

Results results_of(const std::vector<Job>& jobs) {
  Results results;
  results.reserve(jobs.size());
  for (const Job& job : jobs) results.push_back({job.nbytes, job.base, job.result, job.changed});
  return results;
}

Results digest(const Rows& rows) {
  std::vector<Job> jobs = jobs_of(rows);
  patches::digest(jobs);
  return results_of(jobs);
}

Results encode_on_cpu(const Rows& rows, uintptr_t out, uint64_t capacity, bool digests) {
  std::vector<Job> jobs = jobs_of(rows, digests);
  patches::encode(jobs, reinterpret_cast<uint8_t*>(out), capacity);
  return results_of(jobs);
}

// Returns nothing if a payload is invalid.
std::optional<Results> decode_on_cpu(const Rows& rows, bool digests) {
  std::vector<Job> jobs = jobs_of(rows, digests);
  if (!patches::decode(jobs)) return std::nullopt;
  return results_of(jobs);
}

bool check(const Rows& rows) {
  std::vector<Job> jobs = jobs_of(rows);
  return patches::check(jobs);
}

bool apply(const Rows& rows) {
  std::vector<Job> jobs = jobs_of(rows);
  return patches::apply(jobs);
}

// An addend is (payload, nbytes, dtype, whether it is lossless).
using AddendRows = std::vector<std::array<uint64_t, 4>>;

std::vector<patches::Addend> addends_of(const AddendRows& rows) {
  std::vector<patches::Addend> addends;
  addends.reserve(rows.size());
  for (const auto& [payload, nbytes, dtype, is_lossless] : rows) {
    addends.push_back(
        {reinterpret_cast<const uint8_t*>(payload), nbytes, dtype_of(static_cast<uint8_t>(dtype)), is_lossless != 0});
  }
  return addends;
}

void decode_sum(const AddendRows& rows, uint64_t numel, float weight, uintptr_t out, uint8_t dtype, bool add) {
  patches::decode_sum(addends_of(rows), numel, weight, reinterpret_cast<void*>(out), dtype_of(dtype), add);
}

// Returns the first non-finite index, and the bytes of the payload.
std::pair<int64_t, uint64_t> encode_values(const AddendRows& rows, float weight, int operation, uintptr_t x,
                                           uint8_t dtype, uintptr_t state, uint8_t state_dtype, uint64_t numel,
                                           uintptr_t payload, bool reports_overflow) {
  EncodeRequest request;
  request.operation = operation_of(operation);
  request.x = reinterpret_cast<const void*>(x);
  request.dtype = dtype_of(dtype);
  request.state = reinterpret_cast<void*>(state);
  request.state_dtype = dtype_of(state_dtype);
  request.numel = numel;
  request.payload = reinterpret_cast<uint8_t*>(payload);
  request.reports_overflow = reports_overflow;
  const patches::Encoded result = patches::encode_values(request, addends_of(rows), weight);
  return {result.first_nonfinite, result.nbytes};
}

void encode_on_gpu(const Rows::value_type& row, uintptr_t out, uintptr_t reports, uintptr_t scratch, int device,
                   uintptr_t stream) {
  cuda::encode_patch(jobs_of({row})[0], reinterpret_cast<uint8_t*>(out), reinterpret_cast<cuda::ChunkReport*>(reports),
                     reinterpret_cast<void*>(scratch), {device, stream});
}

void decode_on_gpu(const Rows::value_type& row, uintptr_t reports, uintptr_t scratch, int device, uintptr_t stream) {
  cuda::decode_patch(jobs_of({row})[0], reinterpret_cast<cuda::ChunkReport*>(reports), reinterpret_cast<void*>(scratch),
                     {device, stream});
}

uint64_t packet_scratch_nbytes(const Rows::value_type& row) { return cuda::packet_scratch_nbytes(jobs_of({row})[0]); }

// The job's payload is where the packet is written.
void encode_packet_on_gpu(const Rows::value_type& row, uintptr_t nbytes, uintptr_t scratch, int device,
                          uintptr_t stream) {
  const Job job = jobs_of({row})[0];
  cuda::encode_packet(job, const_cast<uint8_t*>(job.payload), reinterpret_cast<uint64_t*>(nbytes),
                      reinterpret_cast<void*>(scratch), {device, stream});
}

void decode_packet_on_gpu(const Rows::value_type& row, uintptr_t scratch, int device, uintptr_t stream) {
  cuda::decode_packet(jobs_of({row})[0], reinterpret_cast<void*>(scratch), {device, stream});
}

}  // namespace

void bind_patches(py::module_& module) {
  const py::call_guard<py::gil_scoped_release> released;
  module.def("lossless_digest", digest, py::arg("jobs"), released);
  module.def("lossless_encode", encode_on_cpu, py::arg("jobs"), py::arg("out"), py::arg("capacity"),
             py::arg("digests") = true, released);
  module.def("lossless_decode", decode_on_cpu, py::arg("jobs"), py::arg("digests") = true, released);
  module.def("lossless_check", check, py::arg("jobs"), released);
  module.def("lossless_decode_sum", decode_sum, released);
  module.def("lossless_encode_values", encode_values, released);
  module.def("lossless_cuda_encode", encode_on_gpu, released);
  module.def("lossless_cuda_decode", decode_on_gpu, released);
  module.attr("lossless_cuda_scratch_nbytes") = cuda::kChunkScratch;
  module.def("lossless_cuda_packet_scratch_nbytes", packet_scratch_nbytes);
  module.def("lossless_cuda_encode_packet", encode_packet_on_gpu, released);
  module.def("lossless_cuda_decode_packet", decode_packet_on_gpu, released);
  module.def("lossless_apply", apply, py::arg("jobs"), released);
}

}  // namespace dance
