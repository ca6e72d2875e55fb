// Names for code that is compiled once for each CPU target. cmake/cpu_targets.cmake sets DANCE_TARGET.
#pragma once

#define DANCE_JOIN_(a, b) a##b
#define DANCE_JOIN(a, b) DANCE_JOIN_(a, b)
#define DANCE_STRING_(a) #a
#define DANCE_STRING(a) DANCE_STRING_(a)

// A function name with this target appended, such as kernels_avx2, and the target's name as a string.
#define DANCE_TARGET_FUNCTION(prefix) DANCE_JOIN(prefix, DANCE_TARGET)
#define DANCE_TARGET_NAME DANCE_STRING(DANCE_TARGET)
