// Joins the transform and the entropy coder, and divides the chunks among threads.
#include "images/codec.h"

#include <algorithm>
#include <exception>
#include <memory>
#include <mutex>

#include "cpu/dispatch.h"
#include "cpu/float_mode.h"
#include "cpu/parallel.h"
#include "header/crc32c.h"
#include "images/entropy.h"
#include "images/kernels.h"

namespace dance::images {
namespace {

constexpr uint64_t kMaxImagesNumel = uint64_t{1} << 28;
constexpr uint32_t kChunkTiles = 256;
constexpr uint32_t kBatchTiles = 16;  // whose codes stay in the first cache between the transform and the entropy coder
constexpr uint32_t kBatchCodes = kBatchTiles * kSide * kBlockNumel;
constexpr uint64_t kGrainChunks = 2;  // they take about as long as waking a thread

struct Chunk {
  uint32_t number;
  uint32_t first_tile;
  uint32_t end_tile;
};

uint32_t count_chunks(const Images& images) { return (count_tiles(images) + kChunkTiles - 1) / kChunkTiles; }

// Calls visit(chunk) for all chunks, on several threads, and passes on one of its exceptions.
template <class Visit>
void visit_chunks(const Images& images, Visit visit) {
  std::mutex mutex;
  std::exception_ptr error;
  cpu::parallel_for(count_chunks(images), kGrainChunks, [&](uint32_t, uint64_t first, uint64_t last) {
    const cpu::FloatMode mode;
    try {
      for (auto number = static_cast<uint32_t>(first); number < last; ++number) {
        visit(Chunk{number, number * kChunkTiles, std::min((number + 1) * kChunkTiles, count_tiles(images))});
      }
    } catch (...) {
      const std::scoped_lock lock(mutex);
      error = std::current_exception();
    }
  });
  if (error) std::rethrow_exception(error);
}

// Returns no tokens if a code is out of range.
std::vector<Token> tokenize(const Job& job, const Chunk& chunk, Tokenizer tokenizer, const int16_t* all_codes) {
  Kernel* const kernel = DANCE_CHOSEN(run_);
  const uint64_t tile_codes = count_tile_codes(job.images);
  const std::unique_ptr<Token[]> tokens(new Token[(chunk.end_tile - chunk.first_tile) * (tile_codes + kSide)]);
  Token* end = tokens.get();
  alignas(64) int16_t codes[kBatchCodes];
  for (uint32_t first = chunk.first_tile; first < chunk.end_tile; first += kBatchTiles) {
    const uint32_t count = std::min(kBatchTiles, chunk.end_tile - first);
    if (all_codes == nullptr) {
      kernel(Pass::quantize, job, first, first + count, codes);
    } else {
      std::copy_n(all_codes + first * tile_codes, count * tile_codes, codes);
    }
    for (uint32_t i = 0; i < count; ++i) {
      end = tokenizer.add_tile(locate_tile(job.images, first + i), codes + i * tile_codes, end);
    }
    if (tokenizer.has_overflow()) return {};
  }
  return {tokens.get(), end};
}

void decode_chunk(const Job& job, const Chunk& chunk, ChunkReader reader, int16_t* all_codes) {
  Kernel* const kernel = DANCE_CHOSEN(run_);
  const uint64_t tile_codes = count_tile_codes(job.images);
  alignas(64) int16_t batch_codes[kBatchCodes];
  for (uint32_t first = chunk.first_tile; first < chunk.end_tile; first += kBatchTiles) {
    const uint32_t count = std::min(kBatchTiles, chunk.end_tile - first);
    int16_t* codes = all_codes == nullptr ? batch_codes : all_codes + first * tile_codes;
    std::fill_n(codes, count * tile_codes, 0);
    for (uint32_t i = 0; i < count; ++i) reader.read_tile(locate_tile(job.images, first + i), codes + i * tile_codes);
    if (all_codes == nullptr) kernel(Pass::restore, job, first, first + count, codes);
  }
  if (!reader.is_at_end()) throw FrameError("a chunk of an image has spare bytes");
}

const uint8_t* get_start(std::string_view bytes) { return reinterpret_cast<const uint8_t*>(bytes.data()); }

// Returns the bytes before their checksum.
std::string_view verify_checksum(std::string_view bytes) {
  const std::string_view body = take_bytes(bytes, bytes.size() - std::min(bytes.size(), sizeof(uint32_t)));
  if (take_numbers<uint32_t>(bytes, 1)[0] != crc32c(get_start(body), body.size())) {
    throw FrameError("the checksum of an image is wrong");
  }
  return body;
}

}  // namespace

void check_sizes(const Images& images) {
  uint64_t numel = 1;
  for (const uint32_t size : images.sizes) {
    numel *= size;
    if (numel == 0 || numel > kMaxImagesNumel) throw ArgumentError("expected images of 1 to 2^28 elements in all");
  }
}

void run(Pass pass, const Job& job, int16_t* codes) {
  Kernel* const kernel = DANCE_CHOSEN(run_);
  visit_chunks(job.images, [&](const Chunk& chunk) {
    int16_t* chunk_codes = pass == Pass::round ? nullptr : codes + chunk.first_tile * count_tile_codes(job.images);
    kernel(pass, job, chunk.first_tile, chunk.end_tile, chunk_codes);
  });
}

std::optional<std::string> encode(const Images& images, const Rounding& rounding, const int16_t* codes) {
  if (!is_valid(rounding, images.sizes[kChannel])) return std::nullopt;
  const std::vector<float> constants = make_constants(rounding);
  const Job job{images, constants.data(), rounding.seed, rounding.is_stochastic};
  std::vector<std::vector<Token>> tokens(count_chunks(images));
  Histogram histogram{};
  std::mutex mutex;
  visit_chunks(images, [&](const Chunk& chunk) {
    tokens[chunk.number] = tokenize(job, chunk, Tokenizer(!rounding.is_tilted), codes);
    Histogram counts{};
    count_tokens(tokens[chunk.number], counts);
    const std::scoped_lock lock(mutex);
    for (std::size_t i = 0; i < counts.size(); ++i) histogram[i] += counts[i];
  });
  if (std::any_of(tokens.begin(), tokens.end(), [](const auto& chunk) { return chunk.empty(); })) return std::nullopt;

  const EncodingTables tables(histogram);
  std::vector<std::string> chunks(tokens.size());
  std::vector<uint32_t> sizes(tokens.size());
  visit_chunks(images, [&](const Chunk& chunk) {
    chunks[chunk.number] = tables.write(tokens[chunk.number]);
    sizes[chunk.number] = chunks[chunk.number].size();
  });
  std::string bytes = write_rounding(rounding) + tables.description();
  append_numbers(sizes, bytes);
  for (const std::string& chunk : chunks) bytes += chunk;
  append_numbers<uint32_t>({crc32c(get_start(bytes), bytes.size())}, bytes);
  return bytes;
}

void decode(std::string_view bytes, const Images& images, int16_t* codes) {
  bytes = verify_checksum(bytes);
  const Rounding rounding = take_rounding(bytes, images.sizes[kChannel]);
  std::vector<char> padded_bytes(bytes.size() + kPaddingNbytes);
  std::copy(bytes.begin(), bytes.end(), padded_bytes.begin());
  bytes = {padded_bytes.data(), bytes.size()};

  BitReader table_reader(get_start(bytes));
  const DecodingTables tables(table_reader);
  take_bytes(bytes, table_reader.count_bytes());
  std::vector<std::string_view> chunks;
  for (const uint32_t size : take_numbers<uint32_t>(bytes, count_chunks(images)))
    chunks.push_back(take_bytes(bytes, size));
  if (!bytes.empty()) throw FrameError("an image has spare bytes");

  const std::vector<float> constants = make_constants(rounding);
  const Job job{images, constants.data(), rounding.seed, rounding.is_stochastic};
  visit_chunks(images, [&](const Chunk& chunk) {
    const std::string_view bits = chunks[chunk.number];
    decode_chunk(job, chunk, ChunkReader(tables, get_start(bits), bits.size(), !rounding.is_tilted), codes);
  });
}

}  // namespace dance::images
