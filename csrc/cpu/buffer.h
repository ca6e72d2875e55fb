// Memory that grows and is kept from call to call.
#pragma once

#include <sys/mman.h>

#include <cstdint>
#include <cstdlib>
#include <new>

namespace dance::cpu {

// How many bytes a thread keeps between calls: for sparse codecs, for the parts of a selection, and for a reduction.
constexpr uint64_t kSelectorCacheNbytes = uint64_t{16} << 20;
constexpr uint64_t kPartsCacheNbytes = uint64_t{16} << 20;
constexpr uint64_t kReductionCacheNbytes = uint64_t{8} << 20;

// A buffer is reused because page faults on fresh memory cost more than the kernels. A call that needed a large one
// frees it with trim. Pages that are never touched cost nothing.
template <class T>
class Buffer {
 public:
  Buffer() = default;
  ~Buffer() { std::free(data_); }
  Buffer(const Buffer&) = delete;
  Buffer& operator=(const Buffer&) = delete;

  // Returns memory for at least `capacity` elements. Growing discards the content. Throws std::bad_alloc.
  T* reserve(uint64_t capacity) {
    if (capacity > capacity_) {
      std::free(data_);
      capacity_ = 0;
      data_ = static_cast<T*>(std::malloc(capacity * sizeof(T)));
      if (data_ == nullptr) throw std::bad_alloc();
      capacity_ = capacity;
#if defined(MADV_HUGEPAGE)
      // A large buffer is faulted in again by every call. With small pages that takes a fifth of the time of topk.
      constexpr uintptr_t kHugePage = 2 << 20;
      constexpr uintptr_t kPage = 4096;
      // madvise needs an address at the start of a page, so the bytes before the first such address are skipped.
      const uintptr_t skipped = -reinterpret_cast<uintptr_t>(data_) % kPage;
      const uintptr_t nbytes = capacity * sizeof(T);
      if (nbytes > 2 * kHugePage) madvise(reinterpret_cast<char*>(data_) + skipped, nbytes - skipped, MADV_HUGEPAGE);
#endif
    }
    return data_;
  }
  // Frees the memory if it is larger than `max_nbytes`.
  void trim(uint64_t max_nbytes) {
    if (capacity_ * sizeof(T) <= max_nbytes) return;
    std::free(data_);
    data_ = nullptr;
    capacity_ = 0;
  }
  T* data() const { return data_; }

 private:
  T* data_ = nullptr;
  uint64_t capacity_ = 0;
};

}  // namespace dance::cpu
