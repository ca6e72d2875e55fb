// Encodes and decodes one chunk; compiled once for each CPU target.
//
// Oracle: tests/reference/lossless.py. Test: tests/patches/test_payloads.py.
#include "patches/kernels.h"

#include "cpu/target.h"
#include "patches/dense.h"
#include "patches/plain.h"
#include "patches/sparse.h"

namespace dance::patches {
namespace {

template <class T>
uint64_t digest(const Chunk& chunk, const void* data, Scratch& scratch, Prefetcher& prefetcher) {
  Chunk copy = chunk;
  return scan<kDigest, T>(copy, static_cast<const T*>(data), nullptr, 0, scratch, prefetcher);
}

// Compares the chunk with its base, and codes it as sparse or dense. If the result is large, a plain chunk is tried
// too.
template <class T>
void encode(Chunk& chunk, const void* old_data, const void* new_data, uint8_t* out, Scratch& scratch,
            Prefetcher& prefetcher) {
  const T *old = static_cast<const T*>(old_data), *now = static_cast<const T*>(new_data);
  if (old == nullptr) {
    if (chunk.digests) chunk.result = digest<T>(chunk, now, scratch, prefetcher);
    chunk.changed = chunk.n;
    chunk.mode = Mode::plain;
    chunk.nbytes = encode_plain(chunk, now, out, scratch, prefetcher);
    return;
  }
  const uint32_t top_exponent = sample_top_exponent(old, chunk.n, chunk.layout);
  chunk.result = chunk.base = scan<kCompared>(chunk, old, now, top_exponent, scratch, prefetcher);
  if (chunk.changed == 0) return;
  chunk.mode = choose_mode(chunk.changed, chunk.n);
  // encode_sparse updates the block sums to the new elements. After encode_dense, the digest takes another pass.
  const auto coder = chunk.mode == Mode::dense ? encode_dense<T> : encode_sparse<T>;
  chunk.nbytes = coder(chunk, old, now, top_exponent, out, scratch, prefetcher);
  chunk.result =
      chunk.mode == Mode::dense ? digest<T>(chunk, now, scratch, prefetcher) : combine_block_sums(chunk, scratch);
  if (!tries_plain(chunk.nbytes, chunk.n, chunk.layout)) return;
  uint8_t* plain = out + chunk.nbytes;
  const uint32_t nbytes = encode_plain(chunk, now, plain, scratch, prefetcher);
  if (nbytes >= chunk.nbytes) return;
  std::memcpy(out, plain, nbytes);
  chunk.mode = Mode::plain;
  chunk.nbytes = nbytes;
}

// Implements Kernels::decode. An empty coarse chunk means that nothing has changed, and an empty fine one is invalid.
template <class T>
bool decode(Chunk& chunk, const uint8_t* bytes, bool has_base, void* memory, Scratch& scratch, Prefetcher& prefetcher) {
  T* data = static_cast<T*>(memory);
  const bool sparse = chunk.mode == Mode::coarse || chunk.mode == Mode::fine;
  bool valid;
  // A sparse chunk needs the classes of the old elements, which the scan finds along with their digest.
  if (sparse && chunk.nbytes != 0) {
    chunk.base =
        scan<kClassed, T>(chunk, data, nullptr, sample_top_exponent(data, chunk.n, chunk.layout), scratch, prefetcher);
    valid = decode_sparse(chunk, bytes, data, scratch, prefetcher);
  } else {
    if (has_base) chunk.result = chunk.base = digest<T>(chunk, data, scratch, prefetcher);
    if (sparse) return chunk.mode == Mode::coarse;
    if (chunk.mode == Mode::plain) {
      valid = decode_plain(chunk, bytes, data, scratch, prefetcher);
    } else {
      if (chunk.undoable) std::memcpy(scratch.old, data, padded(chunk.n) * sizeof(T));
      valid = decode_dense(chunk, bytes, sample_top_exponent(data, chunk.n, chunk.layout), data, scratch, prefetcher);
      if (chunk.undoable) record_exponent_changes(chunk, reinterpret_cast<const T*>(scratch.old), data, scratch);
    }
  }
  if (chunk.digests) {
    chunk.result = sparse ? combine_block_sums(chunk, scratch) : digest<T>(chunk, data, scratch, prefetcher);
  }
  return valid;
}

template <class T>
bool check(const Chunk& chunk, const uint8_t* bytes, Scratch& scratch, Prefetcher& prefetcher) {
  return decode_plain<T>(chunk, bytes, nullptr, scratch, prefetcher);
}

template <class T>
constexpr Kernels kKernelsOf = {digest<T>, encode<T>, decode<T>, check<T>};
constexpr Kernels kKernelsByWidth[] = {kKernelsOf<uint8_t>, kKernelsOf<uint16_t>, kKernelsOf<uint32_t>};

}  // namespace

const Kernels* DANCE_TARGET_FUNCTION(patch_kernels_)() { return kKernelsByWidth; }

}  // namespace dance::patches
