// How a warp rotates a block of a codec with kRotates (codecs/eden.h), in the stripes of stripes.h.
//
// The format computes modulo 2^16, and registers have 32 bits. Values are narrowed only where they can overflow.
#pragma once

#include "cuda/stripes.h"

namespace dance::cuda {

template <class Codec>
class Rotation {
 public:
  __device__ __forceinline__ Rotation(const StripedBlock& block, uint64_t seed)
      : warp_(block.warp), stage_(block.stage) {
    // The 64 words of sign_word are 16 blocks of Philox. Lane l and lane l + 16 draw the same one.
    const Random4 random = philox(~seed, 16 * block.number + warp_.lane % 16);
    warp_.sync();  // all have read what is overwritten
    reinterpret_cast<uint4*>(stage_)[warp_.lane] =
        make_uint4(random.word[0], random.word[1], random.word[2], random.word[3]);
    warp_.sync();
    first_signs_ = stage_[warp_.lane];
    second_signs_ = stage_[kLanes + warp_.lane];
  }

  // The codes of v * near_one * factor. The first transform brings its norm to kReach, so that it cannot overflow.
  __device__ __forceinline__ void encode(const Stripe<float>& v, float near_one, float factor,
                                         Stripe<int32_t>& t) const {
#pragma unroll
    for (uint32_t j = 0; j < kDepth; ++j) {
      // Rounding is symmetric, so the sign may change before it.
      const float signed_factor = first_signs_ >> j & 1u ? -factor : factor;
      t[j] = static_cast<int32_t>(nearest(v[j] * near_one * signed_factor).code - float_bits(kRoundMagic));
    }
    join_rows<false>(t);
    complement(second_signs_, t);
#pragma unroll
    for (uint32_t j = 0; j < kDepth; ++j) t[j] >>= kDropped;
    add_shifts(Codec::shift(0), Codec::shift(1), t);
    join_all(t);
#pragma unroll
    for (uint32_t j = 0; j < kDepth; ++j) t[j] = static_cast<int32_t>(Codec::code(narrow(t[j])));
  }

  // Replaces codes by the integers that the scale multiplies.
  __device__ __forceinline__ void decode(Stripe<int32_t>& t) const {
    const int32_t lane_level = Codec::value(warp_.lane % (1u << Codec::bits));
#pragma unroll
    for (uint32_t j = 0; j < kDepth; ++j) {
      t[j] =
          Codec::bits == 1 ? (2 * t[j] - 1) * Codec::level(0) : warp_.shuffle(lane_level, static_cast<uint32_t>(t[j]));
    }
    join_all(t);
    add_shifts(Codec::shift_back(0), Codec::shift_back(1), t);
    if constexpr (kLevelsOverflow) {
#pragma unroll
      for (uint32_t j = 0; j < kDepth; ++j) t[j] = narrow(t[j]);
    }
    complement(second_signs_, t);
    join_rows<true>(t);
    complement(first_signs_, t);
  }

 private:
  // Whatever the codes, their transform has a norm of at most 1024 times the largest level. The shifts add less than
  // 2048, and join_rows less than a tenth.
  static constexpr bool kLevelsOverflow = (1024 * Codec::level(Codec::kHalf - 1) + 2048) * 11 / 10 > INT16_MAX;

  static __device__ __forceinline__ int32_t narrow(int32_t value) { return static_cast<int16_t>(value); }

  // t[j] becomes -t[j] - 1 where bit j of `signs` is set.
  static __device__ __forceinline__ void complement(uint32_t signs, Stripe<int32_t>& t) {
#pragma unroll
    for (uint32_t j = 0; j < kDepth; ++j) t[j] ^= static_cast<int32_t>(signs << (31 - j)) >> 31;
  }

  // Adds to places 0 and 512.
  __device__ __forceinline__ void add_shifts(int32_t first, int32_t second, Stripe<int32_t>& t) const {
    if (!Codec::kShifts || warp_.lane != 0) return;
    t[0] += first;
    t[kDepth / 2] += second;
  }

  // The first transform, or its way back. A lane has two columns of the eight rows in each half of the block.
  template <bool back>
  static __device__ __forceinline__ void join_rows(Stripe<int32_t>& t) {
#pragma unroll
    for (uint32_t column = 0; column < 4; ++column) {
      int32_t* top = t + column / 2 * (kDepth / 2) + column % 2;  // row r is top[2 r]
#pragma unroll
      for (uint32_t turn = 0; turn < kTurns; ++turn) {
        int32_t next[8];
#pragma unroll
        for (uint32_t r = 0; r < 4; ++r) {
          const int32_t a = top[2 * (back ? row_of(r) : r)];
          const int32_t b = top[2 * (back ? row_of(r) ^ 1 : r + 4)];
          next[back ? r : row_of(r)] = a + (b >> 2);
          next[back ? r + 4 : row_of(r) ^ 1] = (a >> 2) - b;
        }
#pragma unroll
        for (uint32_t r = 0; r < 8; ++r) top[2 * r] = back && kLevelsOverflow ? narrow(next[r]) : next[r];
      }
    }
  }

  // The second transform. Two transpositions cost fewer instructions than five steps by shuffles.
  __device__ __forceinline__ void join_all(Stripe<int32_t>& t) const {
    join_within_lane(t);
    transpose(t);
    join_within_lane(t);
    transpose(t);
    warp_.sync();  // each lane may use its own words of the stage again
  }

  static __device__ __forceinline__ void join_within_lane(Stripe<int32_t>& t) {
#pragma unroll
    for (uint32_t distance = 1; distance < kDepth; distance *= 2) {
#pragma unroll
      for (uint32_t j = 0; j < kDepth; ++j) {
        if (j & distance) continue;
        const int32_t sum = t[j] + t[j | distance];
        t[j | distance] = t[j] - t[j | distance];
        t[j] = sum;
      }
    }
  }

  // t[j] of lane l changes places with t[l] of lane j.
  __device__ __forceinline__ void transpose(Stripe<int32_t>& t) const {
    uint32_t* column = stage_ + warp_.lane;
    const auto* row = reinterpret_cast<const uint4*>(stage_ + warp_.lane * kStagePitch);
    warp_.sync();  // all have read what is overwritten
#pragma unroll
    for (uint32_t j = 0; j < kDepth; ++j) column[j * kStagePitch] = static_cast<uint32_t>(t[j]);
    warp_.sync();
#pragma unroll
    for (uint32_t j = 0; j < kDepth; j += 4) {
      const uint4 four = row[j / 4];
      t[j] = static_cast<int32_t>(four.x);
      t[j + 1] = static_cast<int32_t>(four.y);
      t[j + 2] = static_cast<int32_t>(four.z);
      t[j + 3] = static_cast<int32_t>(four.w);
    }
  }

  const Warp& warp_;
  uint32_t* stage_;
  uint32_t first_signs_, second_signs_;  // before each transform; bit j is that of t[j]
};

}  // namespace dance::cuda
