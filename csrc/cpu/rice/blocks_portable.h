// The functions of blocks.h as plain loops, which the compiler vectorizes. Included only by that file.
#pragma once

namespace dance::rice {
namespace {

template <bool stochastic, bool sums_errors>
class Rounder {
 public:
  explicit Rounder(Grid grid) : grid_(grid) {}

  DANCE_INLINE Codes round(const float* values, const uint16_t* noise) {
    uint16_t offsets[kBlock];
    for (uint32_t i = 0; stochastic && i < kBlock / 2; ++i) {
      offsets[i] = noise[i];
      offsets[kBlock / 2 + i] = swap_bytes(noise[i]);
    }
    uint16_t codes[kBlock];
    int32_t sum = 0;
    for (uint32_t i = 0; i < kBlock; ++i) {
      // NOLINTNEXTLINE(clang-analyzer-core.CallAndMessage): callers fill whole blocks
      const int32_t fixed = to_fixed_point(values[i], grid_.inverse);
      codes[i] = to_code(round_fixed_point(fixed, stochastic ? offsets[i] : kHalfStep), grid_.centre);
      if (sums_errors) sum += squared_error<stochastic>(fixed);
    }
    squared_errors_ += sum;
    return load<Codes>(codes);
  }

  uint32_t squared_errors() const { return squared_errors_; }

 private:
  Grid grid_;
  uint32_t squared_errors_ = 0;
};

DANCE_INLINE uint32_t place_of(uint32_t i) { return i; }

DANCE_INLINE void decode_block(const Codes& codes, int32_t centre, float step, float* __restrict values) {
  for (uint32_t i = 0; i < kBlock; ++i) values[i] = to_value(lane_at(codes, i), centre, step);
}

DANCE_INLINE uint32_t sum_codes(const Codes& codes) {
  uint32_t sum = 0;
  for (uint32_t i = 0; i < kBlock; ++i) sum += lane_at(codes, i);
  return sum;
}

DANCE_INLINE Bytes narrow(const Codes& codes) {
  uint8_t bytes[kBlock];
  for (uint32_t i = 0; i < kBlock; ++i) bytes[i] = static_cast<uint8_t>(lane_at(codes, i));
  return load_bytes(bytes);
}

DANCE_INLINE Codes widen(const Bytes& low, const Bytes& high) {
  const auto* lows = reinterpret_cast<const uint8_t*>(&low);
  const auto* highs = reinterpret_cast<const uint8_t*>(&high);
  uint16_t codes[kBlock];
  for (uint32_t i = 0; i < kBlock; ++i) codes[i] = static_cast<uint16_t>(lows[i] | highs[i] << 8);
  return load<Codes>(codes);
}

DANCE_INLINE Bytes transpose(const Bytes& bytes) {
  uint64_t words[8];
  store_bytes(words, bytes);
#pragma GCC unroll 3
  for (uint32_t stage = 0; stage < 3; ++stage) {
#pragma GCC unroll 8
    for (uint32_t r = 0; r < 8; ++r) {
      if ((r >> stage & 1) == 0) swap_bits(words[r], words[r + (1u << stage)], 1u << stage, kStageMasks[stage]);
    }
  }
  return load_bytes(words);
}

DANCE_INLINE uint32_t find_groups(const Bytes& bytes) {
  uint32_t groups[kBlock / kGroup];
  store_bytes(groups, bytes);
  uint32_t mask = 0;
  for (uint32_t g = 0; g < kBlock / kGroup; ++g) mask |= groups[g] != 0 ? 1u << g : 0u;
  return mask;
}

DANCE_INLINE void store_groups(const Bytes& bytes, uint32_t mask, uint8_t* target) {
  if (mask == kAllGroups) return store_bytes(target, bytes);
  uint32_t groups[kBlock / kGroup];
  store_bytes(groups, bytes);
  for (; mask != 0; mask &= mask - 1, target += kGroup) store(target, groups[__builtin_ctz(mask)]);
}

DANCE_INLINE Bytes load_groups(const uint8_t* source, uint32_t mask) {
  if (mask == kAllGroups) return load_bytes(source);
  uint32_t groups[kBlock / kGroup];
  std::memset(groups, 1, sizeof groups);
  for (; mask != 0; mask &= mask - 1, source += kGroup) groups[__builtin_ctz(mask)] = load<uint32_t>(source);
  return load_bytes(groups);
}

}  // namespace
}  // namespace dance::rice
