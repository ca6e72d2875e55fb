# Refuses compilers that cannot build the core, before they fail with pages of errors. Included after project().

set(dance_least_GNU 11)
set(dance_least_Clang 14)
set(dance_least_AppleClang 14)
set(dance_least ${dance_least_${CMAKE_CXX_COMPILER_ID}})
if(NOT dance_least OR CMAKE_CXX_COMPILER_VERSION VERSION_LESS dance_least)
  message(FATAL_ERROR "dance needs GCC ${dance_least_GNU} or newer, or Clang ${dance_least_Clang} or newer, but "
                      "${CMAKE_CXX_COMPILER} is ${CMAKE_CXX_COMPILER_ID} ${CMAKE_CXX_COMPILER_VERSION}. Install one and name it "
                      "in CXX, for example: CXX=g++-${dance_least_GNU} pip install .")
endif()
