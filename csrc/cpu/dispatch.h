// Chooses the CPU target at run time; DANCE_CPU=baseline|avx2|avx512|neon forces one.
#pragma once

#include <array>
#include <cstddef>

#include "cpu/kernels.h"
#include "cpu/select_kernels.h"

namespace dance::cpu {

// The kernels in use. The choice is made at the first call and kept; throws ArgumentError when DANCE_CPU names an
// unknown target and UnavailableError when this build or this CPU lacks it.
const Kernels& kernels();
const SelectKernels& select_kernels();

// The place of the chosen target in targets().
size_t target_index();

}  // namespace dance::cpu

// Of the functions with this prefix, the one of a place in targets(), or of the chosen target. For example, kernels_
// may give kernels_avx2.
#if defined(DANCE_HAS_NEON)
#define DANCE_OF_TARGET(prefix, index) (std::array{prefix##neon}[index])
#elif defined(DANCE_HAS_AVX2)
#define DANCE_OF_TARGET(prefix, index) (std::array{prefix##baseline, prefix##avx2, prefix##avx512}[index])
#else
#define DANCE_OF_TARGET(prefix, index) (std::array{prefix##baseline}[index])
#endif
#define DANCE_CHOSEN(prefix) DANCE_OF_TARGET(prefix, ::dance::cpu::target_index())
