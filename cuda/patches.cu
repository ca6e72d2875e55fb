// The kernels of patches (patches.h, docs/format.md). A thread block is one warp, and codes one chunk.
//
// Lane l takes elements l, l + 32, ... of the chunk. A step is the difference between the new and the old bits of an
// element, and elements are grouped into classes by their old exponent. Lane 0 alone reads and writes the sequential
// bit streams. In dense chunks, each lane runs one of 32 interleaved rANS coders.
#include "cuda/check.h"
#include "cuda/patches.h"
#include "cuda/plain_decode.h"
#include "cuda/plain_encode.h"
#include "patches/bits.h"

namespace dance::cuda {
namespace {

using namespace patches;
using patches::kLanes;

constexpr uint32_t kMaxEncodedNbytes = 8 * kChunk;

// The global scratch memory of one chunk. The members of each union are never needed at the same time.
struct ChunkScratch {
  struct Lists {
    uint32_t ranks[2 * kChunk + 64], sizes[2 * kChunk + 64];
  };
  struct Planes {
    plain::Slot slots[5];
    uint8_t decoded[4 * kChunk];
  };
  union {
    uint8_t bytes[kMaxEncodedNbytes];
    struct {
      uint32_t elements[kChunk], steps[kChunk];
    } decoded;
  };
  union {
    Lists lists;
    Planes planes;
  };
  uint32_t nbytes;  // of the encoded chunk, which is in `bytes` or, if it is plain, in planes.slots
  Mode mode;
};
static_assert(sizeof(ChunkScratch) <= kChunkScratch);

// The elements of a chunk, of `width` bytes each. Reading past the end gives zeros.
struct Elements {
  const void* data;
  uint32_t n, width;

  __device__ uint32_t operator[](uint32_t i) const {
    if (i >= n) return 0;
    if (width == 4) return static_cast<const uint32_t*>(data)[i];
    return width == 2 ? static_cast<const uint16_t*>(data)[i] : static_cast<const uint8_t*>(data)[i];
  }
};

// Returns one chunk of `array`, which is empty if `array` is null.
__device__ Elements chunk_of(const void* array, const Job& job, uint64_t chunk) {
  const uint64_t first = chunk * kChunk;
  const uint32_t n = job.numel - first < kChunk ? static_cast<uint32_t>(job.numel - first) : kChunk;
  return {static_cast<const char*>(array) + first * job.layout.width, array == nullptr ? 0 : n, job.layout.width};
}

// Counts the bits of a ballot that belong to lower lanes.
__device__ uint32_t count_lower_lanes(uint32_t mask) { return __popc(mask & ((1u << threadIdx.x) - 1)); }
__device__ uint32_t broadcast_from_lane0(uint32_t value) { return __shfl_sync(kAllLanes, value, 0); }

// Computes a chunk's share of the digest, in every lane. `block` is the index of its first block in the whole array.
template <class Array>
__device__ uint64_t compute_digest(const Array& elements, uint32_t n, uint32_t width, uint64_t block) {
  const uint32_t elements_per_word = 8 / width;
  uint64_t digest = 0;
  for (uint32_t start = 0; start < n; start += kBlock, ++block) {
    uint64_t sum = 0;
    for (uint32_t j = threadIdx.x; j < kBlock / elements_per_word; j += kLanes) {
      uint64_t word = 0;
      for (uint32_t i = 0; i < elements_per_word; ++i) {
        word |= uint64_t{elements[start + j * elements_per_word + i]} << 8 * width * i;
      }
      const uint64_t key = key_of(j);
      sum += uint64_t{static_cast<uint32_t>(word + key)} * static_cast<uint32_t>((word >> 32) + (key >> 32));
    }
    for (int distance = 16; distance != 0; distance /= 2) sum += __shfl_xor_sync(kAllLanes, sum, distance);
    digest += block_digest(sum, block);
  }
  return digest;
}

// The old elements of a chunk, which assign each element to a class.
struct Base {
  Elements old;
  Layout layout;
  uint32_t top_exponent;  // the largest exponent in a sample of 32 elements
  uint32_t merged;        // 1 if neighbouring classes are merged in pairs

  __device__ Base(Elements elements, Layout element_layout, Mode mode)
      : old(elements), layout(element_layout), merged(mode == Mode::coarse) {
    top_exponent = layout.exponent(old[sample_at(threadIdx.x, old.n)]);
    for (int distance = 16; distance != 0; distance /= 2) {
      top_exponent = ~min_of(~top_exponent, ~__shfl_xor_sync(kAllLanes, top_exponent, distance));
    }
  }
  __device__ uint32_t class_at(uint32_t i) const { return class_of(layout.exponent(old[i]), top_exponent) >> merged; }
  __device__ int32_t step_at(uint32_t i, Elements now) const {
    const uint32_t unused = 32 - 8 * layout.width;
    return static_cast<int32_t>((now[i] - old[i]) << unused) >> unused;
  }
};

__device__ uint32_t step_magnitude(int32_t step) { return step < 0 ? 0 - static_cast<uint32_t>(step) : step; }

// Counts the elements of each class as the warp passes over a chunk. Lane c holds the count of class c.
struct ClassCounter {
  uint32_t count = 0;

  // Each lane passes the class of one element, and gets the element's rank within that class. Four ballots, one for
  // each bit of the class, tell which lanes have the same class (`peers`), and which have the class that this lane
  // counts (`members`).
  __device__ uint32_t next_rank(uint32_t class_index, bool counted) {
    uint32_t peers = __ballot_sync(kAllLanes, counted);
    uint32_t members = threadIdx.x < kClasses ? peers : 0;
    for (uint32_t bit = 0; bit < 4; ++bit) {
      const uint32_t bit_ballot = __ballot_sync(kAllLanes, class_index >> bit & 1);
      peers &= class_index >> bit & 1 ? bit_ballot : ~bit_ballot;
      members &= threadIdx.x >> bit & 1 ? bit_ballot : ~bit_ballot;
    }
    const uint32_t rank = __shfl_sync(kAllLanes, count, class_index) + count_lower_lanes(peers);
    count += __popc(members);
    return rank;
  }

  // Replaces the counts by their exclusive prefix sums, and stores these in `starts`. Later calls of next_rank then
  // give positions in a list that is sorted by class.
  __device__ void convert_to_starts(uint32_t* starts) {
    uint32_t start = 0;
    for (uint32_t c = 0; c < kClasses; ++c) start += __shfl_sync(kAllLanes, count, c) * (c < threadIdx.x);
    starts[threadIdx.x] = count = start;
    __syncwarp();
  }
};

// ---- sparse chunks

// Lists the changed elements of each class by rank, magnitude and sign, and returns the number of bytes written.
__device__ uint32_t encode_sparse(const Base& base, Elements now, uint8_t* out, ChunkScratch::Lists& lists) {
  __shared__ uint32_t class_sizes[kLanes], change_starts[kLanes];
  uint32_t *values = lists.ranks + kChunk, *signs = lists.sizes + kChunk;
  ClassCounter all_counter, changed;
  for (uint32_t i = threadIdx.x; i < padded(now.n); i += kLanes) {
    changed.next_rank(base.class_at(i), now[i] != base.old[i]);
  }
  changed.convert_to_starts(change_starts);
  for (uint32_t i = threadIdx.x; i < padded(now.n); i += kLanes) {
    const int32_t step = base.step_at(i, now);
    const uint32_t c = base.class_at(i);
    const uint32_t rank = all_counter.next_rank(c, true);
    const uint32_t position = changed.next_rank(c, step != 0);
    if (step == 0) continue;
    lists.ranks[position] = rank;
    lists.sizes[position] = step_magnitude(step);
    signs[position] = step < 0;
  }
  class_sizes[threadIdx.x] = all_counter.count;
  __syncwarp();
  BitWriter writer(out);
  for (uint32_t c = 0, count = 0; threadIdx.x == 0 && c < kClasses >> base.merged; ++c) {
    const uint32_t position = change_starts[c];
    const uint32_t order = head_order(count);
    count = change_starts[c + 1] - position;
    write_list(writer, order, class_sizes[c], count, lists.ranks + position, lists.sizes + position, values);
    for (uint32_t i = 0; i < count; ++i) writer.put(signs[position + i], 1);
  }
  return broadcast_from_lane0(static_cast<uint32_t>(writer.end() - out));
}

// Decodes a sparse chunk into scratch.decoded.elements, and returns whether it was valid.
__device__ bool decode_sparse(const Base& base, const uint8_t* bytes, uint32_t nbytes, ChunkScratch& scratch) {
  __shared__ uint32_t starts[kLanes];
  uint32_t* steps = scratch.decoded.steps;
  ClassCounter all_counter;
  for (uint32_t i = threadIdx.x; i < padded(base.old.n); i += kLanes) {
    all_counter.next_rank(base.class_at(i), true);
    steps[i] = 0;
  }
  all_counter.convert_to_starts(starts);
  BitReader reader(bytes, nbytes);
  for (uint32_t c = 0, count = 0; threadIdx.x == 0 && c < kClasses >> base.merged; ++c) {
    const uint32_t head = reader.exp_golomb(head_order(count));
    count = read_list(reader, head, starts[c + 1] - starts[c], scratch.lists.ranks, scratch.lists.sizes);
    for (uint32_t i = 0; i < count; ++i) {
      steps[starts[c] + scratch.lists.ranks[i]] =
          reader.get(1) != 0 ? 0 - scratch.lists.sizes[i] : scratch.lists.sizes[i];
    }
  }
  __syncwarp();
  for (uint32_t i = threadIdx.x; i < padded(base.old.n); i += kLanes) {
    scratch.decoded.elements[i] = base.old[i] + steps[all_counter.next_rank(base.class_at(i), true)];
  }
  return broadcast_from_lane0(reader.ok() && reader.nbytes_read() == nbytes);
}

// ---- dense chunks

// The rANS symbol of a step's magnitude: its bit length, and the bit below its leading one.
__device__ uint32_t symbol_of(uint32_t size) {
  const uint32_t high = bit_length(size) - 1;
  return size < 2 ? size : 2 * high + (size >> (high - 1) & 1);
}

// The sign and the remaining bits of a step follow its symbol, in up to two parts. Returns the bits in part 0 or 1.
__device__ uint32_t extra_bits(uint32_t symbol, uint32_t part) {
  const uint32_t count = symbol < 2 ? symbol : min_of(symbol / 2, 2 * kStateBits);
  return part == 0 ? min_of(count, kStateBits) : count - min_of(count, kStateBits);
}

// Turns the weights of a class into table entries, with the frequency of a symbol in the low half and the cumulative
// frequency in the high half.
__device__ void build_table_row(uint32_t* row) {
  normalize_weights(row, kSymbols);
  for (uint32_t s = 0, start = 0; s < kSymbols; start += row[s++] & 0xffff) row[s] |= start << 16;
}

// Writes the symbol weights of each class, the rANS words of all steps, and the 32 final states. rANS decodes in
// reverse, so the elements are encoded from last to first. Returns the number of bytes written.
__device__ uint32_t encode_dense(const Base& base, Elements now, uint8_t* out) {
  __shared__ uint32_t table[kClasses][kSymbols];
  for (uint32_t i = threadIdx.x; i < kClasses * kSymbols; i += kLanes) table[i / kSymbols][i % kSymbols] = 0;
  __syncwarp();
  for (uint32_t i = threadIdx.x; i < padded(now.n); i += kLanes) {
    atomicAdd(&table[base.class_at(i)][symbol_of(step_magnitude(base.step_at(i, now)))], 1u);
  }
  __syncwarp();
  BitWriter writer(out);
  for (uint32_t c = 0; threadIdx.x == 0 && c < kClasses; ++c) {
    for (uint32_t& count : table[c]) count = weight_of(count);
    write_weights(writer, table[c]);
    build_table_row(table[c]);
  }
  __syncwarp();
  uint32_t offset = broadcast_from_lane0(static_cast<uint32_t>(writer.end() - out));
  uint32_t state = 1 << kStateBits;
  // One rANS step. Lanes whose state would overflow first emit its low 16 bits, in order of lane.
  const auto encode_symbol = [&](uint32_t start, uint32_t frequency, uint32_t scale_bits) {
    const bool must_emit = state >= frequency << (31 - scale_bits);
    const uint32_t mask = __ballot_sync(kAllLanes, must_emit);
    for (uint32_t b = 0; must_emit && b < 2; ++b, state >>= 8) {
      out[offset + 2 * count_lower_lanes(mask) + b] = static_cast<uint8_t>(state);
    }
    offset += 2 * __popc(mask);
    state = (state / frequency << scale_bits) + state % frequency + start;
  };
  for (uint32_t end = padded(now.n); end != 0; end -= kLanes) {
    const uint32_t i = end - kLanes + threadIdx.x;
    const int32_t step = base.step_at(i, now);
    const uint32_t symbol = symbol_of(step_magnitude(step));
    const uint32_t entry = table[base.class_at(i)][symbol];
    for (uint32_t part = now.width == 4 ? 2 : 1; part-- > 0;) {
      const uint32_t count = extra_bits(symbol, part);
      encode_symbol((step_magnitude(step) << 1 | (step < 0)) >> part * kStateBits & ((1u << count) - 1), 1, count);
    }
    encode_symbol(entry >> 16, entry & 0xffff, kScaleBits);
  }
  for (uint32_t b = 0; b < 4; ++b) out[offset + 4 * threadIdx.x + b] = static_cast<uint8_t>(state >> 8 * b);
  return offset + 4 * kLanes;
}

// Reverses encode_dense, reading the rANS words from the end. Returns whether the chunk was valid.
__device__ bool decode_dense(const Base& base, const uint8_t* bytes, uint32_t nbytes, uint32_t* elements) {
  __shared__ uint32_t table[kClasses][kSymbols];
  BitReader reader(bytes, nbytes);
  for (uint32_t c = 0; threadIdx.x == 0 && c < kClasses; ++c) {
    if (read_weights(reader, table[c], 16 * base.layout.width - 1)) build_table_row(table[c]);
  }
  __syncwarp();
  const uint32_t begin = broadcast_from_lane0(reader.nbytes_read());
  if (begin + 4 * kLanes > nbytes) return false;
  uint32_t offset = nbytes - 4 * kLanes;
  uint32_t state = 0;
  for (uint32_t b = 0; b < 4; ++b) state |= uint32_t{bytes[offset + 4 * threadIdx.x + b]} << 8 * b;
  bool valid = __ballot_sync(kAllLanes, static_cast<int32_t>(state) < 1 << kStateBits) == 0;
  // Lanes whose state has become too small read 16 more bits.
  const auto refill = [&] {
    const uint32_t mask = __ballot_sync(kAllLanes, state < 1 << kStateBits);
    valid = valid && offset - begin >= 2u * __popc(mask);
    if (!valid) return;
    offset -= 2 * __popc(mask);
    const uint8_t* word = bytes + offset + 2 * count_lower_lanes(mask);
    if (state < 1 << kStateBits) state = state << 16 | word[1] << 8 | word[0];
  };
  for (uint32_t i = threadIdx.x; valid && i < padded(base.old.n); i += kLanes) {
    const uint32_t *row = table[base.class_at(i)], slot = state % kScale;
    uint32_t symbol = 0;
    uint32_t bits = 0;
    for (uint32_t step = kSymbols / 2; step != 0; step /= 2) symbol += row[symbol + step] >> 16 <= slot ? step : 0;
    state = (row[symbol] & 0xffff) * (state / kScale) + slot - (row[symbol] >> 16);
    refill();
    for (uint32_t part = 0; part < (base.layout.width == 4 ? 2 : 1); ++part) {
      const uint32_t count = extra_bits(symbol, part);
      bits |= (state & ((1u << count) - 1)) << part * kStateBits;
      state >>= count;
      refill();
    }
    const uint32_t size = (symbol < 2 ? symbol : (2 | symbol % 2) << (symbol / 2 - 1)) | bits >> 1;
    elements[i] = base.old[i] + (bits % 2 == 0 ? size : 0 - size);
  }
  return __ballot_sync(kAllLanes, !valid || offset != begin || state != 1 << kStateBits) == 0;
}

// ---- plain chunks

// Decodes a chunk that needs no base, and widens its elements into scratch.decoded.elements.
__device__ bool decode_plain(const Frame& frame, uint32_t n, Layout layout, ChunkScratch& scratch) {
  if (!plain::decode_chunk(frame, n, layout, scratch.planes.slots, scratch.planes.decoded)) return false;
  __syncwarp();
  const Elements decoded = {scratch.planes.decoded, n, layout.width};
  for (uint32_t i = threadIdx.x; i < padded(n); i += kLanes) scratch.decoded.elements[i] = decoded[i];
  return true;
}

// ---- kernels

// Each warp encodes one chunk into its scratch memory, and reports its size and digests.
__global__ void __launch_bounds__(kLanes) encode_chunks(Job job, ChunkReport* reports, ChunkScratch* scratches) {
  for (uint64_t chunk = blockIdx.x; chunk * kChunk < job.numel; chunk += gridDim.x) {
    ChunkScratch& scratch = scratches[chunk];
    const Elements old = chunk_of(job.old, job, chunk);
    const Elements now = chunk_of(job.now, job, chunk);
    const uint64_t block = (job.start + chunk * kChunk) / kBlock;
    const uint64_t base_digest = compute_digest(old, old.n, old.width, block);
    const uint64_t result_digest = compute_digest(now, now.n, now.width, block);
    uint32_t changed = job.old == nullptr ? now.n : 0;
    uint32_t nbytes = 0;
    for (uint32_t i = threadIdx.x; i < padded(old.n); i += kLanes) {
      changed += __popc(__ballot_sync(kAllLanes, old[i] != now[i]));
    }
    Mode mode = choose_mode(changed, now.n);
    if (job.old != nullptr && changed != 0) {
      const Base classes(old, job.layout, mode);
      nbytes = mode == Mode::dense ? encode_dense(classes, now, scratch.bytes)
                                   : encode_sparse(classes, now, scratch.bytes, scratch.lists);
    }
    __syncwarp();
    if (job.old == nullptr || tries_plain(nbytes, now.n, job.layout)) {
      plain::encode_chunk(now.data, now.n, job.layout, scratch.planes.slots);
      const uint32_t plain_nbytes = plain::encoded_nbytes(scratch.planes.slots, job.layout.width);
      if (job.old == nullptr || plain_nbytes < nbytes) {
        mode = Mode::plain;
        nbytes = plain_nbytes;
      }
    }
    if (threadIdx.x == 0) {
      scratch.nbytes = nbytes;
      scratch.mode = mode;
      reports[chunk] = {frame_nbytes(nbytes) + nbytes, base_digest, result_digest, changed};
    }
  }
}

// Each warp copies one encoded chunk to the payload, behind all earlier chunks.
__global__ void __launch_bounds__(kLanes)
    join_chunks(Job job, const ChunkReport* reports, const ChunkScratch* scratches, uint8_t* out) {
  for (uint64_t chunk = blockIdx.x; chunk * kChunk < job.numel; chunk += gridDim.x) {
    const ChunkScratch& scratch = scratches[chunk];
    uint8_t* target = out;
    for (uint64_t earlier = 0; earlier < chunk; ++earlier) target += reports[earlier].nbytes;
    if (threadIdx.x == 0) write_frame(target, scratch.nbytes, scratch.mode);
    target += frame_nbytes(scratch.nbytes);
    if (scratch.mode == Mode::plain) {
      plain::join_planes(scratch.planes.slots, job.layout.width, target);
    } else {
      copy_bytes(target, scratch.bytes, scratch.nbytes);
    }
  }
}

// Decodes a chunk of any mode into scratch.decoded.elements. An empty coarse chunk means that nothing has changed.
__device__ bool decode_chunk(const Job& job, Elements old, uint32_t n, const Frame& frame, ChunkScratch& scratch) {
  if (frame.mode == Mode::plain) return decode_plain(frame, n, job.layout, scratch);
  if (job.old == nullptr) return false;
  const Base base(old, job.layout, frame.mode);
  if (frame.mode == Mode::dense) return decode_dense(base, frame.bytes, frame.nbytes, scratch.decoded.elements);
  if (frame.nbytes != 0) return decode_sparse(base, frame.bytes, frame.nbytes, scratch);
  for (uint32_t i = threadIdx.x; i < padded(n); i += kLanes) scratch.decoded.elements[i] = old[i];
  return frame.mode == Mode::coarse;
}

// Each warp follows the frames up to its chunk, decodes it, writes it to job.now, and reports its digests.
__global__ void __launch_bounds__(kLanes) decode_chunks(Job job, ChunkReport* reports, ChunkScratch* scratches) {
  for (uint64_t chunk = blockIdx.x; chunk * kChunk < job.numel; chunk += gridDim.x) {
    const Elements old = chunk_of(job.old, job, chunk);
    const uint32_t n = chunk_of(scratches, job, chunk).n;
    const uint32_t width = job.layout.width;
    const uint64_t block = (job.start + chunk * kChunk) / kBlock;
    const uint64_t base_digest = compute_digest(old, old.n, width, block);
    uint32_t* elements = scratches[chunk].decoded.elements;
    const uint8_t *cursor = job.payload, *begin = cursor;
    Frame frame = {};
    bool valid = true;
    for (uint64_t i = 0; valid && i <= chunk; ++i) {
      begin = cursor;
      valid = read_frame(cursor, job.payload + job.nbytes, frame);
    }
    valid = valid && decode_chunk(job, old, n, frame, scratches[chunk]);
    __syncwarp();
    for (uint32_t i = threadIdx.x; valid && i < padded(n); i += kLanes) {
      const uint32_t element = elements[i] &= 0xffffffffu >> (32 - 8 * width);
      valid = __ballot_sync(kAllLanes, i >= n && element != 0) == 0;
      for (uint32_t b = 0; job.now != nullptr && i < n && b < width; ++b) {
        static_cast<uint8_t*>(job.now)[(chunk * kChunk + i) * width + b] = static_cast<uint8_t>(element >> 8 * b);
      }
    }
    __syncwarp();
    const uint64_t result_digest = valid ? compute_digest(elements, n, width, block) : 0;
    if (threadIdx.x == 0) {
      reports[chunk] = {valid ? static_cast<uint64_t>(cursor - begin) : 0, base_digest, result_digest, 0};
    }
  }
}

Launch plan_warp_per_chunk(const Job& job, Device device) {
  return {(job.numel + kChunk - 1) / kChunk, kLanes, stream_of(device)};
}

}  // namespace

void encode_patch(const Job& job, uint8_t* out, ChunkReport* reports, void* scratch, Device device) {
  const DeviceGuard guard(device.ordinal);
  launch("dance encode patch", encode_chunks, plan_warp_per_chunk(job, device), job, reports, scratch);
  launch("dance join chunks", join_chunks, plan_warp_per_chunk(job, device), job, reports, scratch, out);
}

void decode_patch(const Job& job, ChunkReport* reports, void* scratch, Device device) {
  const DeviceGuard guard(device.ordinal);
  launch("dance decode patch", decode_chunks, plan_warp_per_chunk(job, device), job, reports, scratch);
}

}  // namespace dance::cuda
