// Gives the tiles of a message their places in its arrays.
#include "lowrank/layout.h"

#include <algorithm>
#include <array>
#include <map>

#include "base/error.h"

namespace dance::lowrank {
namespace {

struct Member {
  uint64_t source;
  TileRecord record;
};

// Returns the record of a tile, still without its places.
TileRecord describe_tile(const Source& source, uint64_t index, uint64_t parity) {
  const Rectangle& tile = source.tiling.tiles[index];
  const Ranks ranks = tile.choose_ranks(source.density);
  // Neighbours send opposite sides, so that even and odd steps have about as many bytes.
  const bool sends_rows = ranks.by_row > 0 && index % 2 == parity;
  TileRecord record{};
  record.rows = tile.rows;
  record.columns = tile.columns;
  record.rank = sends_rows ? ranks.by_row : ranks.by_column;
  record.next_rank = sends_rows ? ranks.by_column : ranks.by_row;
  record.sends_rows = sends_rows ? 1 : 0;
  record.bucket = source.bucket;
  record.dtype = source.dtype;
  record.grad_offset = source.grad_offset + tile.offset;
  record.stride = tile.stride;
  record.residual = source.residual + tile.offset;
  record.history = source.histories + index;
  record.powers = source.powers + tile.position;
  record.lifetimes = source.lifetimes == nullptr ? nullptr : source.lifetimes + tile.position;
  record.codes = source.codes == nullptr ? nullptr : source.codes + tile.position;
  record.code_stride = source.tiling.num_positions;
  record.prompt_rank = choose_prompt_rank(record.rank, source.wait);
  record.debt_rank = source.debt_rank;
  if (record.rank - record.prompt_rank > record.debt_rank) throw ArgumentError("lowrank: expected room for the debt");
  if (source.debt_rank > 0) {
    record.debt = source.debts + index;
    record.debt_codes = source.debt_codes + tile.position;
    record.debt_scales = source.debt_scales + tile.position;
  }
  return record;
}

// Returns the tiles by kind, and the kinds in the order of their first tiles.
std::vector<std::vector<Member>> group_tiles(const std::vector<Source>& sources, uint64_t parity) {
  std::vector<std::vector<Member>> groups;
  std::map<std::array<uint64_t, 6>, uint64_t> group_numbers;
  for (uint64_t source = 0; source < sources.size(); ++source) {
    for (uint64_t index = 0; index < sources[source].tiling.tiles.size(); ++index) {
      const TileRecord record = describe_tile(sources[source], index, parity);
      const std::array kind{record.rows,        record.columns,   record.rank,
                            record.prompt_rank, record.next_rank, record.sends_rows};
      const auto [entry, is_new] = group_numbers.try_emplace(kind, groups.size());
      if (is_new) groups.emplace_back();
      groups[entry->second].push_back({source, record});
    }
  }
  return groups;
}

// Gives a tile the places from `next` on, and moves those behind it.
void place_tile(TileRecord& record, Offsets& next, uint32_t count_bits) {
  record.report_offset = next.report;
  record.position_offset = next.position;
  record.basis_offset = next.basis;
  record.gram_offset = next.gram;
  record.factor_offset = next.factor;
  record.prompt_offset = next.prompt;
  record.late_offset = next.late;
  const uint64_t rows_per_word = kExactBits / count_bits;
  const uint64_t num_words = record.lifetimes == nullptr ? 0 : (record.rows + rows_per_word - 1) / rows_per_word;
  const bool sends_rows = record.sends_rows != 0;
  const uint64_t factor_length = sends_rows ? record.rows : record.columns;
  record.veto_offset = next.report + kRowCounts + num_words;
  next.report = record.veto_offset + (record.debt_rank > 0 ? 1 : 0);
  next.position += record.rows + record.columns;
  next.basis += record.rank * (sends_rows ? record.columns : record.rows);
  next.gram += record.rank * record.rank;
  next.prompt += (record.rank == 0 ? record.rows : record.prompt_rank) * factor_length;
  next.late += (record.rank - record.prompt_rank) * factor_length;
  next.factor = next.prompt + next.late;
}

}  // namespace

Layout::Layout(const std::vector<Source>& sources, uint64_t parity, uint32_t count_bits)
    : tile_numbers_(sources.size()) {
  for (std::vector<Member>& members : group_tiles(sources, parity)) {
    sizes.gram = sizes.factor;  // a run's Gram matrices lie in the place of its factors, which is large enough
    const TileRecord& kind = members[0].record;
    runs.push_back({kind.rows, kind.columns, kind.rank, kind.prompt_rank, /*debt_rank=*/0, kind.sends_rows != 0,
                    table.size(), members.size(), sizes});
    for (auto& [source, record] : members) {
      place_tile(record, sizes, count_bits);
      runs.back().debt_rank = std::max(runs.back().debt_rank, record.debt_rank);
      if (sources[source].tiling.is_matrix()) tile_numbers_[source].push_back(table.size());
      numel += record.rows * record.columns;
      table.push_back(record);
    }
  }
}

Findings Layout::read_verdicts(const Verdict* verdicts) const {
  Findings findings;
  for (uint64_t tile = 0; tile < table.size(); ++tile) findings.num_outliers += verdicts[tile].is_outlier != 0 ? 1 : 0;
  for (uint64_t source = 0; source < tile_numbers_.size(); ++source) {
    const std::vector<uint64_t>& numbers = tile_numbers_[source];
    if (numbers.empty()) continue;
    bool is_used = false;
    bool has_unused_rows = false;
    for (const uint64_t tile : numbers) {
      is_used |= verdicts[tile].residual_share != 0;
      has_unused_rows |= verdicts[tile].has_unused_rows != 0;
    }
    findings.has_unused_matrix |= !is_used;
    if (!has_unused_rows && table[numbers[0]].lifetimes != nullptr) findings.fully_used.push_back(source);
  }
  return findings;
}

}  // namespace dance::lowrank
