// The entropy coder of images. A block is its number of nonzero codes, and then each of them with the zeros before it.
//
// A *context* selects the Huffman table of a symbol. It never depends on the symbol just before, so a decoder need not
// wait for that. A *chunk* is a range of tiles that is coded independently of the others, by one thread.
//
// Oracle: tests/support/image_oracle.py. Test: tests/gan/test_image_codec.py.
#pragma once

#include <string>
#include <vector>

#include "images/huffman.h"
#include "images/layout.h"

namespace dance::images {

constexpr uint32_t kCountClasses = 7;
constexpr uint32_t kStages = 5;
constexpr uint32_t kNumContexts = kCountClasses + kStages * (kCountClasses - 1);
// A reader notices the end of its bytes only after the tables or a block, so this many more must be readable.
constexpr uint64_t kPaddingNbytes = kNumContexts * kMaxTableNbytes + kOverrunNbytes;

// The index of a context's symbol in the low bits, and above it the raw bits that follow that symbol.
using Token = uint32_t;
using Histogram = std::array<uint32_t, std::size_t{kNumContexts} * kNumSymbols>;

// What the blocks of the previous tile say about those of the next, by plane.
struct Neighbours {
  std::array<int16_t, kSide> means{};
  std::array<uint8_t, kSide> count_classes{};
};

// Turns the tiles of one chunk into tokens.
class Tokenizer {
 public:
  // With `predicts_means`, the first code of a block is sent as the difference to that of its neighbour.
  explicit Tokenizer(bool predicts_means) : predicts_means_(predicts_means) {}

  // Appends at most 65 tokens for each block, and returns their end. It changes `codes`.
  Token* add_tile(const Tile& tile, int16_t* codes, Token* tokens);
  bool has_overflow() const { return has_overflow_; }

 private:
  bool predicts_means_;
  bool has_overflow_ = false;
  Neighbours neighbours_;
};

void count_tokens(const std::vector<Token>& tokens, Histogram& histogram);

class EncodingTables {
 public:
  explicit EncodingTables(const Histogram& histogram);

  const std::string& description() const { return description_; }
  std::string write(const std::vector<Token>& tokens) const;

 private:
  struct Entry {
    uint16_t codeword;
    uint8_t length;
    uint8_t total_length;  // with the raw bits
  };

  std::vector<Entry> entries_;
  std::string description_;
};

class DecodingTables {
 public:
  // Throws FrameError.
  explicit DecodingTables(BitReader& reader);

  // Returns the entries of a context, by the next kMaxLength bits. An entry is 0 where no codeword fits.
  const uint16_t* get(uint32_t context) const { return entries_.data() + starts_[context]; }

 private:
  void add_table(uint32_t context, const Lengths& lengths);

  std::vector<uint16_t> entries_;
  std::array<uint32_t, kNumContexts> starts_{};
};

// Reads the tiles of one untrusted chunk, which kPaddingNbytes must follow.
class ChunkReader {
 public:
  ChunkReader(const DecodingTables& tables, const uint8_t* bytes, uint64_t nbytes, bool predicts_means)
      : tables_(tables), reader_(bytes), nbytes_(nbytes), predicts_means_(predicts_means) {}

  // `codes` must be zeros. Throws FrameError.
  void read_tile(const Tile& tile, int16_t* codes);
  bool is_at_end() const { return reader_.count_bytes() == nbytes_; }

 private:
  const DecodingTables& tables_;
  BitReader reader_;
  uint64_t nbytes_;
  bool predicts_means_;
  Neighbours neighbours_;
};

}  // namespace dance::images
