// Lossless coding of whole arrays on the CPU, by threads over chunks: what the bindings call.
#pragma once

#include <cstdint>
#include <vector>

#include "base/dtype.h"
#include "patches/kernels.h"

namespace dance::patches {

// The fewest chunks that are worth a thread.
constexpr uint64_t kChunksPerThread = 8;

// One array, or a part of one that begins at element `start`, a multiple of kChunk. Addresses are aligned to elements.
struct Job {
  const void* old = nullptr;  // the base, or null if there is none
  void* now = nullptr;        // the new elements
  uint64_t numel = 0;
  uint64_t start = 0;
  Layout layout = {1, 0};
  const uint8_t* payload = nullptr;
  uint64_t nbytes = 0;
  uint64_t base = 0, result = 0;   // the digests of `old` and `now`
  uint64_t changed = 0;            // the number of elements that differ
  bool digests = true;             // if false, the CPU skips `result` where there is no base
  const void* upcoming = nullptr;  // without digests: memory as large as `now` that the caller will need next
  uint64_t slack = 0;              // the bytes after the payload that may be read
};

// The job of a `lossless` packet, which has no base and no digests.
inline Job make_job(void* array, uint64_t numel, Dtype dtype) {
  Job job;
  job.now = array;
  job.numel = numel;
  job.layout = {static_cast<uint32_t>(dtype_nbytes(dtype)), dtype == Dtype::float16 ? 5u : 8u};
  job.digests = false;
  return job;
}

// Sets `result` to the digest of `now`.
void digest(std::vector<Job>& jobs);

// Writes the payloads one after the other, and sets nbytes, the digests and changed. `out` has room for their bounds.
void encode(std::vector<Job>& jobs, uint8_t* out, uint64_t capacity);

// Decodes untrusted payloads into `now`, which may be `old`, or null to write nothing; sets the digests. Returns false
// if a payload is invalid or does not fit its base; `now` is then undefined.
bool decode(std::vector<Job>& jobs);

// Whether payloads without a base are valid; much faster than decoding them.
bool check(std::vector<Job>& jobs);

// Patches `now` in place, and compares the digests with those in the jobs, summed over the parts of each array. If it
// returns false or throws, all arrays are unchanged. Its undo log takes up to an eighth of their size, and chunks that
// do not fit into it are decoded twice.
bool apply(std::vector<Job>& jobs);

// The kernels that the functions above use: the widest that this CPU runs and DANCE_CPU allows. Tests replace them.
const Kernels*& active_kernels();
std::vector<const Kernels*> supported_kernels();

}  // namespace dance::patches
