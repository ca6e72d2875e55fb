"""The pictures of a run: grids of images, and charts, as PNG bytes.

A *sheet* is a grid of images. Pillow and matplotlib are optional, so functions import them.
"""

from __future__ import annotations

import io
import math
import zlib
from collections.abc import Callable, Mapping, Sequence
from functools import cache
from itertools import cycle, groupby, islice
from typing import TYPE_CHECKING

from dance.base import charts
from dance.base.write_text import escape_invisible
from dance.data.common.images import shorten_name

if TYPE_CHECKING:
    import torch
    from matplotlib.figure import Figure
    from PIL.Image import Image as PilImage
    from PIL.ImageFont import FreeTypeFont


# The minimum side of a tile. Smaller images are enlarged by bicubic interpolation, as an 8 x 8 digit drawn as
# squares is hard to recognise.
_TILE_PIXELS = 56
# The height of a grid's title, and the gap between two grids.
_TITLE_PIXELS = 26
_NAME_PIXELS = 18  # of the line with a class above each column
_GREY = "#888888"
_GAP = 4  # pixels between tiles, and beside a title
_TITLE_FONT_SIZE = 14
_NAME_FONT_SIZE = 11
_COLUMNS = 8
_MAX_CLASSES = 12  # that have a column each


def samples_png(images: torch.Tensor, columns: int | None = None, names: Sequence[str] = ()) -> bytes:
    """Returns the PNG of a grid of images (n, c, h, w) in [-1, 1], or of points (n, 1, 1, 2); NaN is grey.

    columns: None: as many as make it nearly square. names: the column headings, cycled.
    """
    if are_points(images.shape[1:]):
        return _scatter_png(images)
    return png_of(_draw_sheet(images, columns, names))


def sheets_png(
    images: Mapping[str, torch.Tensor], columns: int | None = None, names: Sequence[str] = ()
) -> bytes:
    """Returns the PNG of a sheet under each title: side by side, or without ``columns`` as a row each."""
    from PIL import Image, ImageDraw

    first, *others = images.values()
    if are_points(first.shape[1:]):
        return _scatter_png(first, others, "; grey: ".join(images))
    font = _load_font(_TITLE_FONT_SIZE)
    titles = list(map(escape_invisible, images))
    sheets = [_draw_sheet(batch, columns or len(batch), names) for batch in images.values()]
    title_width = math.ceil(max(map(font.getlength, titles))) + 2 * _GAP
    width = max(title_width, *(sheet.width for sheet in sheets))
    height = _TITLE_PIXELS + max(sheet.height for sheet in sheets)
    across, down = (width + _TITLE_PIXELS, 0) if columns else (0, height)
    mode = "L" if all(sheet.mode == "L" for sheet in sheets) else "RGB"
    page = Image.new(mode, (width + across * len(others), height + down * len(others)), "white")
    for index, (title, sheet) in enumerate(zip(titles, sheets, strict=True)):
        page.paste(sheet, (index * across, index * down + _TITLE_PIXELS))
        ImageDraw.Draw(page).text((index * across + _GAP, index * down + 5), title, fill="black", font=font)
    return png_of(page)


def png_of(image: PilImage) -> bytes:
    buffer = io.BytesIO()
    # Samples repeat no strings of pixels, so a search for them takes many times as long and saves little.
    image.save(buffer, format="PNG", compress_type=zlib.Z_RLE)
    return buffer.getvalue()


def _draw_sheet(images: torch.Tensor, columns: int | None, names: Sequence[str]) -> PilImage:
    """Returns a grid of images as a PIL image, with names above its columns."""
    from PIL import Image, ImageDraw

    if images.ndim != 4 or images.shape[0] < 1 or images.shape[1] not in (1, 3):
        raise ValueError(f"samples: expected images (n, 1 or 3, h, w), got {tuple(images.shape)}")
    pixels = images.detach().cpu().float().nan_to_num(0.0, 1.0, -1.0).clamp(-1.0, 1.0)
    tiles = ((pixels + 1.0) * 127.5).round().byte().permute(0, 2, 3, 1).squeeze(3).numpy()
    image_height, image_width = images.shape[2:]
    scale = math.ceil(_TILE_PIXELS / max(image_height, image_width))
    height = image_height * scale
    width = image_width * scale
    if not columns:
        columns = math.ceil(math.sqrt(len(tiles) * height / width))
    rows = math.ceil(len(tiles) / columns)
    top = _NAME_PIXELS if names else 0
    size = (columns * (width + _GAP) + _GAP, top + rows * (height + _GAP) + _GAP)
    sheet = Image.new("L" if tiles.ndim == 3 else "RGB", size, "#404040")
    for index, tile in enumerate(tiles):
        row, column = divmod(index, columns)
        picture = Image.fromarray(tile).resize((width, height), Image.Resampling.BICUBIC)
        sheet.paste(picture, (_GAP + column * (width + _GAP), top + _GAP + row * (height + _GAP)))
    if names:
        font = _load_font(_NAME_FONT_SIZE)
        left = _GAP
        for name, neighbours in groupby(islice(cycle(names), columns)):
            span = len(list(neighbours)) * (width + _GAP)
            text = shorten_name(name)
            while font.getlength(text) > span - _GAP:
                text = text[:-1]
            ImageDraw.Draw(sheet).text((left, 3), text, fill="white", font=font)
            left += span
    return sheet


@cache
def _load_font(size: int) -> FreeTypeFont:
    """Returns matplotlib's font; pillow's own is small in its older versions."""
    import matplotlib
    from PIL import ImageFont

    return ImageFont.truetype(f"{matplotlib.get_data_path()}/fonts/ttf/DejaVuSans.ttf", size)


def are_points(image_shape: Sequence[int]) -> bool:
    """Returns whether images of this shape are points in the plane."""
    return tuple(image_shape) == (1, 1, 2)


def _scatter_png(points: torch.Tensor, real: Sequence[torch.Tensor] = (), title: str = "") -> bytes:
    """Returns the PNG of points (n, 1, 1, 2) in the square [-1, 1], over real ones in grey."""

    def plot(figure: Figure) -> None:
        axes = figure.subplots()
        for cloud, colour, size in (*((cloud, _GREY, 2) for cloud in real), (points, charts.COLOURS[0], 4)):
            x, y = cloud.detach().cpu().float().flatten(1).T.tolist()
            axes.scatter(x, y, s=size, alpha=0.3, color=colour, linewidths=0)
        axes.set(title=title, xlim=(-1.1, 1.1), ylim=(-1.1, 1.1), aspect="equal")

    return figure_png(plot, 6, 6)


def figure_png(plot: Callable[[Figure], None], width: float, height: float) -> bytes:
    """Returns what ``plot`` draws into a figure of this size in inches, in the style of the reports."""
    from matplotlib.backends.backend_agg import FigureCanvasAgg
    from matplotlib.figure import Figure

    buffer = io.BytesIO()
    with charts.use_style():
        figure = Figure((width, height), dpi=110, layout="constrained")
        plot(figure)
        canvas = FigureCanvasAgg(figure)
        canvas.print_png(buffer)  # type: ignore[no-untyped-call]  # savefig draws everything twice
    return buffer.getvalue()


def columns_for(num_classes: int, about: int = _COLUMNS) -> int:
    """Returns a number of columns near `about`, with equally many for each class of a conditional run.

    num_classes: 0 for an unconditional run. With more than 12 classes, columns do not follow classes.
    """
    if not 2 <= num_classes <= _MAX_CLASSES:
        return about
    columns_per_class = max(1, about // num_classes)
    return num_classes * columns_per_class


def column_names(class_names: Sequence[str]) -> Sequence[str]:
    """Returns the headings to cycle over the columns of `columns_for`."""
    return class_names if len(class_names) <= _MAX_CLASSES else ()
