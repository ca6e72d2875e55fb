# The CPU targets: csrc/*/*kernels.cpp compiled once for each. The only place with -m flags.

# No contraction into fused multiply-add, for equal bits everywhere; -fno-trapping-math changes no value and lets gcc
# vectorise selects.
set(DANCE_MATH_FLAGS -ffp-contract=off -fno-trapping-math -fno-math-errno)

function(dance_add_cpu_objects module name target flags)
  list(TRANSFORM ARGN PREPEND ${PROJECT_SOURCE_DIR}/csrc/)
  add_library(${name} OBJECT ${ARGN})
  target_include_directories(${name} PRIVATE ${PROJECT_SOURCE_DIR}/csrc)
  target_compile_definitions(${name} PRIVATE DANCE_TARGET=${target})
  # -O3 is what vectorises; no exceptions, so that no shared library code is pulled in per target.
  target_compile_options(${name} PRIVATE -O3 ${DANCE_MATH_FLAGS} -fno-exceptions -fno-rtti ${flags})
  # GCC would copy the scalar loop after each vectorised one up to 16 times, for the last elements of an array.
  target_compile_options(${name} PRIVATE $<$<CXX_COMPILER_ID:GNU>:--param=max-peel-branches=0>)
  set_target_properties(${name} PROPERTIES POSITION_INDEPENDENT_CODE ON CXX_VISIBILITY_PRESET hidden VISIBILITY_INLINES_HIDDEN ON)
  target_sources(${module} PRIVATE $<TARGET_OBJECTS:${name}>)
endfunction()

function(dance_add_cpu_targets module)
  set(targets baseline)
  if(CMAKE_SYSTEM_PROCESSOR MATCHES "x86_64|AMD64")
    list(APPEND targets avx2 avx512)
    set(flags_avx2 -mavx2 -mf16c -mfma)
    set(flags_avx512 -mavx512f -mavx512bw -mavx512dq -mavx512vl -mf16c -mprefer-vector-width=512)
    # What the lossless kernels need besides; csrc/patches/arrays.cpp asks the CPU for it.
    set(bits_avx2 -mbmi -mbmi2 -mlzcnt -mpopcnt)
    set(bits_avx512 ${bits_avx2} -mavx512vbmi -mavx512vbmi2 -mavx512vpopcntdq)
    target_compile_definitions(${module} PRIVATE DANCE_HAS_AVX2 DANCE_HAS_AVX512)
  elseif(CMAKE_SYSTEM_PROCESSOR MATCHES "aarch64|arm64")
    set(targets neon)  # every such processor has it
    target_compile_definitions(${module} PRIVATE DANCE_HAS_NEON)
  endif()
  set(DANCE_CPU_TARGETS ${targets} PARENT_SCOPE)
  foreach(target IN LISTS targets)
    dance_add_cpu_objects(${module} dance_cpu_${target} ${target} "${flags_${target}}" cpu/kernels.cpp cpu/select_kernels.cpp lowrank/kernels.cpp
                          images/kernels.cpp messages/kernels.cpp networks/kernels.cpp cpu/rice/kernels.cpp)
    dance_add_cpu_objects(${module} dance_patches_${target} ${target} "${flags_${target}};${bits_${target}}" patches/kernels.cpp)
  endforeach()
endfunction()
