// Canonical Huffman codes of limited length, and their description in a stream.
#pragma once

#include <array>

#include "images/bits.h"

namespace dance::images {

constexpr uint32_t kSymbolsPerRow = 16;
constexpr uint32_t kSymbolRows = 7;
constexpr uint32_t kNumSymbols = kSymbolRows * kSymbolsPerRow;
constexpr uint32_t kMaxLength = 9;  // keeps the decoder's tables in the first cache
constexpr uint64_t kMaxTableNbytes = 64;

using Counts = std::array<uint32_t, kNumSymbols>;
using Lengths = std::array<uint8_t, kNumSymbols>;  // 0 for an unused symbol
using Codewords = std::array<uint16_t, kNumSymbols>;

Lengths choose_lengths(const Counts& counts);

// Returns the codewords with their first bit lowest.
Codewords assign_codewords(const Lengths& lengths);

void write_lengths(const Lengths& lengths, BitWriter& writer);

// Reads at most kMaxTableNbytes. Throws FrameError unless a prefix code has these lengths.
Lengths read_lengths(BitReader& reader);

}  // namespace dance::images
