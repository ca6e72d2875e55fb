// The passes of outer_step.h. They work in pieces that stay in the L1 cache, so that each array crosses the memory bus
// once.
#include "cpu/outer_step.h"

#include <algorithm>
#include <cstring>

#if defined(__x86_64__)
#include <xmmintrin.h>
#endif

#include "base/error.h"
#include "cpu/cache_line.h"
#include "cpu/dense.h"
#include "cpu/float_mode.h"
#include "cpu/parallel.h"

namespace dance::cpu {
namespace {

// In elements: a piece, and the prefetch distance. Pieces are too short for the hardware prefetcher, and
// explicit prefetching makes both passes 1.7 times as fast.
constexpr uint64_t kPiece = 512;
constexpr uint64_t kPrefetchDistance = 768;
static_assert(kPiece <= kMaxBlock);

// Returns the layout of a packet. Throws unless it is dense, and has the size of `numel` elements of float32.
DenseLayout checked_layout(const CodecSpec& codec, uint64_t payload_size, uint64_t numel) {
  if (is_sparse(codec.id) || payload_size != payload_nbytes(codec, Dtype::float32, numel)) {
    throw ArgumentError("outer step: expected a dense packet of float32 with as many elements as the start");
  }
  return dense_layout(codec, Dtype::float32, numel);
}

// Throws unless the runs have `numel` elements in all.
void check_runs(const Runs& runs, uint64_t numel) {
  for (const Run& run : runs) numel -= run.numel;
  if (numel != 0) throw ArgumentError("outer step: expected as many weights as the start has elements");
}

// Finds ranges of the flat weight vector in its tensors. The ranges must be visited in increasing order.
class Cursor {
 public:
  explicit Cursor(const Runs& runs) : run_(runs.begin()) {}

  // Calls body(offset, data, count) for each contiguous part of elements [begin, begin + n). Offsets count from
  // `begin`.
  template <class Body>
  void visit_range(uint64_t begin, uint64_t n, Body&& body) {
    for (uint64_t position = begin, count = 0; position < begin + n; position += count) {
      while (position >= run_begin_ + run_->numel) run_begin_ += (run_++)->numel;
      count = std::min(begin + n, run_begin_ + run_->numel) - position;
      body(position - begin, run_->data + (position - run_begin_), count);
    }
  }

 private:
  Runs::const_iterator run_;
  uint64_t run_begin_ = 0;  // the position of *run_ in the flat vector
};

// Calls body(part, cursor, begin, n) for pieces of whole blocks, on several threads.
template <class Body>
void for_each_piece(uint64_t numel, uint64_t block, const Runs& runs, Body&& body) {
  const uint64_t piece = std::max<uint64_t>(1, kPiece / block) * block;
  const FloatMode mode;
  parallel_for(divide_up(numel, piece), kGrain / piece, [&](uint32_t part, uint64_t first, uint64_t last) {
    Cursor cursor(runs);
    for (uint64_t p = first; p < last; ++p) body(part, cursor, p * piece, std::min(piece, numel - p * piece));
#if defined(__x86_64__)
    _mm_sfence();  // orders the non-temporal stores of copy_past_cache before the end of the part
#endif
  });
}

// Prefetches at a byte offset, which may lie past the end of the array.
void prefetch(const void* array, uint64_t num_bytes) {
  __builtin_prefetch(reinterpret_cast<const void*>(reinterpret_cast<uintptr_t>(array) + num_bytes), /*rw=*/0,
                     /*locality=*/2);
}

// Calls body(i) for n elements, and prefetches from `arrays` of float32 once for each cache line.
template <class Body, class... Arrays>
void for_each_element(uint64_t n, Body&& body, const Arrays*... arrays) {
  uint64_t i = 0;
  for (; i + kLineFloats <= n; i += kLineFloats) {
    (prefetch(arrays + i, sizeof(float) * kPrefetchDistance), ...);
#if !defined(__clang__)
#pragma GCC ivdep
#endif
    for (uint64_t k = 0; k < kLineFloats; ++k) body(i + k);
  }
  for (; i < n; ++i) body(i);
}

// Copies with non-temporal stores, since an ordinary store first reads the cache line that it overwrites. They take
// four floats at an address that is a multiple of 16, so the elements before and after are copied as usual.
void copy_past_cache(const float* source, float* target, uint64_t n) {
  uint64_t i = 0;
#if defined(__x86_64__)
  for (; i < n && reinterpret_cast<uintptr_t>(target + i) % 16 != 0; ++i) target[i] = source[i];
  for (; i + 4 <= n; i += 4) _mm_stream_ps(target + i, _mm_loadu_ps(source + i));
#endif
  std::memcpy(target + i, source + i, (n - i) * sizeof(float));
}

}  // namespace

int64_t encode_update(const EncodeRequest& request, const Runs& weights) {
  const uint64_t numel = request.numel;
  const DenseLayout layout = checked_layout(request.codec, request.payload_size, numel);
  check_runs(weights, numel);
  // Codes of one byte may be followed by padding, which the kernels do not write.
  if (layout.bits == 8) std::memset(request.payload + numel, 0, layout.codes_size - numel);
  int64_t first_nonfinite[kMaxParts];
  std::fill_n(first_nonfinite, kMaxParts, -1);
  for_each_piece(numel, layout.block, weights, [&](uint32_t part, Cursor& cursor, uint64_t begin, uint64_t n) {
    alignas(64) float update[kMaxBlock];
    const float* start = static_cast<const float*>(request.x) + begin;
    float* residual = request.state == nullptr ? nullptr : static_cast<float*>(request.state) + begin;
    cursor.visit_range(begin, n, [&](uint64_t offset, const float* local, uint64_t count) {
      const float* shared = start + offset;
      float* difference = update + offset;
      // The arrays after the body are only prefetched. Without a residual, `local` stands in for it.
      for_each_element(
          count, [=](uint64_t i) { difference[i] = shared[i] - local[i]; }, shared, local,
          residual == nullptr ? local : residual + offset);
    });
    const EncodeJob job{
        update, residual, Dtype::float32, Dtype::float32, request.payload, request.payload + layout.codes_size,
        numel,  begin,    layout.block,   layout.bits,    layout.levels,   request.seed};
    const int64_t index = layout.kernels->encode[static_cast<int>(request.operation)](
        job, begin / layout.block, divide_up(begin + n, layout.block));
    if (first_nonfinite[part] < 0) first_nonfinite[part] = index;
  });
  const int64_t* first_hit =
      std::find_if(first_nonfinite, first_nonfinite + kMaxParts, [](int64_t index) { return index >= 0; });
  return first_hit == first_nonfinite + kMaxParts ? -1 : *first_hit;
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
  for_each_piece(numel, block, weights, [&](uint32_t, Cursor& cursor, uint64_t begin, uint64_t n) {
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
      // Prefetches as many bytes of codes as this piece has, 2 * kPrefetchDistance bytes further on.
      const uint8_t* codes = packet.payload + begin * layouts[k].bits / 8;
      for (uint64_t offset = 0; offset < n * layouts[k].bits / 8; offset += kLineBytes) {
        prefetch(codes, offset + 2 * kPrefetchDistance);
      }
      layouts[k].kernels->decode[/*add=*/k > 0](job, begin / block, divide_up(begin + n, block));
    }
    float* start = static_cast<float*>(request.out) + begin;
    for_each_element(n, [&sum, start, lr, rate](uint64_t i) { start[i] -= lr * (rate * sum[i]); }, start);
    if (weights.empty()) return;
    cursor.visit_range(begin, n, [&](uint64_t offset, float* local, uint64_t count) {
      copy_past_cache(start + offset, local, count);
    });
  });
}

}  // namespace dance::cpu
