// All the coding of a collective in which a rank sends each peer at most one message per phase, on the CPU.
//
// Oracle: dance/distributed/transports/gloo/all_reduce.py. Test: tests/distributed/test_repeated_calls.py.
#pragma once

#include <cstdint>
#include <map>
#include <tuple>
#include <vector>

#include "header/header.h"

namespace dance::messages {

constexpr int64_t kNowhere = -1;

// A packet of a call. Packets with the same vector and output_start are added up, in order of their senders.
// The sums of the last phase are stored. In a second phase, this rank's packets hold the sums of the first.
struct Slot {
  uint32_t phase = 0;
  uint32_t message = 0;
  uint64_t offset = 0;  // of its header in the message, a multiple of 4
  uint32_t sender = 0;
  CodecSpec codec;
  bool has_fixed_size = true;  // otherwise it is the last of its message
  uint64_t numel = 0;
  uint32_t vector = 0;              // the index of its input and of its output
  uint64_t input_start = 0;         // if this rank is the sender
  int64_t output_start = kNowhere;  // if this rank stores it
};

// Elements of the first input that go to the first output as they are.
struct Copy {
  uint64_t input_start = 0;
  uint64_t output_start = 0;
  uint64_t numel = 0;
};

// A contiguous vector to encode, and its residual or null.
struct Input {
  const uint8_t* values = nullptr;
  uint8_t* residual = nullptr;
  Dtype residual_dtype = Dtype::float32;
};

struct Encoded {
  std::vector<uint64_t> sizes;  // of the messages that were written, in bytes
  uint32_t nonfinite_vector = 0;
  int64_t nonfinite_index = kNowhere;  // of the first non-finite element that was found
};

// `messages` has the address of each message, with room for its largest size.
class CallCoder {
 public:
  // The packets of each phase are multiplied by its weight. If an input is not finite, `nonfinite_flag` is set in the
  // field `round` of the headers.
  CallCoder(Dtype dtype, uint32_t rank, std::vector<Slot> slots, Copy copy, std::vector<float> weights,
            uint32_t nonfinite_flag);

  // Writes this rank's messages of a phase. `seeds` has one for each of their slots, or none if the codecs need none.
  Encoded encode(uint32_t phase, const std::vector<Input>& inputs, const std::vector<uint64_t>& seeds, uint32_t round,
                 const std::vector<uint8_t*>& messages) const;

  // Returns the bytes of the peers' untrusted messages of a phase, or kNowhere unless all are valid and as expected.
  int64_t check(uint32_t phase, uint32_t round, const std::vector<uint8_t*>& messages) const;

  // Writes the results. The peers' messages must have been checked. `input` is the first one.
  void store(const std::vector<uint8_t*>& messages, const uint8_t* input, const std::vector<uint8_t*>& outputs,
             Dtype output_dtype) const;

 private:
  using Place = std::tuple<uint32_t, uint32_t, int64_t>;  // phase, vector and output_start

  int64_t encode_payload(const Slot& slot, const Input& input, const std::vector<uint8_t*>& messages,
                         Header& header) const;
  bool is_expected(const Slot& slot, const Header& header, uint32_t round) const;

  Dtype dtype_;
  uint32_t rank_;
  std::vector<Slot> slots_;
  std::map<Place, std::vector<Slot>> addends_;
  Copy copy_;
  std::vector<float> weights_;
  uint32_t nonfinite_flag_;
};

}  // namespace dance::messages
