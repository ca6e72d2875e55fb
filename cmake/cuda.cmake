# The CUDA backend: cuda/*.cu where there is an nvcc, stub.cpp beside them otherwise. The only place that knows about nvcc.

set(DANCE_CUDA AUTO CACHE STRING "Build the CUDA backend: ON, OFF or AUTO (where nvcc works, unless torch is a build without CUDA)")
set_property(CACHE DANCE_CUDA PROPERTY STRINGS AUTO ON OFF)
set(DANCE_CUDA_ARCHITECTURES native CACHE STRING
    "GPU architectures: `native` (the GPUs of this machine, else 75 and newer), `all` (for wheels) or numbers as in CMAKE_CUDA_ARCHITECTURES")
if(NOT DANCE_CUDA MATCHES "^(AUTO|ON|OFF)$")
  message(FATAL_ERROR "DANCE_CUDA=${DANCE_CUDA}: expected AUTO, ON or OFF")
endif()
if(NOT DANCE_CUDA_ARCHITECTURES MATCHES "^(native|all|[0-9]+[a-f]?(-real|-virtual)?(;[0-9]+[a-f]?(-real|-virtual)?)*)$")
  message(FATAL_ERROR "DANCE_CUDA_ARCHITECTURES=${DANCE_CUDA_ARCHITECTURES}: expected native, all or numbers such as 80-real;90")
endif()

# Whether the environment that is installed into has a torch without CUDA. It is read, not imported. -E leaves pip's isolated
# environment, which hides it; other installers build in an environment of their own, where nothing is found.
function(dance_find_cpu_torch result)
  set(${result} OFF PARENT_SCOPE)
  if(Python_EXECUTABLE)
    execute_process(COMMAND ${Python_EXECUTABLE} -E -c "import importlib.util as u; print(u.find_spec('torch').origin)"
                    OUTPUT_VARIABLE torch OUTPUT_STRIP_TRAILING_WHITESPACE ERROR_QUIET)
    string(REPLACE "__init__.py" "version.py" torch "${torch}")
    if(EXISTS "${torch}")
      file(STRINGS "${torch}" without REGEX "^cuda.*= *None")
      if(without)
        set(${result} ON PARENT_SCOPE)
      endif()
    endif()
  endif()
endfunction()

# The architectures for the GPUs that nvidia-smi lists. The driver compiles PTX (-virtual) for any GPU that is not older.
function(dance_native_architectures result)
  execute_process(COMMAND nvidia-smi --query-gpu=compute_cap --format=csv,noheader OUTPUT_VARIABLE gpus ERROR_QUIET
                  RESULT_VARIABLE failed)
  execute_process(COMMAND ${CMAKE_CUDA_COMPILER} --list-gpu-code OUTPUT_VARIABLE known ERROR_QUIET)
  string(REGEX MATCHALL "[0-9]+" known "${known}")
  list(SORT known COMPARE NATURAL)
  string(REGEX MATCHALL "[0-9]+\\.[0-9]+" gpus "${gpus}")
  if(failed)  # its error may name a version
    set(gpus)
  endif()
  list(REMOVE_DUPLICATES gpus)
  set(chosen)
  foreach(gpu IN LISTS gpus)
    string(REPLACE "." "" number ${gpu})
    set(nearest "")
    foreach(each IN LISTS known)
      if(each LESS_EQUAL number)
        set(nearest ${each})
      endif()
    endforeach()
    if(nearest STREQUAL number)
      list(APPEND chosen ${number}-real)
    elseif(nearest)
      list(APPEND chosen ${nearest}-virtual)
    else()
      message(WARNING "dance: ${CMAKE_CUDA_COMPILER} cannot compile for the GPU of compute capability ${gpu}, so the kernels "
                      "will not run on it; set CUDACXX to the nvcc of CUDA 12")
    endif()
  endforeach()
  if(NOT gpus)
    message(WARNING "dance: no GPU is visible, so the kernels are built for compute capability 7.5, and the driver compiles "
                    "them for a newer GPU at their first use; name the GPU instead, as with "
                    "--config-settings cmake.define.DANCE_CUDA_ARCHITECTURES=90")
  endif()
  if(NOT chosen)
    set(chosen 75-real 75-virtual)
  endif()
  list(REMOVE_DUPLICATES chosen)
  set(${result} ${chosen} PARENT_SCOPE)
endfunction()

# The architectures to compile for, by number. CUDA 13 starts at sm_75. Code for 80 also runs on 86, for 100 on 103 and for 120 on
# 121; the PTX of 90 and 120 serves newer ones. Jetson Orin, 87, runs no code for 80. 89 would, but without its instructions for fp8.
function(dance_choose_architectures result)
  if(DANCE_CUDA_ARCHITECTURES STREQUAL "all")
    set(chosen 75-real 80-real 89-real 90-real 90-virtual 100-real 120-real 120-virtual)
    if(CMAKE_SYSTEM_PROCESSOR MATCHES "aarch64|arm64")
      list(INSERT chosen 2 87-real)
    endif()
  elseif(DANCE_CUDA_ARCHITECTURES STREQUAL "native")
    dance_native_architectures(chosen)
  else()
    set(chosen ${DANCE_CUDA_ARCHITECTURES})
  endif()
  set(${result} ${chosen} PARENT_SCOPE)
endfunction()

set(dance_has_cuda OFF)
if(DANCE_CUDA STREQUAL "AUTO")
  dance_find_cpu_torch(dance_torch_lacks_cuda)
endif()
if(DANCE_CUDA STREQUAL "OFF")
  set(dance_cuda_text "without CUDA (DANCE_CUDA=OFF)")
elseif(dance_torch_lacks_cuda)
  set(dance_cuda_text "without CUDA (torch is a build without it; DANCE_CUDA=ON to include it)")
else()
  # Each target names its architectures; CMake would add one of its own here.
  set(CMAKE_CUDA_ARCHITECTURES OFF)
  include(CheckLanguage)
  check_language(CUDA)
  set(dance_cuda_text "without CUDA (no nvcc was found)")
  if(CMAKE_CUDA_COMPILER AND DANCE_CUDA STREQUAL "AUTO")
    # An nvcc that is too old for sm_90 must not spoil a build that asked for nothing.
    execute_process(COMMAND ${CMAKE_CUDA_COMPILER} --version OUTPUT_VARIABLE dance_nvcc_text)
    string(REGEX MATCH "release ([0-9]+)" dance_nvcc_match "${dance_nvcc_text}")
    if(CMAKE_MATCH_1 LESS 12)
      set(dance_cuda_text "without CUDA (nvcc ${CMAKE_MATCH_1} is older than 12)")
      set(CMAKE_CUDA_COMPILER NOTFOUND)
    endif()
  endif()
  if(CMAKE_CUDA_COMPILER)
    enable_language(CUDA)
    set(dance_has_cuda ON)
    dance_choose_architectures(dance_cuda_architectures)
    list(TRANSFORM dance_cuda_architectures REPLACE "-.*" "" OUTPUT_VARIABLE dance_gpus)
    list(REMOVE_DUPLICATES dance_gpus)
    list(JOIN dance_gpus ", sm_" dance_cuda_text)
    string(PREPEND dance_cuda_text "with CUDA for sm_")
  elseif(DANCE_CUDA STREQUAL "ON")
    message(FATAL_ERROR "DANCE_CUDA=ON: no working nvcc; install CUDA 12 or newer, set CUDACXX to its nvcc, or use DANCE_CUDA=OFF")
  endif()
endif()

function(dance_add_cuda module)
  # For `dance info`, which tells the driver that this runtime needs.
  target_compile_definitions(${module} INTERFACE DANCE_CUDA_VERSION="${CMAKE_CUDA_COMPILER_VERSION}")
  if(NOT dance_has_cuda)
    target_sources(${module} PRIVATE ${PROJECT_SOURCE_DIR}/cuda/stub.cpp)
    return()
  endif()
  foreach(noun backend whole rotate encode decode reduce mix sparse select select_blocks gather elias_fano scan patches lossless lowrank images rice_encode
                  rice_decode)
    target_sources(${module} PRIVATE ${PROJECT_SOURCE_DIR}/cuda/${noun}.cu)
  endforeach()
  # The runtime is linked in: a wheel then imports where there is no CUDA at all. find_package(CUDAToolkit) would do the same
  # but fails with the nvcc of PyPI.
  set_target_properties(
    ${module}
    PROPERTIES CUDA_ARCHITECTURES "${dance_cuda_architectures}"
               CUDA_STANDARD 17
               CUDA_STANDARD_REQUIRED ON
               CUDA_EXTENSIONS OFF
               CUDA_RUNTIME_LIBRARY Static
               CUDA_SEPARABLE_COMPILATION OFF
               CUDA_VISIBILITY_PRESET hidden)
  # No contraction into fused multiply-add, for equal bits everywhere.
  target_compile_options(${module} PRIVATE $<$<COMPILE_LANGUAGE:CUDA>:--fmad=false -Xcompiler=-Wall,-Wextra>)
  if(CMAKE_CUDA_COMPILER_VERSION VERSION_GREATER_EQUAL 13.0)
    # Makes the fat binary of many architectures several times smaller. nvcc 12.8 knows it too, but it needs driver 550.
    target_compile_options(${module} PRIVATE $<$<COMPILE_LANGUAGE:CUDA>:--compress-mode=size>)
  endif()
endfunction()
