// Encodes and decodes one chunk; compiled once for each CPU target.
#include "patches/kernels.h"

#include "cpu/target.h"
#include "patches/dense.h"
#include "patches/plain.h"
#include "patches/sparse.h"

namespace dance::patches {
namespace {

template <class T>
uint64_t digest(const Chunk& chunk, const void* data, Scratch& scratch, Ahead& ahead) {
  Chunk own = chunk;
  return scan<kDigest, T>(own, static_cast<const T*>(data), nullptr, 0, scratch, ahead);
}

template <class T>
void encode(Chunk& chunk, const void* old_data, const void* new_data, uint8_t* out, Scratch& scratch, Ahead& ahead) {
  const T *old = static_cast<const T*>(old_data), *now = static_cast<const T*>(new_data);
  if (old == nullptr) {
    if (chunk.digests) chunk.result = digest<T>(chunk, now, scratch, ahead);
    chunk.changed = chunk.n;
    chunk.mode = Mode::plain;
    chunk.nbytes = encode_plain(chunk, now, out, scratch, ahead);
    return;
  }
  const uint32_t top = top_of(old, chunk.n, chunk.layout);
  chunk.result = chunk.base = scan<kCompared>(chunk, old, now, top, scratch, ahead);
  if (chunk.changed == 0) return;
  chunk.mode = mode_for(chunk.changed, chunk.n);
  const auto coder = chunk.mode == Mode::dense ? encode_dense<T> : encode_sparse<T>;
  chunk.nbytes = coder(chunk, old, now, top, out, scratch, ahead);
  chunk.result = chunk.mode == Mode::dense ? digest<T>(chunk, now, scratch, ahead) : digest_of_sums(chunk, scratch);
  if (!tries_plain(chunk.nbytes, chunk.n, chunk.layout)) return;
  uint8_t* plain = out + chunk.nbytes;
  const uint32_t nbytes = encode_plain(chunk, now, plain, scratch, ahead);
  if (nbytes >= chunk.nbytes) return;
  std::memcpy(out, plain, nbytes);
  chunk.mode = Mode::plain;
  chunk.nbytes = nbytes;
}

template <class T>
bool decode(Chunk& chunk, const uint8_t* bytes, bool has_base, void* memory, Scratch& scratch, Ahead& ahead) {
  T* data = static_cast<T*>(memory);
  const bool sparse = chunk.mode == Mode::coarse || chunk.mode == Mode::fine;
  bool valid;
  if (sparse && chunk.nbytes != 0) {
    chunk.base = scan<kClassed, T>(chunk, data, nullptr, top_of(data, chunk.n, chunk.layout), scratch, ahead);
    valid = decode_sparse(chunk, bytes, data, scratch, ahead);
  } else {
    if (has_base) chunk.result = chunk.base = digest<T>(chunk, data, scratch, ahead);
    if (sparse) return chunk.mode == Mode::coarse;
    if (chunk.mode == Mode::plain) {
      valid = decode_plain(chunk, bytes, data, scratch, ahead);
    } else {
      if (chunk.undoable) std::memcpy(scratch.old, data, padded(chunk.n) * sizeof(T));
      valid = decode_dense(chunk, bytes, top_of(data, chunk.n, chunk.layout), data, scratch, ahead);
      if (chunk.undoable) note_moved(chunk, reinterpret_cast<const T*>(scratch.old), data, scratch);
    }
  }
  if (chunk.digests) chunk.result = sparse ? digest_of_sums(chunk, scratch) : digest<T>(chunk, data, scratch, ahead);
  return valid;
}

template <class T>
bool check(const Chunk& chunk, const uint8_t* bytes, Scratch& scratch, Ahead& ahead) {
  return decode_plain<T>(chunk, bytes, nullptr, scratch, ahead);
}

template <class T>
constexpr Kernels kOf = {digest<T>, encode<T>, decode<T>, check<T>};
constexpr Kernels kAll[] = {kOf<uint8_t>, kOf<uint16_t>, kOf<uint32_t>};

}  // namespace

const Kernels* DANCE_TARGET_FUNCTION(patch_kernels_)() { return kAll; }

}  // namespace dance::patches
