// The CUDA backend of a build without nvcc: the same symbols, each saying what is missing.
#include "base/error.h"
#include "cuda/backend.h"
#include "cuda/images.h"
#include "cuda/lowrank.h"
#include "cuda/patches.h"

namespace dance::cuda {
namespace {

constexpr const char* kProblem =
    "this build of dance has no CUDA code; install nvcc and build with --config-settings cmake.define.DANCE_CUDA=ON";

[[noreturn]] void throw_unavailable() {
  throw UnavailableError(std::string(kProblem) + ", or move the array to the CPU");
}

}  // namespace

bool built() { return false; }
std::string problem() { return kProblem; }
std::string launch_problem() { return kProblem; }
std::vector<int> architectures() { return {}; }
void encode(const EncodeRequest&) { throw_unavailable(); }
void decode(const DecodeRequest&) { throw_unavailable(); }
void reduce(const ReduceRequest&) { throw_unavailable(); }
void mix(void*, const void*, const void*, Dtype, float, uint64_t, Device) { throw_unavailable(); }
void run_images(images::Pass, const images::Job&, int16_t*, Device) { throw_unavailable(); }
void run_lowrank(lowrank::TilePass, const lowrank::Message&, Device) { throw_unavailable(); }
void run_lowrank(lowrank::RowPass, const lowrank::Message&, const lowrank::Stack&, Device) { throw_unavailable(); }
void encode_patch(const patches::Job&, uint8_t*, ChunkReport*, void*, Device) { throw_unavailable(); }
void decode_patch(const patches::Job&, ChunkReport*, void*, Device) { throw_unavailable(); }
uint64_t packet_scratch_nbytes(const patches::Job&, uint32_t) { throw_unavailable(); }
void encode_packet(const patches::Job&, uint8_t*, uint64_t*, void*, Device, uint32_t) { throw_unavailable(); }
void decode_packet(const patches::Job&, void*, Device, uint32_t) { throw_unavailable(); }
uint64_t scratch_nbytes(const CodecSpec&, Dtype, uint64_t) { throw_unavailable(); }
uint64_t reduce_scratch_nbytes(const ReduceRequest&) { throw_unavailable(); }

}  // namespace dance::cuda
