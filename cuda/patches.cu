// The kernels of patches.h. Lanes take neighbouring elements; the first one alone reads and writes streams of bits.
#include "cuda/check.h"
#include "cuda/patches.h"
#include "cuda/plain_decode.h"
#include "cuda/plain_encode.h"
#include "patches/bits.h"

namespace dance::cuda {
namespace {

using namespace patches;
using patches::kLanes;

constexpr uint32_t kAll = 0xffffffff, kRoom = 8 * kChunk;

struct Room {
  struct Lists {
    uint32_t ranks[2 * kChunk + 64], sizes[2 * kChunk + 64];
  };
  struct Planes {
    plain::Slot slots[5];
    uint8_t decoded[4 * kChunk];
  };
  union {
    uint8_t bytes[kRoom];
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
static_assert(sizeof(Room) <= kChunkScratch);

// The elements of a chunk, and zeros behind them.
struct Elements {
  const void* data;
  uint32_t n, width;

  __device__ uint32_t operator[](uint32_t i) const {
    if (i >= n) return 0;
    if (width == 4) return static_cast<const uint32_t*>(data)[i];
    return width == 2 ? static_cast<const uint16_t*>(data)[i] : static_cast<const uint8_t*>(data)[i];
  }
};

__device__ Elements chunk_of(const void* array, const Job& job, uint64_t chunk) {
  const uint64_t first = chunk * kChunk;
  const uint32_t n = job.numel - first < kChunk ? static_cast<uint32_t>(job.numel - first) : kChunk;
  return {static_cast<const char*>(array) + first * job.layout.width, array == nullptr ? 0 : n, job.layout.width};
}

__device__ uint32_t ones_below(uint32_t mask) { return __popc(mask & ((1u << threadIdx.x) - 1)); }
__device__ uint32_t of_first_lane(uint32_t value) { return __shfl_sync(kAll, value, 0); }

template <class Array>
__device__ uint64_t digest_of(const Array& elements, uint32_t n, uint32_t width, uint64_t block) {
  const uint32_t each = 8 / width;
  uint64_t digest = 0;
  for (uint32_t start = 0; start < n; start += kBlock, ++block) {
    uint64_t sum = 0;
    for (uint32_t j = threadIdx.x; j < kBlock / each; j += kLanes) {
      uint64_t word = 0;
      for (uint32_t i = 0; i < each; ++i) word |= uint64_t{elements[start + j * each + i]} << 8 * width * i;
      const uint64_t key = key_of(j);
      sum += uint64_t{static_cast<uint32_t>(word + key)} * static_cast<uint32_t>((word >> 32) + (key >> 32));
    }
    for (int distance = 16; distance != 0; distance /= 2) sum += __shfl_xor_sync(kAll, sum, distance);
    digest += block_digest(sum, block);
  }
  return digest;
}

// A chunk with a base.
struct Base {
  Elements old;
  Layout layout;
  uint32_t top, merged;

  __device__ Base(Elements elements, Layout of, Mode mode) : old(elements), layout(of), merged(mode == Mode::coarse) {
    top = layout.exponent(old[sample_at(threadIdx.x, old.n)]);
    for (int distance = 16; distance != 0; distance /= 2) top = ~least(~top, ~__shfl_xor_sync(kAll, top, distance));
  }
  __device__ uint32_t class_at(uint32_t i) const { return class_of(layout.exponent(old[i]), top) >> merged; }
  __device__ int32_t step_at(uint32_t i, Elements now) const {
    const uint32_t unused = 32 - 8 * layout.width;
    return static_cast<int32_t>((now[i] - old[i]) << unused) >> unused;
  }
};

__device__ uint32_t size_of(int32_t step) { return step < 0 ? 0 - static_cast<uint32_t>(step) : step; }

// Numbers elements within their classes; lane c counts class c.
struct Counter {
  uint32_t count = 0;

  __device__ uint32_t next(uint32_t own, bool counted) {
    uint32_t peers = __ballot_sync(kAll, counted), members = threadIdx.x < kClasses ? peers : 0;
    for (uint32_t bit = 0; bit < 4; ++bit) {
      const uint32_t plane = __ballot_sync(kAll, own >> bit & 1);
      peers &= own >> bit & 1 ? plane : ~plane;
      members &= threadIdx.x >> bit & 1 ? plane : ~plane;
    }
    const uint32_t number = __shfl_sync(kAll, count, own) + ones_below(peers);
    count += __popc(members);
    return number;
  }

  // Stores where each class and the end lie if all are laid out in order, and counts on from there.
  __device__ void lay_out(uint32_t* starts) {
    uint32_t start = 0;
    for (uint32_t c = 0; c < kClasses; ++c) start += __shfl_sync(kAll, count, c) * (c < threadIdx.x);
    starts[threadIdx.x] = count = start;
    __syncwarp();
  }
};

// ---- sparse chunks

__device__ uint32_t encode_sparse(const Base& base, Elements now, uint8_t* out, Room::Lists& lists) {
  __shared__ uint32_t members[kLanes], changes[kLanes];
  uint32_t *values = lists.ranks + kChunk, *signs = lists.sizes + kChunk;
  Counter all, changed;
  for (uint32_t i = threadIdx.x; i < padded(now.n); i += kLanes) changed.next(base.class_at(i), now[i] != base.old[i]);
  changed.lay_out(changes);
  for (uint32_t i = threadIdx.x; i < padded(now.n); i += kLanes) {
    const int32_t step = base.step_at(i, now);
    const uint32_t c = base.class_at(i), rank = all.next(c, true), at = changed.next(c, step != 0);
    if (step == 0) continue;
    lists.ranks[at] = rank;
    lists.sizes[at] = size_of(step);
    signs[at] = step < 0;
  }
  members[threadIdx.x] = all.count;
  __syncwarp();
  BitWriter writer(out);
  for (uint32_t c = 0, count = 0; threadIdx.x == 0 && c < kClasses >> base.merged; ++c) {
    const uint32_t at = changes[c], order = head_order(count);
    count = changes[c + 1] - at;
    write_list(writer, order, members[c], count, lists.ranks + at, lists.sizes + at, values);
    for (uint32_t i = 0; i < count; ++i) writer.put(signs[at + i], 1);
  }
  return of_first_lane(static_cast<uint32_t>(writer.end() - out));
}

__device__ bool decode_sparse(const Base& base, const uint8_t* bytes, uint32_t nbytes, Room& room) {
  __shared__ uint32_t starts[kLanes];
  uint32_t* steps = room.decoded.steps;
  Counter all;
  for (uint32_t i = threadIdx.x; i < padded(base.old.n); i += kLanes) {
    all.next(base.class_at(i), true);
    steps[i] = 0;
  }
  all.lay_out(starts);
  BitReader reader(bytes, nbytes);
  for (uint32_t c = 0, count = 0; threadIdx.x == 0 && c < kClasses >> base.merged; ++c) {
    const uint32_t head = reader.number(head_order(count));
    count = read_list(reader, head, starts[c + 1] - starts[c], room.lists.ranks, room.lists.sizes);
    for (uint32_t i = 0; i < count; ++i) {
      steps[starts[c] + room.lists.ranks[i]] = reader.get(1) != 0 ? 0 - room.lists.sizes[i] : room.lists.sizes[i];
    }
  }
  __syncwarp();
  for (uint32_t i = threadIdx.x; i < padded(base.old.n); i += kLanes) {
    room.decoded.elements[i] = base.old[i] + steps[all.next(base.class_at(i), true)];
  }
  return of_first_lane(reader.ok() && reader.nbytes_read() == nbytes);
}

// ---- dense chunks

__device__ uint32_t symbol_of(uint32_t size) {
  const uint32_t high = bit_length(size) - 1;
  return size < 2 ? size : 2 * high + (size >> (high - 1) & 1);
}

// How many of the bits that follow a symbol are in the first or the second part.
__device__ uint32_t extra_bits(uint32_t symbol, uint32_t part) {
  const uint32_t count = symbol < 2 ? symbol : least(symbol / 2, 2 * kStateBits);
  return part == 0 ? least(count, kStateBits) : count - least(count, kStateBits);
}

// Weights become a frequency in the low half and the sum of those before it in the high half.
__device__ void tabulate(uint32_t* row) {
  frequencies_of(row, kSymbols);
  for (uint32_t s = 0, start = 0; s < kSymbols; start += row[s++] & 0xffff) row[s] |= start << 16;
}

__device__ uint32_t encode_dense(const Base& base, Elements now, uint8_t* out) {
  __shared__ uint32_t table[kClasses][kSymbols];
  for (uint32_t i = threadIdx.x; i < kClasses * kSymbols; i += kLanes) table[i / kSymbols][i % kSymbols] = 0;
  __syncwarp();
  for (uint32_t i = threadIdx.x; i < padded(now.n); i += kLanes) {
    atomicAdd(&table[base.class_at(i)][symbol_of(size_of(base.step_at(i, now)))], 1u);
  }
  __syncwarp();
  BitWriter writer(out);
  for (uint32_t c = 0; threadIdx.x == 0 && c < kClasses; ++c) {
    for (uint32_t& count : table[c]) count = weight_of(count);
    write_weights(writer, table[c]);
    tabulate(table[c]);
  }
  __syncwarp();
  uint32_t at = of_first_lane(static_cast<uint32_t>(writer.end() - out)), state = 1 << kStateBits;
  const auto put = [&](uint32_t start, uint32_t frequency, uint32_t scale_bits) {
    const bool full = state >= frequency << (31 - scale_bits);
    const uint32_t mask = __ballot_sync(kAll, full);
    for (uint32_t b = 0; full && b < 2; ++b, state >>= 8)
      out[at + 2 * ones_below(mask) + b] = static_cast<uint8_t>(state);
    at += 2 * __popc(mask);
    state = (state / frequency << scale_bits) + state % frequency + start;
  };
  for (uint32_t end = padded(now.n); end != 0; end -= kLanes) {
    const uint32_t i = end - kLanes + threadIdx.x;
    const int32_t step = base.step_at(i, now);
    const uint32_t symbol = symbol_of(size_of(step)), entry = table[base.class_at(i)][symbol];
    for (uint32_t part = now.width == 4 ? 2 : 1; part-- > 0;) {
      const uint32_t count = extra_bits(symbol, part);
      put((size_of(step) << 1 | (step < 0)) >> part * kStateBits & ((1u << count) - 1), 1, count);
    }
    put(entry >> 16, entry & 0xffff, kScaleBits);
  }
  for (uint32_t b = 0; b < 4; ++b) out[at + 4 * threadIdx.x + b] = static_cast<uint8_t>(state >> 8 * b);
  return at + 4 * kLanes;
}

__device__ bool decode_dense(const Base& base, const uint8_t* bytes, uint32_t nbytes, uint32_t* elements) {
  __shared__ uint32_t table[kClasses][kSymbols];
  BitReader reader(bytes, nbytes);
  for (uint32_t c = 0; threadIdx.x == 0 && c < kClasses; ++c) {
    if (read_weights(reader, table[c], 16 * base.layout.width - 1)) tabulate(table[c]);
  }
  __syncwarp();
  const uint32_t begin = of_first_lane(reader.nbytes_read());
  if (begin + 4 * kLanes > nbytes) return false;
  uint32_t at = nbytes - 4 * kLanes, state = 0;
  for (uint32_t b = 0; b < 4; ++b) state |= uint32_t{bytes[at + 4 * threadIdx.x + b]} << 8 * b;
  bool valid = __ballot_sync(kAll, static_cast<int32_t>(state) < 1 << kStateBits) == 0;
  const auto refill = [&] {
    const uint32_t mask = __ballot_sync(kAll, state < 1 << kStateBits);
    valid = valid && at - begin >= 2u * __popc(mask);
    if (!valid) return;
    at -= 2 * __popc(mask);
    const uint8_t* word = bytes + at + 2 * ones_below(mask);
    if (state < 1 << kStateBits) state = state << 16 | word[1] << 8 | word[0];
  };
  for (uint32_t i = threadIdx.x; valid && i < padded(base.old.n); i += kLanes) {
    const uint32_t *row = table[base.class_at(i)], slot = state % kScale;
    uint32_t symbol = 0, bits = 0;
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
  return __ballot_sync(kAll, !valid || at != begin || state != 1 << kStateBits) == 0;
}

// ---- plain chunks

__device__ bool decode_plain(const Frame& frame, uint32_t n, Layout layout, Room& room) {
  if (!plain::decode_chunk(frame, n, layout, room.planes.slots, room.planes.decoded)) return false;
  __syncwarp();
  const Elements decoded = {room.planes.decoded, n, layout.width};
  for (uint32_t i = threadIdx.x; i < padded(n); i += kLanes) room.decoded.elements[i] = decoded[i];
  return true;
}

// ---- kernels

__global__ void __launch_bounds__(kLanes) encode_chunks(Job job, ChunkReport* reports, Room* rooms) {
  for (uint64_t chunk = blockIdx.x; chunk * kChunk < job.numel; chunk += gridDim.x) {
    Room& room = rooms[chunk];
    const Elements old = chunk_of(job.old, job, chunk), now = chunk_of(job.now, job, chunk);
    const uint64_t block = (job.start + chunk * kChunk) / kBlock;
    const uint64_t base = digest_of(old, old.n, old.width, block), result = digest_of(now, now.n, now.width, block);
    uint32_t changed = job.old == nullptr ? now.n : 0, nbytes = 0;
    for (uint32_t i = threadIdx.x; i < padded(old.n); i += kLanes)
      changed += __popc(__ballot_sync(kAll, old[i] != now[i]));
    Mode mode = mode_for(changed, now.n);
    if (job.old != nullptr && changed != 0) {
      const Base classes(old, job.layout, mode);
      nbytes = mode == Mode::dense ? encode_dense(classes, now, room.bytes)
                                   : encode_sparse(classes, now, room.bytes, room.lists);
    }
    __syncwarp();
    if (job.old == nullptr || tries_plain(nbytes, now.n, job.layout)) {
      plain::encode_chunk(now.data, now.n, job.layout, room.planes.slots);
      const uint32_t alone = plain::encoded_nbytes(room.planes.slots, job.layout.width);
      if (job.old == nullptr || alone < nbytes) mode = Mode::plain, nbytes = alone;
    }
    if (threadIdx.x == 0) {
      room.nbytes = nbytes;
      room.mode = mode;
      reports[chunk] = {frame_nbytes(nbytes) + nbytes, base, result, changed};
    }
  }
}

__global__ void __launch_bounds__(kLanes)
    join_chunks(Job job, const ChunkReport* reports, const Room* rooms, uint8_t* out) {
  for (uint64_t chunk = blockIdx.x; chunk * kChunk < job.numel; chunk += gridDim.x) {
    const Room& room = rooms[chunk];
    uint8_t* at = out;
    for (uint64_t earlier = 0; earlier < chunk; ++earlier) at += reports[earlier].nbytes;
    if (threadIdx.x == 0) write_frame(at, room.nbytes, room.mode);
    at += frame_nbytes(room.nbytes);
    if (room.mode == Mode::plain) {
      plain::join_planes(room.planes.slots, job.layout.width, at);
    } else {
      copy_bytes(at, room.bytes, room.nbytes);
    }
  }
}

__device__ bool decode_chunk(const Job& job, Elements old, uint32_t n, const Frame& frame, Room& room) {
  if (frame.mode == Mode::plain) return decode_plain(frame, n, job.layout, room);
  if (job.old == nullptr) return false;
  const Base base(old, job.layout, frame.mode);
  if (frame.mode == Mode::dense) return decode_dense(base, frame.bytes, frame.nbytes, room.decoded.elements);
  if (frame.nbytes != 0) return decode_sparse(base, frame.bytes, frame.nbytes, room);
  for (uint32_t i = threadIdx.x; i < padded(n); i += kLanes) room.decoded.elements[i] = old[i];
  return frame.mode == Mode::coarse;
}

__global__ void __launch_bounds__(kLanes) decode_chunks(Job job, ChunkReport* reports, Room* rooms) {
  for (uint64_t chunk = blockIdx.x; chunk * kChunk < job.numel; chunk += gridDim.x) {
    const Elements old = chunk_of(job.old, job, chunk);
    const uint32_t n = chunk_of(rooms, job, chunk).n, width = job.layout.width;
    const uint64_t block = (job.start + chunk * kChunk) / kBlock, base = digest_of(old, old.n, width, block);
    uint32_t* elements = rooms[chunk].decoded.elements;
    const uint8_t *at = job.payload, *begin = at;
    Frame frame = {};
    bool valid = true;
    for (uint64_t i = 0; valid && i <= chunk; ++i) begin = at, valid = read_frame(at, job.payload + job.nbytes, frame);
    valid = valid && decode_chunk(job, old, n, frame, rooms[chunk]);
    __syncwarp();
    for (uint32_t i = threadIdx.x; valid && i < padded(n); i += kLanes) {
      const uint32_t element = elements[i] &= kAll >> (32 - 8 * width);
      valid = __ballot_sync(kAll, i >= n && element != 0) == 0;
      for (uint32_t b = 0; job.now != nullptr && i < n && b < width; ++b) {
        static_cast<uint8_t*>(job.now)[(chunk * kChunk + i) * width + b] = static_cast<uint8_t>(element >> 8 * b);
      }
    }
    __syncwarp();
    const uint64_t result = valid ? digest_of(elements, n, width, block) : 0;
    if (threadIdx.x == 0) reports[chunk] = {valid ? static_cast<uint64_t>(at - begin) : 0, base, result, 0};
  }
}

Launch per_chunk(const Job& job, Device device) {
  return {(job.numel + kChunk - 1) / kChunk, kLanes, stream_of(device)};
}

}  // namespace

void encode_patch(const Job& job, uint8_t* out, ChunkReport* reports, void* scratch, Device device) {
  const DeviceGuard guard(device.ordinal);
  launch("dance encode patch", encode_chunks, per_chunk(job, device), job, reports, scratch);
  launch("dance join chunks", join_chunks, per_chunk(job, device), job, reports, scratch, out);
}

void decode_patch(const Job& job, ChunkReport* reports, void* scratch, Device device) {
  const DeviceGuard guard(device.ordinal);
  launch("dance decode patch", decode_chunks, per_chunk(job, device), job, reports, scratch);
}

}  // namespace dance::cuda
