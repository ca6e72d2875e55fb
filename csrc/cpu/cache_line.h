// The size of a cache line, which is the unit of prefetching.
#pragma once

#include <cstdint>

namespace dance::cpu {

constexpr uint32_t kLineBytes = 64;
constexpr uint32_t kLineFloats = kLineBytes / sizeof(float);

}  // namespace dance::cpu
