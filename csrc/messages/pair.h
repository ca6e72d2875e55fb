// All the coding of an all-reduce in which two ranks send each other one packet of a dense codec, on the CPU.
//
// Oracle: dance/distributed/gloo/all_reduce.py. Test: tests/distributed/test_repeated_calls.py.
#pragma once

#include <cstdint>

#include "header/header.h"

namespace dance::messages {

// A message is a header and its payload, aligned to 4 bytes. Arrays have the numel and dtype of the packets.
class PairCoder {
 public:
  PairCoder(const CodecSpec& codec, Dtype dtype, uint64_t numel, uint32_t rank, bool mean);

  // Writes this rank's message. Returns the index of the first non-finite element, or -1.
  int64_t encode(const void* x, uint64_t seed, uint32_t round, uint8_t* message);

  // Writes the sum or mean of the message of the last `encode` and the peer's untrusted one, in order of rank. Returns
  // false, and writes nothing, unless the peer's is valid and has the same codec, size, dtype and round.
  bool add(const uint8_t* message, const uint8_t* peer_message, void* out) const;

 private:
  Header header_;
  float weight_;
};

}  // namespace dance::messages
