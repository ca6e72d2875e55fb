// The functions over one chunk that each CPU target provides, and their memory.
#pragma once

#include <cstdint>

#include "patches/format.h"

namespace dance::patches {

constexpr uint32_t kChunkWords = kChunk / 64;

// Asks for the memory of the next chunk while this one is coded.
struct Ahead {
  const char *first = nullptr, *second = nullptr;  // the two arrays; may be the same
  int64_t at = 0, end = 0;                         // in bytes from the chunk's start
};

// Sizes are odd multiples of a cache line where arrays are walked together. Most pages are never touched.
struct alignas(64) Scratch {
  struct Sparse {
    uint64_t members[kChunkWords + 8];  // of one class
    uint16_t before[kChunkWords + 32];  // members in earlier words
    uint32_t ranks[2 * kChunk + 80], sizes[2 * kChunk + 80], values[kChunk + 80];
    uint32_t places[kClasses][kMostSparse + 80], steps[kClasses][kMostSparse + 80];
  };
  struct Dense {
    uint32_t counts[4][kClasses * kSymbols + 16];
    uint32_t table[kClasses * kScale];
    uint16_t symbols[kChunk];
  };
  struct Plain {
    uint8_t planes[4][kChunk + 320], escapes[kLevels][kChunk + 320];
  };

  uint64_t planes[4][kChunkWords + 8];  // bit b of the class of each element
  uint64_t sums[kChunk / kBlock];       // of each block, for the digest
  uint16_t places[kChunk + 96];         // of changed elements
  Sparse sparse;
  Dense dense;
  Plain plain;
  uint32_t old[kChunk], now[kChunk];  // padded copies
  uint32_t moved[kChunk];
  uint8_t bytes[kEncodeRoom];
};

// A chunk of n elements, which begins with block `block` of its array. Memory has room for padded(n) elements, and
// zeros behind the n-th.
struct Chunk {
  Layout layout;
  uint32_t n;
  uint64_t block;
  bool digests;                   // as in Job
  uint64_t base = 0, result = 0;  // what the chunk adds to the digests
  uint32_t changed = 0;
  Mode mode = Mode::coarse;
  uint32_t nbytes = 0;
  bool undoable = false;
};

struct Kernels {
  uint64_t (*digest)(const Chunk&, const void* data, Scratch&, Ahead&);

  // Sets all results in the chunk. `old` may be null; `out` has kEncodeRoom bytes.
  void (*encode)(Chunk&, const void* old, const void* now, uint8_t* out, Scratch&, Ahead&);

  // Changes `data` by a chunk of known mode and size, and sets its digests. kReadSlack bytes are readable behind it,
  // and before a dense one. Without `has_base` nothing is read from `data`. Of an undoable chunk, which is not plain,
  // scratch.places and scratch.moved (elements) have the old values of the chunk.changed elements whose exponent has
  // changed, even if the bytes are invalid and false is returned.
  bool (*decode)(Chunk&, const uint8_t* bytes, bool has_base, void* data, Scratch&, Ahead&);

  // Whether a plain chunk is valid.
  bool (*check)(const Chunk&, const uint8_t* bytes, Scratch&, Ahead&);
};

// For elements of 1, 2 and 4 bytes.
const Kernels* patch_kernels_baseline();
const Kernels* patch_kernels_avx2();
const Kernels* patch_kernels_avx512();
const Kernels* patch_kernels_neon();

}  // namespace dance::patches
