// Divides the chunks of `rice` among threads, and keeps the table in which a payload gives the end of each.
#include "cpu/rice/arrays.h"

#include <algorithm>
#include <atomic>
#include <cmath>
#include <numeric>
#include <string>

#include "base/error.h"
#include "cpu/dispatch.h"
#include "cpu/one_element.h"
#include "cpu/parallel.h"
#include "cpu/rice/kernels.h"

namespace dance::rice {
namespace {

constexpr uint64_t kChunksPerThread = cpu::kGrain / kChunk;

const Kernels& kernels() { return DANCE_CHOSEN(rice_kernels_)(); }

template <class Void>
Void* chunk_address(Void* array, Dtype dtype, uint64_t chunk) {
  return cpu::element_address(array, dtype, chunk * kChunk);
}

void lower(std::atomic<uint64_t>& lowest, uint64_t value) {
  for (uint64_t seen = lowest; value < seen && !lowest.compare_exchange_weak(seen, value);) {
  }
}

// Until `finish`, the table of the payload holds the size of each chunk instead of its end.
class Encoder {
 public:
  Encoder(const EncodeRequest& request, const Source& source)
      : request_(request),
        source_(source),
        num_chunks_(count_chunks(request.numel)),
        table_(reinterpret_cast<uint32_t*>(request.payload)),
        chunks_(table_ + num_chunks_),
        capacity_(request.payload_size / 4 - num_chunks_) {}

  // Each part writes where it would begin if all chunks were as large as possible. The gaps are closed afterwards.
  EncodeResult encode_within_error() {
    error_ = bits_float(request_.codec.argument);
    const float relative_step = first_relative_step(error_, is_stochastic(request_.codec));
    const uint64_t slot = bound_chunk_words(error_, kChunk);
    struct Span {
      uint64_t begin, words;
    } spans[cpu::kMaxParts] = {};
    cpu::parallel_for(num_chunks_, kChunksPerThread, [&](uint32_t part, uint64_t first, uint64_t last) {
      const uint64_t end = std::min(last * slot, capacity_);
      spans[part] = {first * slot, write(part, first, last, relative_step, first * slot, end).words};
    });
    uint64_t end = 0;
    for (const Span& span : spans) {
      if (span.words != 0 && span.begin != end) std::memmove(chunks_ + end, chunks_ + span.begin, 4 * span.words);
      end += span.words;
    }
    return {first_nonfinite(), static_cast<uint32_t>(num_chunks_ + finish())};
  }

  EncodeResult encode_to_size() {
    // A trial that may be the last writes at once, unless that needs the places of other threads or changes a state.
    const bool may_write =
        request_.operation == Operation::encode && cpu::num_threads_for(num_chunks_, kChunksPerThread) == 1;
    Search search(bits_float(request_.codec.argument), num_chunks_, capacity_);
    bool is_written = false;
    for (bool may_be_last = false; !search.is_done();) {
      const float relative_step = search.relative_step();
      const uint32_t first = search.first();
      const uint32_t stride = search.stride();
      is_written = may_write && may_be_last && stride == 1;
      search.record(is_written ? write(/*part=*/0, 0, num_chunks_, relative_step, 0, capacity_)
                               : measure(relative_step, first, stride));
      may_be_last = stride == 1 || are_alike(first, stride);
    }
    if (!search.has_result()) std::fill_n(table_, num_chunks_, 0);
    if (!is_written) write_measured(search.relative_step());
    std::fill(chunks_ + finish(), chunks_ + capacity_, 0);
    return {first_nonfinite(), request_.codec.count};
  }

 private:
  EncodeReport encode_chunk(uint32_t part, uint64_t chunk, float relative_step, uint32_t stride, uint32_t* out,
                            uint64_t capacity) {
    EncodeJob job{chunk_address(request_.x, request_.dtype, chunk),
                  chunk_address(request_.state, request_.state_dtype, chunk),
                  request_.dtype,
                  request_.state_dtype,
                  request_.operation,
                  chunk,
                  chunk_numel(request_.numel, chunk),
                  request_.seed,
                  is_stochastic(request_.codec),
                  relative_step,
                  error_,
                  stride,
                  out,
                  static_cast<uint32_t>(std::min<uint64_t>(capacity, kRoomyWords))};
    alignas(64) float values[kChunk];
    if (source_) {
      source_(part, chunk * kChunk, job.n, values);
      job.x = values;
      job.dtype = Dtype::float32;
      job.stride = 0;
    }
    const EncodeReport report = encode_(job);
    if (report.first_nonfinite >= 0) lower(first_nonfinite_, chunk * kChunk + report.first_nonfinite);
    return report;
  }

  // Writes chunks [first, last) from word `begin` on. Those that would go beyond word `end` are sent as zeros.
  Cost write(uint32_t part, uint64_t first, uint64_t last, float relative_step, uint64_t begin, uint64_t end) {
    Cost cost{};
    for (uint64_t chunk = first; chunk < last; ++chunk) {
      const EncodeReport report = encode_chunk(part, chunk, relative_step, /*stride=*/1, chunks_ + begin, end - begin);
      table_[chunk] = report.words <= end - begin ? report.words : 0;
      begin += table_[chunk];
      cost.words += report.words;
      cost.slope += report.slope;
    }
    return cost;
  }

  // Measures chunks first, first + stride, ...
  Cost measure(float relative_step, uint32_t first, uint32_t stride) {
    std::atomic<uint64_t> words = 0, slope = 0;
    const uint64_t count = (num_chunks_ - first + stride - 1) / stride;
    cpu::parallel_for(count, kChunksPerThread, [&](uint32_t part, uint64_t begin, uint64_t end) {
      Cost cost{};
      for (uint64_t chunk = first + begin * stride; chunk < first + end * stride; chunk += stride) {
        const EncodeReport report = encode_chunk(part, chunk, relative_step, stride, /*out=*/nullptr, /*capacity=*/0);
        table_[chunk] = report.words;
        cost.words += report.words;
        cost.slope += report.slope;
      }
      words += cost.words;
      slope += cost.slope;
    });
    return {words, slope};
  }

  // Whether the measured chunks differ so little that they predict the size of all.
  bool are_alike(uint32_t first, uint32_t stride) const {
    constexpr uint32_t kSpread = 16;  // in words
    for (uint64_t chunk = first; (chunk + 1) * kChunk <= request_.numel; chunk += stride) {
      if (table_[chunk] > table_[first] + kSpread || table_[chunk] + kSpread < table_[first]) return false;
    }
    return true;
  }

  // Writes all chunks, each into the words that the table gives it.
  void write_measured(float relative_step) {
    cpu::parallel_for(num_chunks_, kChunksPerThread, [&](uint32_t part, uint64_t first, uint64_t last) {
      uint32_t* out = chunks_ + std::accumulate(table_, table_ + first, uint64_t{0});
      for (uint64_t chunk = first; chunk < last; out += table_[chunk++]) {
        encode_chunk(part, chunk, relative_step, /*stride=*/1, out, table_[chunk]);
      }
    });
  }

  // Turns the sizes in the table into ends, and returns the last.
  uint64_t finish() {
    std::partial_sum(table_, table_ + num_chunks_, table_);
    return table_[num_chunks_ - 1];
  }

  int64_t first_nonfinite() const { return static_cast<int64_t>(first_nonfinite_.load()); }

  const EncodeRequest& request_;
  const Source& source_;
  EncodeReport (*const encode_)(const EncodeJob&) = kernels().encode;
  const uint64_t num_chunks_;
  uint32_t* const table_;
  uint32_t* const chunks_;
  const uint64_t capacity_;  // the words from chunks_ on
  float error_ = 0;
  std::atomic<uint64_t> first_nonfinite_ = ~uint64_t{0};
};

// A payload that may come from a peer.
class Payload {
 public:
  Payload(const CodecSpec& codec, const uint8_t* bytes, uint64_t numel)
      : numel_(numel),
        table_(reinterpret_cast<const uint32_t*>(bytes)),
        chunks_(table_ + count_chunks(numel)),
        total_(codec.count - count_chunks(numel)) {}

  bool is_well_placed(uint64_t chunk) const {
    const uint32_t first = begin(chunk);
    if (first == table_[chunk]) return true;
    const auto num_blocks = static_cast<uint32_t>(count_blocks(chunk_numel(numel_, chunk)));
    return is_chunk_in_range(first, table_[chunk], total_, num_blocks) &&
           is_valid_start(chunks_[first], chunks_[first + 1]);
  }

  // Whether the words after the last chunk are zeros; or, without `may_be_padded`, whether there are none.
  bool has_valid_end(bool may_be_padded) const {
    const uint32_t end = table_[count_chunks(numel_) - 1];
    if (!may_be_padded) return end == total_;
    return std::accumulate(chunks_ + end, chunks_ + total_, uint32_t{0}, std::bit_or<>()) == 0;
  }

  // Describes a chunk that is well placed; the fields of the output are left to the caller.
  DecodeJob open(uint64_t chunk) const {
    DecodeJob job{};
    job.words = chunks_ + begin(chunk);
    job.num_words = table_[chunk] - begin(chunk);
    job.has_margin = total_ - table_[chunk] >= kMarginWords;
    job.n = chunk_numel(numel_, chunk);
    return job;
  }

 private:
  uint32_t begin(uint64_t chunk) const { return chunk == 0 ? 0 : table_[chunk - 1]; }

  uint64_t numel_;
  const uint32_t *table_, *chunks_;
  uint64_t total_;
};

[[noreturn]] void refuse(uint64_t chunk, const char* reason) {
  throw FrameError("rice: chunk " + std::to_string(chunk) + " of the payload " + reason);
}

}  // namespace

uint64_t bound_words(const CodecSpec& codec, uint64_t numel) {
  if (numel == 0) return 0;
  const float argument = bits_float(codec.argument);
  if (is_sized(codec)) {
    // The product is exact. Four more words let the smallest arrays have a table, a step, a centre and kinds.
    return static_cast<uint64_t>(std::ceil(double{argument} * static_cast<double>(2 * count_blocks(numel)))) + 4;
  }
  const uint64_t last = count_chunks(numel) - 1;
  return (last + 1) + last * bound_chunk_words(argument, kChunk) +
         bound_chunk_words(argument, chunk_numel(numel, last));
}

EncodeResult encode(const EncodeRequest& request, const Source& source) {
  Encoder encoder(request, source);
  return is_sized(request.codec) ? encoder.encode_to_size() : encoder.encode_within_error();
}

void check(const CodecSpec& codec, const uint8_t* bytes, uint64_t numel, bool check_codes) {
  const Payload payload(codec, bytes, numel);
  const uint64_t num_chunks = count_chunks(numel);
  for (uint64_t chunk = 0; chunk < num_chunks; ++chunk) {
    if (!payload.is_well_placed(chunk)) refuse(chunk, "has a size, step or centre that no encoder makes");
  }
  if (!payload.has_valid_end(is_sized(codec))) refuse(num_chunks - 1, "is followed by bytes that are no padding");
  if (!check_codes) return;
  const auto is_valid = kernels().check;
  std::atomic<uint64_t> first_invalid = num_chunks;
  cpu::parallel_for(num_chunks, kChunksPerThread, [&](uint32_t, uint64_t first, uint64_t last) {
    while (first < last && is_valid(payload.open(first))) ++first;
    if (first < last) lower(first_invalid, first);
  });
  if (first_invalid < num_chunks) refuse(first_invalid, "has codes that do not fill exactly its bytes");
}

void decode_chunks(const DecodeRequest& request, uint64_t first, uint64_t last) {
  const Payload payload(request.codec, request.payload, request.numel);
  const auto decode_chunk = kernels().decode;
  for (uint64_t chunk = first; chunk < last; ++chunk) {
    DecodeJob job = payload.open(chunk);
    job.out = chunk_address(request.out, request.out_dtype, chunk - first);
    job.dtype = request.out_dtype;
    job.add = request.add;
    job.weight = request.weight;
    decode_chunk(job);
  }
}

void decode(const DecodeRequest& request) {
  kernels();  // throws here, and not in a thread, if the CPU target is unknown
  cpu::parallel_for(count_chunks(request.numel), kChunksPerThread, [&](uint32_t, uint64_t first, uint64_t last) {
    DecodeRequest part = request;
    part.out = chunk_address(request.out, request.out_dtype, first);
    decode_chunks(part, first, last);
  });
}

}  // namespace dance::rice
