// Turns the codes of blocks into bits, and back.
#include "images/entropy.h"

#include <algorithm>
#include <memory>

#include "base/error.h"

namespace dance::images {
namespace {

constexpr uint32_t kIndexBits = 13;         // of a token
constexpr uint32_t kMaxSize = 14;           // bits of the difference of two codes
constexpr uint32_t kMinTableSymbols = 512;  // fewer do not repay the description of a table of their own
constexpr int64_t kMaxDifference = int64_t{2} * kMaxCode;
constexpr uint32_t kNibbles = kBlockNumel / 4;
// A decoder's entry has the length with the raw bits, then the length of the codeword, and then the symbol.
constexpr uint32_t kLengthShift = 5;
constexpr uint32_t kSymbolShift = 9;

// A number's *size* is its count of bits.
uint32_t find_size(uint32_t number) { return number == 0 ? 0 : 32 - __builtin_clz(number); }

// The symbol of a code is 16 times the size of the run of zeros before it, plus its own size less one.
struct Symbol {
  uint8_t least_run;
  uint8_t run_mask;
  uint8_t run_bits;
  uint8_t size;
  uint16_t least_magnitude;
  uint16_t magnitude_mask;
};

// A code's share of a token.
struct CodeParts {
  uint16_t symbol;
  uint16_t raw_bits;  // the sign, and above it the magnitude without its highest bit
};

// The order of the codes in a block of one shape, from low to high frequencies.
struct Scan {
  uint8_t places[kBlockNumel];
  uint64_t masks[kNibbles][16];  // turn a mask of places into a mask of positions in this order, four bits at a time
};

Scan make_scan(uint32_t height, uint32_t width) {
  std::vector<std::pair<uint32_t, uint32_t>> order;
  for (uint32_t u = 0; u < width; ++u) {
    for (uint32_t v = 0; v < height; ++v) order.emplace_back(u * height + v * width, u * kSide + v);
  }
  std::sort(order.begin(), order.end());
  Scan scan{};
  for (uint32_t position = 0; position < order.size(); ++position) {
    const uint32_t place = order[position].second;
    scan.places[position] = static_cast<uint8_t>(place);
    for (uint64_t bits = 0; bits < 16; ++bits) scan.masks[place / 4][bits] |= (bits >> place % 4 & 1) << position;
  }
  return scan;
}

// The fixed tables of the format.
struct Model {
  uint8_t count_classes[kBlockNumel + 1] = {};
  uint8_t contexts[kBlockNumel + 1][kBlockNumel] = {};  // by the count of a block, and the number of a nonzero code
  Token run_tokens[kBlockNumel] = {};                   // a run's share of a token
  uint8_t code_shifts[kBlockNumel] = {};                // where the code's raw bits begin after that run
  CodeParts code_parts[2 * kMaxDifference + 1] = {};
  Symbol symbols[kNumSymbols] = {};
  Scan scans[kSide][kSide] = {};

  Model() {
    for (uint32_t count = 1; count <= kBlockNumel; ++count) add_count(count);
    for (uint32_t symbol = 0; symbol < kNumSymbols; ++symbol) add_symbol(symbol);
    for (uint32_t absolute = 1; absolute <= kMaxDifference; ++absolute) add_codes(absolute);
    for (uint32_t run = 0; run < kBlockNumel; ++run) {
      const uint32_t symbol = kSymbolsPerRow * find_size(run);
      run_tokens[run] = symbol | (run - symbols[symbol].least_run) << kIndexBits;
      code_shifts[run] = kIndexBits + symbols[symbol].run_bits;
    }
    for (uint32_t height = 1; height <= kSide; ++height) {
      for (uint32_t width = 1; width <= kSide; ++width) scans[height - 1][width - 1] = make_scan(height, width);
    }
  }

  void add_count(uint32_t count) {
    for (const uint32_t least_count : {1, 4, 9, 18, 32, 50}) count_classes[count] += count >= least_count;
    for (uint32_t number = 0; number < count; ++number) {
      const uint32_t stage = (number > 0) + (8 * number > count) + (3 * number > count) + (3 * number > 2 * count);
      contexts[count][number] = kCountClasses + stage * (kCountClasses - 1) + count_classes[count] - 1;
    }
  }

  void add_codes(uint32_t absolute) {
    const auto symbol = static_cast<uint16_t>(find_size(absolute / 2));
    const auto raw_bits = static_cast<uint16_t>(2 * (absolute & low_mask(symbol)));
    code_parts[kMaxDifference + absolute] = {symbol, raw_bits};
    code_parts[kMaxDifference - absolute] = {symbol, static_cast<uint16_t>(raw_bits | 1)};
  }

  void add_symbol(uint32_t number) {
    const uint32_t run_size = number / kSymbolsPerRow;
    Symbol& symbol = symbols[number];
    symbol.least_run = (1u << run_size) / 2;
    symbol.run_bits = run_size == 0 ? 0 : run_size - 1;
    symbol.run_mask = low_mask(symbol.run_bits);
    symbol.size = number % kSymbolsPerRow + 1;
    symbol.least_magnitude = 1u << (symbol.size - 1);
    symbol.magnitude_mask = symbol.least_magnitude - 1;
  }

  uint32_t count_raw_bits(uint32_t context, uint32_t symbol) const {
    return context < kCountClasses ? 0 : symbols[symbol].run_bits + symbols[symbol].size;
  }
};

const Model& get_model() {
  static const Model model;
  return model;
}

// The contexts of counts and those of codes have different symbols, and so share no table.
bool must_begin_table(uint32_t context) { return context == 0 || context == kCountClasses; }

bool are_in_range(const int16_t* codes, uint32_t count) {
  int16_t least = 0;
  int16_t most = 0;
  for (uint32_t i = 0; i < count; ++i) {
    least = std::min(least, codes[i]);
    most = std::max(most, codes[i]);
  }
  return least >= -kMaxCode && most <= kMaxCode;
}

struct Nonzeros {
  uint64_t positions;  // a bit for each, in the order of the scan
  uint32_t count;
};

Nonzeros find_nonzeros(const int16_t* codes, const Scan& scan) {
  // The top byte of a product with these has the eight flags of a word as bits, or the sum of its bytes.
  constexpr uint64_t kPacker = 0x0102040810204080u;
  constexpr uint64_t kAdder = 0x0101010101010101u;
  uint8_t flags[kBlockNumel];
  for (uint32_t i = 0; i < kBlockNumel; ++i) flags[i] = codes[i] != 0;
  uint64_t positions = 0;
  uint64_t sums = 0;
  for (uint64_t row = 0; row < kSide; ++row) {
    uint64_t word;
    std::memcpy(&word, flags + row * kSide, sizeof word);
    const uint64_t places = word * kPacker >> 56;
    positions |= scan.masks[2 * row][places % 16] | scan.masks[2 * row + 1][places / 16];
    sums += word;
  }
  return {positions, static_cast<uint32_t>(sums * kAdder >> 56)};
}

[[noreturn]] void refuse_block() { throw FrameError("a block of an image is invalid"); }

}  // namespace

Token* Tokenizer::add_tile(const Tile& tile, int16_t* codes, Token* tokens) {
  if (!are_in_range(codes, tile.planes * kBlockNumel)) {
    has_overflow_ = true;
    return tokens;
  }
  const Model& model = get_model();
  const Scan& scan = model.scans[tile.height - 1][tile.width - 1];
  for (uint64_t plane = 0; predicts_means_ && plane < tile.planes; ++plane) {
    const int16_t mean = codes[plane * kBlockNumel];
    codes[plane * kBlockNumel] = static_cast<int16_t>(mean - neighbours_.means[plane]);
    neighbours_.means[plane] = mean;
  }
  // Finding them for all blocks first lets the CPU recover sooner from the unpredictable end of each loop below.
  Nonzeros nonzeros[kSide];
  for (uint64_t plane = 0; plane < tile.planes; ++plane)
    nonzeros[plane] = find_nonzeros(codes + plane * kBlockNumel, scan);
  for (uint32_t plane = 0; plane < tile.planes; ++plane, codes += kBlockNumel) {
    auto [positions, count] = nonzeros[plane];
    *tokens++ = neighbours_.count_classes[plane] * kNumSymbols + count;
    neighbours_.count_classes[plane] = model.count_classes[count];
    const uint8_t* context = model.contexts[count];
    for (uint64_t run_start = 0; positions != 0; positions &= positions - 1) {
      const uint64_t position = __builtin_ctzll(positions);
      const uint64_t run = position - run_start;
      const CodeParts& code = model.code_parts[kMaxDifference + codes[scan.places[position]]];
      const Token raw_bits = Token{code.raw_bits} << model.code_shifts[run];
      *tokens++ = *context++ * kNumSymbols + model.run_tokens[run] + code.symbol + raw_bits;
      run_start = position + 1;
    }
  }
  return tokens;
}

void count_tokens(const std::vector<Token>& tokens, Histogram& histogram) {
  for (const Token token : tokens) ++histogram[token & low_mask(kIndexBits)];
}

EncodingTables::EncodingTables(const Histogram& histogram)
    : entries_(histogram.size()), description_(kPaddingNbytes, '\0') {
  const Model& model = get_model();
  BitWriter writer(reinterpret_cast<uint8_t*>(description_.data()));
  for (uint32_t first = 0, last = 0; first < kNumContexts; first = last) {
    Counts counts{};
    uint64_t total = 0;
    do {
      for (uint32_t symbol = 0; symbol < kNumSymbols; ++symbol) {
        counts[symbol] += histogram[last * kNumSymbols + symbol];
        total += histogram[last * kNumSymbols + symbol];
      }
      ++last;
    } while (last < kNumContexts && !must_begin_table(last) && total < kMinTableSymbols);
    const Lengths lengths = choose_lengths(counts);
    const Codewords codewords = assign_codewords(lengths);
    for (uint32_t context = first; context < last; ++context) {
      writer.write(context == first, 1);
      if (context == first) write_lengths(lengths, writer);
      for (uint32_t symbol = 0; symbol < kNumSymbols; ++symbol) {
        const auto total_length = static_cast<uint8_t>(lengths[symbol] + model.count_raw_bits(context, symbol));
        entries_[context * kNumSymbols + symbol] = {codewords[symbol], lengths[symbol], total_length};
      }
    }
  }
  description_.resize(writer.count_bytes());
}

std::string EncodingTables::write(const std::vector<Token>& tokens) const {
  const std::unique_ptr<uint8_t[]> bytes(new uint8_t[sizeof(Token) * tokens.size() + kOverrunNbytes]);
  const Entry* entries = entries_.data();
  BitWriter writer(bytes.get());
  const auto append = [&](Token token) {
    const Entry& entry = entries[token & low_mask(kIndexBits)];
    writer.append(entry.codeword | token >> kIndexBits << entry.length, entry.total_length);
  };
  const Token* next = tokens.data();
  for (std::size_t pairs = tokens.size() / 2; pairs > 0; --pairs) {  // a token has at most 28 bits
    append(*next++);
    append(*next++);
    writer.flush();
  }
  if (tokens.size() % 2 == 1) append(*next);
  writer.flush();
  return {reinterpret_cast<const char*>(bytes.get()), writer.count_bytes()};
}

DecodingTables::DecodingTables(BitReader& reader) {
  entries_.reserve(kNumContexts << kMaxLength);
  for (uint32_t context = 0; context < kNumContexts; ++context) {
    if (reader.read(1) == 1) {
      add_table(context, read_lengths(reader));
    } else if (must_begin_table(context)) {
      throw FrameError("an image lacks a Huffman table");
    } else {
      starts_[context] = starts_[context - 1];
    }
  }
}

void DecodingTables::add_table(uint32_t context, const Lengths& lengths) {
  const Model& model = get_model();
  const Codewords codewords = assign_codewords(lengths);
  starts_[context] = entries_.size();
  entries_.resize(entries_.size() + (1u << kMaxLength));
  uint16_t* table = entries_.data() + starts_[context];
  for (uint32_t symbol = 0; symbol < kNumSymbols; ++symbol) {
    const uint32_t length = lengths[symbol];
    if (length == 0) continue;
    const bool is_known = context < kCountClasses ? symbol <= kBlockNumel : model.symbols[symbol].size <= kMaxSize;
    if (!is_known) throw FrameError("a Huffman table of an image has an unknown symbol");
    const uint32_t total_length = length + model.count_raw_bits(context, symbol);
    const auto entry = static_cast<uint16_t>(total_length | length << kLengthShift | symbol << kSymbolShift);
    for (uint32_t bits = codewords[symbol]; bits < 1u << kMaxLength; bits += 1u << length) table[bits] = entry;
  }
}

void ChunkReader::read_tile(const Tile& tile, int16_t* codes) {
  const Model& model = get_model();
  const Scan& scan = model.scans[tile.height - 1][tile.width - 1];
  const uint32_t numel = tile.height * tile.width;
  BitReader reader = reader_;  // a local copy stays in registers
  const auto take_entry = [&](uint32_t context, uint32_t bits) {
    const uint32_t entry = tables_.get(context)[bits & low_mask(kMaxLength)];
    if (entry == 0) refuse_block();
    reader.skip(entry & low_mask(kLengthShift));
    return entry;
  };
  for (uint32_t plane = 0; plane < tile.planes; ++plane, codes += kBlockNumel) {
    const uint32_t count = take_entry(neighbours_.count_classes[plane], reader.peek()) >> kSymbolShift;
    neighbours_.count_classes[plane] = model.count_classes[count];
    uint32_t position = 0;
    for (uint32_t number = 0; number < count; ++number, ++position) {
      uint32_t bits = reader.peek();
      const uint32_t entry = take_entry(model.contexts[count][number], bits);
      const Symbol& symbol = model.symbols[entry >> kSymbolShift];
      bits >>= entry >> kLengthShift & low_mask(kSymbolShift - kLengthShift);
      position += symbol.least_run + (bits & symbol.run_mask);
      if (position >= numel) refuse_block();
      bits >>= symbol.run_bits;
      const uint32_t is_negative = bits & 1;
      const uint32_t absolute = symbol.least_magnitude + (bits >> 1 & symbol.magnitude_mask);
      codes[scan.places[position]] = static_cast<int16_t>((absolute ^ -is_negative) + is_negative);
    }
    if (reader.count_bytes() > nbytes_) refuse_block();
    if (predicts_means_) {
      codes[0] = static_cast<int16_t>(codes[0] + neighbours_.means[plane]);
      neighbours_.means[plane] = codes[0];
    }
  }
  reader_ = reader;
}

}  // namespace dance::images
