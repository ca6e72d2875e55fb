// Lossless coding of whole arrays on the CPU, by threads over chunks.
#include "patches/arrays.h"

#include <sys/mman.h>

#include <algorithm>
#include <atomic>
#include <cstdlib>
#include <cstring>
#include <memory>
#include <new>
#include <string>

#include "base/error.h"
#include "cpu/parallel.h"

namespace dance::patches {
namespace {

struct Task {
  Job* job;
  uint64_t first;  // element
  Chunk chunk;
  const uint8_t* bytes = nullptr;  // of the chunk in a payload, behind its frame

  uint64_t offset() const { return first * chunk.layout.width; }
  uint32_t nbytes() const { return chunk.n * chunk.layout.width; }
  const Kernels& kernels() const { return active_kernels()[chunk.layout.width / 2]; }
  const char* old() const { return job->old == nullptr ? nullptr : static_cast<const char*>(job->old) + offset(); }
  char* now() const { return job->now == nullptr ? nullptr : static_cast<char*>(job->now) + offset(); }

  // `data`, or a copy of it in `room` if the chunk does not end with a whole block.
  const void* whole(const void* data, void* room) const {
    return data == nullptr || chunk.n % kBlock == 0 ? data : copied(data, room);
  }
  void* copied(const void* data, void* room) const {
    if (data != nullptr) std::memcpy(room, data, nbytes());
    std::memset(static_cast<char*>(room) + nbytes(), 0, size_t{padded(chunk.n) - chunk.n} * chunk.layout.width);
    return room;
  }
};

std::vector<Task> tasks_of(std::vector<Job>& jobs) {
  std::vector<Task> tasks;
  for (Job& job : jobs) {
    const auto [width, exponent_bits] = job.layout;
    if ((width != 1 && width != 2 && width != 4) || exponent_bits > 8 || exponent_bits >= 8 * width ||
        job.start % kChunk != 0 ||
        (reinterpret_cast<uintptr_t>(job.old) | reinterpret_cast<uintptr_t>(job.now)) % width != 0) {
      throw ArgumentError("lossless: expected aligned elements of 1, 2 or 4 bytes from the start of a chunk");
    }
    for (uint64_t first = 0; first < job.numel; first += kChunk) {
      const auto n = static_cast<uint32_t>(std::min<uint64_t>(kChunk, job.numel - first));
      tasks.push_back({&job, first, {job.layout, n, (job.start + first) / kBlock, job.digests}});
    }
  }
  return tasks;
}

// Finds the chunks in their payloads; false if the frames do not fill them exactly.
bool locate(std::vector<Job>& jobs, std::vector<Task>& tasks) {
  for (const Job& job : jobs) {
    if (job.nbytes < (job.numel + kChunk - 1) / kChunk || job.nbytes > payload_bound(job.numel, job.layout.width))
      return false;
  }
  tasks = tasks_of(jobs);
  const uint8_t *at = nullptr, *end = nullptr;
  for (Task& task : tasks) {
    if (task.first == 0) {
      if (at != end) return false;
      at = task.job->payload;
      end = at + task.job->nbytes;
    }
    Frame frame = {};
    if (!read_frame(at, end, frame) || (task.job->old == nullptr && frame.mode != Mode::plain)) return false;
    task.chunk.mode = frame.mode;
    task.chunk.nbytes = frame.nbytes;
    task.bytes = frame.bytes;
  }
  return at == end;
}

void add_up(std::vector<Job>& jobs, const std::vector<Task>& tasks) {
  for (Job& job : jobs) job.base = job.result = job.changed = 0;
  for (const Task& task : tasks) {
    task.job->base += task.chunk.base;
    task.job->result += task.chunk.result;
    task.job->changed += task.chunk.changed;
  }
}

Scratch& own_scratch() {
  thread_local std::unique_ptr<Scratch> scratch;
  if (scratch == nullptr) scratch.reset(new Scratch);  // NOLINT(modernize-make-unique): that would touch every page
  return *scratch;
}

// Calls body(part, index, last, scratch, ahead) for the tasks of each part in their order, until one returns false.
// Throws std::bad_alloc once all threads have stopped.
template <class Body>
bool for_each(const std::vector<Task>& tasks, const Body& body) {
  std::atomic<bool> failed{false}, exhausted{false};
  const auto run = [&](uint32_t part, uint64_t first, uint64_t last) {
    try {
      Scratch& scratch = own_scratch();
      Ahead ahead;
      for (uint64_t i = first; i < last && !failed.load(std::memory_order_relaxed); ++i) {
        const Task& task = tasks[i];
        const Job& job = *task.job;
        ahead.at = task.first == 0 ? 0 : std::max<int64_t>(ahead.at - task.chunk.layout.width * int64_t{kChunk}, 0);
        ahead.end = static_cast<int64_t>(std::min<uint64_t>(job.numel - task.first, 2 * kChunk) * job.layout.width);
        ahead.first = job.old != nullptr ? task.old() : task.now();
        ahead.second = job.now != nullptr ? task.now() : task.old();
        if (ahead.first == nullptr) ahead.end = 0;
        if (!body(part, i, last, scratch, ahead)) failed = true;
      }
    } catch (const std::bad_alloc&) {
      failed = exhausted = true;
    }
  };
  constexpr uint64_t kChunksPerThread = 8;
  if (cpu::num_threads_for(tasks.size(), kChunksPerThread) > 1) {
    cpu::parallel_for(tasks.size(), kChunksPerThread,
                      [&](uint32_t part, uint64_t first, uint64_t last) { run(part, first, last); });
  } else {
    run(0, 0, tasks.size());
  }
  if (exhausted) throw std::bad_alloc();
  return !failed;
}

// Decodes into `data`, which holds the base and is padded.
bool decode_chunk(Task& task, void* data, Scratch& scratch, Ahead& ahead) {
  const uint8_t* bytes = task.bytes;
  if (task.job->payload + task.job->nbytes - (bytes + task.chunk.nbytes) < kReadSlack ||
      (task.chunk.mode == Mode::dense && bytes - task.job->payload < kReadSlack)) {
    std::memset(scratch.bytes, 0, kReadSlack);
    std::memcpy(scratch.bytes + kReadSlack, bytes, task.chunk.nbytes);
    bytes = scratch.bytes + kReadSlack;
    std::memset(scratch.bytes + kReadSlack + task.chunk.nbytes, 0, kReadSlack);
  }
  if (!task.kernels().decode(task.chunk, bytes, task.job->old != nullptr, data, scratch, ahead)) return false;
  const char* all = static_cast<const char*>(data);
  return std::all_of(all + task.nbytes(), all + size_t{padded(task.chunk.n)} * task.chunk.layout.width,
                     [](char byte) { return byte == 0; });
}

// Decodes into task.now(), or only to find the digests.
bool decode_task(Task& task, bool writes, Scratch& scratch, Ahead& ahead) {
  if (writes && task.chunk.n % kBlock == 0) {
    if (task.old() != nullptr && task.old() != task.now()) std::memcpy(task.now(), task.old(), task.nbytes());
    return decode_chunk(task, task.now(), scratch, ahead);
  }
  if (!decode_chunk(task, task.copied(task.old(), scratch.now), scratch, ahead)) return false;
  if (writes) std::memcpy(task.now(), scratch.now, task.nbytes());
  return true;
}

// Takes back the chunks of one part. Their steps depend only on the old exponents, so it keeps the few elements whose
// exponent has changed; with those restored, decoding a chunk again gives its steps.
class UndoLog {
 public:
  // Makes room for any chunk; the other methods do not throw.
  void prepare() {
    if (records_.size() == records_.capacity()) records_.reserve(2 * records_.size() + 64);
    if (end_ - at_ >= 6 * int64_t{kChunk}) return;
    const size_t nbytes = slabs_.empty() ? kHugePage / 2 : 2 * kHugePage;
    slabs_.emplace_back(nullptr, std::free);
    slabs_.back().reset(static_cast<char*>(std::aligned_alloc(std::min(nbytes, kHugePage), nbytes)));
    if (slabs_.back() == nullptr) throw std::bad_alloc();
    at_ = slabs_.back().get();
    end_ = at_ + nbytes;
#if defined(MADV_HUGEPAGE)
    if (nbytes >= kHugePage) madvise(at_, nbytes, MADV_HUGEPAGE);  // small pages would cost a tenth of the time
#endif
  }

  // Returns the bytes that it takes.
  int64_t keep(const Task& task, const Scratch& scratch) {
    const size_t count = task.chunk.changed, nbytes = (2 + task.chunk.layout.width) * count;
    records_.push_back({&task, at_});
    std::memcpy(at_, scratch.places, 2 * count);
    std::memcpy(at_ + 2 * count, scratch.moved, nbytes - 2 * count);
    at_ += nbytes;
    return static_cast<int64_t>(nbytes);
  }

  void roll_back(Scratch& scratch) const {
    for (const auto& [kept_task, kept] : records_) {
      Task task = *kept_task;
      const size_t width = task.chunk.layout.width, count = task.chunk.changed;
      const auto restore = [&, values = kept + 2 * count, places = kept] {
        for (size_t i = 0; i < count; ++i) {
          uint16_t place;
          std::memcpy(&place, places + 2 * i, 2);
          std::memcpy(task.now() + width * place, values + width * i, width);
        }
      };
      restore();
      Ahead none;
      decode_task(task, false, scratch, none);
      (width == 1 ? step_back<uint8_t> : width == 2 ? step_back<uint16_t> : step_back<uint32_t>)(task, scratch.now);
      restore();
    }
  }

 private:
  struct Record {
    const Task* task;
    const char* kept;
  };
  static constexpr size_t kHugePage = size_t{2} << 20;

  template <class T>
  static void step_back(const Task& task, const void* further) {
    T* now = reinterpret_cast<T*>(task.now());
    for (uint32_t i = 0; i < task.chunk.n; ++i) now[i] = static_cast<T>(2 * now[i] - static_cast<const T*>(further)[i]);
  }

  std::vector<std::unique_ptr<char, void (*)(void*)>> slabs_;
  std::vector<Record> records_;
  char *at_ = nullptr, *end_ = nullptr;
};

}  // namespace

std::vector<const Kernels*> supported_kernels() {
#if defined(DANCE_HAS_NEON)
  std::vector<const Kernels*> all = {patch_kernels_neon()};
#else
  std::vector<const Kernels*> all = {patch_kernels_baseline()};
#endif
#if defined(DANCE_HAS_AVX512)
  if (!__builtin_cpu_supports("avx2") || !__builtin_cpu_supports("bmi") || !__builtin_cpu_supports("bmi2")) return all;
  all.push_back(patch_kernels_avx2());
  if (__builtin_cpu_supports("avx512bw") && __builtin_cpu_supports("avx512dq") && __builtin_cpu_supports("avx512vl") &&
      __builtin_cpu_supports("avx512vbmi") && __builtin_cpu_supports("avx512vbmi2") &&
      __builtin_cpu_supports("avx512vpopcntdq")) {
    all.push_back(patch_kernels_avx512());
  }
#endif
  return all;
}

const Kernels*& active_kernels() {
  static const Kernels* active = [] {
    const char* forced = std::getenv("DANCE_CPU");
    const std::string name = forced == nullptr ? "" : forced;
    const std::vector<const Kernels*> all = supported_kernels();
    return all[std::min<size_t>(name == "baseline" ? 0 : name == "avx2" ? 1 : 2, all.size() - 1)];
  }();
  return active;
}

void digest(std::vector<Job>& jobs) {
  std::vector<Task> tasks = tasks_of(jobs);
  for_each(tasks, [&](uint32_t, uint64_t i, uint64_t, Scratch& scratch, Ahead& ahead) {
    Task& task = tasks[i];
    task.chunk.result = task.kernels().digest(task.chunk, task.whole(task.now(), scratch.now), scratch, ahead);
    return true;
  });
  add_up(jobs, tasks);
}

void encode(std::vector<Job>& jobs, uint8_t* out, uint64_t capacity) {
  std::vector<Task> tasks = tasks_of(jobs);
  // A part writes from where its first chunk would lie if all before it took their most bytes.
  std::vector<uint64_t> bounds = {0};
  for (const Task& task : tasks) bounds.push_back(bounds.back() + task.nbytes() + kChunkOverhead);
  if (bounds.back() > capacity)
    throw ArgumentError("lossless: the payloads need " + std::to_string(bounds.back()) + " bytes");
  struct alignas(64) Part {
    uint8_t *begin = nullptr, *end = nullptr;
  };
  std::vector<Part> parts(cpu::kMaxParts);
  for_each(tasks, [&](uint32_t number, uint64_t i, uint64_t last, Scratch& scratch, Ahead& ahead) {
    Task& task = tasks[i];
    Part& part = parts[number];
    if (part.begin == nullptr) part.begin = part.end = out + bounds[i];
    uint8_t* room = out + bounds[last] - part.end >= 3 + kEncodeRoom ? part.end + 3 : scratch.bytes;
    task.kernels().encode(task.chunk, task.whole(task.old(), scratch.old), task.whole(task.now(), scratch.now), room,
                          scratch, ahead);
    write_frame(part.end, task.chunk.nbytes, task.chunk.mode);
    part.end += frame_nbytes(task.chunk.nbytes);
    if (room != part.end) std::memmove(part.end, room, task.chunk.nbytes);
    part.end += task.chunk.nbytes;
    return true;
  });
  for (const Part& part : parts) {
    if (part.begin == nullptr) continue;
    if (part.begin != out) std::memmove(out, part.begin, part.end - part.begin);
    out += part.end - part.begin;
  }
  for (Job& job : jobs) job.nbytes = 0;
  for (const Task& task : tasks) task.job->nbytes += frame_nbytes(task.chunk.nbytes) + task.chunk.nbytes;
  add_up(jobs, tasks);
}

bool decode(std::vector<Job>& jobs) {
  std::vector<Task> tasks;
  const bool valid =
      locate(jobs, tasks) && for_each(tasks, [&](uint32_t, uint64_t i, uint64_t, Scratch& scratch, Ahead& ahead) {
        return decode_task(tasks[i], tasks[i].now() != nullptr, scratch, ahead);
      });
  add_up(jobs, tasks);
  return valid;
}

bool check(std::vector<Job>& jobs) {
  std::vector<Task> tasks;
  return locate(jobs, tasks) && for_each(tasks, [&](uint32_t, uint64_t i, uint64_t, Scratch& scratch, Ahead& ahead) {
           return tasks[i].kernels().check(tasks[i].chunk, tasks[i].bytes, scratch, ahead);
         });
}

bool apply(std::vector<Job>& jobs) {
  const std::vector<Job> expected = jobs;
  for (Job& job : jobs) job.old = job.now;
  std::vector<Task> tasks;
  if (!locate(jobs, tasks)) return false;
  struct Logs {
    Scratch& scratch = own_scratch();
    std::vector<UndoLog> of{cpu::kMaxParts};
    ~Logs() {
      for (const UndoLog& log : of) log.roll_back(scratch);
    }
  } logs;
  std::atomic<int64_t> room{0};
  for (const Job& job : jobs) room += static_cast<int64_t>(job.numel * job.layout.width / 8);
  bool valid = for_each(tasks, [&](uint32_t part, uint64_t i, uint64_t, Scratch& scratch, Ahead& ahead) {
    Task& task = tasks[i];
    if (task.chunk.nbytes == 0 && task.chunk.mode == Mode::coarse)
      return decode_task(task, task.chunk.n % kBlock == 0, scratch, ahead);
    if (task.chunk.mode == Mode::plain || task.chunk.n % kBlock != 0 || room <= 0)
      return decode_task(task, false, scratch, ahead);
    logs.of[part].prepare();
    task.chunk.undoable = true;
    const bool decoded = decode_task(task, true, scratch, ahead);
    room -= logs.of[part].keep(task, scratch);
    return decoded;
  });
  add_up(jobs, tasks);
  uint64_t base = 0, result = 0;
  for (size_t i = 0; i < jobs.size(); ++i) {
    base += jobs[i].base - expected[i].base;
    result += jobs[i].result - expected[i].result;
    if (i + 1 == jobs.size() || jobs[i + 1].start == 0) valid &= base == 0 && result == 0;
  }
  if (!valid) return false;
  // Nothing may fail from here on: the calling thread writes what the others lack the memory for.
  const auto write = [&](uint32_t, uint64_t i, uint64_t, Scratch& scratch, Ahead& ahead) {
    Task& task = tasks[i];
    if (!task.chunk.undoable && task.chunk.nbytes != 0) decode_task(task, true, scratch, ahead);
    task.chunk.nbytes = 0;
    return true;
  };
  logs.of.clear();
  try {
    for_each(tasks, write);
  } catch (const std::bad_alloc&) {
    Ahead none;
    for (uint64_t i = 0; i < tasks.size(); ++i) write(0, i, 0, logs.scratch, none);
  }
  return true;
}

}  // namespace dance::patches
