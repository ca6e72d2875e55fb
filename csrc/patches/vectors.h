// The vectors of this CPU target, and the operations on them that the compiler's vector extensions lack.
#pragma once

#include <cstdint>
#include <cstring>

#include "patches/format.h"

#if defined(__AVX2__)
#include <immintrin.h>
#endif

namespace dance::patches {
namespace {

// A Mask has a bit for each byte of a vector.
#if defined(__AVX512VBMI2__)
using Mask = uint64_t;
#elif defined(__AVX2__)
using Mask = uint32_t;
#else
using Mask = uint16_t;
#endif

constexpr uint32_t kVector = 8 * sizeof(Mask), kWords = kVector / 4;

template <class T>
struct VectorOf {
  typedef T Type __attribute__((vector_size(kVector)));
};
template <class T>
using Vector = typename VectorOf<T>::Type;
using Bytes = Vector<uint8_t>;
using Words = Vector<uint32_t>;
using Ints = Vector<int32_t>;
using Longs = Vector<uint64_t>;

template <class V>
DANCE_HD V load(const void* from) {
  V value;
  std::memcpy(&value, from, sizeof value);
  return value;
}

template <class V>
DANCE_HD void store(void* to, V value) {
  std::memcpy(to, &value, sizeof value);
}

// NOLINTBEGIN(portability-simd-intrinsics,portability-no-assembler): the last variant below is the portable one
// Every target has these:
//   bit_of(bytes, b), equal(bytes, byte)  the mask of bytes with bit b set, and of those that equal `byte`
//   differing(a, b)                       the mask of kVector elements that differ
//   low_bytes(vectors)                    the kVector elements of sizeof(T) vectors, all below 256, as bytes
//   distances(bytes, tops, most)          tops - bytes, limited to 0 to most
//   select(mask, a, b)                    a where the mask is set, else b
//   compress(bytes, mask, out)            the bytes of the mask, one after the other; may write a whole vector
//   expand(mask, from)                    the reverse, with anything outside of the mask; may read a whole vector
//   products(words)                       the 64-bit products of neighbouring words
//   widen(from), narrow(words, to)        kWords elements as words, and back
//   gather(table, indices)
//   emit(states, limits, out)             moves the low 16 bits out of the states that are not below their limit
//   refill(states, at, begin)             moves 16 bits from before `at` into the states that are too small
//   for_refill(words)                     the words in the order of lanes that refill expects, and back
//   count_at_most(values, limit)          of 32 values
//   count_before(vectors, words, n, out)  n + the ones before each of 16 words, given both ways; returns n + all ones
//   nth_one(bits, n)                      the place of the one that has n ones below it
//   append_ones(bits, base, out)          base + the place of each one; may write 64 values

#if defined(__AVX2__)
DANCE_HD uint32_t nth_one(uint64_t bits, uint32_t n) { return _tzcnt_u64(_pdep_u64(uint64_t{1} << n, bits)); }
#endif

#if !defined(__AVX512VBMI2__)
DANCE_HD Words for_refill(Words words) { return words; }

DANCE_HD uint32_t count_before(const Longs*, const uint64_t* words, uint32_t count, uint16_t* out) {
  asm("" ::: "memory");  // loads are cheaper than extracting from vectors
#pragma GCC unroll 16
  for (uint32_t i = 0; i < 16; ++i) {
    out[i] = static_cast<uint16_t>(count);
    asm("" : "+r"(count));
    count += count_ones(words[i]);
  }
  return count;
}
#endif

#if defined(__AVX512VBMI2__)

DANCE_HD uint32_t count_before(const Longs* vectors, const uint64_t*, uint32_t count, uint16_t* out) {
  const __m512i fourth = (__m512i)(Longs{0, 1, 2, 3} * 0x0010001000100010 + 0x000c000800040000);
  const __m512i both = _mm512_permutex2var_epi16(_mm512_popcnt_epi64((__m512i)vectors[0]), fourth,
                                                 _mm512_popcnt_epi64((__m512i)vectors[1]));
  const __m256i ones = load<__m256i>(&both);
  __m256i sums = _mm256_add_epi16(ones, _mm256_slli_si256(ones, 2));
  sums = _mm256_add_epi16(sums, _mm256_slli_si256(sums, 4));
  sums = _mm256_add_epi16(sums, _mm256_slli_si256(sums, 8));
  sums = _mm256_mask_add_epi16(sums, 0xff00, sums, _mm256_permutexvar_epi16(_mm256_set1_epi16(7), sums));
  store(out, _mm256_add_epi16(_mm256_sub_epi16(sums, ones), _mm256_set1_epi16(static_cast<short>(count))));
  return count + _mm256_extract_epi16(sums, 15);
}

DANCE_HD Mask bit_of(Bytes bytes, uint32_t b) {
  return _mm512_test_epi8_mask((__m512i)bytes, _mm512_set1_epi8(static_cast<char>(1 << b)));
}
DANCE_HD Mask equal(Bytes bytes, uint8_t byte) {
  return _mm512_cmpeq_epi8_mask((__m512i)bytes, _mm512_set1_epi8(static_cast<char>(byte)));
}

template <class T>
DANCE_HD Mask differing(const Vector<T>* a, const Vector<T>* b) {
  if constexpr (sizeof(T) == 1) return _mm512_cmpneq_epi8_mask((__m512i)a[0], (__m512i)b[0]);
  const auto half = [&](int i) -> __mmask32 {
    if constexpr (sizeof(T) == 2) return _mm512_cmpneq_epi16_mask((__m512i)a[i], (__m512i)b[i]);
    return _mm512_kunpackw(_mm512_cmpneq_epi32_mask((__m512i)a[2 * i + 1], (__m512i)b[2 * i + 1]),
                           _mm512_cmpneq_epi32_mask((__m512i)a[2 * i], (__m512i)b[2 * i]));
  };
  return _mm512_kunpackd(half(1), half(0));
}

DANCE_HD Bytes byte_places() {
  return (Bytes)(Longs{0, 1, 2, 3, 4, 5, 6, 7} * 0x0808080808080808 + 0x0706050403020100);
}

template <class T>
DANCE_HD Bytes low_bytes(const Vector<T>* vectors) {
  const auto even = [](auto a, auto b) {
    return _mm512_permutex2var_epi8((__m512i)a, (__m512i)(byte_places() + byte_places()), (__m512i)b);
  };
  if constexpr (sizeof(T) == 1) return vectors[0];
  if constexpr (sizeof(T) == 2) return (Bytes)even(vectors[0], vectors[1]);
  if constexpr (sizeof(T) == 4) return (Bytes)even(even(vectors[0], vectors[1]), even(vectors[2], vectors[3]));
}

DANCE_HD Bytes distances(Bytes bytes, Bytes tops, Bytes most) {
  return (Bytes)_mm512_min_epu8(_mm512_subs_epu8((__m512i)tops, (__m512i)bytes), (__m512i)most);
}

DANCE_HD Bytes select(Mask mask, Bytes a, Bytes b) {
  return (Bytes)_mm512_mask_blend_epi8(mask, (__m512i)b, (__m512i)a);
}

// In registers: Zen 4 takes over a hundred cycles to compress into memory.
DANCE_HD void compress(Bytes bytes, Mask mask, uint8_t* out) {
  store(out, _mm512_mask_compress_epi8((__m512i)bytes, mask, (__m512i)bytes));
}
DANCE_HD Bytes expand(Mask mask, const uint8_t* from) {
  __m512i bytes = load<__m512i>(from);
  asm("" : "+v"(bytes));
  return (Bytes)_mm512_mask_expand_epi8(bytes, mask, bytes);
}

DANCE_HD Longs products(Words words) {
  return (Longs)_mm512_maskz_mul_epu32(0xff, (__m512i)words, (__m512i)((Longs)words >> 32));
}

DANCE_HD Words widen(const uint8_t* from) { return (Words)_mm512_maskz_cvtepu8_epi32(0xffff, load<__m128i>(from)); }
DANCE_HD Words widen(const uint16_t* from) { return (Words)_mm512_maskz_cvtepu16_epi32(0xffff, load<__m256i>(from)); }

DANCE_HD Words gather(const uint32_t* table, Words indices) {
  __mmask16 all = 0xffff;
  asm("" : "+k"(all));  // or gcc omits the zeros, and the gather waits for the last value of its register
  return (Words)_mm512_mask_i32gather_epi32(_mm512_setzero_si512(), all, (__m512i)indices, table, 4);
}

DANCE_HD void emit(Words& states, Words limits, uint8_t*& out) {
  const __m512i x = (__m512i)states;
  const __mmask16 mask = _mm512_cmpge_epu32_mask(x, (__m512i)limits);
  store(out, _mm512_maskz_cvtepi32_epi16(0xffff, _mm512_mask_compress_epi32(x, mask, x)));
  out += 2 * count_ones(mask);
  states = (Words)_mm512_mask_srli_epi32(x, mask, x, 16);
}

// With reversed lanes the words can be loaded before it is known how many are needed.
DANCE_HD Words for_refill(Words words) {
  const Words reversed = {15, 14, 13, 12, 11, 10, 9, 8, 7, 6, 5, 4, 3, 2, 1, 0};
  return (Words)_mm512_maskz_permutexvar_epi32(0xffff, (__m512i)reversed, (__m512i)words);
}

DANCE_HD void refill(Words& states, const uint8_t*& at, const uint8_t* begin) {
  const __m512i words = (__m512i)for_refill(widen(reinterpret_cast<const uint16_t*>(at) - kWords));
  const __mmask16 mask = _mm512_cmplt_epu32_mask((__m512i)states, _mm512_set1_epi32(1 << kStateBits));
  const long nbytes = 2 * count_ones(mask);
  at = at - begin < nbytes ? begin : at - nbytes;
  states = (Words)_mm512_mask_or_epi32((__m512i)states, mask, (__m512i)(states << 16),
                                       _mm512_mask_expand_epi32(words, mask, words));
}

DANCE_HD uint32_t count_at_most(const uint16_t* values, uint32_t limit) {
  return count_ones(_mm512_cmple_epu16_mask(load<__m512i>(values), _mm512_set1_epi16(static_cast<short>(limit))));
}

DANCE_HD void append_ones(uint64_t bits, uint32_t base, uint16_t* out) {
  const __m512i all = (__m512i)byte_places(), places = _mm512_mask_compress_epi8(all, bits, all);
  const short first = static_cast<short>(base);
  store(out, _mm256_add_epi16(_mm256_cvtepu8_epi16(load<__m128i>(&places)), _mm256_set1_epi16(first)));
  if (count_ones(bits) <= 16) return;
  for (int half = 0; half < 2; ++half) {
    const __m256i some = load<__m256i>(reinterpret_cast<const char*>(&places) + 32 * half);
    store(out + 32 * half, _mm512_add_epi16(_mm512_cvtepu8_epi16(some), _mm512_set1_epi16(first)));
  }
}

#elif defined(__AVX2__)

// For each mask of eight bits: the places of its ones, and the number of ones below each place.
struct Shuffles {
  uint64_t compress[256], expand[256];

  constexpr Shuffles() : compress(), expand() {
    for (uint32_t mask = 0; mask < 256; ++mask) {
      for (uint64_t place = 0, ones = 0; place < 8; ++place) {
        expand[mask] |= ones << 8 * place;
        if (mask >> place & 1) compress[mask] |= place << 8 * ones++;
      }
    }
  }
};
constexpr Shuffles kShuffles;

DANCE_HD __m128i load_eight(const void* from) { return _mm_cvtsi64_si128(load<long long>(from)); }

DANCE_HD Mask bit_of(Bytes bytes, uint32_t b) { return _mm256_movemask_epi8((__m256i)((Words)bytes << (7 - b))); }
DANCE_HD Mask equal(Bytes bytes, uint8_t byte) { return _mm256_movemask_epi8((__m256i)(bytes == byte)); }

// Elements within [-128, 127] or, if not `kSigned`, within [0, 255].
template <class T, bool kSigned = false>
DANCE_HD Bytes low_bytes(const Vector<T>* v) {
  const auto pack = [](auto a, auto b) {
    return kSigned ? _mm256_packs_epi16((__m256i)a, (__m256i)b) : _mm256_packus_epi16((__m256i)a, (__m256i)b);
  };
  if constexpr (sizeof(T) == 1) return v[0];
  if constexpr (sizeof(T) == 2) return (Bytes)_mm256_permute4x64_epi64(pack(v[0], v[1]), 0xd8);
  if constexpr (sizeof(T) == 4) {
    const __m256i bytes =
        pack(_mm256_packs_epi32((__m256i)v[0], (__m256i)v[1]), _mm256_packs_epi32((__m256i)v[2], (__m256i)v[3]));
    return (Bytes)_mm256_permutevar8x32_epi32(bytes, _mm256_setr_epi32(0, 4, 1, 5, 2, 6, 3, 7));
  }
}

template <class T>
DANCE_HD Mask differing(const Vector<T>* a, const Vector<T>* b) {
  Vector<T> same[sizeof(T)];
  for (uint32_t i = 0; i < sizeof(T); ++i) same[i] = (Vector<T>)(a[i] == b[i]);
  return ~bit_of(low_bytes<T, true>(same), 7);
}

DANCE_HD Bytes distances(Bytes bytes, Bytes tops, Bytes most) {
  return (Bytes)_mm256_min_epu8(_mm256_subs_epu8((__m256i)tops, (__m256i)bytes), (__m256i)most);
}

DANCE_HD Bytes select(Mask mask, Bytes a, Bytes b) {
  const Longs bytes = Longs{0, 1, 2, 3} * 0x0101010101010101, bits = Longs{} + 0x8040201008040201;
  const Bytes spread = (Bytes)_mm256_shuffle_epi8(_mm256_set1_epi32(static_cast<int>(mask)), (__m256i)bytes);
  return (spread & (Bytes)bits) == 0 ? b : a;
}

DANCE_HD void compress(Bytes bytes, Mask mask, uint8_t* out) {
  const __m128i low = _mm256_castsi256_si128((__m256i)bytes), high = _mm256_extracti128_si256((__m256i)bytes, 1);
  const __m128i parts[4] = {low, _mm_srli_si128(low, 8), high, _mm_srli_si128(high, 8)};
  for (const __m128i& part : parts) {
    _mm_storel_epi64(reinterpret_cast<__m128i*>(out),
                     _mm_shuffle_epi8(part, load_eight(kShuffles.compress + (mask & 255))));
    out += count_ones(mask & 255);
    mask >>= 8;
  }
}

DANCE_HD Bytes expand(Mask mask, const uint8_t* from) {
  const auto places = [&](uint32_t part) {
    const uint64_t before = part % 2 == 0 ? 0 : count_ones(mask >> 8 * (part - 1) & 255);
    return kShuffles.expand[mask >> 8 * part & 255] + before * 0x0101010101010101;
  };
  const __m256i bytes = _mm256_setr_m128i(load<__m128i>(from), load<__m128i>(from + count_ones(mask & 0xffff)));
  return (Bytes)_mm256_shuffle_epi8(bytes, (__m256i)Longs{places(0), places(1), places(2), places(3)});
}

DANCE_HD Longs products(Words words) { return (Longs)_mm256_mul_epu32((__m256i)words, (__m256i)((Longs)words >> 32)); }

DANCE_HD Words widen(const uint8_t* from) { return (Words)_mm256_cvtepu8_epi32(load_eight(from)); }
DANCE_HD Words widen(const uint16_t* from) { return (Words)_mm256_cvtepu16_epi32(load<__m128i>(from)); }

DANCE_HD Words gather(const uint32_t* table, Words indices) {
  __m256i all = _mm256_set1_epi32(-1);
  asm("" : "+x"(all));  // as above
  return (Words)_mm256_mask_i32gather_epi32(__m256i{}, reinterpret_cast<const int*>(table), (__m256i)indices, all, 4);
}

DANCE_HD Words shuffled(Words words, const uint64_t& places) {
  return (Words)_mm256_permutevar8x32_epi32((__m256i)words, (__m256i)widen(reinterpret_cast<const uint8_t*>(&places)));
}

DANCE_HD void emit(Words& states, Words limits, uint8_t*& out) {
  const Ints full = (Ints)states > (Ints)(limits - 1);
  const uint32_t mask = _mm256_movemask_ps((__m256)full);
  const __m256i low = (__m256i)shuffled(states & 0xffff, kShuffles.compress[mask]);
  store(out, _mm_packus_epi32(_mm256_castsi256_si128(low), _mm256_extracti128_si256(low, 1)));
  out += 2 * count_ones(mask);
  states >>= (Words)full & 16;
}

DANCE_HD void refill(Words& states, const uint8_t*& at, const uint8_t* begin) {
  const Ints small = (Ints)states < 1 << kStateBits;
  const uint32_t mask = _mm256_movemask_ps((__m256)small);
  const long nbytes = 2 * count_ones(mask);
  at = at - begin < nbytes ? begin : at - nbytes;
  states =
      small ? states << 16 | shuffled(widen(reinterpret_cast<const uint16_t*>(at)), kShuffles.expand[mask]) : states;
}

DANCE_HD uint32_t count_at_most(const uint16_t* values, uint32_t limit) {
  const __m256i limits = _mm256_set1_epi16(static_cast<short>(limit));
  const __m256i above = _mm256_packs_epi16(_mm256_subs_epu16(load<__m256i>(values), limits),
                                           _mm256_subs_epu16(load<__m256i>(values + 16), limits));
  return count_ones(equal((Bytes)above, 0));
}

// Four at a time, whether there are so many or not: a branch for each would be mispredicted.
DANCE_HD void append_ones(uint64_t bits, uint32_t base, uint16_t* out) {
  do {
    for (int i = 0; i < 4; ++i, bits = _blsr_u64(bits)) {
      uint64_t place = base + _tzcnt_u64(bits);
      asm("" : "+r"(place));  // or gcc builds a vector of them
      *out++ = static_cast<uint16_t>(place);
    }
  } while (bits != 0);
}

#else

DANCE_HD Mask bit_of(Bytes bytes, uint32_t b) {
  const Longs bits = (Longs)bytes >> b & 0x0101010101010101;
  return static_cast<Mask>(bits[0] * 0x0102040810204080 >> 56 | bits[1] * 0x0102040810204080 >> 56 << 8);
}
DANCE_HD Mask equal(Bytes bytes, uint8_t byte) { return bit_of((Bytes)(bytes == byte), 0); }

template <class T>
DANCE_HD Bytes low_bytes(const Vector<T>* vectors) {
  T wide[kVector];
  uint8_t bytes[kVector];
  std::memcpy(wide, vectors, sizeof wide);
#pragma GCC unroll 1
  for (uint32_t i = 0; i < kVector; ++i) bytes[i] = static_cast<uint8_t>(wide[i]);
  return load<Bytes>(bytes);
}

template <class T>
DANCE_HD Mask differing(const Vector<T>* a, const Vector<T>* b) {
  Vector<T> differs[sizeof(T)];
  for (uint32_t i = 0; i < sizeof(T); ++i) differs[i] = (Vector<T>)(a[i] != b[i]);
  return bit_of(low_bytes<T>(differs), 0);
}

DANCE_HD Bytes distances(Bytes bytes, Bytes tops, Bytes most) {
  const Bytes below = tops - (bytes < tops ? bytes : tops);
  return below < most ? below : most;
}

DANCE_HD Bytes select(Mask mask, Bytes a, Bytes b) {
  const Longs spread = {(mask & 255u) * 0x0101010101010101u, uint64_t{mask} / 256 * 0x0101010101010101};
  return (Bytes)(spread & 0x8040201008040201) == 0 ? b : a;
}

DANCE_HD void compress(Bytes bytes, Mask mask, uint8_t* out) {
  for (uint32_t i = 0; i < kVector; out += mask >> i++ & 1) *out = bytes[i];
}

DANCE_HD Bytes expand(Mask mask, const uint8_t* from) {
  uint8_t bytes[kVector];
  for (uint32_t i = 0; i < kVector; from += mask >> i++ & 1) bytes[i] = *from;
  return load<Bytes>(bytes);
}

DANCE_HD Longs products(Words words) { return Longs{uint64_t{words[0]} * words[1], uint64_t{words[2]} * words[3]}; }

template <class T>
DANCE_HD Words widen(const T* from) {
  return Words{from[0], from[1], from[2], from[3]};
}

DANCE_HD Words gather(const uint32_t* table, Words at) {
  return Words{table[at[0]], table[at[1]], table[at[2]], table[at[3]]};
}

DANCE_HD void emit(Words& states, Words limits, uint8_t*& out) {
  const Ints full = states >= limits;
  for (uint32_t i = 0; i < kWords; out += full[i++] & 2) store(out, static_cast<uint16_t>(states[i]));
  states = full ? states >> 16 : states;
}

DANCE_HD void refill(Words& states, const uint8_t*& at, const uint8_t* begin) {
  const Ints small = (Ints)states < 1 << kStateBits;
  Words words = {};
  for (uint32_t i = kWords; i-- > 0;) {
    at = at - begin < 2 ? begin : at - (small[i] & 2);
    words[i] = load<uint16_t>(at);
  }
  states = small ? states << 16 | words : states;
}

DANCE_HD uint32_t count_at_most(const uint16_t* values, uint32_t limit) {
  uint32_t count = 0;  // the first is never above the limit, and they do not decrease
  for (uint32_t step = 16; step != 0; step /= 2) count += values[count + step] <= limit ? step : 0;
  return count + 1;
}

DANCE_HD uint32_t nth_one(uint64_t bits, uint32_t n) {
  for (; n != 0; --n) bits &= bits - 1;
  return lowest_one(bits);
}

DANCE_HD void append_ones(uint64_t bits, uint32_t base, uint16_t* out) {
  for (; bits != 0; bits &= bits - 1) *out++ = static_cast<uint16_t>(base + lowest_one(bits));
}

#endif

// NOLINTEND(portability-simd-intrinsics,portability-no-assembler)

DANCE_HD Words widen(const uint32_t* from) { return load<Words>(from); }

template <class T>
DANCE_HD void narrow(Words words, T* to) {
  typedef T Narrow __attribute__((vector_size(kWords * sizeof(T))));
  store(to, __builtin_convertvector(words, Narrow));
}

}  // namespace
}  // namespace dance::patches
