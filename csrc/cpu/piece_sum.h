// The sum of the packets of a reduction, computed in pieces that stay in the L1 cache.
//
// Oracle: tests/reference/operations.py. Test: tests/codecs/test_sums.py.
#pragma once

#include <optional>
#include <vector>

#include "cpu/dense.h"
#include "cpu/sparse.h"

namespace dance::cpu {

// The largest piece fits on the stack.
constexpr uint64_t kLargestPiece = 16384;

// Sparse packets are first decoded into lists, in memory of the calling thread. So a thread has one sum at a time.
class PieceSum {
 public:
  // Pieces consist of whole blocks of all packets, and of `target_block`.
  PieceSum(const ReduceRequest& request, uint32_t target_block);
  ~PieceSum();
  PieceSum(const PieceSum&) = delete;
  PieceSum& operator=(const PieceSum&) = delete;

  // The elements of a piece. It is 0 if the blocks have no small common multiple, or if lists would outgrow the array.
  uint64_t piece() const { return piece_; }

  // Writes the sum of the piece of n elements from `begin` on. `part` is that of parallel_for, and is fastest with
  // its pieces in order. `is_array` says that `out` is not in the cache.
  void compute(uint32_t part, uint64_t begin, uint64_t n, float* out, bool is_array);

  // Whether all packets are sparse or `none`, so that single elements can be read.
  bool can_gather() const;
  // Writes the sums of n elements, whose indices increase. The sum must have pieces.
  void gather(const uint32_t* indices, uint64_t n, float* out) const;

  // Returns the nonzero elements of the sum at the cost of the packets' values. Returns nothing unless all packets are
  // sparse, their values are few, and the sum is finite.
  std::optional<Entries> merge() const;

 private:
  struct Term {
    const DecodeRequest* packet;
    std::optional<DenseLayout> layout;  // of a dense packet
    Entries entries;                    // of a sparse one; a packet of `rice` has neither
  };

  void choose_kernel();
  void read_sparse_packets();
  void add_entries(const Entries& entries, uint64_t& cursor, uint64_t begin, uint64_t n, bool add, float* out) const;

  uint64_t numel_;
  float weight_;
  std::vector<Term> terms_;
  uint64_t piece_ = 0, num_entries_ = 0;
  std::vector<uint64_t> cursors_;  // for each part and term, the first entry that it has not added
  // The kernel that sums all packets in registers, if there is one, with its block size and arguments.
  SumBlocks kernel_ = nullptr;
  uint32_t block_ = 0;
  std::vector<Addend> addends_;
};

}  // namespace dance::cpu
