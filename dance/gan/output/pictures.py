"""The pictures of a run: a grid of images and the curves of its metrics, as PNG bytes."""

from __future__ import annotations

import io
import math
import zlib
from collections.abc import Mapping, Sequence
from functools import cache
from itertools import cycle
from typing import TYPE_CHECKING, Any

from dance.base.write_text import visible
from dance.data.images import short_name

if TYPE_CHECKING:
    import torch

# The minimum side of a tile. Smaller images are enlarged by bicubic interpolation, as an 8 x 8 digit drawn as
# squares is hard to recognise.
_TILE_PIXELS = 56
# The height of a grid's title, and the gap between two grids.
_TITLE_PIXELS = 26
_NAME_PIXELS = 18  # of the line with a class above each column
_SENT = "sent by all nodes, MB"
# Colours that people with any colour vision can tell apart (Okabe and Ito).
_COLOURS = ("#0072B2", "#D55E00", "#009E73", "#CC79A7", "#E69F00", "#56B4E9", "#000000")
_COLUMNS = 8
_MOST_CLASSES = 12  # that have a column each


def grid_png(images: torch.Tensor, columns: int | None = None, names: Sequence[str] = ()) -> bytes:
    """Returns the PNG of a grid of images (n, c, h, w) in [-1, 1], c 1 or 3; NaN is grey.

    columns: None: as many as make it nearly square. names: the column headings, cycled.
    """
    return png_of(_sheet(images, columns, names))


def samples_png(images: torch.Tensor, columns: int | None = None, names: Sequence[str] = ()) -> bytes:
    return scatter_png(images) if are_points(images.shape[1:]) else grid_png(images, columns, names)


def beside_png(
    generated: torch.Tensor, real: torch.Tensor | None, title: str, columns: int, names: Sequence[str] = ()
) -> bytes:
    """Returns the PNG of generated images with `title` above them, and to their right real ones."""
    from PIL import Image, ImageDraw

    first, font = _sheet(generated, columns, names), _font(14)
    parts = [(title, first)] if real is None else [(title, first), ("real", _sheet(real, columns, names))]
    widths = [max(sheet.width, 8 + math.ceil(font.getlength(text))) + _TITLE_PIXELS for text, sheet in parts]
    height = max(sheet.height for _, sheet in parts) + _TITLE_PIXELS
    page = Image.new(first.mode, (sum(widths) - _TITLE_PIXELS, height), "white")
    for (text, sheet), left in zip(parts, (0, widths[0]), strict=False):
        page.paste(sheet, (left, _TITLE_PIXELS))
        ImageDraw.Draw(page).text((left + 4, 5), text, fill="black", font=font)
    return png_of(page)


def rows_png(rows: Mapping[str, torch.Tensor]) -> bytes:
    """Returns the PNG of a row of images (n, c, h, w) under each title."""
    from PIL import Image, ImageDraw

    strips = {title: _sheet(images, len(images), ()) for title, images in rows.items()}
    step = _TITLE_PIXELS + max(strip.height for strip in strips.values())
    page = Image.new("RGB", (max(strip.width for strip in strips.values()), step * len(strips)), "white")
    for k, (title, strip) in enumerate(strips.items()):
        page.paste(strip, (0, k * step + _TITLE_PIXELS))
        ImageDraw.Draw(page).text((4, k * step + 5), visible(title), fill="black", font=_font(14))
    return png_of(page)


def png_of(image: Any) -> bytes:
    buffer = io.BytesIO()
    # Samples repeat no strings of pixels, so a search for them takes many times as long and saves little.
    image.save(buffer, format="PNG", compress_type=zlib.Z_RLE)
    return buffer.getvalue()


def _sheet(images: torch.Tensor, columns: int | None, names: Sequence[str]) -> Any:
    """Returns a grid of images as a PIL image, with names above its columns."""
    from PIL import Image, ImageDraw

    if images.ndim != 4 or images.shape[0] < 1 or images.shape[1] not in (1, 3):
        raise ValueError(f"samples: expected images (n, 1 or 3, h, w), got {tuple(images.shape)}")
    pixels = images.detach().cpu().float().nan_to_num(0.0, 1.0, -1.0).clamp(-1.0, 1.0)
    tiles = ((pixels + 1.0) * 127.5).round().byte().permute(0, 2, 3, 1).squeeze(3).numpy()
    scale = max(1, -(-_TILE_PIXELS // max(images.shape[2:])))
    height, width = images.shape[2] * scale, images.shape[3] * scale
    columns = columns or math.ceil(math.sqrt(len(tiles) * height / width))
    gap, top = 4, _NAME_PIXELS if names else 0
    size = columns * (width + gap) + gap, top + -(-len(tiles) // columns) * (height + gap) + gap
    sheet = Image.new("L" if tiles.ndim == 3 else "RGB", size, "#404040")
    for index, tile in enumerate(tiles):
        row, column = divmod(index, columns)
        enlarged = Image.fromarray(tile).resize((width, height), Image.Resampling.BICUBIC)
        sheet.paste(enlarged, (gap + column * (width + gap), top + gap + row * (height + gap)))
    for column, text in zip(range(columns), cycle(map(short_name, names)), strict=False):
        while _font(11).getlength(text) > width:
            text = text[:-1]
        ImageDraw.Draw(sheet).text((gap + column * (width + gap), 3), text, fill="white", font=_font(11))
    return sheet


@cache
def _font(size: int) -> Any:
    """Returns matplotlib's font; pillow's own is small in its older versions."""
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
    """Returns the PNG of the metrics over rounds: losses, score, FID, bytes with and without codecs."""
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


def columns_for(num_classes: int, about: int = _COLUMNS) -> int:
    """Returns a number of columns near `about`, with equally many for each class of a conditional run.

    num_classes: 0 for an unconditional run. With more than 12 classes, columns do not follow classes.
    """
    return num_classes * max(1, about // num_classes) if 2 <= num_classes <= _MOST_CLASSES else about


def column_names(class_names: Sequence[str]) -> Sequence[str]:
    """Returns the headings to cycle over the columns of `columns_for`."""
    return class_names if len(class_names) <= _MOST_CLASSES else ()
