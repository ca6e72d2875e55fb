"""Strips of samples, as results files store them, and a picture of several."""

from __future__ import annotations

import base64
import io
from pathlib import Path

import torch
from PIL import Image, ImageDraw
from torch import Tensor

_LABEL_WIDTH = 230  # pixels
_ROW_GAP = 2


def encode_preview(samples: Tensor) -> str:
    """Returns the samples side by side, as a PNG file in base64."""
    strip = (127.5 * (torch.cat(list(samples), 2) + 1)).round().byte()
    buffer = io.BytesIO()
    Image.fromarray(strip.permute(1, 2, 0).squeeze(2).numpy()).save(buffer, "png")
    return base64.b64encode(buffer.getvalue()).decode()


def _decode_preview(preview: str) -> Image.Image:
    return Image.open(io.BytesIO(base64.b64decode(preview))).convert("RGB")


def draw_previews(previews: dict[str, str], path: Path) -> None:
    strips = {label: _decode_preview(preview) for label, preview in previews.items() if preview}
    if not strips:
        return
    width = _LABEL_WIDTH + max(strip.width for strip in strips.values())
    row_height = _ROW_GAP + max(strip.height for strip in strips.values())
    picture = Image.new("RGB", (width, len(strips) * row_height), "white")
    for row, (label, strip) in enumerate(strips.items()):
        top = row * row_height
        ImageDraw.Draw(picture).text((4, top + row_height // 3), label, "black")
        picture.paste(strip, (_LABEL_WIDTH, top))
    picture.save(path, quality=90)
