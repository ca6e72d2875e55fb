# The build of dance: one extension module, dance/_core, from csrc/ and cuda/. pip drives it (pyproject.toml).
cmake_minimum_required(VERSION 3.25)

# Before project() looks for a compiler, which most Windows machines lack.
if(WIN32 OR CMAKE_SYSTEM_NAME STREQUAL "Windows")
  message(FATAL_ERROR "dance does not build on Windows itself. Run `wsl --install` to get WSL2, and install dance in its Linux shell.")
endif()
project(dance VERSION ${SKBUILD_PROJECT_VERSION} LANGUAGES CXX)
include(cmake/compiler.cmake)

set(CMAKE_CXX_STANDARD 17)
set(CMAKE_CXX_STANDARD_REQUIRED ON)
set(CMAKE_CXX_EXTENSIONS OFF)
set(CMAKE_EXPORT_COMPILE_COMMANDS ON)

include(cmake/cpu_targets.cmake)
include(cmake/cuda.cmake)
include(cmake/manylinux.cmake)

# pybind11 would also look for libpython. If it finds that of another version, a second build fails.
if(NOT CMAKE_CROSSCOMPILING)
  find_package(Python REQUIRED COMPONENTS Interpreter Development.Module)
endif()
set(PYBIND11_FINDPYTHON ON)
find_package(pybind11 3 CONFIG REQUIRED)

# All that does not know Python, so that wheels for several versions of Python share it.
add_library(
  dance_core STATIC
  csrc/bandwidth/changes.cpp
  csrc/bandwidth/line.cpp
  csrc/bandwidth/meter.cpp
  csrc/codec_api.cpp
  csrc/cpu/backend.cpp
  csrc/cpu/dense.cpp
  csrc/cpu/dispatch.cpp
  csrc/cpu/elias_fano.cpp
  csrc/cpu/outer_step.cpp
  csrc/cpu/parallel.cpp
  csrc/cpu/piece_sum.cpp
  csrc/cpu/reduce.cpp
  csrc/cpu/rice/arrays.cpp
  csrc/cpu/select.cpp
  csrc/cpu/sparse.cpp
  csrc/cpu/targets.cpp
  csrc/header/crc32c.cpp
  csrc/header/header.cpp
  csrc/images/codec.cpp
  csrc/images/entropy.cpp
  csrc/images/huffman.cpp
  csrc/images/rounding.cpp
  csrc/lowrank/layout.cpp
  csrc/lowrank/threads.cpp
  csrc/lowrank/tiling.cpp
  csrc/messages/call.cpp
  csrc/messages/columns.cpp
  csrc/messages/strided.cpp
  csrc/networks/heads.cpp
  csrc/networks/layers.cpp
  csrc/patches/arrays.cpp
  csrc/patches/sums.cpp)
target_include_directories(dance_core PUBLIC csrc .)  # the root, for "cuda/..."
target_compile_options(dance_core PUBLIC $<$<COMPILE_LANGUAGE:CXX>:${DANCE_MATH_FLAGS} -Wall -Wextra>)
set_target_properties(dance_core PROPERTIES POSITION_INDEPENDENT_CODE ON CXX_VISIBILITY_PRESET hidden
                                            VISIBILITY_INLINES_HIDDEN ON)
dance_add_cpu_targets(dance_core)
dance_add_cuda(dance_core)

pybind11_add_module(
  _core NO_EXTRAS
  csrc/bindings/module.cpp
  csrc/bindings/bind_bandwidth.cpp
  csrc/bindings/bind_calls.cpp
  csrc/bindings/bind_codec.cpp
  csrc/bindings/bind_header.cpp
  csrc/bindings/bind_images.cpp
  csrc/bindings/bind_info.cpp
  csrc/bindings/bind_lowrank.cpp
  csrc/bindings/bind_messages.cpp
  csrc/bindings/bind_networks.cpp
  csrc/bindings/bind_outer_step.cpp
  csrc/bindings/bind_patches.cpp)
target_compile_definitions(_core PRIVATE DANCE_VERSION="${SKBUILD_PROJECT_VERSION}")
set_target_properties(_core PROPERTIES CXX_VISIBILITY_PRESET hidden VISIBILITY_INLINES_HIDDEN ON)
# The bindings are compiled as one file, since most of their time goes to pybind11's headers. They have no loops for -O3.
set_target_properties(_core PROPERTIES UNITY_BUILD ON UNITY_BUILD_BATCH_SIZE 0)
target_compile_options(_core PRIVATE $<$<CONFIG:Release>:-O2>)
if(NOT APPLE)
  target_link_options(_core PRIVATE -Wl,--exclude-libs,ALL $<$<CONFIG:Release>:-s>)
endif()
target_link_libraries(_core PRIVATE dance_core)
dance_link_for_manylinux(_core)

install(TARGETS _core DESTINATION dance)

# Seconds of one core of a 2 GHz Xeon, and of the file that takes longest: 190 and 40 for the CPU, 370 and 145 for each kind of GPU.
cmake_host_system_information(RESULT cores QUERY NUMBER_OF_LOGICAL_CORES)
list(LENGTH dance_gpus gpus)
math(EXPR minutes "((190 + 370 * ${gpus}) / ${cores} + 59) / 60")
math(EXPR longest "(40 + 145 * ${gpus} + 59) / 60")
if(minutes LESS longest)
  set(minutes ${longest})
endif()
list(JOIN DANCE_CPU_TARGETS ", " targets)
message(STATUS "dance: compiles for ${targets} ${dance_cuda_text}: about ${minutes} min on ${cores} cores")
