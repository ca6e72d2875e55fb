// The kernels of patches (patches.h, spec/format.md). A thread block is one warp, and codes one chunk.
//
// Lane l takes elements l, l + 32, ... of the chunk. A step is the difference between the new and the old bits of an
// element, and elements are grouped into classes by their old exponent. Lane 0 alone reads and writes the sequential
// bit streams. In dense chunks, each lane runs one of 32 interleaved rANS coders.
//
// Oracle: csrc/patches/arrays.cpp. Test: tests/patches/test_patches_cuda.py.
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
constexpr uint32_t kMaxWidth = 4;  // the bytes of the widest element
constexpr uint32_t kClassBits = 4;
static_assert(kClasses == 1u << kClassBits);

// Between symbols, the state of an rANS coder is at least kMinState and below 2^31. It moves to and from the stream in
// words of 16 bits.
constexpr int kMinState = 1 << kStateBits;
constexpr int kStateNbytes = 4;
constexpr int kRansWordNbytes = 2;

// The global scratch memory of one chunk. The members of each union are never needed at the same time.
struct ChunkScratch {
  // The lists of a sparse chunk, with the room that read_list needs.
  struct Lists {
    uint32_t ranks[2 * kChunk + 64], sizes[2 * kChunk + 64];
  };
  struct Planes {
    plain::Slot slots[kMaxWidth + 1];
    uint8_t decoded[kMaxWidth * kChunk];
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
// The elements of a block are joined into words of 64 bits, which the lanes take in turn. Each half of a word is added
// to that of a key, and the products of the two halves are summed over the block (the NH hash).
template <class Array>
__device__ uint64_t compute_digest(const Array& elements, uint32_t n, uint32_t width, uint64_t block) {
  const uint32_t elements_per_word = 8 / width;
  uint64_t digest = 0;
  for (uint32_t start = 0; start < n; start += kBlock, ++block) {
    uint64_t sum = 0;
    for (uint32_t word_index = threadIdx.x; word_index < kBlock / elements_per_word; word_index += kLanes) {
      uint64_t word = 0;
      for (uint32_t i = 0; i < elements_per_word; ++i) {
        word |= uint64_t{elements[start + word_index * elements_per_word + i]} << 8 * width * i;
      }
      const uint64_t key = key_of(word_index);
      sum += uint64_t{static_cast<uint32_t>(word + key)} * static_cast<uint32_t>((word >> 32) + (key >> 32));
    }
    for (int distance = kLanes / 2; distance != 0; distance /= 2) sum += __shfl_xor_sync(kAllLanes, sum, distance);
    digest += block_digest(sum, block);
  }
  return digest;
}

// The old elements of a chunk, which assign each element to a class.
struct Base {
  Elements old;
  Layout layout;
  uint32_t top_exponent;  // the largest exponent in a sample of 32 elements
  uint32_t class_shift;   // 1 if neighbouring classes are merged in pairs, and otherwise 0

  __device__ Base(Elements elements, Layout element_layout, Mode mode)
      : old(elements), layout(element_layout), class_shift(mode == Mode::coarse) {
    // Each lane takes one sample, and shuffles find the maximum, as the complement of the least complement.
    top_exponent = layout.exponent(old[sample_at(threadIdx.x, old.n)]);
    for (int distance = kLanes / 2; distance != 0; distance /= 2) {
      top_exponent = ~min_of(~top_exponent, ~__shfl_xor_sync(kAllLanes, top_exponent, distance));
    }
  }
  __device__ uint32_t class_at(uint32_t i) const {
    return class_of(layout.exponent(old[i]), top_exponent) >> class_shift;
  }
  // Returns the step of element i as a signed number of the element's width.
  __device__ int32_t step_at(uint32_t i, Elements now) const {
    const uint32_t unused_bits = 32 - 8 * layout.width;
    return static_cast<int32_t>((now[i] - old[i]) << unused_bits) >> unused_bits;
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
    for (uint32_t bit = 0; bit < kClassBits; ++bit) {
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

// Lists the changed elements of each class by rank, magnitude and sign, and returns the number of bytes written. An
// element's rank is its position among all elements of its class.
__device__ uint32_t encode_sparse(const Base& base, Elements now, uint8_t* out, ChunkScratch::Lists& lists) {
  __shared__ uint32_t class_sizes[kLanes], change_starts[kLanes];
  // The changes fill at most the first half of each list, so the second halves are free.
  uint32_t *list_scratch = lists.ranks + kChunk, *signs = lists.sizes + kChunk;
  // The first pass counts the changes of each class. The second stores them in the lists, sorted by class.
  ClassCounter element_counter, change_counter;
  for (uint32_t i = threadIdx.x; i < padded(now.n); i += kLanes) {
    change_counter.next_rank(base.class_at(i), now[i] != base.old[i]);
  }
  change_counter.convert_to_starts(change_starts);
  for (uint32_t i = threadIdx.x; i < padded(now.n); i += kLanes) {
    const int32_t step = base.step_at(i, now);
    const uint32_t class_index = base.class_at(i);
    const uint32_t rank = element_counter.next_rank(class_index, /*counted=*/true);
    const uint32_t position = change_counter.next_rank(class_index, step != 0);
    if (step == 0) continue;
    lists.ranks[position] = rank;
    lists.sizes[position] = step_magnitude(step);
    signs[position] = step < 0;
  }
  class_sizes[threadIdx.x] = element_counter.count;
  __syncwarp();
  // Lane 0 writes the list and the signs of each class. The Golomb order of a list's first number depends on the
  // number of changes in the class before.
  BitWriter writer(out);
  for (uint32_t class_index = 0, count = 0; threadIdx.x == 0 && class_index < kClasses >> base.class_shift;
       ++class_index) {
    const uint32_t position = change_starts[class_index];
    const uint32_t order = head_order(count);
    count = change_starts[class_index + 1] - position;
    write_list(writer, order, class_sizes[class_index], count, lists.ranks + position, lists.sizes + position,
               list_scratch);
    for (uint32_t i = 0; i < count; ++i) writer.put(signs[position + i], 1);
  }
  return broadcast_from_lane0(static_cast<uint32_t>(writer.end() - out));
}

// Decodes a sparse chunk into scratch.decoded.elements, and returns whether it was valid. The warp first counts the
// elements of each class. Lane 0 then reads the lists into `steps`, which is sorted by class and rank. Finally each
// element finds its step there, and adds it to its old bits.
__device__ bool decode_sparse(const Base& base, const uint8_t* bytes, uint32_t nbytes, ChunkScratch& scratch) {
  __shared__ uint32_t class_starts[kLanes];
  uint32_t* steps = scratch.decoded.steps;
  ClassCounter element_counter;
  for (uint32_t i = threadIdx.x; i < padded(base.old.n); i += kLanes) {
    element_counter.next_rank(base.class_at(i), /*counted=*/true);
    steps[i] = 0;
  }
  element_counter.convert_to_starts(class_starts);
  BitReader reader(bytes, nbytes);
  for (uint32_t class_index = 0, count = 0; threadIdx.x == 0 && class_index < kClasses >> base.class_shift;
       ++class_index) {
    const uint32_t head = reader.exp_golomb(head_order(count));
    count = read_list(reader, head, class_starts[class_index + 1] - class_starts[class_index], scratch.lists.ranks,
                      scratch.lists.sizes);
    for (uint32_t i = 0; i < count; ++i) {
      steps[class_starts[class_index] + scratch.lists.ranks[i]] =
          reader.get(1) != 0 ? 0 - scratch.lists.sizes[i] : scratch.lists.sizes[i];
    }
  }
  __syncwarp();
  for (uint32_t i = threadIdx.x; i < padded(base.old.n); i += kLanes) {
    scratch.decoded.elements[i] = base.old[i] + steps[element_counter.next_rank(base.class_at(i), /*counted=*/true)];
  }
  return broadcast_from_lane0(reader.ok() && reader.nbytes_read() == nbytes);
}

// ---- dense chunks

// The rANS symbol of a step's magnitude: its bit length, and the bit below its leading one. 0 and 1 are their own
// symbols.
__device__ uint32_t symbol_of(uint32_t size) {
  const uint32_t top_bit = bit_length(size) - 1;
  return size < 2 ? size : 2 * top_bit + (size >> (top_bit - 1) & 1);
}

// The sign and the remaining bits of a step follow its symbol, in up to two parts. Returns the number of bits in
// part 0 or 1. A part has at most kStateBits.
__device__ uint32_t extra_bits(uint32_t symbol, uint32_t part) {
  const uint32_t count = symbol < 2 ? symbol : min_of(symbol / 2, 2 * kStateBits);
  return part == 0 ? min_of(count, kStateBits) : count - min_of(count, kStateBits);
}

// Turns the weights of a class into table entries, with the frequency of a symbol in the low half and the cumulative
// frequency in the high half.
__device__ void build_table_row(uint32_t* row) {
  normalize_weights(row, kSymbols);
  for (uint32_t symbol = 0, start = 0; symbol < kSymbols; start += row[symbol++] & 0xffff) row[symbol] |= start << 16;
}

// Writes the symbol weights of each class, the rANS words of all steps, and the 32 final states. rANS decodes in
// reverse, so the elements are encoded from last to first. Returns the number of bytes written.
__device__ uint32_t encode_dense(const Base& base, Elements now, uint8_t* out) {
  __shared__ uint32_t table[kClasses][kSymbols];
  // The table first counts the symbols of each class. Lane 0 turns the counts into weights, and these into entries.
  for (uint32_t i = threadIdx.x; i < kClasses * kSymbols; i += kLanes) table[i / kSymbols][i % kSymbols] = 0;
  __syncwarp();
  for (uint32_t i = threadIdx.x; i < padded(now.n); i += kLanes) {
    atomicAdd(&table[base.class_at(i)][symbol_of(step_magnitude(base.step_at(i, now)))], 1u);
  }
  __syncwarp();
  BitWriter writer(out);
  for (uint32_t class_index = 0; threadIdx.x == 0 && class_index < kClasses; ++class_index) {
    for (uint32_t& count : table[class_index]) count = weight_of(count);
    write_weights(writer, table[class_index]);
    build_table_row(table[class_index]);
  }
  __syncwarp();
  uint32_t offset = broadcast_from_lane0(static_cast<uint32_t>(writer.end() - out));
  uint32_t state = kMinState;
  // One rANS step, for a symbol that has `frequency` of 2^scale_bits slots from `start` on. Lanes whose state would
  // overflow first emit its low 16 bits, in order of lane.
  const auto encode_symbol = [&](uint32_t start, uint32_t frequency, uint32_t scale_bits) {
    const bool must_emit = state >= frequency << (31 - scale_bits);
    const uint32_t emitting_lanes = __ballot_sync(kAllLanes, must_emit);
    for (uint32_t byte = 0; must_emit && byte < kRansWordNbytes; ++byte, state >>= 8) {
      out[offset + kRansWordNbytes * count_lower_lanes(emitting_lanes) + byte] = static_cast<uint8_t>(state);
    }
    offset += kRansWordNbytes * __popc(emitting_lanes);
    state = (state / frequency << scale_bits) + state % frequency + start;
  };
  for (uint32_t end = padded(now.n); end != 0; end -= kLanes) {
    const uint32_t i = end - kLanes + threadIdx.x;
    const int32_t step = base.step_at(i, now);
    const uint32_t symbol = symbol_of(step_magnitude(step));
    const uint32_t entry = table[base.class_at(i)][symbol];
    // The extra bits are the low bits of 2 * magnitude + sign. Each part is coded as a symbol of frequency 1. Only
    // elements of four bytes can need the second.
    for (uint32_t part = now.width == 4 ? 2 : 1; part-- > 0;) {
      const uint32_t count = extra_bits(symbol, part);
      encode_symbol((step_magnitude(step) << 1 | (step < 0)) >> part * kStateBits & ((1u << count) - 1), 1, count);
    }
    encode_symbol(entry >> 16, entry & 0xffff, kScaleBits);
  }
  for (uint32_t byte = 0; byte < kStateNbytes; ++byte) {
    out[offset + kStateNbytes * threadIdx.x + byte] = static_cast<uint8_t>(state >> 8 * byte);
  }
  return offset + kStateNbytes * kLanes;
}

// Reverses encode_dense, reading the rANS words from the end. Returns whether the chunk was valid.
__device__ bool decode_dense(const Base& base, const uint8_t* bytes, uint32_t nbytes, uint32_t* elements) {
  __shared__ uint32_t table[kClasses][kSymbols];
  BitReader reader(bytes, nbytes);
  for (uint32_t class_index = 0; threadIdx.x == 0 && class_index < kClasses; ++class_index) {
    // The largest magnitude of a step, 2^(8 width - 1), has the symbol 16 width - 2.
    if (read_weights(reader, table[class_index], 16 * base.layout.width - 1)) build_table_row(table[class_index]);
  }
  __syncwarp();
  const uint32_t words_begin = broadcast_from_lane0(reader.nbytes_read());
  if (words_begin + kStateNbytes * kLanes > nbytes) return false;
  // The chunk ends with the state of each lane. The words lie between the weights and the states.
  uint32_t offset = nbytes - kStateNbytes * kLanes;
  uint32_t state = 0;
  for (uint32_t byte = 0; byte < kStateNbytes; ++byte) {
    state |= uint32_t{bytes[offset + kStateNbytes * threadIdx.x + byte]} << 8 * byte;
  }
  bool valid = __ballot_sync(kAllLanes, static_cast<int32_t>(state) < kMinState) == 0;
  // Lanes whose state has become too small read 16 more bits.
  const auto refill = [&] {
    const uint32_t reading_lanes = __ballot_sync(kAllLanes, state < kMinState);
    valid = valid && offset - words_begin >= uint32_t{kRansWordNbytes} * __popc(reading_lanes);
    if (!valid) return;
    offset -= kRansWordNbytes * __popc(reading_lanes);
    const uint8_t* word = bytes + offset + kRansWordNbytes * count_lower_lanes(reading_lanes);
    if (state < kMinState) state = state << 16 | word[1] << 8 | word[0];
  };
  for (uint32_t i = threadIdx.x; valid && i < padded(base.old.n); i += kLanes) {
    const uint32_t *row = table[base.class_at(i)], slot = state % kScale;
    uint32_t symbol = 0;
    uint32_t extra = 0;
    // Binary search for the last symbol whose cumulative frequency is at most `slot`.
    for (uint32_t stride = kSymbols / 2; stride != 0; stride /= 2) {
      symbol += row[symbol + stride] >> 16 <= slot ? stride : 0;
    }
    state = (row[symbol] & 0xffff) * (state / kScale) + slot - (row[symbol] >> 16);
    refill();
    for (uint32_t part = 0; part < (base.layout.width == 4 ? 2 : 1); ++part) {
      const uint32_t count = extra_bits(symbol, part);
      extra |= (state & ((1u << count) - 1)) << part * kStateBits;
      state >>= count;
      refill();
    }
    // The symbol gives the two leading bits of the magnitude. `extra` has its other bits, above the sign in bit 0.
    const uint32_t size = (symbol < 2 ? symbol : (2 | symbol % 2) << (symbol / 2 - 1)) | extra >> 1;
    elements[i] = base.old[i] + (extra % 2 == 0 ? size : 0 - size);
  }
  // A valid chunk has used all its words, and leaves every coder in the state with which the encoder began.
  return __ballot_sync(kAllLanes, !valid || offset != words_begin || state != kMinState) == 0;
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

// Each warp encodes one chunk into its scratch memory, and reports its size and digests. The number of changed elements
// decides between a sparse and a dense chunk. A plain one is used without a base, or if it is tried and is shorter.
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
    // job.old and job.now may both be null, so `scratches` stands in as an array that is not. Only the length is used.
    const uint32_t n = chunk_of(scratches, job, chunk).n;
    const uint32_t width = job.layout.width;
    const uint64_t block = (job.start + chunk * kChunk) / kBlock;
    const uint64_t base_digest = compute_digest(old, old.n, width, block);
    uint32_t* elements = scratches[chunk].decoded.elements;
    const uint8_t *cursor = job.payload, *frame_begin = cursor;
    Frame frame = {};
    bool valid = true;
    for (uint64_t i = 0; valid && i <= chunk; ++i) {
      frame_begin = cursor;
      valid = read_frame(cursor, job.payload + job.nbytes, frame);
    }
    valid = valid && decode_chunk(job, old, n, frame, scratches[chunk]);
    __syncwarp();
    for (uint32_t i = threadIdx.x; valid && i < padded(n); i += kLanes) {
      // Cuts each element to its width, and stores it byte by byte. The padding must have decoded to zeros.
      const uint32_t element = elements[i] &= 0xffffffffu >> (32 - 8 * width);
      valid = __ballot_sync(kAllLanes, i >= n && element != 0) == 0;
      for (uint32_t byte = 0; job.now != nullptr && i < n && byte < width; ++byte) {
        static_cast<uint8_t*>(job.now)[(chunk * kChunk + i) * width + byte] = static_cast<uint8_t>(element >> 8 * byte);
      }
    }
    __syncwarp();
    const uint64_t result_digest = valid ? compute_digest(elements, n, width, block) : 0;
    if (threadIdx.x == 0) {
      reports[chunk] = {valid ? static_cast<uint64_t>(cursor - frame_begin) : 0, base_digest, result_digest, 0};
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
