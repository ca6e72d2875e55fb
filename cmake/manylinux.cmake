# DANCE_MANYLINUX=ON links the module so that it loads on Linux distributions with an older glibc and libstdc++ than this
# machine has, as wheels for a package index must. `make wheels` then asks auditwheel how old they may be.

option(DANCE_MANYLINUX "Link the module for older Linux distributions than this one" OFF)

# glibc 2.34 moved these into libc.so and gave them new versions. It still answers to the old ones.
set(dance_moved_pthread
    pthread_condattr_setpshared pthread_create pthread_detach pthread_getspecific pthread_join pthread_key_create
    pthread_key_delete pthread_kill pthread_mutex_trylock pthread_mutexattr_destroy pthread_mutexattr_init
    pthread_mutexattr_setpshared pthread_mutexattr_settype pthread_once pthread_rwlock_destroy pthread_rwlock_init
    pthread_rwlock_rdlock pthread_rwlock_timedrdlock pthread_rwlock_timedwrlock pthread_rwlock_tryrdlock
    pthread_rwlock_trywrlock pthread_rwlock_unlock pthread_rwlock_wrlock pthread_rwlockattr_destroy
    pthread_rwlockattr_init pthread_rwlockattr_setpshared pthread_setspecific pthread_spin_destroy pthread_spin_init
    pthread_spin_lock pthread_spin_trylock pthread_spin_unlock sem_destroy sem_init sem_post sem_timedwait sem_trywait
    sem_wait)
set(dance_moved_dl dlclose dlerror dlopen dlsym dlvsym dlmopen)
set(dance_moved_rt shm_open shm_unlink)
# glibc 2.29 gave some of these new versions. The list has all that the module uses of libm.
set(dance_moved_m exp log log1p sqrt)

function(dance_link_for_manylinux module)
  if(NOT DANCE_MANYLINUX)
    return()
  endif()
  # The first versions that glibc gave these functions on each processor.
  set(versions_x86_64 "GLIBC_2.2.5 { *; };\nGLIBC_2.3.4 { dlmopen; };\n")
  set(versions_aarch64 "GLIBC_2.17 { *; };\n")
  if(NOT DEFINED versions_${CMAKE_SYSTEM_PROCESSOR} OR NOT CMAKE_CXX_COMPILER_ID STREQUAL "GNU")
    message(FATAL_ERROR "DANCE_MANYLINUX=ON: expected gcc on x86-64 or aarch64; build in a manylinux image instead")
  endif()
  # Libraries without code in place of this machine's: the linker takes names and versions from them.
  set(folder ${PROJECT_BINARY_DIR}/manylinux)
  foreach(library IN ITEMS pthread.so.0 dl.so.2 rt.so.1 m.so.6)
    string(REGEX REPLACE "\\..*" "" name ${library})
    set(functions ${dance_moved_${name}})
    list(TRANSFORM functions REPLACE "(.+)" "extern \"C\" void \\1() {}\n")
    string(CONCAT functions ${functions})
    file(CONFIGURE OUTPUT ${folder}/${name}.cpp CONTENT "${functions}" @ONLY)
    file(CONFIGURE OUTPUT ${folder}/${name}.map CONTENT "${versions_${CMAKE_SYSTEM_PROCESSOR}}" @ONLY)
    add_library(dance_old_${name} SHARED ${folder}/${name}.cpp)
    target_compile_options(dance_old_${name} PRIVATE -fno-builtin)
    target_link_options(dance_old_${name} PRIVATE -nostdlib -Wl,--version-script=${folder}/${name}.map,-soname,lib${library})
    set_target_properties(dance_old_${name} PROPERTIES OUTPUT_NAME ${name} LIBRARY_OUTPUT_DIRECTORY ${folder} NO_SONAME ON)
    add_dependencies(${module} dance_old_${name})
  endforeach()
  # libstdc++ asks for this variable of glibc 2.32; 0 is what it says where there are threads.
  file(CONFIGURE OUTPUT ${folder}/threads.cpp @ONLY
       CONTENT "extern \"C\" {\n__attribute__((visibility(\"hidden\"))) char __libc_single_threaded = 0;\n}\n")
  target_sources(${module} PRIVATE ${folder}/threads.cpp)
  # For each version of Python only this module is compiled, and most of that is reading pybind11's headers: once is enough.
  set_target_properties(${module} PROPERTIES UNITY_BUILD ON)
  # What is unused of libstdc++ would ask for newer versions yet. It comes first, so that its names are looked up in the rest.
  target_link_options(${module} PRIVATE -static-libstdc++ -Wl,--gc-sections -L${folder})
  target_link_libraries(${module} PRIVATE -l:libstdc++.a -lpthread -ldl -lrt -lm)
endfunction()
