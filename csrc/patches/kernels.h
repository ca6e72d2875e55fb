// The functions over one chunk that each CPU target provides, and their memory.
#pragma once

#include <cstdint>

#include "patches/format.h"

namespace dance::patches {

constexpr uint32_t kChunkWords = kChunk / 64;  // of a bitmap with a bit for each element

// Tracks the prefetching of the next chunk while this one is coded.
struct Prefetcher {
  const char *first = nullptr, *second = nullptr;  // the two arrays; may be the same
  int64_t offset = 0, end = 0;                     // the next byte to prefetch and the limit, from the chunk's start
};

// The working memory of one thread. Arrays that are traversed together have sizes that are odd multiples of a cache
// line, to avoid cache conflicts. Most pages are never touched.
struct alignas(64) Scratch {
  struct Sparse {
    uint64_t members[kChunkWords + 8];  // a bit for each element of the current class
    uint16_t before[kChunkWords + 32];  // the number of members in earlier words
    // The arrays of write_list and read_list (bits.h), which also hold intermediate results.
    uint32_t ranks[2 * kChunk + 80], sizes[2 * kChunk + 80], values[kChunk + 80];
    // The encoder's changed elements, sorted by class.
    uint32_t positions[kClasses][kMaxSparseChanges + 80], steps[kClasses][kMaxSparseChanges + 80];
  };
  struct Dense {
    uint32_t counts[4][kClasses * kSymbols + 16];  // partial histograms of `symbols`
    uint32_t table[kClasses * kScale];  // for rANS; encode_dense and decode_dense each describe their entries
    uint16_t symbols[kChunk];           // class * kSymbols + symbol, for each element
  };
  struct Plain {
    uint8_t planes[4][kChunk + 320], escapes[kLevels][kChunk + 320];
  };

  uint64_t planes[4][kChunkWords + 8];  // bit b of the class of each element
  uint64_t sums[kChunk / kBlock];       // of each block, for the digest
  uint16_t positions[kChunk + 96];      // of changed elements
  Sparse sparse;
  Dense dense;
  Plain plain;
  uint32_t old[kChunk], now[kChunk];  // padded copies
  uint32_t old_values[kChunk];        // of the elements in `positions`, for the undo log
  uint8_t bytes[kEncodeRoom];         // an encoded chunk that lacks room or slack in its payload
};

// A chunk of n elements, which begins with block `block` of its array. Its memory is padded with zeros to padded(n).
struct Chunk {
  Layout layout;
  uint32_t n;
  uint64_t block;
  bool digests;                   // as in Job
  uint64_t base = 0, result = 0;  // what the chunk adds to the digests
  uint32_t changed = 0;
  Mode mode = Mode::coarse;
  uint32_t nbytes = 0;
  bool undoable = false;  // whether decoding lists what the undo log needs
};

struct Kernels {
  uint64_t (*digest)(const Chunk&, const void* data, Scratch&, Prefetcher&);

  // Sets all results in the chunk. `old` may be null; `out` has kEncodeRoom bytes.
  void (*encode)(Chunk&, const void* old, const void* now, uint8_t* out, Scratch&, Prefetcher&);

  // Applies a chunk of known mode and size to `data`, and sets its digests. kReadSlack bytes must be readable after the
  // chunk, and before a dense one. Without `has_base`, `data` is only written.
  //
  // For an undoable chunk, which is never plain, chunk.changed counts the elements whose exponent changed, and
  // scratch.positions and scratch.old_values list them. This holds even if the chunk is invalid and false is returned.
  bool (*decode)(Chunk&, const uint8_t* bytes, bool has_base, void* data, Scratch&, Prefetcher&);

  // Whether a plain chunk is valid.
  bool (*check)(const Chunk&, const uint8_t* bytes, Scratch&, Prefetcher&);
};

// Each returns three tables, for elements of 1, 2 and 4 bytes.
const Kernels* patch_kernels_baseline();
const Kernels* patch_kernels_avx2();
const Kernels* patch_kernels_avx512();
const Kernels* patch_kernels_neon();

}  // namespace dance::patches
