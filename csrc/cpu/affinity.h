// Queries and changes the CPUs that a thread runs on. On systems other than Linux, all CPUs count as allowed, and
// threads are never moved.
#pragma once

#include <sched.h>

#include <cstdint>
#include <thread>

namespace dance::cpu {

#if defined(__linux__)
// The number of CPUs in this thread's affinity mask. A container's CPU quota is not reflected in it.
inline uint32_t num_allowed_cpus() {
  cpu_set_t set;
  CPU_ZERO(&set);
  // sched_getaffinity fails on machines with more than 1,024 CPUs, which do not fit into the set.
  return sched_getaffinity(0, sizeof set, &set) == 0 ? CPU_COUNT(&set) : std::thread::hardware_concurrency();
}

// Returns a negative number if the CPU is unknown.
inline int current_cpu() { return sched_getcpu(); }

// If this thread runs on `cpu`, moves it to another one. Its affinity mask is restored afterwards.
inline void leave_cpu(int cpu) {
  cpu_set_t allowed;
  if (cpu < 0 || cpu != current_cpu() || sched_getaffinity(0, sizeof allowed, &allowed) != 0 ||
      CPU_COUNT(&allowed) < 2) {
    return;
  }
  cpu_set_t others = allowed;
  CPU_CLR(cpu, &others);
  if (sched_setaffinity(0, sizeof others, &others) == 0) sched_setaffinity(0, sizeof allowed, &allowed);
}
#else
inline uint32_t num_allowed_cpus() { return std::thread::hardware_concurrency(); }
inline int current_cpu() { return -1; }
inline void leave_cpu(int) {}
#endif

}  // namespace dance::cpu
