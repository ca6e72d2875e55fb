// How a warp rotates, decodes and encodes a block of a codec with kRotates (codecs/eden.h): 32 elements a lane, all in
// registers.
#pragma once

#include "codecs/eden.h"
#include "cuda/decode.h"

namespace dance::cuda {

constexpr uint32_t kRotatedRows = 4;
static_assert(kRotatedRows * kRow == Eden<1>::kFixedBlock, "a block is four rows");

// [r][t] is element place_of(lane, t) of row r.
using Rotated = float[kRotatedRows][kElementsPerLane];
// The same while it is rotated: integers modulo 2^16, whose upper bits matter before they are shifted or compared.
using Turned = int32_t[kRotatedRows][kElementsPerLane];

// The place in the block of element t of row r while it is rotated: half of a lane's elements are swapped with those of
// the lane 16 further (`exchange`), so that it holds all eight that the first transform joins. The rows of these are
// r / 2, t / 4 and r % 2 as bits 0, 1 and 2.
__device__ __forceinline__ uint32_t turned_place(uint32_t lane, uint32_t r, uint32_t t) {
  return r % 2 * 256 + lane / 16 * 512 + t / 4 * 128 + r / 2 * 64 + 4 * (lane % 16) + t % 4;
}

struct Rotation {
  const Warp& warp;
  // Of each transform: those of elements t and t + 4, in row r bits at(r) and at(r) + 4, as at = 8 r; before the second
  // transform, which finds elements in turned places, at = 8 (r % 2) + 2 (r / 2).
  uint32_t signs[2][4];

  __device__ __forceinline__ Rotation(const Warp& warp_, uint64_t seed, uint64_t block) : warp(warp_) {
#pragma unroll
    for (uint32_t transform = 0; transform < 2; ++transform) {
      const uint32_t word = sign_word(seed, 64 * block + 32 * transform + warp.lane);
      const uint32_t shift = transform == 0 ? warp.lane / 8 : warp.lane / 8 % 2 + 16 * (warp.lane / 16);
#pragma unroll
      for (uint32_t c = 0; c < 4; ++c) signs[transform][c] = warp.shuffle(word, 4 * (warp.lane % 8) + c) >> shift;
    }
  }

  static __device__ __forceinline__ int32_t narrow(int32_t v) { return static_cast<int16_t>(v); }

  // Where the sign changes v becomes -v, or -v - 1 if not `exact`.
  template <bool exact>
  __device__ __forceinline__ void flip(uint32_t transform, Turned& v) const {
#pragma unroll
    for (uint32_t r = 0; r < kRotatedRows; ++r) {
#pragma unroll
      for (uint32_t t = 0; t < kElementsPerLane; ++t) {
        const uint32_t at = transform == 0 ? 8 * r : 8 * (r % 2) + 2 * (r / 2);
        const int32_t sign = -static_cast<int32_t>(signs[transform][t % 4] >> (at + t / 4 * 4) & 1);
        v[r][t] = (v[r][t] ^ sign) - (exact ? sign : 0);
      }
    }
  }

  static __device__ __forceinline__ void join(int32_t& a, int32_t& b) {
    const int32_t sum = a + b;
    b = a - b;
    a = sum;
  }

  // To turned places, or back.
  __device__ __forceinline__ void exchange(Turned& v) const {
    const bool upper = warp.lane >= 16;
#pragma unroll
    for (uint32_t r = 0; r < 2; ++r) {
#pragma unroll
      for (uint32_t t = 0; t < kElementsPerLane; ++t) {
        const int32_t other = warp.shuffle_xor(upper ? v[r][t] : v[r + 2][t], 16);
        v[r][t] = upper ? other : v[r][t];
        v[r + 2][t] = upper ? v[r + 2][t] : other;
      }
    }
  }

  // The first transform, or back.
  template <bool back>
  static __device__ __forceinline__ void join_unequal(Turned& v) {
#pragma unroll
    for (uint32_t c = 0; c < 4; ++c) {
      int32_t row[8];
#pragma unroll
      for (uint32_t i = 0; i < 8; ++i) row[i] = v[i / 4 + i % 2 * 2][i / 2 % 2 * 4 + c];
#pragma unroll
      for (uint32_t turn = 0; turn < kTurns; ++turn) {
        int32_t next[8];
#pragma unroll
        for (uint32_t r = 0; r < 4; ++r) {
          const int32_t a = row[back ? row_of(r) : r], b = row[back ? row_of(r) ^ 1 : r + 4];
          next[back ? r : row_of(r)] = narrow(a + (b >> 2));
          next[back ? r + 4 : row_of(r) ^ 1] = narrow((a >> 2) - b);
        }
#pragma unroll
        for (uint32_t i = 0; i < 8; ++i) row[i] = next[i];
      }
#pragma unroll
      for (uint32_t i = 0; i < 8; ++i) v[i / 4 + i % 2 * 2][i / 2 % 2 * 4 + c] = row[i];
    }
  }

  // Adds to elements 0 and 512, the latter in its turned place.
  __device__ __forceinline__ void shift_first(int32_t first, int32_t second, Turned& v) const {
    v[0][0] += warp.lane == 0 ? first : warp.lane == 16 ? second : 0;
  }

  __device__ __forceinline__ void join_all(Turned& v) const {
#pragma unroll
    for (uint32_t r = 0; r < kRotatedRows; ++r) {
#pragma unroll
      for (uint32_t t = 0; t < kElementsPerLane; t += 2) join(v[r][t], v[r][t + 1]);
#pragma unroll
      for (uint32_t t = 0; t < kElementsPerLane; ++t) {
        if (t % 4 < 2) join(v[r][t], v[r][t + 2]);
      }
#pragma unroll
      for (uint32_t t = 0; t < 4; ++t) join(v[r][t], v[r][t + 4]);
#pragma unroll
      for (uint32_t distance = 1; distance < kLanes; distance *= 2) {
#pragma unroll
        for (uint32_t t = 0; t < kElementsPerLane; ++t) {
          const int32_t other = warp.shuffle_xor(v[r][t], distance);
          v[r][t] = warp.lane & distance ? other - v[r][t] : v[r][t] + other;
        }
      }
    }
#pragma unroll
    for (uint32_t t = 0; t < kElementsPerLane; ++t) {
      join(v[0][t], v[1][t]);
      join(v[2][t], v[3][t]);
      join(v[0][t], v[2][t]);
      join(v[1][t], v[3][t]);
    }
#pragma unroll
    for (uint32_t r = 0; r < kRotatedRows; ++r) {
#pragma unroll
      for (uint32_t t = 0; t < kElementsPerLane; ++t) v[r][t] = narrow(v[r][t]);
    }
  }

  // To turned places.
  template <class Codec>
  __device__ __forceinline__ void rotate(Turned& v) const {
    flip<true>(0, v);
    exchange(v);
    join_unequal<false>(v);
    flip<false>(1, v);
#pragma unroll
    for (uint32_t r = 0; r < kRotatedRows; ++r) {
#pragma unroll
      for (uint32_t t = 0; t < kElementsPerLane; ++t) v[r][t] >>= kDropped;
    }
    if (Codec::kShifts) shift_first(Codec::shift(0), Codec::shift(1), v);
    join_all(v);
  }

  // From levels in turned places to what receivers decode.
  template <class Codec>
  __device__ __forceinline__ void rotate_back(float scale, Turned& v, Rotated& decoded) const {
    join_all(v);
    if (Codec::kShifts) shift_first(Codec::shift_back(0), Codec::shift_back(1), v);
    flip<false>(1, v);
    join_unequal<true>(v);
    exchange(v);
    flip<false>(0, v);
#pragma unroll
    for (uint32_t r = 0; r < kRotatedRows; ++r) {
#pragma unroll
      for (uint32_t t = 0; t < kElementsPerLane; ++t) {
        decoded[r][t] = saturate(static_cast<float>(v[r][t]) * scale);
      }
    }
  }
};

// The elements of a task in a full block: those of a shorter one lie 1 << shift places from each other.
struct Spread {
  const Task& task;
  uint32_t size = Eden<1>::kFixedBlock, shift = 0;

  __device__ __forceinline__ explicit Spread(const Task& task_) : task(task_) {
    while (size > kFewest && size / 2 >= task.n) {
      size /= 2;
      ++shift;
    }
  }
  // Which element or code lies there; at least `size` if none does.
  __device__ __forceinline__ uint32_t at(uint32_t place) const {
    return place >> shift << shift == place ? place >> shift : size;
  }

  __device__ __forceinline__ void load(const Warp& warp, const void* array, Dtype dtype, uint32_t r, bool wide,
                                       float (&v)[kElementsPerLane]) const {
    if (shift == 0) return load_row(warp, array, dtype, task.start + r * kRow, in_row(r), wide, v);
#pragma unroll
    for (uint32_t t = 0; t < kElementsPerLane; ++t) {
      const uint32_t e = at(r * kRow + place_of(warp.lane, t));
      v[t] = e < task.n ? load_element(array, dtype, task.start + e) : 0.0f;
    }
  }
  __device__ __forceinline__ void store(const Warp& warp, void* array, Dtype dtype, uint32_t r, bool wide,
                                        uint32_t chosen, const float (&v)[kElementsPerLane]) const {
    if (shift == 0) return store_row(warp, array, dtype, task.start + r * kRow, in_row(r), wide, chosen, v);
#pragma unroll
    for (uint32_t t = 0; t < kElementsPerLane; ++t) {
      const uint32_t e = at(r * kRow + place_of(warp.lane, t));
      if (e < task.n && chosen >> t & 1u) store_element(array, dtype, task.start + e, v[t]);
    }
  }

 private:
  // How many elements of row r a task has.
  __device__ __forceinline__ uint32_t in_row(uint32_t r) const {
    return task.n > r * kRow ? least(task.n - r * kRow, kRow) : 0u;
  }
};

// The block of a task; v is 0 where no element lies.
template <class Codec>
__device__ __forceinline__ void decode_rotated(const Warp& warp, const uint8_t* codes, const void* scales,
                                               uint64_t seed, const Spread& spread, Rotated& v) {
  const uint64_t block = spread.task.first_block;
  const float scale = static_cast<const float*>(scales)[block];
  const WordLayout layout(spread.size, Codec::bits);
  const uint32_t* words = reinterpret_cast<const uint32_t*>(codes) + block * words_of(kRow * 4, Codec::bits);
  Turned levels;
#pragma unroll
  for (uint32_t r = 0; r < kRotatedRows; ++r) {
#pragma unroll
    for (uint32_t t = 0; t < kElementsPerLane; ++t) {
      levels[r][t] =
          scale != 0.0f ? Codec::value(layout.code(words, turned_place(warp.lane, r, t) >> spread.shift)) : 0;
      v[r][t] = 0.0f;
    }
  }
  if (scale == 0.0f) return;
  Rotation(warp, seed, block).template rotate_back<Codec>(scale, levels, v);
#pragma unroll
  for (uint32_t r = 0; r < kRotatedRows; ++r) {
#pragma unroll
    for (uint32_t t = 0; t < kElementsPerLane; ++t) {
      if (spread.at(r * kRow + place_of(warp.lane, t)) >= spread.task.n) v[r][t] = 0.0f;
    }
  }
}

// The weighted sum of one block of all packets: the first is written, or added to what v holds; the others are added.
template <class Codec>
__device__ __forceinline__ void sum_rotated(const Warp& warp, const Packets& packets, const Spread& spread, bool add,
                                            Rotated& v) {
  for (uint32_t p = 0; p < packets.count; ++p) {
    Rotated decoded;
    const uint8_t* codes = packets.payload[p];
    decode_rotated<Codec>(warp, codes, codes + packets.codes_nbytes, packets.seed[p], spread, decoded);
#pragma unroll
    for (uint32_t r = 0; r < kRotatedRows; ++r) {
#pragma unroll
      for (uint32_t t = 0; t < kElementsPerLane; ++t) {
        v[r][t] = p == 0 && !add ? accumulate<false>(0.0f, packets.weight, decoded[r][t])
                                 : accumulate<true>(v[r][t], packets.weight, decoded[r][t]);
      }
    }
  }
}

// The sum over a block in the shape of base/reduce.h; `stage` is shared memory for a row.
template <class Term>
__device__ __forceinline__ float striped_sum(const Warp& warp, float* stage, Term&& term) {
  float mine = 0.0f;
#pragma unroll
  for (uint32_t r = 0; r < kRotatedRows; ++r) {
    warp.sync();  // all have read what is overwritten
#pragma unroll
    for (uint32_t t = 0; t < kElementsPerLane; ++t) stage[place_of(warp.lane, t)] = term(r, t);
    warp.sync();
#pragma unroll
    for (uint32_t t = 0; t < kElementsPerLane; ++t) mine += stage[warp.lane + t * kLanes];
  }
  return warp.sum(mine);
}

// Encodes the block of a task, whose v is given, 0 where no element lies; `stage` is shared memory for its codes and
// sums.
template <class Codec, Operation op>
__device__ __forceinline__ void encode_rotated(const Warp& warp, const EncodeJob& job, const Spread& spread,
                                               uint8_t* stage, const Rotated& v) {
  const Task& task = spread.task;
  uint32_t largest = 0;
#pragma unroll
  for (uint32_t r = 0; r < kRotatedRows; ++r) {
#pragma unroll
    for (uint32_t t = 0; t < kElementsPerLane; ++t) {
      const uint32_t magnitude_bits = magnitude(v[r][t]);
      largest = magnitude_bits > largest ? magnitude_bits : largest;
    }
  }
  largest = warp.max(largest);
  const bool sound = largest < kInfinityBits;
  const Rotation rotation(warp, job.seed, task.first_block);
  Turned t;
  uint32_t codes[kRotatedRows][2] = {};  // four a word
  float near_one = 1.0f, unit = 1.0f;
  const auto square = [&](uint32_t r, uint32_t k) { return l2_summand(v[r][k], near_one); };
  float sum = striped_sum(warp, reinterpret_cast<float*>(stage), square);
  if (!Codec::is_sound(sum)) {
    near_one = l2_factor(largest);
    unit = bits_float(l2_exponent(largest) << 23);
    sum = striped_sum(warp, reinterpret_cast<float*>(stage), square);
  }
  const typename Codec::Coder coder = Codec::coder(sum, unit);
  const float scale = sound ? coder.scale : 0.0f;
  if (scale != 0.0f) {
#pragma unroll
    for (uint32_t r = 0; r < kRotatedRows; ++r) {
#pragma unroll
      for (uint32_t k = 0; k < kElementsPerLane; ++k) {
        t[r][k] = static_cast<int16_t>(float_bits(v[r][k] * near_one * coder.factor + kRoundMagic));
      }
    }
    rotation.template rotate<Codec>(t);
#pragma unroll
    for (uint32_t r = 0; r < kRotatedRows; ++r) {
#pragma unroll
      for (uint32_t k = 0; k < kElementsPerLane; ++k) {
        const uint32_t code = Codec::code(t[r][k]);
        codes[r][k / 4] |= code << (8 * (k % 4));
        t[r][k] = Codec::value(code);
      }
    }
  }
  warp.sync();  // all have read the last row of the sum
#pragma unroll
  for (uint32_t r = 0; r < kRotatedRows; ++r) {
#pragma unroll
    for (uint32_t k = 0; k < kElementsPerLane; ++k) {
      const uint32_t place = turned_place(warp.lane, r, k);
      if (spread.shift == 0) {
        if (k % 4 == 0) reinterpret_cast<uint32_t*>(stage)[place / 4] = codes[r][k / 4];
      } else if (spread.at(place) < spread.size) {
        stage[spread.at(place)] = static_cast<uint8_t>(codes[r][k / 4] >> (8 * (k % 4)));
      }
    }
  }
  warp.sync();
  pack_words(warp, stage, 1, spread.size, Codec::bits,
             reinterpret_cast<uint32_t*>(job.codes) + task.first_block * words_of(kRow * 4, Codec::bits));
  if (warp.lane == 0) static_cast<float*>(job.scales)[task.first_block] = scale;
  if constexpr (op != Operation::encode) {
    if (spread.shift != 0) {  // the other codes of a shorter block may differ a little from those that are sent
#pragma unroll
      for (uint32_t r = 0; r < kRotatedRows; ++r) {
#pragma unroll
        for (uint32_t k = 0; k < kElementsPerLane; ++k) {
          t[r][k] = Codec::value(stage[turned_place(warp.lane, r, k) >> spread.shift]);
        }
      }
    }
    Rotated decoded = {};
    if (scale != 0.0f) rotation.template rotate_back<Codec>(scale, t, decoded);
    const bool wide = is_wide(job.state, job.state_dtype);
#pragma unroll
    for (uint32_t r = 0; r < kRotatedRows; ++r) {
      float state[kElementsPerLane] = {};
      if (op == Operation::difference) spread.load(warp, job.state, job.state_dtype, r, wide, state);
      uint32_t chosen = 0;
#pragma unroll
      for (uint32_t k = 0; k < kElementsPerLane; ++k) {
        const bool moves = sound || (op == Operation::difference && is_finite(state[k]));
        chosen |= moves ? 1u << k : 0u;
        state[k] = sound ? saturate(next_state<op>(state[k], v[r][k], decoded[r][k])) : kept_state<op>(state[k]);
      }
      spread.store(warp, job.state, job.state_dtype, r, wide, chosen, state);
    }
  }
}

}  // namespace dance::cuda
