// The lanes of transform.h as a vector of eight floats. Compiled once for each CPU target.
//
// Oracle: tests/support/image_oracle.py. Test: tests/gan/test_image_codec.py.
#pragma GCC diagnostic ignored "-Wpsabi"  // no vector crosses the border of this file

#include "images/kernels.h"

#if defined(__AVX2__)
#include <immintrin.h>
#endif

#include "cpu/target.h"
#include "images/transform.h"

namespace dance::images {
namespace {

// Copies a block of any shape and strides. Whole rows have loops of a fixed length, which compilers unroll.
template <class Copy>
DANCE_HD void visit_pixels(const Images& images, const Tile& tile, uint32_t plane, Copy copy) {
  const uint64_t stride = images.strides[kWidth];
  for (uint64_t row = 0; row < tile.height; ++row) {
    const uint64_t start = tile.offset + plane * tile.plane_stride + row * images.strides[kHeight];
    if (tile.width < kSide) {
      for (uint64_t column = 0; column < tile.width; ++column) copy(start + column * stride, row * kSide + column);
    } else if (stride == 1) {
      for (uint64_t column = 0; column < kSide; ++column) copy(start + column, row * kSide + column);
    } else {
      for (uint64_t column = 0; column < kSide; ++column) copy(start + column * stride, row * kSide + column);
    }
  }
}

template <Dtype dtype>
void gather(const Images& images, const Tile& tile, uint32_t plane, float padding, float* __restrict pixels) {
  using Type = typename Element<dtype>::Type;
  const auto* values = static_cast<const Type*>(images.values);
  const Type padding_element = Element<dtype>::store(padding);  // it meets only zero cosines, so it may be rounded
  Type elements[kBlockNumel];
  for (Type& element : elements) element = padding_element;
  visit_pixels(images, tile, plane, [&](uint64_t offset, uint64_t i) { elements[i] = values[offset]; });
  for (uint32_t i = 0; i < kBlockNumel; ++i) pixels[i] = Element<dtype>::load(elements[i]);
}

template <Dtype dtype>
void scatter(const float* pixels, const Images& images, const Tile& tile, uint32_t plane) {
  using Type = typename Element<dtype>::Type;
  auto* values = static_cast<Type*>(images.values);
  Type elements[kBlockNumel];
  for (uint32_t i = 0; i < kBlockNumel; ++i) elements[i] = Element<dtype>::store(pixels[i]);
  visit_pixels(images, tile, plane, [&](uint64_t offset, uint64_t i) { values[offset] = elements[i]; });
}

DANCE_HD bool has_whole_floats(const Images& images, const Tile& tile) {
  return images.dtype == Dtype::float32 && tile.height == kSide && tile.width == kSide;
}

class VectorLanes {
 public:
  typedef float Row __attribute__((vector_size(32)));
  typedef uint32_t Words __attribute__((vector_size(32)));
  using Block = Row[kSide];

  DANCE_HD Row& scratch(uint32_t index) { return scratch_[index]; }
  DANCE_HD static Words numbers() { return Words{0, 1, 2, 3, 4, 5, 6, 7}; }
  DANCE_HD static Row from_bits(Words words) { return (Row)words; }
  DANCE_HD static Row load(const float* values) { return *reinterpret_cast<const UnalignedRow*>(values); }

  DANCE_HD static void load_pixels(const Images& images, const Tile& tile, uint32_t plane, float padding,
                                   Block& block) {
    if (has_whole_floats(images, tile)) {
      const float* corner = static_cast<const float*>(images.values) + tile.offset + plane * tile.plane_stride;
      DANCE_UNROLL
      for (uint64_t row = 0; row < kSide; ++row) {
        block[row] = load_strided(corner + row * images.strides[kHeight], images.strides[kWidth]);
      }
      return;
    }
    float pixels[kBlockNumel];
    if (images.dtype == Dtype::float32) {
      gather<Dtype::float32>(images, tile, plane, padding, pixels);
    } else if (images.dtype == Dtype::float16) {
      gather<Dtype::float16>(images, tile, plane, padding, pixels);
    } else {
      gather<Dtype::bfloat16>(images, tile, plane, padding, pixels);
    }
    load_block(pixels, block);
  }

  DANCE_HD static void store_pixels(const Block& block, const Images& images, const Tile& tile, uint32_t plane) {
    if (has_whole_floats(images, tile) && images.strides[kWidth] == 1) {
      float* corner = static_cast<float*>(images.values) + tile.offset + plane * tile.plane_stride;
      return store_block(block, corner, images.strides[kHeight]);
    }
    float pixels[kBlockNumel];
    store_block(block, pixels, kSide);
    if (images.dtype == Dtype::float32) {
      scatter<Dtype::float32>(pixels, images, tile, plane);
    } else if (images.dtype == Dtype::float16) {
      scatter<Dtype::float16>(pixels, images, tile, plane);
    } else {
      scatter<Dtype::bfloat16>(pixels, images, tile, plane);
    }
  }

#if defined(__AVX2__)
  DANCE_HD static Row clamp(Row row, float low, float high) {
    // NOLINTNEXTLINE(portability-simd-intrinsics): the other branch is the portable one
    return _mm256_min_ps(_mm256_set1_ps(high), _mm256_max_ps(_mm256_set1_ps(low), row));
  }

  DANCE_HD static void load_codes(const int16_t* codes, Block& block) {
    const auto* rows = reinterpret_cast<const __m128i*>(codes);
    DANCE_UNROLL
    for (uint32_t i = 0; i < kSide; ++i)
      block[i] = _mm256_cvtepi32_ps(_mm256_cvtepi16_epi32(_mm_loadu_si128(rows + i)));
  }

  DANCE_HD static void store_codes(const Block& block, int16_t* codes) {
    DANCE_UNROLL
    for (uint64_t row = 0; row < kSide; row += 2) {
      const auto upper = (__m256i)((Words)block[row] - kRounderBits);
      const auto lower = (__m256i)((Words)block[row + 1] - kRounderBits);
      const __m256i pair = _mm256_permute4x64_epi64(_mm256_packs_epi32(upper, lower), _MM_SHUFFLE(3, 1, 2, 0));
      _mm256_storeu_si256(reinterpret_cast<__m256i*>(codes + row * kSide), pair);
    }
  }

  // Two rounds of interleaving transpose each quarter of the block, and then two quarters change places.
  DANCE_HD static void transpose(Block& block) {
    Block quarters;
    DANCE_UNROLL
    for (uint32_t top = 0; top < kSide; top += 4) {
      const Row even_left = _mm256_unpacklo_ps(block[top], block[top + 2]);
      const Row even_right = _mm256_unpackhi_ps(block[top], block[top + 2]);
      const Row odd_left = _mm256_unpacklo_ps(block[top + 1], block[top + 3]);
      const Row odd_right = _mm256_unpackhi_ps(block[top + 1], block[top + 3]);
      quarters[top] = _mm256_unpacklo_ps(even_left, odd_left);
      quarters[top + 1] = _mm256_unpackhi_ps(even_left, odd_left);
      quarters[top + 2] = _mm256_unpacklo_ps(even_right, odd_right);
      quarters[top + 3] = _mm256_unpackhi_ps(even_right, odd_right);
    }
    DANCE_UNROLL
    for (uint32_t row = 0; row < 4; ++row) {
      block[row] = _mm256_permute2f128_ps(quarters[row], quarters[row + 4], 0x20);
      block[row + 4] = _mm256_permute2f128_ps(quarters[row], quarters[row + 4], 0x31);
    }
  }
#else
  DANCE_HD static Row clamp(Row row, float low, float high) {
    float values[kSide];
    std::memcpy(values, &row, sizeof row);
    for (float& value : values) value = clamp_value(value, low, high);
    return load(values);
  }

  DANCE_HD static void load_codes(const int16_t* codes, Block& block) {
    float values[kBlockNumel];
    for (uint32_t i = 0; i < kBlockNumel; ++i) values[i] = codes[i];
    load_block(values, block);
  }

  DANCE_HD static void store_codes(const Block& block, int16_t* codes) {
    float sums[kBlockNumel];
    store_block(block, sums, kSide);
    for (uint32_t i = 0; i < kBlockNumel; ++i) codes[i] = extract_code(sums[i]);
  }

  DANCE_HD static void transpose(Block& block) {
    float values[kBlockNumel];
    store_block(block, values, kSide);
    DANCE_UNROLL
    for (uint32_t column = 0; column < kSide; ++column) block[column] = load_strided(values + column, kSide);
  }
#endif

 private:
  typedef float UnalignedRow __attribute__((vector_size(32), aligned(4), may_alias));

  DANCE_HD static Row load_strided(const float* x, uint64_t stride) {
    if (stride == 1) return load(x);
    return Row{x[0],          x[stride],     x[2 * stride], x[3 * stride],
               x[4 * stride], x[5 * stride], x[6 * stride], x[7 * stride]};
  }

  DANCE_HD static void load_block(const float* values, Block& block) {
    DANCE_UNROLL
    for (uint64_t row = 0; row < kSide; ++row) block[row] = load(values + row * kSide);
  }

  DANCE_HD static void store_block(const Block& block, float* values, uint64_t row_stride) {
    DANCE_UNROLL
    for (uint64_t row = 0; row < kSide; ++row) *reinterpret_cast<UnalignedRow*>(values + row * row_stride) = block[row];
  }

  Row scratch_[2 * kBlockNumel];
};

template <Pass pass>
void run_on_tiles(const Job& job, uint32_t first, uint32_t last, int16_t* codes) {
  VectorLanes lanes;
  for (uint32_t index = first; index < last; ++index) {
    TileCoder<VectorLanes>(lanes, job, index).run<pass>(codes);
    if constexpr (pass != Pass::round) codes += count_tile_codes(job.images);
  }
}

}  // namespace

void DANCE_TARGET_FUNCTION(run_)(Pass pass, const Job& job, uint32_t first, uint32_t last, int16_t* codes) {
  switch (pass) {
    case Pass::quantize:
      return run_on_tiles<Pass::quantize>(job, first, last, codes);
    case Pass::restore:
      return run_on_tiles<Pass::restore>(job, first, last, codes);
    case Pass::round:
      return run_on_tiles<Pass::round>(job, first, last, codes);
  }
}

}  // namespace dance::images
