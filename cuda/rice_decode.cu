// Decodes `rice` (codecs/rice.h). One warp takes one chunk, and lane l holds elements l and l + 32 of each block. The
// payload may never have been checked.
//
// Oracle: csrc/cpu/rice/arrays.cpp. Test: tests/codecs/test_ptx.py.
#include "codecs/rice.h"
#include "cuda/check.h"
#include "cuda/elements.h"
#include "cuda/rice.h"

namespace dance::cuda {
namespace {

using rice::kBlock;
using rice::kChunk;
using rice::kRound;

// The shared memory of a warp. No more than kChunk quotients wait at once, so the queue is a ring.
struct Workspace {
  uint8_t queue[kChunk];
  uint16_t ends[kRound];  // of the last quotients, in bits
};

// The unary bits of a chunk. Masks have left them aligned to 2 bytes.
struct Unary {
  const uint16_t* units;
  uint32_t num_units;

  __device__ __forceinline__ uint32_t mask(uint32_t round) const {
    return units[2 * round] | uint32_t{units[2 * round + 1]} << 16;
  }
};

// Returns the number of rounds, and lowers `waiting` to the quotients that are left after them. Each lane tries one.
__device__ __forceinline__ uint32_t count_rounds(const Warp& warp, Unary unary, uint32_t& waiting) {
  for (uint32_t first = 0;; first += kLanes) {
    const bool exists = first + warp.lane < unary.num_units / 2;
    const uint32_t num_ended = exists ? kRound - __popc(unary.mask(first + warp.lane)) : 0;
    const auto after = static_cast<int32_t>(waiting - warp.prefix_sum(num_ended));
    const auto before = after + static_cast<int32_t>(num_ended);
    const uint32_t stops = warp.ballot(!exists || before < static_cast<int32_t>(kRound));
    const uint32_t lane = stops == 0 ? kLanes - 1 : __ffs(static_cast<int>(stops)) - 1;
    waiting = static_cast<uint32_t>(warp.shuffle(stops == 0 ? after : before, lane));
    if (stops != 0) return first + lane;
  }
}

// Puts the `waiting` quotients at the start of the queue. Returns false if their bits are missing.
__device__ __forceinline__ bool read_unary(const Warp& warp, Unary unary, uint32_t waiting, Workspace& workspace) {
  const uint32_t num_rounds = count_rounds(warp, unary, waiting);
  if (waiting >= kRound) return false;
  const uint32_t lower_lanes = (1u << warp.lane) - 1;
  uint32_t head = kRound * num_rounds;
  uint32_t num_found = 0;
  for (uint32_t first = head; num_found < waiting && first < 16 * unary.num_units; first += kLanes) {
    const uint32_t bit = first + warp.lane;
    const bool is_end = bit < 16 * unary.num_units && (unary.units[bit / 16] >> bit % 16 & 1) == 0;
    const uint32_t ends = warp.ballot(is_end);
    const uint32_t rank = num_found + __popc(ends & lower_lanes);
    if (is_end && rank < waiting) workspace.ends[rank] = static_cast<uint16_t>(bit + 1);
    num_found += __popc(ends);
  }
  if (num_found < waiting) return false;
  warp.sync();
  if (warp.lane < waiting) {
    const uint32_t begin = warp.lane == 0 ? head : workspace.ends[warp.lane - 1];
    workspace.queue[(head + warp.lane) % kChunk] = static_cast<uint8_t>(workspace.ends[warp.lane] - begin - 1);
  }
  warp.sync();
  for (uint32_t tail = head + waiting; head > 0;) {
    head -= kRound;
    const uint32_t mask = unary.mask(head / kRound);
    tail -= __popc(mask);
    const bool goes_on = (mask >> warp.lane & 1) != 0;
    const uint32_t quotient = goes_on ? workspace.queue[(tail + __popc(mask & lower_lanes)) % kChunk] + 1 : 0;
    warp.sync();
    workspace.queue[(head + warp.lane) % kChunk] = static_cast<uint8_t>(quotient);
    warp.sync();
  }
  return true;
}

// A chunk whose quotients are in the queue. The default is one of zeros.
struct Chunk {
  float step = 0;
  int32_t centre = 0;
  uint32_t kinds = 0;  // lane l has those of blocks 2 l and 2 l + 1
  const uint32_t* planes = nullptr;
  const uint16_t* masks = nullptr;
};

__device__ __forceinline__ Chunk open_chunk(const Warp& warp, const uint32_t* words, uint32_t num_words,
                                            uint32_t num_blocks, Workspace& workspace) {
  Chunk chunk;
  chunk.step = bits_float(words[0]);
  chunk.centre = static_cast<int16_t>(words[1]);
  uint32_t num_planes = 0;
  uint32_t num_sparse = 0;
  uint32_t waiting = 0;
  for (uint32_t b = 2 * warp.lane; b < 2 * warp.lane + 2 && b < num_blocks; ++b) {
    const uint32_t kind = words[rice::kKindsAt + b / 8] >> 4 * (b % 8) & 15;
    chunk.kinds |= kind << 4 * (b % 2);
    num_planes += rice::count_planes(kind);
    num_sparse += kind == rice::kSparse ? 1 : 0;
    waiting += kind >= rice::kDense ? kBlock : 0;
  }
  num_planes = warp.sum(num_planes);
  num_sparse = warp.sum(num_sparse);
  const uint32_t num_units = 2 * (num_words - rice::planes_at(num_blocks));
  const uint32_t unary_at = 4 * num_planes + num_sparse;
  if (unary_at > num_units || num_units - unary_at > rice::kMaxUnaryBits / 16) return {};
  chunk.planes = words + rice::planes_at(num_blocks);
  chunk.masks = reinterpret_cast<const uint16_t*>(chunk.planes + 2 * num_planes);
  for (uint32_t i = warp.lane; i < num_sparse; i += kLanes) waiting += rice::kGroup * __popc(chunk.masks[i]);
  const Unary unary{chunk.masks + num_sparse, num_units - unary_at};
  return read_unary(warp, unary, warp.sum(waiting), workspace) ? chunk : Chunk{};
}

// Returns the low bits of this lane's two codes, in the halves of a word. They are bits 8 b + r and 8 b + r + 4 of
// each plane, for lane 8 r + b.
__device__ __forceinline__ uint32_t read_planes(const Warp& warp, const uint32_t* planes, uint32_t k) {
  const uint32_t word = warp.lane < 2 * k ? planes[warp.lane] : 0;
  const uint32_t bit = 8 * (warp.lane % 8) + warp.lane / 8;
  uint32_t pair = 0;
  for (uint32_t j = 0; j < k; ++j) {
    const uint32_t bits = warp.shuffle(word, 2 * j + bit / 32) >> bit % 32;
    pair |= ((bits & 1) | (bits & 16) << 12) << j;
  }
  return pair;
}

// With kPlain the output is float32, and is overwritten.
template <bool kPlain>
__global__ void __launch_bounds__(kThreads) decode_chunks(DecodeRequest request) {
  __shared__ Workspace workspaces[kThreads / kLanes];
  Workspace& workspace = workspaces[threadIdx.x / kLanes];
  const Warp warp;
  const Dtype dtype = kPlain ? Dtype::float32 : request.out_dtype;
  const bool add = !kPlain && request.add;
  const uint64_t num_chunks = rice::count_chunks(request.numel);
  const auto* table = reinterpret_cast<const uint32_t*>(request.payload);
  for (uint64_t index = Warp::first(); index < num_chunks; index += Warp::stride()) {
    const uint32_t n = rice::chunk_numel(request.numel, index);
    const auto num_blocks = static_cast<uint32_t>(rice::count_blocks(n));
    const uint32_t begin = index == 0 ? 0 : table[index - 1];
    Chunk chunk;
    if (rice::is_chunk_in_range(begin, table[index], request.payload_size / 4 - num_chunks, num_blocks)) {
      chunk = open_chunk(warp, table + num_chunks + begin, table[index] - begin, num_blocks, workspace);
    }
    const uint8_t* quotients = workspace.queue;
    for (uint32_t b = 0; b < num_blocks; ++b) {
      const uint32_t kind = warp.shuffle(chunk.kinds, b / 2) >> 4 * (b % 2) & 15;
      const uint32_t k = rice::count_planes(kind);
      const uint32_t mask = kind >= rice::kDense ? rice::kAllGroups : kind == rice::kSparse ? *chunk.masks++ : 0;
      const uint32_t low_bits = k > 0 ? read_planes(warp, chunk.planes, k) : 0;
#pragma unroll
      for (uint32_t half = 0; half < 2; ++half) {
        const uint32_t element = kLanes * half + warp.lane;
        if (kBlock * b + element >= n) continue;
        const uint32_t group = element / rice::kGroup;
        const uint32_t place = rice::kGroup * __popc(mask & ((1u << group) - 1)) + element % rice::kGroup;
        const uint32_t quotient = (mask >> group & 1) != 0 ? quotients[place] : 0;
        const auto code = static_cast<uint16_t>(quotient << k | low_bits >> 16 * half);
        const float decoded = saturate(rice::to_value(code, chunk.centre, chunk.step));
        const uint64_t i = index * kChunk + kBlock * b + element;
        const float result = add ? accumulate<true>(load_element(request.out, dtype, i), request.weight, decoded)
                                 : accumulate<false>(0, request.weight, decoded);
        store_element(request.out, dtype, i, result);
      }
      chunk.planes += 2 * k;
      quotients += rice::kGroup * __popc(mask);
    }
    warp.sync();
  }
}

}  // namespace

void decode_rice(const DecodeRequest& request, cudaStream_t stream) {
  const Launch per_chunk = plan_warp_per_span(request.numel, kChunk, /*numel_is_exact=*/true, stream);
  const bool is_plain = request.out_dtype == Dtype::float32 && !request.add;
  launch("dance decode rice", is_plain ? decode_chunks<true> : decode_chunks<false>, per_chunk, request);
}

}  // namespace dance::cuda
