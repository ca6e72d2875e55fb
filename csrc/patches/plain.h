// Plain chunks, which need no base: planes of bytes. A plane gives its three commonest bytes codes of two bits, and
// codes the other bytes in the same way. On exponents that is within a few percent of their entropy.
#pragma once

#include "patches/scan.h"

namespace dance::patches {
namespace {

DANCE_HD Mask valid_from(uint32_t at, uint32_t n) {
  return at + kVector <= n ? static_cast<Mask>(~Mask{0}) : at >= n ? 0 : static_cast<Mask>((Mask{1} << (n - at)) - 1);
}

// Chooses the three common bytes, whose low bits are 0; returns how many samples they cover.
uint32_t count_samples(const uint8_t* bytes, uint32_t n, uint32_t low, uint8_t* common) {
  const uint32_t high = 0xff << low;
  uint16_t counts[256] = {};
  for (uint32_t i = 0; i < kPlainSamples; ++i) ++counts[bytes[sample_at(i, n)] & high];
  return choose_common(counts, common);
}

// Returns the end of what it has written. `bytes` can be read to the next multiple of 64.
uint8_t* encode_plane(const uint8_t* bytes, uint32_t n, uint32_t low, uint32_t level, uint8_t* out, Scratch& scratch,
                      Ahead& shared) {
  uint32_t same = 0;
  while (same < n && (valid_from(same, n) & ~equal(load<Bytes>(bytes + same), bytes[0])) == 0) same += kVector;
  if (n > 1 && same >= n) {
    out[0] = kConstant;
    out[1] = bytes[0];
    return out + 2;
  }
  uint32_t covered = n >= kLeastCoded && level < kLevels ? count_samples(bytes, n, low, out + 1) : 0;
  uint32_t extra_bits = 0;
  while (extra_bits < max_extra_bits(low, level) && is_spread(covered)) {
    ++extra_bits;
    covered = count_samples(bytes, n, low + extra_bits, out + 1);
  }
  if (covered >= kLeastCovered) {
    low += extra_bits;
    const auto high = static_cast<uint8_t>(0xff << low);
    Ahead ahead = shared;
    const uint32_t stride = plane_nbytes(n);
    const uint8_t first = out[1], second = out[2], third = out[3];
    uint8_t *bits = out + 4, *escapes = scratch.plain.escapes[level];
    uint32_t count = 0;
    for (uint32_t at = 0; at < 8 * stride; at += kVector) {
      if (at % 64 == 0) fetch(ahead, 1);
      const Bytes all = load<Bytes>(bytes + at), some = all & high;
      const Mask valid = valid_from(at, n), rare = valid & ~equal(some, first);
      const Mask odd = rare & ~equal(some, third), upper = rare & ~equal(some, second);
      store(bits + at / 8, odd);
      store(bits + stride + at / 8, upper);
      for (uint32_t b = 0; b < low; ++b) store<Mask>(bits + (2 + b) * stride + at / 8, bit_of(all, b) & valid);
      compress(some, odd & upper, escapes + count);
      count += count_ones(odd & upper);
    }
    shared = ahead;
    uint8_t* end = encode_plane(escapes, count, 0, level + 1, bits + (2 + low) * stride, scratch, shared);
    out[0] = static_cast<uint8_t>(kCoded + extra_bits);
    if (end - out <= n) return end;
  }
  out[0] = kRaw;
  std::memcpy(out + 1, bytes, n);
  return out + 1 + n;
}

// Returns the n bytes of a plane, which lie in the chunk or at `out`, and moves `at` behind it; null if it is invalid.
// Without `out` it only checks.
const uint8_t* decode_plane(const uint8_t*& at, const uint8_t* end, uint32_t n, uint32_t low, uint32_t level,
                            uint8_t* out, Scratch& scratch, Ahead& shared) {
  if (at == end) return nullptr;
  const uint32_t kind = *at++, stride = plane_nbytes(n);
  const uint8_t* begin = at;
  if (!is_valid_kind(kind, low, level)) return nullptr;
  if (kind > kCoded) low += kind - kCoded;
  const uint32_t nbytes = level_nbytes(kind, n, low);
  if (end - at < nbytes) return nullptr;
  at += nbytes;
  if (kind == kRaw || (kind == kConstant && out == nullptr)) return begin;
  if (kind == kConstant) return static_cast<uint8_t*>(std::memset(out, *begin, n));
  const uint8_t* bits = begin + 3;
  uint32_t count = 0;
  for (uint32_t i = 0; i < stride; i += 8)
    count += count_ones(load<uint64_t>(bits + i) & load<uint64_t>(bits + stride + i));
  if (count > n) return nullptr;
  uint8_t* room = out == nullptr ? nullptr : scratch.plain.escapes[level];
  const uint8_t* escapes = decode_plane(at, end, count, 0, level + 1, room, scratch, shared);
  if (escapes == nullptr || out == nullptr) return escapes;
  Ahead ahead = shared;
  const Bytes first = Bytes{} + begin[0], second = Bytes{} + begin[1], third = Bytes{} + begin[2];
  for (uint32_t i = 0; i < n; i += kVector) {
    if (i % 64 == 0) fetch(ahead, 1);
    const Mask odd = load<Mask>(bits + i / 8), upper = load<Mask>(bits + stride + i / 8);
    Bytes some = select(upper, select(odd, expand(odd & upper, escapes), third), select(odd, second, first));
    escapes += count_ones(odd & upper);
    for (uint32_t b = 0; b < low; ++b) {
      const auto bit = static_cast<uint8_t>(1 << b);
      some = select(load<Mask>(bits + (2 + b) * stride + i / 8), some | bit, some);
    }
    store(out + i, some);
  }
  shared = ahead;
  return out;
}

template <class T, bool kFloat>
void split(const T* __restrict data, uint32_t n, Scratch::Plain& __restrict plain) {
  for (uint32_t i = 0; i < n; ++i) {
    const T element = kFloat ? exponent_first(data[i]) : data[i];
    for (uint32_t p = 0; p < sizeof(T); ++p) plain.planes[p][i] = static_cast<uint8_t>(element >> 8 * p);
  }
}

template <class T, bool kFloat>
void join(const uint8_t* const* planes, uint32_t n, T* __restrict data, Ahead& shared) {
  Ahead ahead = shared;
  const uint8_t* own[sizeof(T)];
  for (uint32_t p = 0; p < sizeof(T); ++p) own[p] = planes[p];
  for (size_t start = 0; start < n; start += 64) {
    fetch(ahead, 1);
#pragma GCC ivdep
    for (size_t i = start; i < start + 64; ++i) {
      T element = 0;
      for (uint32_t p = 0; p < sizeof(T); ++p) element |= static_cast<T>(T{own[p][i]} << 8 * p);
      data[i] = kFloat ? sign_first(element) : element;
    }
  }
  for (uint32_t i = n; i % 64 != 0; ++i) data[i] = 0;
  shared = ahead;
}

template <class T>
uint32_t encode_plain(const Chunk& chunk, const T* data, uint8_t* out, Scratch& scratch, Ahead& ahead) {
  (chunk.layout.exponent_bits != 0 ? split<T, true> : split<T, false>)(data, padded(chunk.n), scratch.plain);
  uint8_t* at = out;
  for (uint32_t p = 0; p < sizeof(T); ++p) {
    const uint32_t low = p + 1 == sizeof(T) ? chunk.layout.low_bits() : 0;
    at = encode_plane(scratch.plain.planes[p], chunk.n, low, 0, at, scratch, ahead);
  }
  return static_cast<uint32_t>(at - out);
}

template <class T>
bool decode_plain(const Chunk& chunk, const uint8_t* bytes, T* data, Scratch& scratch, Ahead& ahead) {
  const uint8_t *planes[sizeof(T)], *end = bytes + chunk.nbytes;
  for (uint32_t p = 0; p < sizeof(T); ++p) {
    const uint32_t low = p + 1 == sizeof(T) ? chunk.layout.low_bits() : 0;
    planes[p] =
        decode_plane(bytes, end, chunk.n, low, 0, data == nullptr ? nullptr : scratch.plain.planes[p], scratch, ahead);
    if (planes[p] == nullptr) return false;
  }
  if (data != nullptr) (chunk.layout.exponent_bits != 0 ? join<T, true> : join<T, false>)(planes, chunk.n, data, ahead);
  return bytes == end;
}

}  // namespace
}  // namespace dance::patches
