// A pool of threads that splits a range of blocks into contiguous parts.
#include "cpu/parallel.h"

#include <pthread.h>
#include <sched.h>

#include <algorithm>
#include <atomic>
#include <chrono>
#include <condition_variable>
#include <cstdlib>
#include <exception>
#include <mutex>
#include <new>
#include <string>
#include <thread>

#include "base/error.h"
#include "cpu/affinity.h"
#include "cpu/float_mode.h"

namespace dance::cpu {
namespace {

// How long an idle thread spins before it sleeps. This is longer than waking a thread of a virtual machine takes (20 to
// 50 us), and than Python takes to come back with the next array.
constexpr std::chrono::microseconds kSpin{50};

// Parses the integer at the start of `text`, capped at kMaxThreads. Returns 0 unless there is a positive one.
uint32_t parse_leading_number(const char* text, char** end) {
  const long value = std::strtol(text, end, 10);
  return value < 1 ? 0 : value > static_cast<long>(kMaxThreads) ? kMaxThreads : static_cast<uint32_t>(value);
}

// Reads a count from a variable that other software defines, such as OMP_NUM_THREADS=4,2. An invalid value is ignored,
// since its owner will report it.
uint32_t from_environment(const char* name) {
  const char* text = std::getenv(name);
  char* end = nullptr;
  return text == nullptr ? 0 : parse_leading_number(text, &end);
}

// Returns DANCE_NUM_THREADS, or 0 if it is not set.
uint32_t read_thread_setting() {
  const char* text = std::getenv("DANCE_NUM_THREADS");
  if (text == nullptr || *text == '\0') return 0;
  char* end = nullptr;
  const long value = std::strtol(text, &end, 10);
  if (value < 1 || value > static_cast<long>(kMaxThreads) || *end != '\0') {
    throw ArgumentError("DANCE_NUM_THREADS=" + std::string(text) + ": expected a whole number from 1 to " +
                        std::to_string(kMaxThreads) + "; correct it, or unset it to choose by itself");
  }
  return static_cast<uint32_t>(value);
}

uint32_t usable_cpus() { return std::clamp<uint32_t>(num_allowed_cpus(), 1, kMaxThreads); }

// This process's share of the CPUs, which are divided among the processes that a launcher started on this machine.
uint32_t count_cpu_share() {
  const uint32_t local_world_size = from_environment("LOCAL_WORLD_SIZE");
  const uint32_t cpus = usable_cpus();
  return local_world_size > 1 ? (cpus > local_world_size ? cpus / local_world_size : 1) : cpus;
}

uint32_t default_num_threads() {
  if (const uint32_t requested = read_thread_setting()) return requested;
  if (const uint32_t openmp = from_environment("OMP_NUM_THREADS")) return openmp;
  return count_cpu_share();
}

std::atomic<uint32_t>& num_threads_setting() {
  static std::atomic<uint32_t> setting{default_num_threads()};
  return setting;
}

std::atomic<uint32_t> grain_shift{0};
std::atomic<uint64_t> begun_together{0};

// One call of parallel_for.
struct Task {
  void (*body)(void*, uint32_t, uint64_t, uint64_t) = nullptr;
  void* context = nullptr;
  uint64_t num_items = 0;
  uint32_t num_parts = 0;
  // For tests: this many threads must each hold a part before any of them runs one.
  uint32_t num_together = 0;

  // Runs the body on one part. The first `num_longer` parts have one item more than the others.
  void run(uint32_t part) const {
    const uint64_t part_size = num_items / num_parts;
    const uint64_t num_longer = num_items % num_parts;
    const uint64_t first = part * part_size + (part < num_longer ? part : num_longer);
    body(context, part, first, first + part_size + (part < num_longer ? 1 : 0));
  }
};

// Tells the CPU that this thread is spinning.
void relax() {
#if defined(__x86_64__)
  __builtin_ia32_pause();
#elif defined(__aarch64__)
  asm volatile("yield");
#endif
}

// Polls `done` for about kSpin, yielding the CPU in between. Returns whether it became true.
template <class Done>
bool spin_until(const Done& done) {
  using Clock = std::chrono::steady_clock;
  constexpr int kPollsPerYield = 16;
  const Clock::time_point end = Clock::now() + kSpin;
  do {
    for (int i = 0; i < kPollsPerYield; ++i) {
      if (done()) return true;
      relax();
    }
    sched_yield();
  } while (Clock::now() < end);
  return done();
}

// A task opens one slot for each worker that it can use. Workers that claim a slot take parts until none is left, and
// so does the caller. The caller then waits only for workers that hold a slot, never for one that has yet to wake up.
//
// Waking a thread takes longer than encoding a hundred thousand elements. So if the process has a CPU for each thread,
// idle workers and the waiting caller spin for kSpin before they sleep. Workers are detached and the pool is never
// destroyed, so a process may exit while they sleep. The child of a fork() has no workers, and gets a fresh pool.
class Pool {
 public:
  // Runs the task with the caller and up to `num_helpers` workers. Returns false without running anything if another
  // thread is using the pool, or if the system cannot start more threads.
  bool run(const Task& task, uint32_t num_helpers) {
    if (in_use_.test_and_set(std::memory_order_acquire)) return false;
    const bool has_workers = start_workers(num_helpers);
    if (has_workers) {
      caller_cpu_.store(current_cpu(), std::memory_order_relaxed);
      task_ = task;
      untaken_parts_.store(task.num_parts, std::memory_order_relaxed);
      num_begun_.store(0, std::memory_order_relaxed);
      slots_.store(num_helpers * kFreeSlot);
      wake(num_helpers);
      take_parts(/*from_front=*/true);
      slots_.fetch_and(kFreeSlot - 1);  // withdraws the slots that no worker has claimed
      wait_for_workers();
    }
    in_use_.clear(std::memory_order_release);
    return has_workers;
  }

 private:
  // Starts workers until there are `num_helpers`. Returns false if the system refuses one.
  bool start_workers(uint32_t num_helpers) {
    spins_ = num_helpers < cpus_;
    try {
      for (; num_workers_ < num_helpers; ++num_workers_) std::thread(&Pool::work, this).detach();
    } catch (const std::exception&) {
      return false;
    }
    return true;
  }

  // Wakes as many sleeping workers as are needed to have `num_helpers` awake.
  void wake(uint32_t num_helpers) {
    const uint32_t sleeping = num_sleeping_.load();
    const uint32_t awake = num_workers_ - sleeping;
    if (sleeping == 0 || awake >= num_helpers) return;
    // Passing through the lock ensures that a worker which has just seen no free slot is waiting by now.
    {
      const std::lock_guard<std::mutex> lock(mutex_);
    }
    for (uint32_t n = std::min(sleeping, num_helpers - awake); n > 0; --n) slot_opened_.notify_one();
  }

  // Runs parts until none is left. The caller takes them from the front and workers from the back, so that each thread
  // tends to get the data that it cached in the previous call.
  void take_parts(bool from_front) {
    bool waits = task_.num_together > 0;
    uint32_t range = untaken_parts_.load(std::memory_order_relaxed);
    for (;;) {
      const uint32_t front = range >> kFrontShift;
      const uint32_t back = range & kBackMask;
      if (front == back) return;
      const uint32_t remaining = from_front ? range + (1u << kFrontShift) : range - 1;
      if (!untaken_parts_.compare_exchange_weak(range, remaining, std::memory_order_relaxed)) continue;
      if (waits) begin_together();
      waits = false;
      task_.run(from_front ? front : back - 1);
      range = untaken_parts_.load(std::memory_order_relaxed);
    }
  }

  // For tests: waits until task_.num_together threads each hold a part.
  void begin_together() {
    begun_together.fetch_add(1, std::memory_order_relaxed);
    num_begun_.fetch_add(1);
    while (num_begun_.load() < task_.num_together) sched_yield();
  }

  void wait_for_workers() {
    const auto all_done = [this] { return slots_.load() == 0; };
    if (all_done() || (spins_ && spin_until(all_done))) return;
    std::unique_lock<std::mutex> lock(mutex_);
    caller_sleeps_.store(true);
    workers_done_.wait(lock, all_done);
    caller_sleeps_.store(false);
  }

  // Turns a free slot into a held one, if there is any.
  bool claim_slot() {
    uint32_t slots = slots_.load();
    while (slots >= kFreeSlot) {
      if (slots_.compare_exchange_weak(slots, slots - kFreeSlot + 1)) return true;
    }
    return false;
  }

  // Gives up a slot. The last worker wakes the caller if that has gone to sleep.
  void release_slot() {
    if (slots_.fetch_sub(1) != 1 || !caller_sleeps_.load()) return;
    {
      const std::lock_guard<std::mutex> lock(mutex_);
    }
    workers_done_.notify_one();
  }

  // Some operating system kernels, mostly in virtual machines, wake a thread on the CPU where it last slept, even if
  // the waker is busy there and another CPU is idle. They then take a long time to separate the two.
  void leave_cpu_of_caller() const {
    if (spins_) leave_cpu(caller_cpu_.load(std::memory_order_relaxed));
  }

  // The life of a worker: it takes parts while it can claim a slot, then spins if that is allowed, and then sleeps.
  void work() {
    const FloatMode mode;
    const auto has_free_slot = [this] { return slots_.load() >= kFreeSlot; };
    for (;;) {
      leave_cpu_of_caller();
      while (claim_slot()) {
        take_parts(/*from_front=*/false);
        release_slot();
      }
      if (spins_ && spin_until(has_free_slot)) continue;
      std::unique_lock<std::mutex> lock(mutex_);
      ++num_sleeping_;
      slot_opened_.wait(lock, has_free_slot);
      --num_sleeping_;
    }
  }

  static constexpr uint32_t kFreeSlot = 1 << 16;
  static constexpr int kFrontShift = 16;
  static constexpr uint32_t kBackMask = 0xffff;

  uint32_t cpus_ = count_cpu_share();
  std::atomic_flag in_use_ = ATOMIC_FLAG_INIT;
  Task task_;                               // constant while any worker holds a slot
  std::atomic<uint32_t> slots_{0};          // free slots * kFreeSlot + held slots
  std::atomic<uint32_t> untaken_parts_{0};  // parts [front, back) are not yet taken: front << kFrontShift | back
  std::atomic<bool> spins_{false}, caller_sleeps_{false};
  std::atomic<int> caller_cpu_{-1};
  std::atomic<uint32_t> num_sleeping_{0}, num_begun_{0};
  uint32_t num_workers_ = 0;
  std::mutex mutex_;
  std::condition_variable slot_opened_, workers_done_;
};

// The grain, made smaller if a test has called set_grain_shift.
uint64_t scale_grain(uint64_t grain) {
  return std::max<uint64_t>(1, grain >> grain_shift.load(std::memory_order_relaxed));
}

// The pool is never destroyed. It is created without allocating, because callers rely on any error being thrown before
// they have written anything.
Pool& pool() {
  alignas(Pool) static unsigned char storage[sizeof(Pool)];
  static Pool* const instance = [] {
    pthread_atfork(nullptr, nullptr, [] { new (storage) Pool; });
    return new (storage) Pool;
  }();
  return *instance;
}

}  // namespace

void parallel_for(uint64_t num_items, uint64_t grain, void (*body)(void*, uint32_t, uint64_t, uint64_t),
                  void* context) {
  if (num_items == 0) return;
  const uint32_t threads = num_threads_for(num_items, grain);
  if (threads > 1) {
    const uint64_t max_parts = std::min<uint64_t>(num_items, kMaxParts);
    const uint64_t wanted_parts = num_items / scale_grain(grain) * kPartsPerGrain;
    const uint32_t num_parts = static_cast<uint32_t>(std::min(max_parts, wanted_parts));
    const uint32_t together = grain_shift.load(std::memory_order_relaxed) > 0 ? threads : 0;
    if (pool().run({body, context, num_items, num_parts, together}, threads - 1)) return;
  }
  body(context, 0, 0, num_items);
}

uint32_t num_threads_for(uint64_t num_items, uint64_t grain) {
  const uint64_t num_grains = num_items / scale_grain(grain);
  const uint64_t threads = get_num_threads();
  return num_grains < 2 ? 1 : static_cast<uint32_t>(std::min(num_grains, threads));
}

uint64_t count_parts(uint64_t numel) {
  const uint32_t threads = num_threads_for(numel, kGrain);
  return threads > 1 ? threads * kPartsPerGrain : 1;
}

uint32_t get_num_threads() { return num_threads_setting().load(std::memory_order_relaxed); }

void set_num_threads(uint32_t num_threads) {
  if (num_threads < 1 || num_threads > kMaxThreads) {
    throw ArgumentError("set_num_threads: expected 1 to " + std::to_string(kMaxThreads) + ", got " +
                        std::to_string(num_threads));
  }
  num_threads_setting().store(num_threads, std::memory_order_relaxed);
}

void set_grain_shift(uint32_t shift) { grain_shift.store(std::min(shift, 63u), std::memory_order_relaxed); }

uint64_t num_begun_together() { return begun_together.load(std::memory_order_relaxed); }

}  // namespace dance::cpu
