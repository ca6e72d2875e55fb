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
#include "cpu/dispatch.h"
#include "cpu/parallel.h"
#include "cpu/targets.h"

namespace dance::patches {
namespace {

// One chunk of a job, which is the unit of work of a thread.
struct Task {
  Job* job;
  uint64_t first;  // the index of its first element
  Chunk chunk;
  const uint8_t* bytes = nullptr;  // its encoded bytes in a payload, after the frame

  uint64_t offset() const { return first * chunk.layout.width; }
  uint32_t nbytes() const { return chunk.n * chunk.layout.width; }
  // The widths 1, 2 and 4 have the tables 0, 1 and 2.
  const Kernels& kernels() const { return active_kernels()[chunk.layout.width / 2]; }
  const char* old() const { return job->old == nullptr ? nullptr : static_cast<const char*>(job->old) + offset(); }
  char* now() const { return job->now == nullptr ? nullptr : static_cast<char*>(job->now) + offset(); }

  // Plain coding has too few steps to request all lines of a chunk in order, so it takes both halves at once.
  Prefetcher prefetch_halves(const void* array) const {
    const char* first_half = static_cast<const char*>(array) + offset();
    return {first_half, first_half + nbytes() / 2, /*offset=*/0, /*end=*/nbytes() / 2};
  }

  // Returns `data` if the chunk consists of whole blocks, and otherwise a zero-padded copy in `buffer`.
  const void* pad_if_needed(const void* data, void* buffer) const {
    return data == nullptr || chunk.n % kBlock == 0 ? data : copy_padded(data, buffer);
  }
  void* copy_padded(const void* data, void* buffer) const {
    if (data != nullptr) std::memcpy(buffer, data, nbytes());
    std::memset(static_cast<char*>(buffer) + nbytes(), 0, size_t{padded(chunk.n) - chunk.n} * chunk.layout.width);
    return buffer;
  }
};

// Checks the layout of each job, and cuts it into chunks.
std::vector<Task> make_tasks(std::vector<Job>& jobs) {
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

// Makes the tasks of a decode, and finds their bytes. Returns false unless the frames fill each payload exactly.
bool locate_chunks(std::vector<Job>& jobs, std::vector<Task>& tasks) {
  // Every chunk takes at least a byte, so a short payload cannot cause many tasks to be allocated.
  for (const Job& job : jobs) {
    if (job.nbytes < (job.numel + kChunk - 1) / kChunk || job.nbytes > payload_bound(job.numel, job.layout.width)) {
      return false;
    }
  }
  tasks = make_tasks(jobs);
  const uint8_t *cursor = nullptr, *end = nullptr;
  for (Task& task : tasks) {
    // A new job begins, so the payload of the one before must be used up.
    if (task.first == 0) {
      if (cursor != end) return false;
      cursor = task.job->payload;
      end = cursor + task.job->nbytes;
    }
    Frame frame = {};
    if (!read_frame(cursor, end, frame) || (task.job->old == nullptr && frame.mode != Mode::plain)) return false;
    task.chunk.mode = frame.mode;
    task.chunk.nbytes = frame.nbytes;
    task.bytes = frame.bytes;
  }
  return cursor == end;
}

// Sums the digests and the counts of changes of each job's chunks.
void sum_chunk_results(std::vector<Job>& jobs, const std::vector<Task>& tasks) {
  for (Job& job : jobs) job.base = job.result = job.changed = 0;
  for (const Task& task : tasks) {
    task.job->base += task.chunk.base;
    task.job->result += task.chunk.result;
    task.job->changed += task.chunk.changed;
  }
}

Scratch& thread_local_scratch() {
  thread_local std::unique_ptr<Scratch> scratch;
  if (scratch == nullptr) scratch.reset(new Scratch);  // NOLINT(modernize-make-unique): that would touch every page
  return *scratch;
}

// Calls body(part, index, last, scratch, prefetcher) for every task on several threads, in order within each part.
// A part is a range of tasks that one thread takes, and `last` is its end. Stops and returns false as soon as a body
// does. std::bad_alloc is thrown only after all threads have stopped.
template <class Body>
bool for_each_task(const std::vector<Task>& tasks, const Body& body) {
  std::atomic<bool> failed{false}, out_of_memory{false};
  const auto run = [&](uint32_t part, uint64_t first, uint64_t last) {
    try {
      Scratch& scratch = thread_local_scratch();
      Prefetcher prefetcher;
      for (uint64_t i = first; i < last && !failed.load(std::memory_order_relaxed); ++i) {
        const Task& task = tasks[i];
        const Job& job = *task.job;
        // The prefetcher keeps the lead that it gained during the previous chunk, now counted from this chunk's start.
        // It may run to the end of the next chunk of the job.
        prefetcher.offset =
            task.first == 0 ? 0 : std::max<int64_t>(prefetcher.offset - task.chunk.layout.width * int64_t{kChunk}, 0);
        prefetcher.end =
            static_cast<int64_t>(std::min<uint64_t>(job.numel - task.first, 2 * kChunk) * job.layout.width);
        prefetcher.first = job.old != nullptr ? task.old() : task.now();
        prefetcher.second = job.now != nullptr ? task.now() : task.old();
        if (prefetcher.first == nullptr) prefetcher.end = 0;
        if (job.upcoming != nullptr) prefetcher = task.prefetch_halves(job.upcoming);
        if (!body(part, i, last, scratch, prefetcher)) failed = true;
      }
    } catch (const std::bad_alloc&) {
      failed = out_of_memory = true;
    }
  };
  if (cpu::num_threads_for(tasks.size(), kChunksPerThread) > 1) {
    cpu::parallel_for(tasks.size(), kChunksPerThread,
                      [&](uint32_t part, uint64_t first, uint64_t last) { run(part, first, last); });
  } else {
    run(0, 0, tasks.size());
  }
  if (out_of_memory) throw std::bad_alloc();
  return !failed;
}

// Decodes a chunk into `data`, which holds its base and is padded to whole blocks. A chunk near an end of its payload
// is copied first, because the kernels read up to kReadSlack bytes beyond it. The padding must decode to zeros.
bool decode_chunk(Task& task, void* data, Scratch& scratch, Prefetcher& prefetcher) {
  const uint8_t* bytes = task.bytes;
  if (task.job->payload + task.job->nbytes + task.job->slack - (bytes + task.chunk.nbytes) < kReadSlack ||
      (task.chunk.mode == Mode::dense && bytes - task.job->payload < kReadSlack)) {
    std::memset(scratch.bytes, 0, kReadSlack);
    std::memcpy(scratch.bytes + kReadSlack, bytes, task.chunk.nbytes);
    bytes = scratch.bytes + kReadSlack;
    std::memset(scratch.bytes + kReadSlack + task.chunk.nbytes, 0, kReadSlack);
  }
  if (!task.kernels().decode(task.chunk, bytes, task.job->old != nullptr, data, scratch, prefetcher)) return false;
  const char* elements = static_cast<const char*>(data);
  return std::all_of(elements + task.nbytes(), elements + size_t{padded(task.chunk.n)} * task.chunk.layout.width,
                     [](char byte) { return byte == 0; });
}

// Decodes a chunk and computes its digests. The elements are written to task.now() only if `writes` is set.
bool decode_task(Task& task, bool writes, Scratch& scratch, Prefetcher& prefetcher) {
  if (writes && task.chunk.n % kBlock == 0) {
    if (task.old() != nullptr && task.old() != task.now()) std::memcpy(task.now(), task.old(), task.nbytes());
    return decode_chunk(task, task.now(), scratch, prefetcher);
  }
  if (!decode_chunk(task, task.copy_padded(task.old(), scratch.now), scratch, prefetcher)) return false;
  if (writes) std::memcpy(task.now(), scratch.now, task.nbytes());
  return true;
}

// Lets `apply` undo the chunks of one part without a copy of them. Decoding depends only on the old exponents, so the
// log keeps just the few elements whose exponent changed. With those restored, decoding again adds the same steps once
// more, which reveals them, and they can be subtracted.
class UndoLog {
 public:
  // Makes room for the record of any chunk. The other methods do not throw.
  void prepare() {
    if (records_.size() == records_.capacity()) records_.reserve(2 * records_.size() + 64);
    if (end_ - next_ >= kMaxEntryNbytes * int64_t{kChunk}) return;
    // Records lie in slabs of memory that never move. The first slab is smaller than the later ones.
    const size_t nbytes = slabs_.empty() ? kHugePage / 2 : 2 * kHugePage;
    slabs_.emplace_back(nullptr, std::free);
    slabs_.back().reset(static_cast<char*>(std::aligned_alloc(std::min(nbytes, kHugePage), nbytes)));
    if (slabs_.back() == nullptr) throw std::bad_alloc();
    next_ = slabs_.back().get();
    end_ = next_ + nbytes;
#if defined(MADV_HUGEPAGE)
    if (nbytes >= kHugePage) madvise(next_, nbytes, MADV_HUGEPAGE);  // small pages would cost a tenth of the time
#endif
  }

  // Records a chunk that was just decoded, and returns the number of bytes that this takes. The entries are the
  // 16-bit positions of the elements whose exponent changed, followed by their old values.
  int64_t record(const Task& task, const Scratch& scratch) {
    const size_t count = task.chunk.changed;
    const size_t nbytes = (2 + task.chunk.layout.width) * count;
    records_.push_back({&task, next_});
    std::memcpy(next_, scratch.positions, 2 * count);
    std::memcpy(next_ + 2 * count, scratch.old_values, nbytes - 2 * count);
    next_ += nbytes;
    return static_cast<int64_t>(nbytes);
  }

  // Returns every recorded chunk to its old elements.
  void roll_back(Scratch& scratch) const {
    for (const auto& [logged_task, entries] : records_) {
      Task task = *logged_task;
      const size_t width = task.chunk.layout.width;
      const size_t count = task.chunk.changed;
      const auto restore = [&, values = entries + 2 * count, positions = entries] {
        for (size_t i = 0; i < count; ++i) {
          uint16_t position;
          std::memcpy(&position, positions + 2 * i, 2);
          std::memcpy(task.now() + width * position, values + width * i, width);
        }
      };
      // With the old exponents back, decoding into scratch.now repeats the steps. Stepping back then also moves the
      // recorded elements, which were already old, so they are restored a second time.
      restore();
      Prefetcher no_prefetch;
      decode_task(task, /*writes=*/false, scratch, no_prefetch);
      (width == 1 ? step_back<uint8_t> : width == 2 ? step_back<uint16_t> : step_back<uint32_t>)(task, scratch.now);
      restore();
    }
  }

 private:
  struct Record {
    const Task* task;
    const char* entries;
  };
  static constexpr int kMaxEntryNbytes = 6;  // a position and the widest element
  static constexpr size_t kHugePage = size_t{2} << 20;

  // `stepped_twice` is now + step, so 2 * now - stepped_twice is the old element.
  template <class T>
  static void step_back(const Task& task, const void* stepped_twice) {
    T* now = reinterpret_cast<T*>(task.now());
    for (uint32_t i = 0; i < task.chunk.n; ++i) {
      now[i] = static_cast<T>(2 * now[i] - static_cast<const T*>(stepped_twice)[i]);
    }
  }

  std::vector<std::unique_ptr<char, void (*)(void*)>> slabs_;
  std::vector<Record> records_;
  char *next_ = nullptr, *end_ = nullptr;  // the free part of the last slab
};

}  // namespace

std::vector<const Kernels*> supported_kernels() {
  std::vector<const Kernels*> supported;
  for (const cpu::Target& target : cpu::targets()) {
    if (!target.supported() || !target.supports_patches()) break;
    supported.push_back(DANCE_OF_TARGET(patch_kernels_, supported.size())());
  }
  return supported;
}

const Kernels*& active_kernels() {
  static const Kernels* active = [] {
    const std::vector<const Kernels*> supported = supported_kernels();
    return supported[std::min(cpu::target_index(), supported.size() - 1)];
  }();
  return active;
}

void digest(std::vector<Job>& jobs) {
  std::vector<Task> tasks = make_tasks(jobs);
  for_each_task(tasks, [&](uint32_t, uint64_t i, uint64_t, Scratch& scratch, Prefetcher& prefetcher) {
    Task& task = tasks[i];
    task.chunk.result =
        task.kernels().digest(task.chunk, task.pad_if_needed(task.now(), scratch.now), scratch, prefetcher);
    return true;
  });
  sum_chunk_results(jobs, tasks);
}

void encode(std::vector<Job>& jobs, uint8_t* out, uint64_t capacity) {
  std::vector<Task> tasks = make_tasks(jobs);
  for (Job& job : jobs) {
    // Without a digest, no earlier pass prefetches the next chunk.
    if (job.old != nullptr || job.digests || job.numel <= kChunk || job.upcoming != nullptr) continue;
    job.upcoming = static_cast<char*>(job.now) + size_t{kChunk} * job.layout.width;
  }
  // Each part starts writing where it would if all earlier chunks had their largest size. The gaps are closed
  // afterwards.
  std::vector<uint64_t> bounds = {0};
  for (const Task& task : tasks) bounds.push_back(bounds.back() + task.nbytes() + kChunkOverhead);
  if (bounds.back() > capacity) {
    throw ArgumentError("lossless: the payloads need " + std::to_string(bounds.back()) + " bytes");
  }
  struct alignas(64) Part {
    uint8_t *begin = nullptr, *end = nullptr;
  };
  std::vector<Part> parts(cpu::kMaxParts);
  for_each_task(tasks, [&](uint32_t part_index, uint64_t i, uint64_t last, Scratch& scratch, Prefetcher& prefetcher) {
    Task& task = tasks[i];
    Part& part = parts[part_index];
    if (part.begin == nullptr) part.begin = part.end = out + bounds[i];
    // The chunk is encoded in place, after the longest frame, if the part has room for the worst case.
    const uint8_t* limit = out + (last == tasks.size() ? capacity : bounds[last]);
    uint8_t* target = limit - part.end >= kMaxFrameNbytes + kEncodeRoom ? part.end + kMaxFrameNbytes : scratch.bytes;
    task.kernels().encode(task.chunk, task.pad_if_needed(task.old(), scratch.old),
                          task.pad_if_needed(task.now(), scratch.now), target, scratch, prefetcher);
    write_frame(part.end, task.chunk.nbytes, task.chunk.mode);
    part.end += frame_nbytes(task.chunk.nbytes);
    if (target != part.end) std::memmove(part.end, target, task.chunk.nbytes);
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
  sum_chunk_results(jobs, tasks);
}

bool decode(std::vector<Job>& jobs) {
  std::vector<Task> tasks;
  const bool valid = locate_chunks(jobs, tasks) && for_each_task(tasks, [&](uint32_t, uint64_t i, uint64_t,
                                                                            Scratch& scratch, Prefetcher& prefetcher) {
                       return decode_task(tasks[i], tasks[i].now() != nullptr, scratch, prefetcher);
                     });
  sum_chunk_results(jobs, tasks);
  return valid;
}

bool check(std::vector<Job>& jobs) {
  std::vector<Task> tasks;
  return locate_chunks(jobs, tasks) &&
         for_each_task(tasks, [&](uint32_t, uint64_t i, uint64_t, Scratch& scratch, Prefetcher& prefetcher) {
           return tasks[i].kernels().check(tasks[i].chunk, tasks[i].bytes, scratch, prefetcher);
         });
}

bool apply(std::vector<Job>& jobs) {
  const std::vector<Job> expected = jobs;
  for (Job& job : jobs) job.old = job.now;
  std::vector<Task> tasks;
  if (!locate_chunks(jobs, tasks)) return false;
  // Unless they are cleared, the logs undo their chunks on any return or exception.
  struct Logs {
    Scratch& scratch = thread_local_scratch();
    std::vector<UndoLog> per_part{cpu::kMaxParts};
    ~Logs() {
      for (const UndoLog& log : per_part) log.roll_back(scratch);
    }
  } logs;
  // The first pass decodes in place while the logs have budget. For all other chunks it only computes the digests.
  std::atomic<int64_t> undo_budget{0};
  for (const Job& job : jobs) undo_budget += static_cast<int64_t>(job.numel * job.layout.width / 8);
  bool valid = for_each_task(tasks, [&](uint32_t part, uint64_t i, uint64_t, Scratch& scratch, Prefetcher& prefetcher) {
    Task& task = tasks[i];
    // An unchanged chunk needs no log. Decoding it in place writes nothing, and saves a copy.
    if (task.chunk.nbytes == 0 && task.chunk.mode == Mode::coarse) {
      return decode_task(task, task.chunk.n % kBlock == 0, scratch, prefetcher);
    }
    if (task.chunk.mode == Mode::plain || task.chunk.n % kBlock != 0 || undo_budget <= 0) {
      return decode_task(task, /*writes=*/false, scratch, prefetcher);
    }
    logs.per_part[part].prepare();
    task.chunk.undoable = true;
    const bool decoded = decode_task(task, /*writes=*/true, scratch, prefetcher);
    undo_budget -= logs.per_part[part].record(task, scratch);
    return decoded;
  });
  sum_chunk_results(jobs, tasks);
  // The digests of the parts of an array add up, so they are compared after its last part.
  uint64_t base_mismatch = 0;
  uint64_t result_mismatch = 0;
  for (size_t i = 0; i < jobs.size(); ++i) {
    base_mismatch += jobs[i].base - expected[i].base;
    result_mismatch += jobs[i].result - expected[i].result;
    if (i + 1 == jobs.size() || jobs[i + 1].start == 0) valid &= base_mismatch == 0 && result_mismatch == 0;
  }
  if (!valid) return false;
  // The second pass writes the remaining chunks, and must not fail. If other threads lack memory, the caller finishes.
  const auto write = [&](uint32_t, uint64_t i, uint64_t, Scratch& scratch, Prefetcher& prefetcher) {
    Task& task = tasks[i];
    if (!task.chunk.undoable && task.chunk.nbytes != 0) decode_task(task, /*writes=*/true, scratch, prefetcher);
    task.chunk.nbytes = 0;  // marks it as done, so that the retry below skips it
    return true;
  };
  logs.per_part.clear();
  try {
    for_each_task(tasks, write);
  } catch (const std::bad_alloc&) {
    Prefetcher no_prefetch;
    for (uint64_t i = 0; i < tasks.size(); ++i) write(0, i, 0, logs.scratch, no_prefetch);
  }
  return true;
}

}  // namespace dance::patches
