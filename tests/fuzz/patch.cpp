// Fuzz target: lossless payloads. Every CPU target gives the same bytes and restores the array; of a damaged payload
// all say the same, and a refused one changes nothing.
#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <vector>

#include "patches/arrays.h"

using namespace dance::patches;
using Memory = std::vector<uint8_t>;

namespace {

void require(bool condition, const char* what) {
  if (condition) return;
  std::fprintf(stderr, "finding: %s\n", what);
  std::abort();
}

}  // namespace

extern "C" int LLVMFuzzerInitialize(int*, char***) { return 0; }

// Six bytes of settings, then triples that damage the payload: two bytes of place, and what to add.
extern "C" int LLVMFuzzerTestOneInput(const uint8_t* data, std::size_t size) {
  if (size < 6) return 0;
  constexpr Layout kLayouts[] = {{2, 8}, {2, 5}, {4, 8}, {4, 0}, {1, 4}, {1, 5}, {1, 0}, {2, 0}};
  const Layout layout = kLayouts[data[0] % 8];
  const bool has_base = (data[0] & 8) != 0;
  const uint32_t width = layout.width,
                 n = data[0] >= 240 ? kChunk - 128 + data[1] : 1 + data[1] * (data[0] / 16 * 3 + 1);
  Memory old(size_t{n} * width), now(old);
  for (uint32_t i = 0; i < n; ++i) {
    const uint64_t a = key_of(i + (uint64_t{data[2]} << 32)), b = mix(a);
    const uint32_t below = lowest_one(a >> 32 | 1 << 20), field = layout.mask() << layout.shift();
    uint32_t element = (static_cast<uint32_t>(a) >> data[3] % 32 & ~field) | (~below << layout.shift() & field);
    std::memcpy(&old[size_t{i} * width], &element, width);
    const auto step =
        static_cast<uint32_t>(static_cast<int32_t>(b) >> (31 - min_of(31, data[4] % 32 + below * (data[4] >> 7)))) | 1;
    if (b >> 48 < uint64_t{data[5]} * data[5] << below * (data[3] >> 7)) element += step;
    std::memcpy(&now[size_t{i} * width], &element, width);
  }
  Memory first_payload, first_result;
  for (const Kernels* kernels : supported_kernels()) {
    active_kernels() = kernels;
    Memory room(payload_bound(n, width)), result(old);
    std::vector<Job> made = {{has_base ? old.data() : nullptr, now.data(), n, 0, layout}};
    encode(made, room.data(), room.size());
    Memory payload(room.data(), room.data() + made[0].nbytes);  // of the exact size, so that reading behind it is seen
    if (first_payload.empty()) first_payload = payload;
    require(payload == first_payload, "targets encode differently");
    made[0].payload = payload.data();
    made[0].now = result.data();
    std::vector<Job> jobs = made;
    require(decode(jobs) && result == now, "the array is not restored");
    require(jobs[0].base == made[0].base && jobs[0].result == made[0].result, "digests differ");

    for (size_t at = 6; at + 3 <= size; at += 3)
      payload[(data[at] + 256u * data[at + 1]) % payload.size()] += data[at + 2];
    const bool valid = decode(jobs);
    if (!valid) result.assign(result.size(), 0);
    if (first_result.empty()) first_result = result;
    require(result == first_result, "targets decode differently");
    if (has_base) {
      std::memcpy(result.data(), old.data(), old.size());
      jobs = made;
      const bool applied = apply(jobs);
      require(result == (applied ? now : old), "a patch is applied in part");
    } else {
      require(check(jobs) == valid, "check and decode disagree");
    }
  }
  return 0;
}
