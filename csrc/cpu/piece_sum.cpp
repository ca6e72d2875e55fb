// Sums the packets of a reduction, a piece at a time.
#include "cpu/piece_sum.h"

#include <algorithm>
#include <numeric>
#include <utility>

#include "cpu/buffer.h"
#include "cpu/cache_line.h"
#include "cpu/one_element.h"
#include "cpu/parallel.h"
#include "cpu/rice/arrays.h"

namespace dance::cpu {
namespace {

// With larger pieces, memory would be idle for too long while one is encoded.
constexpr uint64_t kPiece = 1024;
// A merge is faster than a pass over the array while at most one element in this many has a value.
constexpr uint64_t kMergeSparsity = 8;

// The lists of all sparse packets, followed by room for their merged list.
struct Lists {
  Buffer<uint32_t> indices;
  Buffer<float> values;
};

Lists& thread_local_lists() {
  thread_local Lists lists;
  return lists;
}

// Writes zeros, and prefetches the next piece of an array meanwhile.
void clear_piece(float* out, uint64_t n) {
  uint64_t i = 0;
  for (; i + kLineFloats <= n; i += kLineFloats) {
    __builtin_prefetch(out + n + i);
    std::fill_n(out + i, kLineFloats, 0.0f);
  }
  std::fill(out + i, out + n, 0.0f);
}

// Returns the first entry from `e` on whose index is at least `index`. Counting needs no unpredictable branches.
uint64_t skip_below(const Entries& entries, uint64_t e, uint32_t index) {
  constexpr uint32_t kWindow = 4;
  while (e + kWindow <= entries.count && entries.indices[e + kWindow - 1] < index) e += kWindow;
  uint32_t num_below = 0;
  for (uint64_t i = e; i < std::min(e + kWindow - 1, entries.count); ++i)
    num_below += entries.indices[i] < index ? 1 : 0;
  return e + num_below;
}

}  // namespace

PieceSum::PieceSum(const ReduceRequest& request, uint32_t target_block)
    : numel_(request.numel), weight_(request.weight) {
  uint64_t common_block = target_block;
  bool has_sparse_packets = false;
  terms_.reserve(request.num_packets);
  for (uint32_t i = 0; i < request.num_packets; ++i) {
    const DecodeRequest& packet = request.packets[i];
    if (is_sparse(packet.codec.id)) {
      terms_.push_back({&packet, std::nullopt, {nullptr, nullptr, num_values(packet.codec, numel_)}});
      num_entries_ += terms_.back().entries.count;
      has_sparse_packets = true;
    } else if (rice::is_rice(packet.codec)) {
      terms_.push_back({&packet, std::nullopt, {}});
      common_block = std::lcm(common_block, uint64_t{rice::kChunk});
    } else {
      const DenseLayout layout = dense_layout(packet.codec, packet.dtype, numel_);
      terms_.push_back({&packet, layout, {}});
      common_block = std::lcm(common_block, uint64_t{layout.block});
    }
    if (common_block > kLargestPiece) return;
  }
  if (2 * num_entries_ > numel_) return;
  piece_ = common_block < kPiece ? kPiece / common_block * common_block : common_block;
  if (has_sparse_packets) {
    read_sparse_packets();
  } else {
    choose_kernel();
  }
}

PieceSum::~PieceSum() {
  if (cursors_.empty()) return;
  thread_local_lists().indices.trim(kReductionCacheNbytes / 2);
  thread_local_lists().values.trim(kReductionCacheNbytes / 2);
}

// A kernel takes packets of its own codec and block size, and any without scales.
void PieceSum::choose_kernel() {
  const DenseLayout* chosen = nullptr;
  addends_.reserve(terms_.size());
  for (const Term& term : terms_) {
    if (!term.layout) return;
    const DenseLayout& layout = *term.layout;
    if (chosen == nullptr) chosen = &layout;
    const uint8_t* codes = term.packet->payload;
    addends_.push_back({layout.kernels->id, codes, codes + layout.codes_size});
    if (!layout.has_scales) continue;
    if (!chosen->has_scales) chosen = &layout;
    const bool has_cut_codes = layout.levels != 0 && layout.bits < 8;
    if (has_cut_codes || layout.kernels != chosen->kernels || layout.block != chosen->block) return;
  }
  if (chosen == nullptr) return;
  block_ = chosen->block;
  const bool is_power_of_two = (block_ & (block_ - 1)) == 0;
  if (is_power_of_two && block_ >= chosen->kernels->min_sum_block) kernel_ = chosen->kernels->sum;
}

void PieceSum::read_sparse_packets() {
  cursors_.resize(kMaxParts * terms_.size());
  Lists& lists = thread_local_lists();
  uint32_t* indices = lists.indices.reserve(2 * num_entries_);
  float* values = lists.values.reserve(2 * num_entries_);
  for (Term& term : terms_) {
    if (!is_sparse(term.packet->codec.id)) continue;
    term.entries.indices = indices;
    term.entries.values = values;
    read_entries(*term.packet, weight_, term.entries);
    indices += term.entries.count;
    values += term.entries.count;
  }
}

void PieceSum::add_entries(const Entries& entries, uint64_t& cursor, uint64_t begin, uint64_t n, bool add,
                           float* out) const {
  const uint32_t* indices = entries.indices;
  uint64_t i = cursor;
  const bool is_misplaced = (i < entries.count && indices[i] < begin) || (i > 0 && indices[i - 1] >= begin);
  if (is_misplaced) i = std::lower_bound(indices, indices + entries.count, begin) - indices;
  for (; i < entries.count && indices[i] < begin + n; ++i) {
    float& sum = out[indices[i] - begin];
    sum = add ? add_finite(sum, entries.values[i]) : entries.values[i];
  }
  cursor = i;
}

void PieceSum::compute(uint32_t part, uint64_t begin, uint64_t n, float* out, bool is_array) {
  if (kernel_ != nullptr && (n & (std::max(block_, kSumTile) - 1)) == 0) {
    const SumJob job{addends_.data(), static_cast<uint32_t>(addends_.size()), block_, weight_, is_array};
    if (kernel_(job, begin, n, out)) return;
  }
  for (size_t t = 0; t < terms_.size(); ++t) {
    const Term& term = terms_[t];
    const bool add = t > 0;
    if (rice::is_rice(term.packet->codec)) {
      DecodeRequest piece = *term.packet;
      piece.out = out;
      piece.out_dtype = Dtype::float32;
      piece.add = add;
      piece.weight = weight_;
      rice::decode_chunks(piece, begin / rice::kChunk, rice::count_chunks(begin + n));
      continue;
    }
    if (!term.layout) {
      if (!add) clear_piece(out, n);
      add_entries(term.entries, cursors_[part * terms_.size() + t], begin, n, add, out);
      continue;
    }
    const DenseLayout& layout = *term.layout;
    const uint8_t* codes = term.packet->payload;
    const DecodeJob job{
        codes,   codes + layout.codes_size, out, Dtype::float32, numel_, begin, layout.block, layout.bits,
        weight_, term.packet->seed};
    layout.kernels->decode[add](job, begin / layout.block, divide_up(begin + n, layout.block));
  }
}

bool PieceSum::can_gather() const {
  const auto is_readable = [](const Term& term) {
    return is_sparse(term.packet->codec.id) || term.packet->codec.id == None::id;
  };
  return std::all_of(terms_.begin(), terms_.end(), is_readable);
}

void PieceSum::gather(const uint32_t* indices, uint64_t n, float* out) const {
  std::fill_n(out, n, 0.0f);
  for (const Term& term : terms_) {
    const bool add = &term != terms_.data();
    const auto take = [&](uint64_t i, float value) { out[i] = add ? add_finite(out[i], value) : value; };
    if (term.layout) {
      for (uint64_t i = 0; i < n; ++i)
        take(i, weight_ * load_prefetching(term.packet->payload, term.packet->dtype, indices, i, n));
      continue;
    }
    const Entries& entries = term.entries;
    uint64_t e =
        n == 0 ? 0 : std::lower_bound(entries.indices, entries.indices + entries.count, indices[0]) - entries.indices;
    for (uint64_t i = 0; i < n; ++i) {
      e = skip_below(entries, e, indices[i]);
      if (e < entries.count && entries.indices[e] == indices[i]) take(i, entries.values[e]);
    }
  }
}

// The entries of each piece are added into zeros, and marked in a bitmap, which then gives them in order.
std::optional<Entries> PieceSum::merge() const {
  const auto is_dense = [](const Term& term) { return !is_sparse(term.packet->codec.id); };
  if (kMergeSparsity * num_entries_ > numel_ || std::any_of(terms_.begin(), terms_.end(), is_dense)) {
    return std::nullopt;
  }
  Lists& lists = thread_local_lists();
  Entries merged{lists.indices.data() + num_entries_, lists.values.data() + num_entries_, 0};
  constexpr uint64_t kMergedPiece = 4096;
  float sums[kMergedPiece] = {};
  uint64_t marks[kMergedPiece / 64] = {};
  std::vector<uint64_t> cursors(terms_.size());
  bool are_finite = true;
  for (uint64_t begin = 0; begin < numel_; begin += kMergedPiece) {
    for (size_t t = 0; t < terms_.size(); ++t) {
      const Entries entries = terms_[t].entries;
      uint64_t i = cursors[t];
      for (; i < entries.count && entries.indices[i] < begin + kMergedPiece; ++i) {
        const uint64_t offset = entries.indices[i] - begin;
        sums[offset] += entries.values[i];
        marks[offset / 64] |= uint64_t{1} << offset % 64;
      }
      cursors[t] = i;
    }
    for (uint64_t word = 0; word < kMergedPiece / 64; ++word) {
      for (uint64_t bits = std::exchange(marks[word], 0); bits != 0; bits &= bits - 1) {
        const uint64_t offset = 64 * word + __builtin_ctzll(bits);
        const float sum = std::exchange(sums[offset], 0.0f);
        merged.indices[merged.count] = static_cast<uint32_t>(begin + offset);
        merged.values[merged.count] = sum;
        merged.count += magnitude(sum) != 0;
        are_finite &= is_finite(sum);
      }
    }
  }
  if (!are_finite) return std::nullopt;
  return merged;
}

}  // namespace dance::cpu
