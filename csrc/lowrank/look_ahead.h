// The passes of dance/lowrank/look_ahead.py over float32 weights on the CPU. Memory limits their speed.
#pragma once

#include <cmath>
#include <cstdint>

#include "cpu/parallel.h"

namespace dance::lowrank {

enum class Move : uint8_t { ahead, back, measure };

// ahead: adds the buffer to the weights, and saves the old weights in it.
// back: restores the saved weights, and leaves their change in the buffer.
// measure: replaces the buffer by length * (weights - buffer).
inline void move_range(Move move, float* __restrict weights, float* __restrict buffer, uint64_t numel, float length) {
  if (move == Move::ahead) {
    for (uint64_t i = 0; i < numel; ++i) {
      const float weight = weights[i];
      weights[i] = weight + buffer[i];
      buffer[i] = weight;
    }
  } else if (move == Move::back) {
    for (uint64_t i = 0; i < numel; ++i) {
      const float weight = buffer[i];
      buffer[i] = weights[i] - weight;
      weights[i] = weight;
    }
  } else {
    for (uint64_t i = 0; i < numel; ++i) buffer[i] = (buffer[i] - weights[i]) * -length;
  }
}

// `measure`, which also takes the sign of the residual: an offset grows by the share `steering` where a step against
// the residual would go the same way, and shrinks by that share where it would not.
inline void measure_and_steer_range(const float* __restrict weights, float* __restrict buffer,
                                    const float* __restrict residual, uint64_t numel, float length, float steering) {
  for (uint64_t i = 0; i < numel; ++i) {
    const float offset = (buffer[i] - weights[i]) * -length;
    const auto sign = static_cast<float>(static_cast<int>(residual[i] > 0.0f) - static_cast<int>(residual[i] < 0.0f));
    buffer[i] = offset - steering * std::fabs(offset) * sign;
  }
}

// Divides measure_and_steer_range among the threads.
inline void measure_and_steer(const float* weights, float* buffer, const float* residual, uint64_t numel, float length,
                              float steering) {
  cpu::parallel_for(numel, cpu::kGrain, [&](uint32_t, uint64_t first, uint64_t last) {
    measure_and_steer_range(weights + first, buffer + first, residual + first, last - first, length, steering);
  });
}

// Divides move_range among the threads.
inline void move_weights(Move move, float* weights, float* buffer, uint64_t numel, float length) {
  cpu::parallel_for(numel, cpu::kGrain, [&](uint32_t, uint64_t first, uint64_t last) {
    move_range(move, weights + first, buffer + first, last - first, length);
  });
}

}  // namespace dance::lowrank
