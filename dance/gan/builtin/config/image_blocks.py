"""Fills in ``block=image``, the block size of a codec that gives each image its own scale."""

import math

# The bounds of the block size of an int8 or sign packet (csrc/spec/format.md).
MIN_BLOCK = 32
MAX_BLOCK = 4096


def image_block(image_numel: int) -> int:
    """Returns the block size that gives each image one scale, or nearly so outside of 32 to 4096 elements.

    Smaller images share scales: the block is the least allowed multiple of an image. Larger ones have several
    scales: it is the largest allowed divisor of an image, or 4096 if there is none.
    """
    if MIN_BLOCK <= image_numel <= MAX_BLOCK:
        return image_numel
    if image_numel < MIN_BLOCK:
        return image_numel * math.ceil(MIN_BLOCK / image_numel)
    divisors = [block for block in range(MIN_BLOCK, MAX_BLOCK + 1) if image_numel % block == 0]
    return max(divisors, default=MAX_BLOCK)


def codec_text(text: str, image_numel: int) -> str:
    """Returns the codec's text with `block=image` replaced by the block size for images of this size."""
    return text.replace("block=image", f"block={image_block(image_numel)}")
