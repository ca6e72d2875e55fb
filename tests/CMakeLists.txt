# Native programs over the core alone, without Python: fuzz targets, the thread pool's test, digests and instruction counts.
# The presets beside this file configure them for `make fuzz`, `make test-threads`, `make check-arm` and `make check-compilers`.
cmake_minimum_required(VERSION 3.25)
project(dance_tests LANGUAGES CXX)

set(CMAKE_CXX_STANDARD 17)
set(CMAKE_CXX_STANDARD_REQUIRED ON)
set(CMAKE_CXX_EXTENSIONS OFF)
get_filename_component(root ${CMAKE_CURRENT_LIST_DIR}/.. ABSOLUTE)
# What the shared room of -m flags calls the project is the whole repository.
set(PROJECT_SOURCE_DIR ${root})
include(${root}/cmake/cpu_targets.cmake)
find_package(Threads REQUIRED)

file(GLOB core CONFIGURE_DEPENDS ${root}/csrc/*.cpp ${root}/csrc/base/*.cpp ${root}/csrc/cpu/*.cpp ${root}/csrc/header/*.cpp
     ${root}/csrc/patches/*.cpp ${root}/csrc/images/*.cpp ${root}/csrc/cpu/rice/*.cpp)
list(FILTER core EXCLUDE REGEX "kernels\\.cpp$|/dispatch\\.cpp$")
add_library(core STATIC ${core} ${root}/cuda/stub.cpp)
target_include_directories(core PUBLIC ${root}/csrc ${root})
target_compile_options(core PUBLIC ${DANCE_MATH_FLAGS} -Wall -Wextra)
target_link_libraries(core PUBLIC Threads::Threads)
dance_add_cpu_targets(core)
# Optimizing sanitized kernels takes far longer than replaying the corpus.
foreach(target IN LISTS DANCE_CPU_TARGETS)
  target_compile_options(dance_cpu_${target} PRIVATE $<$<CONFIG:Debug>:-O0>)
  target_compile_options(dance_patches_${target} PRIVATE $<$<CONFIG:Debug>:-O0>)
endforeach()

# Tracing comparisons finds magic numbers, of which rice has none, and would take most of its time.
if(CMAKE_CXX_FLAGS MATCHES fuzzer-no-link)
  set_source_files_properties(${root}/csrc/cpu/rice/kernels.cpp fuzz/rice.cpp PROPERTIES COMPILE_OPTIONS -fno-sanitize-coverage=trace-cmp)
endif()

# dispatch.cpp, or its double that switches between targets at run time.
function(add_program name dispatch)
  add_executable(${name} ${ARGN} ${dispatch})
  target_link_libraries(${name} PRIVATE core)
endfunction()

set(dispatch ${root}/csrc/cpu/dispatch.cpp)
foreach(target frame decode round_trip targets patch image rice)
  if(target MATCHES "targets|rice")
    add_program(fuzz_${target} fuzz/switched_dispatch.cpp fuzz/${target}.cpp)
  else()
    add_program(fuzz_${target} ${dispatch} fuzz/${target}.cpp)
  endif()
  if(CMAKE_CXX_FLAGS MATCHES fuzzer-no-link)
    target_link_options(fuzz_${target} PRIVATE -fsanitize=fuzzer)
  else()
    target_sources(fuzz_${target} PRIVATE fuzz/replay.cpp)
  endif()
  list(APPEND fuzz_targets fuzz_${target})
endforeach()
add_custom_target(fuzz DEPENDS ${fuzz_targets})
add_program(threads ${dispatch} sanitize/threads.cpp)
add_program(digests ${dispatch} portability/digests.cpp)
add_program(counts ${dispatch} arm/counts.cpp)
