// How a warp rotates a block of a codec with kRotates (codecs/eden.h), in the stripes of stripes.h: entry j of lane l
// is position l + 32 j of the block.
//
// The format computes modulo 2^16, and registers have 32 bits. Values are narrowed only where they can overflow.
//
// Oracle: csrc/cpu/rotate.h. Test: tests/codecs/test_ptx.py.
#pragma once

#include "cuda/stripes.h"

namespace dance::cuda {

template <class Codec>
class Rotation {
 public:
  // Draws the random signs of the block, and hands each lane its two words by way of the stage.
  __device__ __forceinline__ Rotation(const StripedBlock& block, uint64_t seed)
      : warp_(block.warp), stage_(block.stage) {
    // The 64 sign words of a block (sign_word) are 16 Philox outputs. Lanes l and l + 16 compute the same one.
    constexpr uint32_t kPhiloxOutputs = 16;
    const Random4 random = philox(~seed, kPhiloxOutputs * block.block_index + warp_.lane % kPhiloxOutputs);
    warp_.sync();  // all lanes have read what is overwritten
    reinterpret_cast<uint4*>(stage_)[warp_.lane] =
        make_uint4(random.word[0], random.word[1], random.word[2], random.word[3]);
    warp_.sync();
    first_signs_ = stage_[warp_.lane];
    second_signs_ = stage_[kLanes + warp_.lane];
  }

  // Rotates v * normalizer * factor and sets `stripe` to its codes. The factor makes the norm kTargetNorm after the
  // first transform, so that nothing overflows.
  __device__ __forceinline__ void encode(const Stripe<float>& v, float normalizer, float factor,
                                         Stripe<int32_t>& stripe) const {
#pragma unroll
    for (uint32_t j = 0; j < kStripeLength; ++j) {
      // Rounding is symmetric, so the sign may change before it.
      const float signed_factor = first_signs_ >> j & 1u ? -factor : factor;
      // The code of `nearest` is the bits of kRoundMagic plus the rounded integer.
      stripe[j] = static_cast<int32_t>(nearest(v[j] * normalizer * signed_factor).code - float_bits(kRoundMagic));
    }
    mix_rows</*inverse=*/false>(stripe);
    complement(second_signs_, stripe);
#pragma unroll
    for (uint32_t j = 0; j < kStripeLength; ++j) stripe[j] >>= kDropped;
    add_shifts(Codec::shift(0), Codec::shift(1), stripe);
    hadamard_transform(stripe);
#pragma unroll
    for (uint32_t j = 0; j < kStripeLength; ++j) {
      stripe[j] = static_cast<int32_t>(Codec::code(wrap_to_int16(stripe[j])));
    }
  }

  // Replaces codes by their levels and rotates these back. The result still has to be multiplied by the scale.
  __device__ __forceinline__ void decode(Stripe<int32_t>& stripe) const {
    // Lane c holds the level of code c, so that a shuffle looks it up. Codes of one bit only choose the sign.
    const int32_t lane_level = Codec::value(warp_.lane % (1u << Codec::bits));
#pragma unroll
    for (uint32_t j = 0; j < kStripeLength; ++j) {
      stripe[j] = Codec::bits == 1 ? (2 * stripe[j] - 1) * Codec::level(0)
                                   : warp_.shuffle(lane_level, static_cast<uint32_t>(stripe[j]));
    }
    hadamard_transform(stripe);
    add_shifts(Codec::shift_back(0), Codec::shift_back(1), stripe);
    if constexpr (kLevelsOverflow) {
#pragma unroll
      for (uint32_t j = 0; j < kStripeLength; ++j) stripe[j] = wrap_to_int16(stripe[j]);
    }
    complement(second_signs_, stripe);
    mix_rows</*inverse=*/true>(stripe);
    complement(first_signs_, stripe);
  }

 private:
  // Whatever the codes, their transform has a norm of at most 1024 times the largest level. The shifts add less than
  // 2048, and mix_rows less than a tenth.
  static constexpr bool kLevelsOverflow = (1024 * Codec::level(Codec::kHalf - 1) + 2048) * 11 / 10 > INT16_MAX;

  static __device__ __forceinline__ int32_t wrap_to_int16(int32_t value) { return static_cast<int16_t>(value); }

  // Entry j becomes its complement, -entry - 1, where bit j of `signs` is set. The two shifts copy that bit to all 32.
  static __device__ __forceinline__ void complement(uint32_t signs, Stripe<int32_t>& stripe) {
#pragma unroll
    for (uint32_t j = 0; j < kStripeLength; ++j) stripe[j] ^= static_cast<int32_t>(signs << (31 - j)) >> 31;
  }

  // Adds the codec's offsets to positions 0 and 512, which both belong to lane 0.
  __device__ __forceinline__ void add_shifts(int32_t first, int32_t second, Stripe<int32_t>& stripe) const {
    if (!Codec::kShifts || warp_.lane != 0) return;
    stripe[0] += first;
    stripe[kStripeLength / 2] += second;
  }

  // The first transform, or its inverse. Each half of the block has eight rows of 64 positions, of which a lane holds
  // two columns. So a lane mixes four columns, and needs no other lane. A round combines the rows in pairs
  // (codecs/eden.h).
  template <bool inverse>
  static __device__ __forceinline__ void mix_rows(Stripe<int32_t>& stripe) {
    constexpr uint32_t kRows = 8;
    constexpr uint32_t kRowPairs = kRows / 2;
    constexpr uint32_t kColumnsPerHalf = 2;  // of this lane
#pragma unroll
    for (uint32_t column = 0; column < 2 * kColumnsPerHalf; ++column) {
      // The column's entry in row 0. Those of the next rows follow kColumnsPerHalf entries apart.
      int32_t* top = stripe + column / kColumnsPerHalf * (kStripeLength / 2) + column % kColumnsPerHalf;
#pragma unroll
      for (uint32_t round = 0; round < kRowMixRounds; ++round) {
        int32_t next[kRows];
#pragma unroll
        for (uint32_t r = 0; r < kRowPairs; ++r) {
          const int32_t a = top[kColumnsPerHalf * (inverse ? mixed_row(r) : r)];
          const int32_t b = top[kColumnsPerHalf * (inverse ? mixed_row(r) ^ 1 : r + kRowPairs)];
          next[inverse ? r : mixed_row(r)] = a + (b >> 2);
          next[inverse ? r + kRowPairs : mixed_row(r) ^ 1] = (a >> 2) - b;
        }
#pragma unroll
        for (uint32_t r = 0; r < kRows; ++r) {
          top[kColumnsPerHalf * r] = inverse && kLevelsOverflow ? wrap_to_int16(next[r]) : next[r];
        }
      }
    }
  }

  // The second transform (Walsh-Hadamard). Transposing twice takes fewer instructions than five stages of shuffles.
  __device__ __forceinline__ void hadamard_transform(Stripe<int32_t>& stripe) const {
    butterfly_within_lane(stripe);
    transpose(stripe);
    butterfly_within_lane(stripe);
    transpose(stripe);
    warp_.sync();  // each lane may use its own words of the stage again
  }

  // Five butterfly stages over the 32 entries of this lane.
  static __device__ __forceinline__ void butterfly_within_lane(Stripe<int32_t>& stripe) {
#pragma unroll
    for (uint32_t distance = 1; distance < kStripeLength; distance *= 2) {
#pragma unroll
      for (uint32_t j = 0; j < kStripeLength; ++j) {
        if (j & distance) continue;
        const int32_t sum = stripe[j] + stripe[j | distance];
        stripe[j | distance] = stripe[j] - stripe[j | distance];
        stripe[j] = sum;
      }
    }
  }

  // Entry j of lane l changes places with entry l of lane j, by way of the stage.
  __device__ __forceinline__ void transpose(Stripe<int32_t>& stripe) const {
    uint32_t* column = stage_ + warp_.lane;
    const auto* row = reinterpret_cast<const uint4*>(stage_ + warp_.lane * kStagePitch);
    warp_.sync();  // all lanes have read what is overwritten
#pragma unroll
    for (uint32_t j = 0; j < kStripeLength; ++j) column[j * kStagePitch] = static_cast<uint32_t>(stripe[j]);
    warp_.sync();
#pragma unroll
    for (uint32_t j = 0; j < kStripeLength; j += 4) {
      const uint4 entries = row[j / 4];
      stripe[j] = static_cast<int32_t>(entries.x);
      stripe[j + 1] = static_cast<int32_t>(entries.y);
      stripe[j + 2] = static_cast<int32_t>(entries.z);
      stripe[j + 3] = static_cast<int32_t>(entries.w);
    }
  }

  const Warp& warp_;
  uint32_t* stage_;
  uint32_t first_signs_, second_signs_;  // the sign flips before each transform; bit j is for entry j
};

}  // namespace dance::cuda
