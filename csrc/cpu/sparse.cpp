// Sparse codecs on the CPU. To send: select elements, write their indices and values, finish the state. To receive:
// check and read indices, and write values to an array or add them.
#include "cpu/sparse.h"

#include <algorithm>
#include <cstring>
#include <string>

#include "base/error.h"
#include "cpu/buffer.h"
#include "cpu/dense.h"
#include "cpu/dispatch.h"
#include "cpu/elias_fano.h"
#include "cpu/one_element.h"
#include "cpu/parallel.h"
#include "cpu/select.h"

namespace dance::cpu {
namespace {

// The largest size of dgc's sample (spec/format.md).
constexpr uint64_t kDgcSample = 32768;
// The fewest bytes of output that are worth a thread.
constexpr uint64_t kFillGrain = 1 << 18;
// Arrays up to this size are likely to be in a cache, where prefetching their elements only costs time.
constexpr uint64_t kCachedBytes = 1 << 22;

// Calls body(i, index) with the index that the seed draws from each stratum i in [first, last).
template <class Body>
void for_each_stratum(uint64_t seed, uint64_t count, uint64_t numel, uint64_t first, uint64_t last, Body&& body) {
  uint32_t indices[512];
  constexpr uint64_t kBatch = sizeof indices / sizeof *indices;
  for (uint64_t i = first; i < last; i += kBatch) {
    const uint64_t n = last - i < kBatch ? last - i : kBatch;
    select_kernels().draw_strata(seed, count, numel, i, i + n, indices);
    for (uint64_t j = 0; j < n; ++j) body(i + j, uint64_t{indices[j]});
  }
}

// Calls body(b, begin, n, first_value, count) for each block b in [first, last). The block has elements [begin, begin +
// n), and sends `count` values from number first_value on.
template <class Body>
void for_each_block(const CodecSpec& codec, uint64_t numel, uint64_t first, uint64_t last, Body&& body) {
  for (uint64_t b = first; b < last; ++b) {
    const uint64_t begin = b * codec.scope;
    const uint64_t remaining = numel - begin;
    const uint64_t n = remaining < codec.scope ? remaining : codec.scope;
    const uint64_t count = n == codec.scope ? codec.count : count_of_block(n, codec.scope, codec.count);
    body(b, begin, n, b * codec.count, count);
  }
}

// Decodes the values of a packet on demand, a few blocks at a time. They must be read in increasing order, so each
// thread needs a reader of its own.
class ValueReader {
 public:
  ValueReader(const DenseLayout& layout, const uint8_t* payload, uint64_t seed, uint64_t count, float weight)
      : layout_(layout), payload_(payload), seed_(seed), count_(count), weight_(weight) {}

  // Returns the weight times decoded value i.
  float operator()(uint64_t i) {
    if (i >= end_) refill(i);
    return piece_[i - begin_];
  }

 private:
  // Decodes as many blocks as fit into piece_, from the one that holds value i on.
  void refill(uint64_t i) {
    const uint32_t block = layout_.block;
    const uint64_t first_block = i / block;
    const uint64_t num_blocks = divide_up(count_, block);
    const uint64_t end_block =
        first_block + kMaxBlock / block < num_blocks ? first_block + kMaxBlock / block : num_blocks;
    begin_ = first_block * block;
    end_ = end_block * block < count_ ? end_block * block : count_;
    const DecodeJob job{
        payload_, payload_ + layout_.codes_size, piece_, Dtype::float32, count_, begin_, block, layout_.bits, weight_,
        seed_};
    layout_.kernels->decode[0](job, first_block, end_block);
  }

  DenseLayout layout_;
  const uint8_t* payload_;
  uint64_t seed_, count_, begin_ = 0, end_ = 0;  // piece_ holds values [begin_, end_) of all count_
  float weight_;
  alignas(64) float piece_[kMaxBlock];
};

uint32_t load_u16(const uint8_t* payload, uint64_t i) {
  uint16_t value;
  std::memcpy(&value, payload + 2 * i, 2);
  return value;
}

// Calls body(i, index) for each value of a packet, on several threads. Each part gets its own body from `make_body`,
// and visits its values in order. Indices are drawn from the seed, or else read from the payload: as 16-bit offsets
// within their blocks if the codec has a scope, and in the code of Elias and Fano if not.
template <class MakeBody>
void for_each_index(const CodecSpec& codec, uint64_t seed, const uint8_t* payload, uint64_t numel,
                    MakeBody&& make_body) {
  const uint64_t total = total_count(numel, codec.scope, codec.count);
  if (total == 0) return;
  const bool seeded = is_seeded(codec.id);
  if (codec.scope > 0) {
    const uint64_t grain = std::max<uint64_t>(1, kValueGrain / codec.count);
    parallel_for(divide_up(numel, codec.scope), grain, [&](uint32_t, uint64_t first, uint64_t last) {
      auto body = make_body();
      for_each_block(codec, numel, first, last,
                     [&](uint64_t b, uint64_t begin, uint64_t n, uint64_t first_value, uint64_t count) {
                       if (seeded) {
                         for_each_stratum(seed_of_block(seed, b), count, n, 0, count,
                                          [&](uint64_t i, uint64_t index) { body(first_value + i, begin + index); });
                       } else {
                         for (uint64_t i = first_value; i < first_value + count; ++i) {
                           body(i, begin + load_u16(payload, i));
                         }
                       }
                     });
    });
  } else if (seeded) {
    parallel_for(total, kValueGrain, [&](uint32_t, uint64_t first, uint64_t last) {
      auto body = make_body();
      for_each_stratum(seed, total, numel, first, last, body);
    });
  } else {
    const EliasFano code(numel, total);
    const uint64_t num_parts = num_threads_for(total, kValueGrain);
    parallel_for(num_parts, 1, [&](uint32_t, uint64_t first, uint64_t last) {
      auto body = make_body();
      for (uint64_t part = first; part < last; ++part) {
        read_elias_fano(code, payload, elias_fano_part(code, payload, part, num_parts), body);
      }
    });
  }
}

// Writes or adds one value to the output of a request.
void scatter(const DecodeRequest& request, uint64_t index, float value) {
  if (request.add) value = add_finite(load_element(request.out, request.out_dtype, index), value);
  store_element(request.out, request.out_dtype, index, value);
}

// Scatters each value only when a few more have come, and prefetches its element meanwhile.
class DelayedScatter {
 public:
  DelayedScatter(const DecodeRequest& request, const DenseLayout& layout, const uint8_t* values, uint64_t count)
      : read_(layout, values, request.seed, count, request.weight), request_(request) {}
  ~DelayedScatter() { flush(); }
  DelayedScatter(const DelayedScatter&) = delete;
  DelayedScatter& operator=(const DelayedScatter&) = delete;

  // Takes value i, which belongs at `index`. The numbers i must be consecutive.
  void operator()(uint64_t i, uint64_t index) {
    __builtin_prefetch(static_cast<uint8_t*>(request_.out) + index * dtype_nbytes(request_.out_dtype));
    indices_[num_waiting_++] = static_cast<uint32_t>(index);
    end_ = i + 1;
    if (num_waiting_ == kBatch) flush();
  }

 private:
  static constexpr uint64_t kBatch = 256;

  void flush() {
    const uint64_t first = end_ - num_waiting_;
    for (uint64_t j = 0; j < num_waiting_; ++j) scatter(request_, indices_[j], read_(first + j));
    num_waiting_ = 0;
  }

  ValueReader read_;
  const DecodeRequest& request_;
  uint64_t num_waiting_ = 0, end_ = 0;
  uint32_t indices_[kBatch];
};

// The buffers that a thread reuses from call to call.
struct Buffers {
  Buffer<uint32_t> indices;
  Buffer<float> values, finite_values, scratch;

  void trim() {
    indices.trim(kSelectorCacheNbytes / 4);
    values.trim(kSelectorCacheNbytes / 4);
    finite_values.trim(kSelectorCacheNbytes / 4);
    scratch.trim(kSelectorCacheNbytes / 4);
  }
};

Buffers& thread_local_buffers() {
  thread_local Buffers buffers;
  return buffers;
}

// A request with the sum that stands in for its x, if there is one.
struct Selection : EncodeRequest {
  PieceSum* sum = nullptr;
};

SelectInput make_select_job(const Selection& request) {
  return {{request.x, request.state, request.dtype, request.state_dtype, request.numel}, request.sum};
}

// The selection of randk: one random element of each stratum, of the whole array or of each block.
Chosen select_strata(const Selection& request, uint64_t total) {
  const SelectInput job = make_select_job(request);
  Buffers& buffers = thread_local_buffers();
  uint32_t* indices = buffers.indices.reserve(total);
  float* values = buffers.values.reserve(total);
  for_each_index(request.codec, request.seed, /*payload=*/nullptr, request.numel,
                 [&] { return [indices](uint64_t i, uint64_t index) { indices[i] = static_cast<uint32_t>(index); }; });
  parallel_for(total, kValueGrain, [&](uint32_t, uint64_t first, uint64_t last) {
    gather(request.operation, job, indices + first, last - first, values + first);
  });
  return {indices, values, total, update_all_states(request.operation, job), kInfinityBits};
}

// The selection of topk with a scope. It also writes the offsets within the blocks to the payload.
Chosen select_blocks(const Selection& request, uint64_t total) {
  const CodecSpec& codec = request.codec;
  const SelectInput job = make_select_job(request);
  const auto topk_of_block = select_kernels().topk_of_block[static_cast<int>(request.operation)];
  Buffers& buffers = thread_local_buffers();
  uint32_t* indices = buffers.indices.reserve(total);
  float* values = buffers.values.reserve(total);
  const uint64_t num_blocks = divide_up(request.numel, codec.scope);
  const uint64_t num_parts = count_parts(request.numel);
  // Each of the parts has its own scratch memory. parallel_for may hand out several at once; `thread_part` numbers its
  // calls.
  float* scratch = buffers.scratch.reserve(num_parts * kBlockScratch);
  int64_t part_nonfinite[kMaxParts];
  std::fill_n(part_nonfinite, kMaxParts, int64_t{-1});
  parallel_for(num_parts, kPartsPerGrain, [&](uint32_t thread_part, uint64_t first_part, uint64_t last_part) {
    for (uint64_t part = first_part; part < last_part; ++part) {
      const uint64_t first = num_blocks * part / num_parts;
      const uint64_t last = num_blocks * (part + 1) / num_parts;
      for_each_block(codec, request.numel, first, last,
                     [&](uint64_t, uint64_t begin, uint64_t n, uint64_t first_value, uint64_t count) {
                       const int64_t block_nonfinite =
                           topk_of_block(job, begin, static_cast<uint32_t>(n), static_cast<uint32_t>(count),
                                         scratch + part * kBlockScratch, indices + first_value, values + first_value);
                       if (block_nonfinite >= 0 && part_nonfinite[thread_part] < 0) {
                         part_nonfinite[thread_part] = block_nonfinite;
                       }
                       for (uint64_t i = first_value; i < first_value + count; ++i) {
                         const uint16_t offset = static_cast<uint16_t>(indices[i] - begin);
                         std::memcpy(request.payload + 2 * i, &offset, 2);
                       }
                     });
    }
  });
  if (total % 2 != 0) std::memset(request.payload + 2 * total, 0, 2);  // pads the offsets to a multiple of 4 bytes
  int64_t first_nonfinite = -1;
  for (const int64_t index : part_nonfinite) {
    if (first_nonfinite < 0) first_nonfinite = index;
  }
  return {indices, values, total, first_nonfinite, kInfinityBits};
}

// The threshold of dgc where its sample would be the whole array: a key that selects the same elements as the rank-th
// largest.
uint32_t exact_threshold(const Selection& request, uint64_t rank) {
  const SelectInput job = make_select_job(request);
  const SelectKernels& table = select_kernels();
  Buffers& buffers = thread_local_buffers();
  uint32_t* indices = buffers.indices.reserve(job.numel + kSelectSlack);
  // The second half is the scratch memory of find_kth_key.
  float* values = buffers.values.reserve(2 * (job.numel + kSelectSlack));
  uint64_t ties;
  // Tries the estimated bound first, and 0 if that fails. Non-finite values count as 0, and so could hide that the
  // bound is too high.
  for (uint32_t threshold = estimate_bounds(request.operation, job, rank).threshold;; threshold = 0) {
    const uint64_t num_candidates = table.collect[static_cast<int>(request.operation)](
        job, 0, job.numel, threshold, /*writes_state=*/false, kInfinityBits, indices, values);
    const bool finite = std::all_of(values, values + num_candidates, [](float v) { return is_finite(v); });
    if (threshold > 0 && (num_candidates < rank || !finite)) continue;
    return table.find_kth_key(values, num_candidates, rank, /*slack=*/0, threshold, values + job.numel + kSelectSlack,
                              &ties);
  }
}

// The `rank`-th largest key of dgc's sample of `size` elements.
uint32_t sampled_threshold(const Selection& request, uint64_t size, uint64_t rank) {
  const SelectInput job = make_select_job(request);
  // The second half is the scratch memory of find_kth_key.
  float* sample = thread_local_buffers().values.reserve(2 * size);
  uint32_t* indices = thread_local_buffers().indices.reserve(size);
  select_kernels().draw_strata(request.seed, size, job.numel, 0, size, indices);
  gather(request.operation, job, indices, size, sample);
  uint64_t ties;
  const uint32_t bound =
      select_kernels().find_kth_key(sample, size, rank, /*slack=*/0, /*threshold=*/0, sample + size, &ties);
  if (ties < size) return bound;
  // The search has only found a bound, so the key is the smallest one that reaches it. Keys fit into signed integers,
  // with which compilers vectorize this loop for any CPU.
  constexpr auto infinity = static_cast<int32_t>(kInfinityBits);
  const auto signed_bound = static_cast<int32_t>(bound);
  int32_t key = infinity;
  for (uint64_t i = 0; i < size; ++i) {
    const auto abs_bits = static_cast<int32_t>(magnitude(sample[i]));
    const int32_t sample_key = abs_bits < infinity ? abs_bits : 0;
    const int32_t candidate = sample_key >= signed_bound ? sample_key : infinity;
    key = candidate < key ? candidate : key;
  }
  return static_cast<uint32_t>(key);
}

// Whether receivers decode exactly v, so that the residual of a sent element is 0.
bool sends_exact_values(const EncodeRequest& request) {
  return request.codec.values == None::id && request.dtype == Dtype::float32;
}

// The selection of dgc: between k and 2 k elements. The threshold is the key that 1.5 k elements reach, as estimated
// from a sample.
Chosen select_dgc(const Selection& request) {
  const uint64_t k = request.codec.count;
  const uint64_t numel = request.numel;
  const uint64_t sample_size = std::min(numel, kDgcSample);
  const uint64_t rank = std::min(sample_size, divide_up(3 * k * sample_size, 2 * numel));
  const SelectInput job = make_select_job(request);
  const uint32_t threshold =
      sample_size == numel ? exact_threshold(request, rank) : sampled_threshold(request, sample_size, rank);
  return select_global(request.operation, job, {threshold, sends_exact_values(request) ? threshold : kInfinityBits}, k,
                       std::min(2 * k, numel));
}

Chosen select_topk(const Selection& request, uint64_t total) {
  if (request.codec.scope > 0) return select_blocks(request, total);
  const SelectInput job = make_select_job(request);
  Bounds bounds = estimate_bounds(request.operation, job, total);
  if (!sends_exact_values(request)) bounds.sent_threshold = kInfinityBits;
  return select_global(request.operation, job, bounds, total, total);
}

// Runs the selection of the request's codec. For threshold, codec.argument is the threshold as float bits.
Chosen select(const Selection& request, uint64_t total) {
  const SelectInput job = make_select_job(request);
  switch (request.codec.id) {
    case RandK::id:
      return select_strata(request, total);
    case Threshold::id:
      return select_global(
          request.operation, job,
          {request.codec.argument, sends_exact_values(request) ? request.codec.argument : kInfinityBits},
          /*min_count=*/0,
          /*max_count=*/request.numel);
    case Dgc::id:
      return select_dgc(request);
    case TopK::id:
      return select_topk(request, total);
    default:
      throw ArgumentError("codec id " + std::to_string(request.codec.id) + " has no selector in csrc/cpu/sparse.cpp");
  }
}

// Updates the state of the sent elements by what receivers will decode. If v is not finite, a residual is left alone. A
// reference still follows the receivers' copies, unless it is not finite itself, in which case theirs do not change
// either.
void update_sent_states(const EncodeRequest& request, const Chosen& chosen, const DenseLayout& layout,
                        const uint8_t* payload) {
  const bool feedback = request.operation == Operation::feedback;
  parallel_for(chosen.count, kValueGrain, [&](uint32_t, uint64_t first, uint64_t last) {
    if (chosen.zeroed_from < kInfinityBits) {
      // The values are sent exactly, and the selection has zeroed nearly all of their residuals.
      select_kernels().zero_between(chosen.indices + first, chosen.values + first, last - first, /*low=*/0,
                                    chosen.zeroed_from, static_cast<float*>(request.state));
      return;
    }
    ValueReader decoded(layout, payload, request.seed, chosen.count, 1.0f);
    if (feedback && request.state_dtype == Dtype::float32) {
      auto* state = static_cast<float*>(request.state);
      for (uint64_t i = first; i < last; ++i) {
        const float v = chosen.values[i];
        if (!is_finite(v)) continue;
        __builtin_prefetch(state + chosen.indices[i]);  // lets the cache misses overlap
        state[chosen.indices[i]] = saturate(next_state<Operation::feedback>(0.0f, v, decoded(i)));
      }
      return;
    }
    constexpr uint64_t kValuesAhead = 32;  // the distance of prefetching
    const auto* state_bytes = static_cast<const uint8_t*>(request.state);
    const uint64_t state_nbytes = dtype_nbytes(request.state_dtype);
    for (uint64_t i = first; i < last; ++i) {
      __builtin_prefetch(state_bytes + state_nbytes * chosen.indices[std::min(i + kValuesAhead, last - 1)]);
      const float v = chosen.values[i];
      const uint64_t index = chosen.indices[i];
      const float state = feedback ? 0.0f : load_element(request.state, request.state_dtype, index);
      if (!is_finite(feedback ? v : state)) continue;
      const float next = feedback ? saturate(next_state<Operation::feedback>(state, v, decoded(i)))
                                  : next_state<Operation::difference>(state, v, decoded(i));
      store_element(request.state, request.state_dtype, index, next);
    }
  });
}

// Encodes the chosen values with the dense codec, with zeros for non-finite ones, and updates their state.
void send_values(const EncodeRequest& request, const Chosen& chosen, uint8_t* payload) {
  const DenseLayout layout = dense_layout(request.codec, request.dtype, chosen.count);
  EncodeRequest values;
  values.x = chosen.values;
  values.numel = chosen.count;
  values.seed = request.seed;
  values.payload = payload;
  if (chosen.first_nonfinite >= 0) {
    float* finite = thread_local_buffers().finite_values.data();
    for (uint64_t i = 0; i < chosen.count; ++i) finite[i] = is_finite(chosen.values[i]) ? chosen.values[i] : 0.0f;
    values.x = finite;
  }
  encode_dense(layout, values);
  if (request.operation != Operation::encode) update_sent_states(request, chosen, layout, payload);
}

// Writes the indices and values of the chosen elements, and finishes their state.
EncodeResult send(const EncodeRequest& request, const Chosen& chosen) {
  const CodecSpec& codec = request.codec;
  if (chosen.count > 0) {
    if (codec.scope == 0 && !is_seeded(codec.id)) {
      write_elias_fano(EliasFano(request.numel, chosen.count), chosen.indices, request.payload);
    }
    send_values(request, chosen, request.payload + sent_indices_nbytes(codec, request.numel, chosen.count));
  }
  trim_selection();
  thread_local_buffers().trim();
  return {chosen.first_nonfinite, is_fixed_size(codec.id) ? codec.count : static_cast<uint32_t>(chosen.count)};
}

// Clears the residuals of the elements that are too large for float16, whether sent or not. Returns the first, or -1.
int64_t clear_overflows(const EncodeRequest& request) {
  int64_t first = -1;
  for (uint64_t i = request.numel; i-- > 0;) {
    if (!overflows_float16(load_element(request.x, request.dtype, i))) continue;
    if (request.operation == Operation::feedback) store_element(request.state, request.state_dtype, i, 0.0f);
    first = static_cast<int64_t>(i);
  }
  return first;
}

}  // namespace

EncodeResult encode_sparse(const EncodeRequest& request, PieceSum* sum) {
  const CodecSpec& codec = request.codec;
  const uint64_t total = total_count(request.numel, codec.scope, codec.count);
  // Memory is allocated before the state is touched, so that a failure leaves the state unchanged.
  thread_local_buffers().finite_values.reserve(codec.id == Threshold::id ? request.numel
                                               : codec.id == Dgc::id     ? 2 * total
                                                                         : total);
  EncodeResult result = send(request, select({request, sum}, total));
  if (request.reports_overflow)
    result.first_nonfinite = earlier_index(result.first_nonfinite, clear_overflows(request));
  return result;
}

bool selects_from_pieces(const EncodeRequest& request) {
  return request.codec.scope == 0 && !request.reports_overflow && request.numel > kDgcSample;
}

bool selects_from_entries(const EncodeRequest& request) {
  const CodecSpec& codec = request.codec;
  return request.operation == Operation::encode && !request.reports_overflow && codec.scope == 0 &&
         (codec.id == TopK::id || codec.id == Threshold::id);
}

std::optional<EncodeResult> encode_entries(const EncodeRequest& request, const Entries& entries) {
  if (entries.count == 0 || (request.codec.id == TopK::id && entries.count < request.codec.count)) return std::nullopt;
  Selection compact{request};
  compact.x = entries.values;
  compact.numel = entries.count;
  const Chosen chosen = select(compact, request.codec.count);
  for (uint64_t i = 0; i < chosen.count; ++i) chosen.indices[i] = entries.indices[chosen.indices[i]];
  return send(request, chosen);
}

void read_entries(const DecodeRequest& packet, float weight, const Entries& entries) {
  if (entries.count == 0) return;
  for_each_index(packet.codec, packet.seed, packet.payload, packet.numel, [&] {
    return [indices = entries.indices](uint64_t i, uint64_t index) { indices[i] = static_cast<uint32_t>(index); };
  });
  const uint8_t* values = packet.payload + sent_indices_nbytes(packet.codec, packet.numel, entries.count);
  decode_dense(dense_layout(packet.codec, packet.dtype, entries.count), values, packet.seed, entries.values,
               Dtype::float32, entries.count, /*add=*/false, weight);
}

void check_indices(const CodecSpec& codec, const uint8_t* payload, uint64_t numel) {
  const uint64_t total = total_count(numel, codec.scope, codec.count);
  if (total == 0 || is_seeded(codec.id)) return;
  if (codec.scope == 0) {
    if (const char* problem = check_elias_fano(EliasFano(numel, total), payload)) {
      throw FrameError(name_of(codec.id) + std::string(": ") + problem);
    }
    return;
  }
  for_each_block(codec, numel, 0, divide_up(numel, codec.scope),
                 [&](uint64_t b, uint64_t, uint64_t n, uint64_t first_value, uint64_t count) {
                   bool is_increasing = true;
                   uint32_t min_next = 0;
                   for (uint64_t i = first_value; i < first_value + count; ++i) {
                     const uint32_t index = load_u16(payload, i);
                     is_increasing &= index >= min_next;
                     min_next = index + 1;
                   }
                   if (is_increasing && min_next <= n) return;
                   throw FrameError(name_of(codec.id) + std::string(": indices of block ") + std::to_string(b) +
                                    " do not increase or are out of range");
                 });
  if (total % 2 != 0 && load_u16(payload, total) != 0) {
    throw FrameError(name_of(codec.id) + std::string(": padding of the indices is not zero"));
  }
}

void decode_sparse(const DecodeRequest& request) {
  const CodecSpec& codec = request.codec;
  const uint64_t total = total_count(request.numel, codec.scope, codec.count);
  if (!request.add) {
    auto* bytes = static_cast<uint8_t*>(request.out);
    parallel_for(request.numel * dtype_nbytes(request.out_dtype), kFillGrain,
                 [&](uint32_t, uint64_t first, uint64_t last) { std::memset(bytes + first, 0, last - first); });
  }
  if (total == 0) return;
  const DenseLayout layout = dense_layout(codec, request.dtype, total);
  const uint8_t* values = request.payload + sent_indices_nbytes(codec, request.numel, total);
  if (request.add && request.numel * dtype_nbytes(request.out_dtype) > kCachedBytes) {
    for_each_index(codec, request.seed, request.payload, request.numel,
                   [&] { return DelayedScatter(request, layout, values, total); });
    return;
  }
  // The outer lambda makes the body of one part, with a ValueReader of its own.
  for_each_index(codec, request.seed, request.payload, request.numel, [&] {
    return [&, read = ValueReader(layout, values, request.seed, total, request.weight)](
               uint64_t i, uint64_t index) mutable { scatter(request, index, read(i)); };
  });
}

void read_indices(const CodecSpec& codec, uint64_t seed, const uint8_t* payload, uint64_t numel, int64_t* out) {
  for_each_index(codec, seed, payload, numel,
                 [&] { return [out](uint64_t i, uint64_t index) { out[i] = static_cast<int64_t>(index); }; });
}

}  // namespace dance::cpu
