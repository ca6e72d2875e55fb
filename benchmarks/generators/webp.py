"""The plainest rival of a generator: a node sends its real images as one sheet, a grid in a WebP file."""

from __future__ import annotations

import io
import math
from collections.abc import Sequence

import numpy as np
import torch
from PIL import Image
from torch import Tensor

_WEBP_QUALITY = 60
_MAX_WEBP_HEIGHT = 16_383  # pixels
_SHEET_COLUMNS = 16
_TRIAL_IMAGES = 64


def as_webp(images: Tensor, nbytes: float) -> tuple[Tensor, int]:
    """Encodes nearly as many of the first images as fit in `nbytes`. Returns them decoded, and the size."""
    trial_count = min(_TRIAL_IMAGES, len(images))
    trial_nbytes = len(_encode_sheet(images[:trial_count]))
    count = int(trial_count * nbytes / trial_nbytes)
    count = max(1, min(len(images), count))
    webp = _encode_sheet(images[:count])
    while len(webp) > nbytes and count > 1:
        count = max(1, int(0.99 * count * nbytes / len(webp)))
        webp = _encode_sheet(images[:count])
    return _decode_sheet(webp, images.shape[1:])[:count], len(webp)


def _encode_sheet(images: Tensor) -> bytes:
    """Returns a WebP file with a grid of images (n, c, h, w) in [-1, 1]. The last one fills its row."""
    count, channels, height, width = images.shape
    max_rows = _MAX_WEBP_HEIGHT // height
    columns = max(min(count, _SHEET_COLUMNS), math.ceil(count / max_rows))
    rows = math.ceil(count / columns)
    indices = torch.arange(rows * columns).clamp(max=count - 1)
    grid = images[indices].view(rows, columns, channels, height, width)
    sheet = grid.permute(0, 3, 1, 4, 2).reshape(rows * height, columns * width, channels)
    pixels = ((sheet + 1) * 127.5).round().byte().squeeze(2)
    file = io.BytesIO()
    Image.fromarray(pixels.numpy()).save(file, "webp", quality=_WEBP_QUALITY)
    return file.getvalue()


def _decode_sheet(webp: bytes, image_shape: Sequence[int]) -> Tensor:
    """Returns all cells of a sheet as images (n, c, h, w) in [-1, 1]."""
    channels, height, width = image_shape
    picture = Image.open(io.BytesIO(webp)).convert("RGB" if channels == 3 else "L")
    sheet = torch.from_numpy(np.array(picture))
    rows = len(sheet) // height
    grid = sheet.view(rows, height, -1, width, channels).permute(0, 2, 4, 1, 3)
    return grid.flatten(0, 1) / 127.5 - 1
