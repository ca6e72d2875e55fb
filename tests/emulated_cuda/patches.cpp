// The CUDA kernels of patches and packets give the CPU's payloads, decode them, and agree with it on damaged ones.
// With -DON_PTX the kernels are nvcc's, on the interpreter of tests/ptx.
#include "cuda/patches.h"

#include <algorithm>
#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <numeric>
#include <random>
#include <vector>

#if defined(ON_PTX)
extern "C" void ptx_array(const void* address, uint64_t nbytes);
#else
void ptx_array(const void*, uint64_t) {}
#endif

using namespace dance;
using namespace dance::patches;
using Memory = std::vector<uint8_t>;

namespace {

std::mt19937_64 random_bits(1);  // NOLINT(cert-msc51-cpp)
int num_compared = 0, num_modes[4], num_kinds[5];

void expect(bool condition, const char* what) {
  if (condition) return;
  std::printf("comparison %d: %s\n", num_compared, what);
  std::exit(1);
}

template <class T>
T* on_device(std::vector<T>& memory) {
  ptx_array(memory.data(), memory.size() * sizeof(T));
  return memory.data();
}

// Adds the reports up; false if one says that its chunk is invalid.
bool total(const std::vector<cuda::ChunkReport>& reports, Job& job) {
  bool valid = true;
  job.nbytes = job.base = job.result = job.changed = 0;
  for (const auto& [nbytes, base, result, changed] : reports) {
    valid &= nbytes != 0;
    job.nbytes += nbytes, job.base += base, job.result += result, job.changed += changed;
  }
  return valid;
}

// `rate`: the size of steps in the largest elements; 0: there is no base.
void compare(Layout layout, uint32_t n, double rate) {
  const uint32_t width = layout.width, num_chunks = (n + kChunk - 1) / kChunk;
  Memory old(n * width), now(old), expected(payload_bound(n, width)), payload(expected.size() + 8);
  std::uniform_real_distribution<double> uniform;
  for (uint32_t i = 0; i < n; ++i) {
    const uint32_t below = lowest_one(random_bits() | 1 << 14), field = layout.mask() << layout.shift();
    uint32_t element =
        (static_cast<uint32_t>(random_bits()) & ~field) | ((layout.mask() - below) << layout.shift() & field);
    if (layout.exponent_bits == 0 && rate == 0) element = below;
    std::memcpy(&old[i * width], &element, width);
    element += static_cast<uint32_t>(
        static_cast<int64_t>((uniform(random_bits) - 0.5) * rate * (1 << below) + uniform(random_bits) + 1e15) -
        1'000'000'000'000'000);
    std::memcpy(&now[i * width], &element, width);
  }
  Memory scratch(num_chunks * cuda::kChunkScratch, 0xa5);
  std::vector<cuda::ChunkReport> reports(num_chunks);
  std::vector<Job> cpu = {{rate == 0 ? nullptr : on_device(old), on_device(now), n, uint64_t{kChunk} << 20, layout}};
  Job gpu = cpu[0];
  encode(cpu, expected.data(), expected.size());
  cuda::encode_patch(gpu, on_device(payload), on_device(reports), on_device(scratch), {0, 0});
  total(reports, gpu);
  expect(gpu.nbytes == cpu[0].nbytes && std::memcmp(payload.data(), expected.data(), gpu.nbytes) == 0,
         "payloads differ");
  expect(gpu.base == cpu[0].base && gpu.result == cpu[0].result && gpu.changed == cpu[0].changed, "digests differ");
  ++num_modes[payload[0] % 4];
  for (int damaged = 0; damaged < (n > 10000 ? 1 : 4); ++damaged, ++num_compared) {
    Memory ours(old), theirs(old);
    if (damaged) payload[random_bits() % min_of(cpu[0].nbytes, 8 << 4 * damaged)] ^= 1 << random_bits() % 8;
    cpu[0].payload = payload.data();
    cpu[0].now = theirs.data();
    gpu = cpu[0];
    gpu.now = on_device(ours);
    if (gpu.old != nullptr) gpu.old = gpu.now;
    cuda::decode_patch(gpu, reports.data(), scratch.data(), {0, 0});
    const bool valid = total(reports, gpu) && gpu.nbytes == cpu[0].nbytes;
    expect(valid == decode(cpu), "only one refuses a payload");
    expect(!valid || (ours == theirs && gpu.base == cpu[0].base && gpu.result == cpu[0].result), "results differ");
    expect(damaged || (valid && ours == now), "the result is wrong");
  }
}

// Bytes that take about `spread` values; with a spread of 0 only the sampled places have a pattern.
Memory make_elements(uint32_t n, uint32_t width, uint32_t spread) {
  Memory elements(n * width);
  for (uint8_t& byte : elements) {
    byte = spread == 0 ? random_bits() : 100 + random_bits() % spread + random_bits() % spread;
  }
  if (spread != 0) return elements;
  std::vector<uint32_t> escapes(n);
  std::iota(escapes.begin(), escapes.end(), 0);
  for (uint8_t& byte : elements) byte |= 32;
  for (uint32_t level = 0; level < kLevels && !escapes.empty(); ++level) {
    for (uint32_t i = 0; i < kPlainSamples; ++i) {
      std::memset(&elements[escapes[sample_at(i, escapes.size())] * width], level, width);
    }
    const auto is_coded = [&](uint32_t i) { return elements[i * width] == level; };
    escapes.erase(std::remove_if(escapes.begin(), escapes.end(), is_coded), escapes.end());
  }
  return elements;
}

// The arrays begin `shift` elements or bytes behind an aligned address, and have no room to spare.
void compare_packets(Layout layout, uint32_t n, uint32_t spread, uint32_t shift) {
  constexpr uint32_t kBatch = 2;
  const auto shifted = [](Memory& memory, uint32_t offset) {
    ptx_array(memory.data() + offset, memory.size() - offset);
    return memory.data() + offset;
  };
  const uint32_t offset = shift * layout.width;
  Memory elements = make_elements(n, layout.width, spread), expected(shift + payload_bound(n, layout.width));
  elements.insert(elements.begin(), offset, 0);
  std::vector<Job> cpu = {{nullptr, shifted(elements, offset), n, 0, layout}};
  encode(cpu, expected.data() + shift, expected.size() - shift);
  expected.resize(shift + cpu[0].nbytes);
  Memory payload(expected.size()), scratch(cuda::packet_scratch_nbytes(cpu[0], kBatch), 0xa5);
  std::vector<uint64_t> nbytes(1);
  cuda::encode_packet(cpu[0], shifted(payload, shift), on_device(nbytes), on_device(scratch), {0, 0}, kBatch);
  expect(nbytes[0] == cpu[0].nbytes && payload == expected, "packets differ");

  const uint8_t* begin = cpu[0].payload = payload.data() + shift;
  Frame frame = {};
  read_frame(begin, begin + nbytes[0], frame);
  ++num_kinds[frame.bytes[0]];
  for (int damaged = 0; damaged < 4; ++damaged, ++num_compared) {
    payload = expected;
    if (damaged) payload[shift + random_bits() % min_of(nbytes[0], 4 << 6 * (damaged - 1))] ^= 1 << random_bits() % 8;
    Memory gpu_result(elements.size()), cpu_result(elements.size());
    cpu[0].now = shifted(gpu_result, offset);
    cuda::decode_packet(cpu[0], scratch.data(), {0, 0}, kBatch);
    cpu[0].now = cpu_result.data() + offset;
    if (decode(cpu)) {
      expect(gpu_result == cpu_result, "decoded packets differ");
    } else if (n <= kChunk) {
      expect(gpu_result == Memory(elements.size()), "an invalid chunk was decoded");
    }
    expect(damaged || gpu_result == elements, "the decoded packet is wrong");
  }
}

}  // namespace

int main() {
  for (const Layout layout : {Layout{2, 8}, {2, 5}, {4, 8}, {1, 4}, {1, 0}, {4, 0}}) {
    for (const uint32_t n : {1, 65, 6000}) {
      for (const double rate : {0.0, 1e-9, 0.01, 1.0, 8.0, 1e5, 1e10}) compare(layout, n, rate);
    }
  }
  for (const double rate : {0.0, 0.002, 0.1, 2.0}) compare({2, 8}, kChunk + 100, rate);
  for (const int count : num_modes) expect(count > 3, "a mode is hardly reached");
  for (const Layout layout : {Layout{2, 8}, {2, 5}, {4, 8}, {1, 0}}) {
    for (const uint32_t n : {1, 2, 65, 4200}) {
      for (const uint32_t spread : {0, 1, 3, 9, 20, 256}) compare_packets(layout, n, spread, random_bits() % 4);
    }
  }
  compare_packets({1, 0}, kChunk, 0, 0);
  compare_packets({2, 8}, 3 * kChunk + 100, 4, 0);
  for (const int count : num_kinds) expect(count > 1, "a kind of plane is hardly reached");
  std::printf("%d comparisons, no difference\n", num_compared);
}
