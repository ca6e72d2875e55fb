// How a warp reads and writes the elements and codes of one block of a codec with kRotates.
//
// Lane l holds a stripe in registers: positions l, l + 32, l + 64, ... of the block. The format orders signs, sums and
// words of codes in the same way, so none of them needs an exchange between lanes. Each access of the warp covers 32
// neighbouring elements, and needs no alignment.
#pragma once

#include "codecs/eden.h"
#include "cuda/conversions.h"

namespace dance::cuda {

constexpr uint32_t kRotatedBlock = Eden<1>::kFixedBlock;
constexpr uint32_t kStripeLength = kRotatedBlock / kLanes;
static_assert(kStripeLength == kLanes, "a block is a square, which rotate.h transposes");

// Entry j is position lane + 32 j of the block.
template <class T>
using Stripe = T[kStripeLength];

// The stage is a warp's shared memory. It has a row for each j, padded against bank conflicts in a transposition.
constexpr uint32_t kStagePitch = kLanes + 4;
constexpr uint32_t kStageWords = kStripeLength * kStagePitch;

// One block as a warp sees it. In a shorter last block, elements lie 1 << shift positions apart, with zeros between
// them. Such a block passes through the stage, so that its loops need not be unrolled.
struct StripedBlock {
  const Warp& warp;
  uint32_t* stage;
  uint64_t block_index, start;
  uint32_t numel;
  uint32_t shift = 0;

  __device__ __forceinline__ StripedBlock(const Warp& warp_, uint64_t block_index_, uint64_t array_numel)
      : warp(warp_),
        stage(reinterpret_cast<uint32_t*>(dynamic_shared()) + threadIdx.x / kLanes * kStageWords),
        block_index(block_index_),
        start(block_index_ * kRotatedBlock),
        numel(array_numel - start < kRotatedBlock ? static_cast<uint32_t>(array_numel - start) : kRotatedBlock) {
    // The number of codes is the smallest power of two that is at least numel, and at least kMinRotatedCodes.
    while (num_codes() > kMinRotatedCodes && num_codes() / 2 >= numel) ++shift;
  }

  __device__ __forceinline__ bool is_full() const { return numel == kRotatedBlock; }
  __device__ __forceinline__ uint32_t num_codes() const { return kRotatedBlock >> shift; }
  __device__ __forceinline__ uint32_t position(uint32_t j) const { return j * kLanes + warp.lane; }
  // Whether entry j of this lane holds an element. If so, index(j) is its index in the array.
  __device__ __forceinline__ bool has_element(uint32_t j) const {
    const uint32_t element = position(j) >> shift;
    return element << shift == position(j) && element < numel;
  }
  __device__ __forceinline__ uint64_t index(uint32_t j) const { return start + (position(j) >> shift); }

  // Calls visit(index, value) for each element of this lane.
  template <class Visit>
  __device__ __forceinline__ void visit_elements(const Stripe<float>& v, Visit&& visit) const {
    write_stage(v);
#pragma unroll 1
    for (uint32_t j = 0; j < kStripeLength; ++j) {
      if (has_element(j)) visit(index(j), bits_float(staged(j)));
    }
  }

  // Sets v to zero where no element lies.
  __device__ __forceinline__ void clear_gaps(Stripe<float>& v) const {
    if (is_full()) return;
    write_stage(v);
#pragma unroll 1
    for (uint32_t j = 0; j < kStripeLength; ++j) {
      if (!has_element(j)) staged(j) = 0;
    }
    read_stage(v);
  }

  // Loads this lane's stripe of the block as float32, with zeros where no element lies.
  __device__ __forceinline__ void load(const void* array, Dtype dtype, Stripe<float>& v) const {
    if (is_full()) {
      if (dtype == Dtype::float32) return load_full<Dtype::float32>(array, v);
      if (dtype == Dtype::float16) return load_full<Dtype::float16>(array, v);
      return load_full<Dtype::bfloat16>(array, v);
    }
#pragma unroll 1
    for (uint32_t j = 0; j < kStripeLength; ++j) {
      staged(j) = has_element(j) ? float_bits(load_element(array, dtype, index(j))) : 0u;
    }
    read_stage(v);
  }

  // Stores the elements of this lane's stripe. A shorter block, or a stripe that may have to saturate, takes the slow
  // path through the stage.
  __device__ __forceinline__ void store(void* array, Dtype dtype, const Stripe<float>& v) const {
    if (is_full()) {
      if (dtype == Dtype::float32) return store_floats(array, v);
      if (dtype == Dtype::float16 && is_in_range<Dtype::float16>(v)) return store_halves<Dtype::float16>(array, v);
      if (dtype == Dtype::bfloat16 && is_in_range<Dtype::bfloat16>(v)) return store_halves<Dtype::bfloat16>(array, v);
    }
    visit_elements(v, [&](uint64_t i, float value) { store_element(array, dtype, i, value); });
  }

  // Loads the code of each position of this lane. In a shorter block, one code serves 1 << shift positions.
  template <uint32_t bits>
  __device__ __forceinline__ void load_codes(const uint8_t* payload, Stripe<int32_t>& codes) const {
    const uint32_t* words = reinterpret_cast<const uint32_t*>(payload) + block_index * (bits * kLanes);
    if (shift != 0) {
      const WordLayout layout(num_codes(), bits);
#pragma unroll 1
      for (uint32_t j = 0; j < kStripeLength; ++j) staged(j) = layout.code(words, position(j) >> shift);
      return read_stage(codes);
    }
    // In a full block, each field of the codes (packing.h) has field_bits words for each lane, 32 words apart. Entry j
    // lies in the lane's word j % field_bits, in slot j / field_bits.
    words += warp.lane;
#pragma unroll
    for (uint32_t j = 0; j < kStripeLength; ++j) codes[j] = 0;
#pragma unroll
    for (uint32_t field_bits = 4; field_bits > 0; field_bits /= 2) {
      if (!(bits & field_bits)) continue;
#pragma unroll
      for (uint32_t j = 0; j < kStripeLength; ++j) {
        const uint32_t field =
            words[j % field_bits * kLanes] >> (j / field_bits * field_bits) & ((1u << field_bits) - 1);
        codes[j] = codes[j] << field_bits | static_cast<int32_t>(field);
      }
      words += field_bits * kLanes;
    }
  }

  // Stores the codes of the block. A shorter block sends only every (1 << shift)-th, and `codes` is then changed to
  // what receivers will load.
  template <uint32_t bits>
  __device__ __forceinline__ void store_codes(uint8_t* payload, Stripe<int32_t>& codes) const {
    uint32_t* words = reinterpret_cast<uint32_t*>(payload) + block_index * (bits * kLanes);
    if (shift != 0) return store_fewer_codes(words, bits, codes);
    // For each field of the codes (packing.h), a lane builds field_bits words, which take its entries in turn. The
    // narrower fields lie below this one in a code, and have bits & (field_bits - 1) bits in all.
    words += warp.lane;
#pragma unroll
    for (uint32_t field_bits = 4; field_bits > 0; field_bits /= 2) {
      if (!(bits & field_bits)) continue;
#pragma unroll
      for (uint32_t word_index = 0; word_index < field_bits; ++word_index) {
        uint32_t word = 0;
#pragma unroll
        for (uint32_t j = word_index; j < kStripeLength; j += field_bits) {
          const uint32_t field =
              static_cast<uint32_t>(codes[j]) >> (bits & (field_bits - 1)) & ((1u << field_bits) - 1);
          word |= field << (j - word_index);
        }
        words[word_index * kLanes] = word;
      }
      words += field_bits * kLanes;
    }
  }

 private:
  // Entry j of this lane in the stage. Other lanes may touch it only between two calls of warp.sync.
  __device__ __forceinline__ uint32_t& staged(uint32_t j) const { return (stage + warp.lane)[j * kLanes]; }
  __device__ __forceinline__ void write_stage(const Stripe<float>& v) const {
#pragma unroll
    for (uint32_t j = 0; j < kStripeLength; ++j) staged(j) = float_bits(v[j]);
  }
  __device__ __forceinline__ void read_stage(Stripe<float>& v) const {
#pragma unroll
    for (uint32_t j = 0; j < kStripeLength; ++j) v[j] = bits_float(staged(j));
  }
  __device__ __forceinline__ void write_stage(const Stripe<int32_t>& v) const {
#pragma unroll
    for (uint32_t j = 0; j < kStripeLength; ++j) staged(j) = static_cast<uint32_t>(v[j]);
  }
  __device__ __forceinline__ void read_stage(Stripe<int32_t>& v) const {
#pragma unroll
    for (uint32_t j = 0; j < kStripeLength; ++j) v[j] = static_cast<int32_t>(staged(j));
  }

  template <Dtype dtype>
  __device__ __forceinline__ void load_full(const void* array, Stripe<float>& v) const {
    const auto* elements = static_cast<const typename Element<dtype>::Type*>(array) + start + warp.lane;
#pragma unroll
    for (uint32_t j = 0; j < kStripeLength; ++j) v[j] = Element<dtype>::load(elements[j * kLanes]);
  }

  __device__ __forceinline__ void store_floats(void* array, const Stripe<float>& v) const {
    float* elements = static_cast<float*>(array) + start + warp.lane;
#pragma unroll
    for (uint32_t j = 0; j < kStripeLength; ++j) elements[j * kLanes] = v[j];
  }

  // Stores a full block in a 16-bit type. Its values must have passed is_in_range.
  template <Dtype dtype>
  __device__ __forceinline__ void store_halves(void* array, const Stripe<float>& v) const {
    uint16_t* elements = static_cast<uint16_t*>(array) + start + warp.lane;
#pragma unroll
    for (uint32_t j = 0; j < kStripeLength; j += 2) {
      const uint32_t pair = narrow_pair<dtype>(v[j], v[j + 1]);
      elements[j * kLanes] = static_cast<uint16_t>(pair);
      elements[(j + 1) * kLanes] = static_cast<uint16_t>(pair >> 16);
    }
  }

  // store_codes for a shorter block: collects the codes that are sent, packs them, and spreads them out again.
  __device__ __forceinline__ void store_fewer_codes(uint32_t* words, uint32_t bits, Stripe<int32_t>& codes) const {
    static_assert(4 * (kStageWords - kRotatedBlock) >= kRotatedBlock / 2, "the sent codes fit behind the block");
    uint8_t* sent = reinterpret_cast<uint8_t*>(stage + kRotatedBlock);
    write_stage(codes);
    warp.sync();
#pragma unroll 1
    for (uint32_t i = warp.lane; i < num_codes(); i += kLanes) sent[i] = static_cast<uint8_t>(stage[i << shift]);
    warp.sync();
    pack_words(warp, sent, /*num_blocks=*/1, num_codes(), bits, words);
#pragma unroll 1
    for (uint32_t j = 0; j < kStripeLength; ++j) staged(j) = sent[position(j) >> shift];
    read_stage(codes);
  }
};

}  // namespace dance::cuda
