// Which CPUs a thread runs on. Only Linux tells; elsewhere a thread may use all, and stays where it is.
#pragma once

#include <sched.h>

#include <cstdint>
#include <thread>

namespace dance::cpu {

#if defined(__linux__)
// Quotas of a container do not show in it.
inline uint32_t num_allowed_cpus() {
  cpu_set_t set;
  CPU_ZERO(&set);
  // The set is too small for machines with more than 1,024 CPUs.
  return sched_getaffinity(0, sizeof set, &set) == 0 ? CPU_COUNT(&set) : std::thread::hardware_concurrency();
}

// Negative where it is unknown.
inline int current_cpu() { return sched_getcpu(); }

// Moves this thread to another CPU if it runs on that one.
inline void leave_cpu(int cpu) {
  cpu_set_t all;
  if (cpu < 0 || cpu != current_cpu() || sched_getaffinity(0, sizeof all, &all) != 0 || CPU_COUNT(&all) < 2) return;
  cpu_set_t others = all;
  CPU_CLR(cpu, &others);
  if (sched_setaffinity(0, sizeof others, &others) == 0) sched_setaffinity(0, sizeof all, &all);
}
#else
inline uint32_t num_allowed_cpus() { return std::thread::hardware_concurrency(); }
inline int current_cpu() { return -1; }
inline void leave_cpu(int) {}
#endif

}  // namespace dance::cpu
