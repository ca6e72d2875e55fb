// Fuzz target: the codec of images. Decoding gives what rounding gives, and bytes that are damaged behind a valid
// checksum are refused or decoded within their arrays.
#include "header/crc32c.h"
#include "images/codec.h"
#include "input.h"

using namespace dance;
using namespace dance::images;

extern "C" int LLVMFuzzerInitialize(int*, char***) { return 0; }

// A shape, a rounding and an array, and then triples that damage the bytes: two of place, and the bits to flip.
extern "C" int LLVMFuzzerTestOneInput(const uint8_t* data, std::size_t size) {
  fuzz::Input input(data, size);
  constexpr uint8_t kMaxSizes[kNumAxes] = {40, 10, 10, 20, 20};
  Images images{nullptr, input.dtype(), {}, {}};
  uint64_t numel = 1;
  for (int axis = kNumAxes - 1; axis >= 0; --axis) {
    images.sizes[axis] = numel > 1000 ? 1 : 1 + input.below(kMaxSizes[axis]);
    images.strides[axis] = numel;
    numel *= images.sizes[axis];
  }
  Rounding rounding;
  rounding.steps.assign(images.sizes[kChannel], bits_float(uint32_t{input.take<uint8_t>()} << 23));
  rounding.centers.assign(images.sizes[kChannel], input.weight());
  rounding.seed = input.take<uint8_t>();
  rounding.is_stochastic = rounding.seed & 1;
  rounding.is_tilted = rounding.seed & 2;
  const uint8_t cut = input.take<uint8_t>();
  const fuzz::Array values = input.array(images.dtype, numel);
  images.values = values.bytes.data();
  std::optional<std::string> bytes = encode(images, rounding);
  if (!bytes) return 0;

  run(Pass::round, {images, make_constants(rounding).data(), rounding.seed, rounding.is_stochastic}, nullptr);
  const fuzz::Array decoded(images.dtype, numel);
  images.values = decoded.bytes.data();
  decode(*bytes, images);
  FUZZ_CHECK(same_values(decoded, values));

  bytes->resize(bytes->size() - sizeof(uint32_t));
  while (input.left() >= 3) {
    const std::size_t place = input.take<uint16_t>() % bytes->size();
    (*bytes)[place] ^= input.take<char>();
  }
  if (cut >= 192) bytes->resize(cut - 192);
  append_numbers<uint32_t>({crc32c(reinterpret_cast<const uint8_t*>(bytes->data()), bytes->size())}, *bytes);
  const std::vector<char> exact(bytes->begin(), bytes->end());
  try {
    decode({exact.data(), exact.size()}, images);
  } catch (const FrameError&) {
  }
  return 0;
}
