// Works in pieces that stay in the first level cache, so that each array crosses the memory bus once.
#include "cpu/outer_step.h"

#include <algorithm>
#include <cstring>

#if defined(__x86_64__)
#include <xmmintrin.h>
#endif

#include "base/error.h"
#include "cpu/dense.h"
#include "cpu/float_mode.h"
#include "cpu/parallel.h"

namespace dance::cpu {
namespace {

// Pieces are too short for the CPU to read ahead by itself: with prefetching both passes are 1.7 times as fast.
constexpr uint64_t kPiece = 512, kAhead = 768, kLine = 16;
static_assert(kPiece <= kMaxBlock);

DenseLayout checked_layout(const CodecSpec& codec, uint64_t payload_size, uint64_t numel) {
  if (is_sparse(codec.id) || payload_size != payload_nbytes(codec, Dtype::float32, numel)) {
    throw ArgumentError("outer step: expected a dense packet of float32 with as many elements as the start");
  }
  return dense_layout(codec, Dtype::float32, numel);
}

void check_runs(const Runs& runs, uint64_t numel) {
  for (const Run& run : runs) numel -= run.numel;
  if (numel != 0) throw ArgumentError("outer step: expected as many weights as the start has elements");
}

// Walks forwards through runs.
class Cursor {
 public:
  explicit Cursor(const Runs& runs) : run_(runs.begin()) {}

  // Calls body(offset, data, count) for the parts of the elements begin to begin + n; offsets count from begin.
  template <class Body>
  void over(uint64_t begin, uint64_t n, Body&& body) {
    for (uint64_t at = begin, count = 0; at < begin + n; at += count) {
      while (at >= first_ + run_->numel) first_ += (run_++)->numel;
      count = std::min(begin + n, first_ + run_->numel) - at;
      body(at - begin, run_->data + (at - first_), count);
    }
  }

 private:
  Runs::const_iterator run_;
  uint64_t first_ = 0;
};

// Calls body(part, cursor, begin, n) for pieces of whole blocks, on several threads.
template <class Body>
void for_pieces(uint64_t numel, uint64_t block, const Runs& runs, Body&& body) {
  const uint64_t piece = std::max<uint64_t>(1, kPiece / block) * block;
  const FloatMode mode;
  parallel_for(divide_up(numel, piece), kGrain / piece, [&](uint32_t part, uint64_t first, uint64_t last) {
    Cursor cursor(runs);
    for (uint64_t p = first; p < last; ++p) body(part, cursor, p * piece, std::min(piece, numel - p * piece));
#if defined(__x86_64__)
    _mm_sfence();
#endif
  });
}

// The address may lie behind the array.
void prefetch(const void* array, uint64_t num_bytes) {
  __builtin_prefetch(reinterpret_cast<const void*>(reinterpret_cast<uintptr_t>(array) + num_bytes), 0, 2);
}

// Calls body(i) for n elements, and reads ahead in `arrays`.
template <class Body, class... Arrays>
void for_elements(uint64_t n, Body&& body, const Arrays*... arrays) {
  uint64_t i = 0;
  for (; i + kLine <= n; i += kLine) {
    (prefetch(arrays + i, 4 * kAhead), ...);
#if !defined(__clang__)
#pragma GCC ivdep
#endif
    for (uint64_t k = 0; k < kLine; ++k) body(i + k);
  }
  for (; i < n; ++i) body(i);
}

// An ordinary store would first read the memory that it overwrites.
void copy_past_cache(const float* from, float* to, uint64_t n) {
  uint64_t i = 0;
#if defined(__x86_64__)
  for (; i < n && reinterpret_cast<uintptr_t>(to + i) % 16 != 0; ++i) to[i] = from[i];
  for (; i + 4 <= n; i += 4) _mm_stream_ps(to + i, _mm_loadu_ps(from + i));
#endif
  std::memcpy(to + i, from + i, (n - i) * sizeof(float));
}

}  // namespace

int64_t encode_update(const EncodeRequest& request, const Runs& weights) {
  const uint64_t numel = request.numel;
  const DenseLayout layout = checked_layout(request.codec, request.payload_size, numel);
  check_runs(weights, numel);
  if (layout.bits == 8) std::memset(request.payload + numel, 0, layout.codes_size - numel);
  int64_t bad[kMaxParts];
  std::fill_n(bad, kMaxParts, -1);
  for_pieces(numel, layout.block, weights, [&](uint32_t part, Cursor& cursor, uint64_t begin, uint64_t n) {
    alignas(64) float update[kMaxBlock];
    const float* start = static_cast<const float*>(request.x) + begin;
    float* residual = request.state == nullptr ? nullptr : static_cast<float*>(request.state) + begin;
    cursor.over(begin, n, [&](uint64_t at, const float* own, uint64_t count) {
      const float* from = start + at;
      float* to = update + at;
      for_elements(
          count, [=](uint64_t i) { to[i] = from[i] - own[i]; }, from, own, residual == nullptr ? own : residual + at);
    });
    const EncodeJob job{
        update, residual, Dtype::float32, Dtype::float32, request.payload, request.payload + layout.codes_size,
        numel,  begin,    layout.block,   layout.bits,    layout.levels,   request.seed};
    const int64_t index = layout.kernels->encode[static_cast<int>(request.operation)](
        job, begin / layout.block, divide_up(begin + n, layout.block));
    if (bad[part] < 0) bad[part] = index;
  });
  const int64_t* found = std::find_if(bad, bad + kMaxParts, [](int64_t index) { return index >= 0; });
  return found == bad + kMaxParts ? -1 : *found;
}

void outer_step(const ReduceRequest& request, float rate, float lr, const Runs& weights) {
  const uint64_t numel = request.numel;
  std::vector<DenseLayout> layouts;
  layouts.reserve(request.num_packets);
  for (uint32_t k = 0; k < request.num_packets; ++k) {
    layouts.push_back(checked_layout(request.packets[k].codec, request.packets[k].payload_size, numel));
    if (layouts[k].block != layouts[0].block) throw ArgumentError("outer step: expected packets of one block size");
  }
  if (layouts.empty()) throw ArgumentError("outer step: expected at least one packet");
  if (!weights.empty()) check_runs(weights, numel);
  const uint32_t block = layouts[0].block;
  for_pieces(numel, block, weights, [&](uint32_t, Cursor& cursor, uint64_t begin, uint64_t n) {
    alignas(64) float sum[kMaxBlock];
    for (uint32_t k = 0; k < request.num_packets; ++k) {
      const DecodeRequest& packet = request.packets[k];
      const DecodeJob job{packet.payload,
                          packet.payload + layouts[k].codes_size,
                          sum,
                          Dtype::float32,
                          numel,
                          begin,
                          block,
                          layouts[k].bits,
                          request.weight,
                          packet.seed};
      const uint8_t* codes = packet.payload + begin * layouts[k].bits / 8;
      for (uint64_t at = 0; at < n * layouts[k].bits / 8; at += 64) prefetch(codes, at + 2 * kAhead);
      layouts[k].kernels->decode[k > 0](job, begin / block, divide_up(begin + n, block));
    }
    float* start = static_cast<float*>(request.out) + begin;
    for_elements(n, [&sum, start, lr, rate](uint64_t i) { start[i] -= lr * (rate * sum[i]); }, start);
    if (weights.empty()) return;
    cursor.over(begin, n, [&](uint64_t at, float* own, uint64_t count) { copy_past_cache(start + at, own, count); });
  });
}

}  // namespace dance::cpu
