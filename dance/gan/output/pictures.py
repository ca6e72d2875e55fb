"""The pictures of a run: a grid of images and the curves of its metrics, as PNG bytes."""

from __future__ import annotations

import io
import math
from collections.abc import Mapping, Sequence
from itertools import cycle
from typing import TYPE_CHECKING, Any

from dance.data.images import short_name

if TYPE_CHECKING:
    import numpy as np
    import torch
    from numpy.typing import NDArray

# The least side of a tile. Smaller images are enlarged by bicubic interpolation, as an 8 x 8 digit drawn as
# squares is hard to recognise.
_TILE_PIXELS = 56
# Of the line above a grid, and of the gap between two.
_TITLE_PIXELS = 26
_NAME_PIXELS = 18  # of the line with a class above each column
_SENT = "sent by all nodes, MB"
# Colours that people with any colour vision can tell apart (Okabe and Ito).
_COLOURS = ("#0072B2", "#D55E00", "#009E73", "#CC79A7", "#E69F00", "#56B4E9", "#000000")


def grid_png(images: torch.Tensor, columns: int | None = None, names: Sequence[str] = ()) -> bytes:
    """Returns the PNG of a grid of images (n, c, h, w) in [-1, 1], c 1 or 3; NaN is grey.

    columns: None: as many as make it nearly square. names: stand above the columns, in turn.
    """
    return _image_png(_sheet(images, columns, names))


def samples_png(images: torch.Tensor, columns: int | None = None, names: Sequence[str] = ()) -> bytes:
    """Returns `scatter_png` of points in the plane, and `grid_png` of other images."""
    return scatter_png(images) if are_points(images.shape[1:]) else grid_png(images, columns, names)


def beside_png(
    generated: torch.Tensor,
    real: torch.Tensor | None,
    title: str,
    columns: int,
    names: Sequence[str] = (),
) -> bytes:
    """Returns the PNG of generated images with `title` above them, and to their right real ones."""
    import numpy as np
    from PIL import Image, ImageDraw

    parts = [(title, _sheet(generated, columns, names))]
    if real is not None:
        parts.append(("real", _sheet(real, columns, names)))
    widths = [max(sheet.shape[1], 8 + math.ceil(_font().getlength(text))) for text, sheet in parts]
    height = max(sheet.shape[0] for _, sheet in parts) + _TITLE_PIXELS
    page_width = sum(widths) + _TITLE_PIXELS * (len(parts) - 1)
    page = np.full((height, page_width, parts[0][1].shape[2]), 255, np.uint8)
    places, left = [], 0
    for (text, sheet), width in zip(parts, widths, strict=True):
        page[_TITLE_PIXELS : _TITLE_PIXELS + sheet.shape[0], left : left + sheet.shape[1]] = sheet
        places.append((left, text))
        left += width + _TITLE_PIXELS
    image = Image.fromarray(page[..., 0] if page.shape[2] == 1 else page)
    for left, text in places:
        ImageDraw.Draw(image).text(
            (left + 4, 5), text, fill=0 if page.shape[2] == 1 else (0, 0, 0), font=_font()
        )
    return _png_of(image)


def _sheet(images: torch.Tensor, columns: int | None = None, names: Sequence[str] = ()) -> NDArray[np.uint8]:
    """Returns a grid of images as pixels, (height, width, 1 or 3), with names above its columns."""
    import numpy as np
    from PIL import Image, ImageDraw

    if images.ndim != 4 or images.shape[0] < 1 or images.shape[1] not in (1, 3):
        raise ValueError(f"samples: expected images (n, 1 or 3, h, w), got {tuple(images.shape)}")
    pixels = images.detach().cpu().float().nan_to_num(0.0, 1.0, -1.0).clamp(-1.0, 1.0).numpy()
    tiles = np.round((pixels + 1.0) * 127.5).astype(np.uint8).transpose(0, 2, 3, 1)
    scale = max(1, -(-_TILE_PIXELS // max(tiles.shape[1:3])))
    count, height, width, channels = tiles.shape
    height, width = height * scale, width * scale
    columns = columns or math.ceil(math.sqrt(count * height / width))
    rows = -(-count // columns)
    gap = 4
    sheet = np.full((rows * (height + gap) + gap, columns * (width + gap) + gap, channels), 64, np.uint8)
    for index, tile in enumerate(tiles):
        row, column = divmod(index, columns)
        top, left = gap + row * (height + gap), gap + column * (width + gap)
        image = Image.fromarray(tile[..., 0] if channels == 1 else tile)
        enlarged = np.asarray(image.resize((width, height), Image.Resampling.BICUBIC))
        sheet[top : top + height, left : left + width] = enlarged.reshape(height, width, channels)
    if not names:
        return sheet
    line = Image.new("L", (sheet.shape[1], _NAME_PIXELS), 64)
    font = _font(11)
    for column in range(columns):
        text = short_name(names[column % len(names)])
        while font.getlength(text) > width:
            text = text[:-1]
        ImageDraw.Draw(line).text((gap + column * (width + gap), 3), text, fill=255, font=font)
    above = np.repeat(np.asarray(line)[..., None], channels, 2)
    return np.concatenate([above, sheet])


def _image_png(pixels: NDArray[np.uint8]) -> bytes:
    from PIL import Image

    return _png_of(Image.fromarray(pixels[..., 0] if pixels.shape[2] == 1 else pixels))


def _png_of(image: Any) -> bytes:
    buffer = io.BytesIO()
    image.save(buffer, format="PNG", optimize=True)
    return buffer.getvalue()


def _font(size: int = 14) -> Any:
    """Returns the letters that matplotlib brings along; pillow's own are small in its older versions."""
    import matplotlib
    from PIL import ImageFont

    return ImageFont.truetype(f"{matplotlib.get_data_path()}/fonts/ttf/DejaVuSans.ttf", size)


def _figure(width: float, height: float) -> Any:
    from matplotlib.backends.backend_agg import FigureCanvasAgg
    from matplotlib.figure import Figure

    figure = Figure(figsize=(width, height), dpi=110, layout="constrained")
    FigureCanvasAgg(figure)
    return figure


def _png(figure: Any) -> bytes:
    """Returns a figure as PNG, with a grid and without the frame at top and right."""
    for axes in figure.axes:
        axes.grid(alpha=0.25)
        axes.spines[["top", "right"]].set_visible(False)
    buffer = io.BytesIO()
    figure.canvas.print_png(buffer)  # savefig draws everything twice
    return buffer.getvalue()


def are_points(image_shape: Sequence[int]) -> bool:
    """Returns whether images of this shape are points in the plane."""
    return tuple(image_shape) == (1, 1, 2)


def scatter_png(points: torch.Tensor, real: torch.Tensor | None = None, title: str = "") -> bytes:
    """Returns the PNG of points (n, 1, 1, 2) in the square [-1, 1], over real ones in grey."""
    figure = _figure(6, 6)
    axes = figure.subplots()
    for each, colour, size in ((real, "#888888", 2), (points, _COLOURS[0], 4)):
        if each is not None:
            x, y = each.detach().cpu().float().flatten(1).T.tolist()
            axes.scatter(x, y, s=size, alpha=0.3, color=colour, linewidths=0)
    axes.set_title(title, loc="left", fontsize=11)
    axes.set(xlim=(-1.1, 1.1), ylim=(-1.1, 1.1), aspect="equal")
    return _png(figure)


def curves_png(lines: Sequence[Mapping[str, Any]]) -> bytes:
    """Returns the PNG of what was measured over rounds: losses, score, FID, bytes with and without codecs."""
    from matplotlib.ticker import MaxNLocator

    last = lines[-1] if lines else {}
    by_kind: Mapping[str, float] = last.get("bytes_sent_by_kind") or {}
    # The largest first, without those of less than a thousandth of all bytes.
    kinds = sorted(by_kind, key=lambda kind: -by_kind[kind])
    kinds = [kind for kind in kinds if by_kind[kind] * 1000 > sum(by_kind.values())]
    sent = {kind: _series(lines, "bytes_sent_by_kind", kind, scale=1e-6) for kind in kinds}
    sent = {"all": _series(lines, "bytes_sent", scale=1e-6), **(sent if len(kinds) > 1 else {})}
    losses = {"discriminator": _series(lines, "d_loss"), "generator": _series(lines, "g_loss")}
    raw = _series(lines, "raw_bytes", scale=1e-6)
    panels = [
        ("losses", losses),
        ("score (higher is better)", {"score": _series(lines, "score")}),
        ("FID (lower is better)", {"FID": _series(lines, "fid")}),
        (_SENT, sent if any(y > 0 for _, y in raw) else {}),
    ]
    panels = [panel for panel in panels if any(panel[1].values())] or panels[:1]
    rows = 2 if len(panels) == 4 else 1
    columns = len(panels) // rows
    figure = _figure(3 + 4 * columns, 3.5 * rows)  # the last panel has its legend beside it
    places = figure.subplots(rows, columns, squeeze=False).flatten()
    for axes, (title, curves) in zip(places, panels, strict=True):
        _draw(axes, title, curves)
        if title == _SENT:
            marker = "o" if len(raw) < 2 else ""  # one point has no line
            uncompressed = {"color": "#888888", "label": "uncompressed", "marker": marker, "ms": 4}
            axes.plot(*zip(*raw, strict=True), "--", **uncompressed)
            axes.set_yscale("log")
            axes.legend(frameon=False, loc="center left", bbox_to_anchor=(1.0, 0.5))
        axes.set_xlabel("round")
        axes.xaxis.set_major_locator(MaxNLocator(integer=True))
    return _png(figure)


def _series(lines: Sequence[Mapping[str, Any]], *keys: str, scale: float = 1.0) -> list[tuple[int, float]]:
    points = []
    for line in lines:
        value: Any = line
        for key in keys:
            value = value.get(key) if isinstance(value, Mapping) else None
        if value is not None and "round" in line:
            points.append((int(line["round"]), float(value) * scale))
    return points


def _draw(axes: Any, title: str, curves: Mapping[str, Sequence[tuple[int, float]]]) -> None:
    axes.set_title(title, loc="left", fontsize=11)
    drawn = {label: points for label, points in curves.items() if points}
    for colour, (label, points) in zip(cycle(_COLOURS), drawn.items(), strict=False):
        marker = "o" if len(points) < 40 else ""
        axes.plot(*zip(*points, strict=True), color=colour, label=label, marker=marker, ms=4)
    if len(drawn) > 1:
        axes.legend(frameon=False)
    if not drawn:
        place = {"ha": "center", "va": "center", "transform": axes.transAxes}
        axes.text(0.5, 0.5, "not measured", color="#888888", **place)
