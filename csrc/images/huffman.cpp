// Builds, writes and reads Huffman codes.
#include "images/huffman.h"

#include <algorithm>
#include <numeric>
#include <vector>

#include "base/error.h"

namespace dance::images {
namespace {

constexpr uint32_t kRowSizeBits = 5;
constexpr uint32_t kLengthBits = 4;

// Returns the depth of each leaf in Huffman's tree, for two or more ascending weights. Joined nodes come out in
// ascending order too, so the lightest node is at the front of the leaves or of the joined ones.
std::vector<uint8_t> find_depths(std::vector<uint64_t> weights) {
  const std::size_t num_leaves = weights.size();
  const std::size_t num_nodes = 2 * num_leaves - 1;
  std::vector<std::size_t> parents(num_nodes);
  weights.resize(num_nodes);
  std::size_t leaf = 0;
  std::size_t joined = num_leaves;
  for (std::size_t parent = num_leaves; parent < num_nodes; ++parent) {
    for (int side = 0; side < 2; ++side) {
      const bool takes_leaf = leaf < num_leaves && (joined == parent || weights[leaf] <= weights[joined]);
      const std::size_t child = takes_leaf ? leaf++ : joined++;
      parents[child] = parent;
      weights[parent] += weights[child];
    }
  }
  std::vector<uint8_t> depths(num_nodes);
  for (std::size_t node = num_nodes - 1; node-- > 0;) depths[node] = depths[parents[node]] + 1;
  depths.resize(num_leaves);
  return depths;
}

uint16_t reverse_bits(uint32_t bits, uint32_t count) {
  uint32_t reversed = 0;
  for (uint32_t i = 0; i < count; ++i) reversed = reversed << 1 | (bits >> i & 1);
  return static_cast<uint16_t>(reversed);
}

}  // namespace

Lengths choose_lengths(const Counts& counts) {
  std::vector<uint32_t> symbols;
  for (uint32_t symbol = 0; symbol < kNumSymbols; ++symbol) {
    if (counts[symbol] > 0) symbols.push_back(symbol);
  }
  Lengths lengths{};
  if (symbols.size() == 1) lengths[symbols[0]] = 1;
  if (symbols.size() <= 1) return lengths;
  std::stable_sort(symbols.begin(), symbols.end(), [&](uint32_t a, uint32_t b) { return counts[a] < counts[b]; });
  // Rare symbols get more weight until the tree is flat enough.
  const uint64_t total = std::accumulate(counts.begin(), counts.end(), uint64_t{0});
  std::vector<uint64_t> weights(symbols.size());
  for (uint64_t least_weight = total >> kMaxLength;; least_weight += least_weight / 2 + 1) {
    for (std::size_t i = 0; i < symbols.size(); ++i) weights[i] = std::max<uint64_t>(counts[symbols[i]], least_weight);
    const std::vector<uint8_t> depths = find_depths(weights);
    if (*std::max_element(depths.begin(), depths.end()) > kMaxLength) continue;
    for (std::size_t i = 0; i < symbols.size(); ++i) lengths[symbols[i]] = depths[i];
    return lengths;
  }
}

Codewords assign_codewords(const Lengths& lengths) {
  std::array<uint32_t, kMaxLength + 2> next{};  // the next codeword of each length
  for (const uint8_t length : lengths) {
    if (length > 0) ++next[length + 1];
  }
  for (uint32_t length = 2; length <= kMaxLength; ++length) next[length] = 2 * (next[length - 1] + next[length]);
  Codewords codewords{};
  for (uint32_t symbol = 0; symbol < kNumSymbols; ++symbol) {
    const uint8_t length = lengths[symbol];
    if (length > 0) codewords[symbol] = reverse_bits(next[length]++, length);
  }
  return codewords;
}

void write_lengths(const Lengths& lengths, BitWriter& writer) {
  for (uint32_t start = 0; start < kNumSymbols; start += kSymbolsPerRow) {
    uint32_t size = kSymbolsPerRow;
    while (size > 0 && lengths[start + size - 1] == 0) --size;
    writer.write(size, kRowSizeBits);
    for (uint32_t i = 0; i < size; ++i) writer.write(lengths[start + i], kLengthBits);
  }
}

Lengths read_lengths(BitReader& reader) {
  Lengths lengths{};
  uint32_t kraft_sum = 0;
  for (uint32_t start = 0; start < kNumSymbols; start += kSymbolsPerRow) {
    const uint32_t size = reader.read(kRowSizeBits);
    if (size > kSymbolsPerRow) throw FrameError("a Huffman table of an image has too many symbols");
    for (uint32_t i = 0; i < size; ++i) {
      const uint32_t length = reader.read(kLengthBits);
      if (length > kMaxLength) throw FrameError("a Huffman table of an image has too long a codeword");
      if (length > 0) kraft_sum += 1u << (kMaxLength - length);
      lengths[start + i] = static_cast<uint8_t>(length);
    }
  }
  if (kraft_sum > 1u << kMaxLength) throw FrameError("a Huffman table of an image is no prefix code");
  return lengths;
}

}  // namespace dance::images
