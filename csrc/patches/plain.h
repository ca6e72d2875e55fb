// Plain chunks, which need no base. The elements are split into planes, one for each of their bytes. A plane gives its
// three commonest bytes 2-bit codes, and the fourth code escapes to a next level, which is coded in the same way. On
// exponents this comes within a few percent of their entropy.
//
// Oracle: tests/reference/lossless.py. Test: tests/patches/test_payloads.py.
#pragma once

#include "patches/planes_avx2.h"
#include "patches/scan.h"

namespace dance::patches {
namespace {

// A mask of the bytes of the vector at `offset` that lie within a plane of n bytes.
DANCE_HD Mask valid_mask(uint32_t offset, uint32_t n) {
  return offset + kVectorNbytes <= n ? static_cast<Mask>(~Mask{0})
         : offset >= n               ? 0
                                     : static_cast<Mask>((Mask{1} << (n - offset)) - 1);
}

// Picks the three commonest bytes of a sample, ignoring their low bits. Returns how many samples they cover.
uint32_t count_samples(const uint8_t* bytes, uint32_t n, uint32_t num_low_bits, uint8_t* common) {
  const uint32_t high_mask = 0xff << num_low_bits;
  uint16_t counts[256] = {};
  for (uint32_t i = 0; i < kPlainSamples; ++i) ++counts[bytes[sample_at(i, n)] & high_mask];
  return choose_common(counts, common);
}

// Writes one level of a plane as constant, coded or raw, and recurses for its escapes. Returns the end of the output.
// `bytes` must be readable up to the next multiple of 64.
uint8_t* encode_plane(const uint8_t* bytes, uint32_t n, uint32_t num_low_bits, uint32_t level, uint8_t* out,
                      Scratch& scratch, Prefetcher& caller_prefetcher) {
  // The plane is constant if all of its bytes equal the first.
  uint32_t equal_prefix = 0;
  while (equal_prefix < n && (valid_mask(equal_prefix, n) & ~equal(load<Bytes>(bytes + equal_prefix), bytes[0])) == 0)
    equal_prefix += kVectorNbytes;
  if (n > 1 && equal_prefix >= n) {
    out[0] = kConstant;
    out[1] = bytes[0];
    return out + 2;
  }
  // Samples the three commonest bytes into out[1] to out[3], with more low bits ignored while they cover too little.
  uint32_t covered = n >= kMinCodedBytes && level < kLevels ? count_samples(bytes, n, num_low_bits, out + 1) : 0;
  uint32_t extra_bits = 0;
  while (extra_bits < max_extra_bits(num_low_bits, level) && is_spread(covered)) {
    ++extra_bits;
    covered = count_samples(bytes, n, num_low_bits + extra_bits, out + 1);
  }
  // A coded plane is its kind, the three bytes, rows of `stride` bytes, and the plane of escapes. Rows 0 and 1 hold the
  // bits of the codes: 0 to 2 name one of the three bytes, and 3 is an escape. The other rows hold the low bits.
  if (covered >= kMinCoveredSamples) {
    num_low_bits += extra_bits;
    const auto high_mask = static_cast<uint8_t>(0xff << num_low_bits);
    Prefetcher prefetcher = caller_prefetcher;
    const uint32_t stride = plane_nbytes(n);
    const uint8_t first = out[1];
    const uint8_t second = out[2];
    const uint8_t third = out[3];
    uint8_t *rows = out + 4, *escapes = scratch.plain.escapes[level];
    uint32_t num_escapes = 0;
    for (uint32_t offset = 0; offset < 8 * stride; offset += kVectorNbytes) {
      if (offset % 64 == 0) prefetch_lines(prefetcher, 2);
      const Bytes loaded = load<Bytes>(bytes + offset);
      const Bytes high_bits = loaded & high_mask;
      const Mask valid = valid_mask(offset, n);
      const Mask not_commonest = valid & ~equal(high_bits, first);
      const Mask code_bit0 = not_commonest & ~equal(high_bits, third);
      const Mask code_bit1 = not_commonest & ~equal(high_bits, second);
      store(rows + offset / 8, code_bit0);
      store(rows + stride + offset / 8, code_bit1);
      for (uint32_t b = 0; b < num_low_bits; ++b) {
        store<Mask>(rows + (2 + b) * stride + offset / 8, extract_bit(loaded, b) & valid);
      }
      compress(high_bits, code_bit0 & code_bit1, escapes + num_escapes);
      num_escapes += count_ones(code_bit0 & code_bit1);
    }
    caller_prefetcher = prefetcher;
    uint8_t* end = encode_plane(escapes, num_escapes, 0, level + 1, rows + (2 + num_low_bits) * stride, scratch,
                                caller_prefetcher);
    out[0] = static_cast<uint8_t>(kCoded + extra_bits);
    if (end - out <= n) return end;  // shorter than a raw plane, which otherwise overwrites it
  }
  out[0] = kRaw;
  std::memcpy(out + 1, bytes, n);
  return out + 1 + n;
}

// Decodes a plane of n bytes, and moves `cursor` past it. Returns the address of the bytes, in the chunk or at `out`,
// or null if the plane is invalid. If `out` is null, the plane is only checked.
const uint8_t* decode_plane(const uint8_t*& cursor, const uint8_t* end, uint32_t n, uint32_t num_low_bits,
                            uint32_t level, uint8_t* out, Scratch& scratch, Prefetcher& caller_prefetcher) {
  if (cursor == end) return nullptr;
  const uint32_t kind = *cursor++;
  const uint32_t stride = plane_nbytes(n);
  const uint8_t* begin = cursor;
  if (!is_valid_kind(kind, num_low_bits, level)) return nullptr;
  if (kind > kCoded) num_low_bits += kind - kCoded;
  const uint32_t nbytes = level_nbytes(kind, n, num_low_bits);
  if (end - cursor < nbytes) return nullptr;
  cursor += nbytes;
  if (kind == kRaw || (kind == kConstant && out == nullptr)) return begin;
  if (kind == kConstant) return static_cast<uint8_t*>(std::memset(out, *begin, n));
  // The plane is coded, with the layout that encode_plane describes. Its escapes, whose codes have both bits set, are
  // counted and decoded first.
  const uint8_t* rows = begin + 3;
  uint32_t num_escapes = 0;
  for (uint32_t i = 0; i < stride; i += 8) {
    num_escapes += count_ones(load<uint64_t>(rows + i) & load<uint64_t>(rows + stride + i));
  }
  if (num_escapes > n) return nullptr;
  uint8_t* escape_buffer = out == nullptr ? nullptr : scratch.plain.escapes[level];
  const uint8_t* escapes =
      decode_plane(cursor, end, num_escapes, 0, level + 1, escape_buffer, scratch, caller_prefetcher);
  if (escapes == nullptr || out == nullptr) return escapes;
  Prefetcher prefetcher = caller_prefetcher;
  // Each code selects one of the three commonest bytes or the next escape, and the other rows add the low bits.
  const Bytes first = Bytes{} + begin[0];
  const Bytes second = Bytes{} + begin[1];
  const Bytes third = Bytes{} + begin[2];
  for (uint32_t i = 0; i < n; i += kVectorNbytes) {
    if (i % 64 == 0) prefetch_lines(prefetcher, 2);
    const Mask code_bit0 = load<Mask>(rows + i / 8);
    const Mask code_bit1 = load<Mask>(rows + stride + i / 8);
    Bytes decoded = select(code_bit1, select(code_bit0, expand(code_bit0 & code_bit1, escapes), third),
                           select(code_bit0, second, first));
    escapes += count_ones(code_bit0 & code_bit1);
    for (uint32_t b = 0; b < num_low_bits; ++b) {
      const auto bit = static_cast<uint8_t>(1 << b);
      decoded = select(load<Mask>(rows + (2 + b) * stride + i / 8), decoded | bit, decoded);
    }
    store(out + i, decoded);
  }
  caller_prefetcher = prefetcher;
  return out;
}

// Distributes the bytes of n elements over the planes, with the exponent of a float rotated into the highest. `out`
// is where they will be coded.
template <class T, bool kFloat>
void split_planes(const T* __restrict data, uint32_t n, Scratch::Plain& __restrict plain,
                  [[maybe_unused]] const uint8_t* out) {
  if constexpr (has_plane_shuffles<T, kFloat>) return split_floats(data, n, plain, out);
  for (uint32_t i = 0; i < n; ++i) {
    const T element = kFloat ? exponent_first(data[i]) : data[i];
    for (uint32_t p = 0; p < sizeof(T); ++p) plain.planes[p][i] = static_cast<uint8_t>(element >> 8 * p);
  }
}

// The inverse of split_planes. It works on 64 elements at a time, and clears those that it has written beyond n.
template <class T, bool kFloat>
void merge_planes(const uint8_t* const* planes, uint32_t n, T* __restrict data, Prefetcher& caller_prefetcher) {
  Prefetcher prefetcher = caller_prefetcher;
  const uint8_t* sources[sizeof(T)];
  for (uint32_t p = 0; p < sizeof(T); ++p) sources[p] = planes[p];
  for (size_t start = 0; start < n; start += 64) {
    prefetch_lines(prefetcher, 1);
    if constexpr (has_plane_shuffles<T, kFloat>) {
      merge_floats(sources, start, data);
      continue;
    }
#pragma GCC ivdep
    for (size_t i = start; i < start + 64; ++i) {
      T element = 0;
      for (uint32_t p = 0; p < sizeof(T); ++p) element |= static_cast<T>(T{sources[p][i]} << 8 * p);
      data[i] = kFloat ? sign_first(element) : element;
    }
  }
  for (uint32_t i = n; i % 64 != 0; ++i) data[i] = 0;
  caller_prefetcher = prefetcher;
}

// Writes the planes of a chunk, the lowest first, and returns their size.
template <class T>
uint32_t encode_plain(const Chunk& chunk, const T* data, uint8_t* out, Scratch& scratch, Prefetcher& prefetcher) {
  (chunk.layout.exponent_bits != 0 ? split_planes<T, /*kFloat=*/true>
                                   : split_planes<T, /*kFloat=*/false>)(data, padded(chunk.n), scratch.plain, out);
  uint8_t* cursor = out;
  for (uint32_t p = 0; p < sizeof(T); ++p) {
    const uint32_t num_low_bits = p + 1 == sizeof(T) ? chunk.layout.low_bits() : 0;
    cursor = encode_plane(scratch.plain.planes[p], chunk.n, num_low_bits, 0, cursor, scratch, prefetcher);
  }
  return static_cast<uint32_t>(cursor - out);
}

// Decodes a plain chunk into `data`, or only checks it if `data` is null.
template <class T>
bool decode_plain(const Chunk& chunk, const uint8_t* bytes, T* data, Scratch& scratch, Prefetcher& prefetcher) {
  const uint8_t *planes[sizeof(T)], *end = bytes + chunk.nbytes;
  for (uint32_t p = 0; p < sizeof(T); ++p) {
    const uint32_t num_low_bits = p + 1 == sizeof(T) ? chunk.layout.low_bits() : 0;
    planes[p] = decode_plane(bytes, end, chunk.n, num_low_bits, 0, data == nullptr ? nullptr : scratch.plain.planes[p],
                             scratch, prefetcher);
    if (planes[p] == nullptr) return false;
  }
  if (data != nullptr) {
    (chunk.layout.exponent_bits != 0 ? merge_planes<T, /*kFloat=*/true>
                                     : merge_planes<T, /*kFloat=*/false>)(planes, chunk.n, data, prefetcher);
  }
  return bytes == end;
}

}  // namespace
}  // namespace dance::patches
