"""The plot of `dance codecs`: the error of each codec by its bits per element."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import cycle

from matplotlib import colormaps
from matplotlib.figure import Figure
from matplotlib.ticker import FuncFormatter

from dance.cli.codecs import Row

_MOST_BITS = 12  # wider codecs would squeeze the others into a corner
_MARKERS = "osD^vP"


def draw_errors(rows: Sequence[Row], curve: Sequence[Row]) -> Figure:
    """Returns a point for each row and a line through ``curve``, for normal values and for the last data.

    Codecs without any error, and those of more than 12 bits, are left out.
    """
    figure = Figure(figsize=(10, 4.8), dpi=110, layout="constrained")
    first, *_, last = rows[0].errors
    panels = figure.subplots(1, 2, sharex=True, sharey=True)
    for axes, name in zip(panels, (first, last), strict=True):
        bits = [row.bits[name] for row in curve]
        axes.plot(bits, [row.errors[name] for row in curve], color="black", label="rice, by its error")
        looks = zip(cycle(_MARKERS), cycle(colormaps["tab10"](range(10))))
        for row, (marker, colour) in zip(rows, looks, strict=False):
            if row.errors[name] > 0 and row.bits[name] <= _MOST_BITS:
                axes.plot(row.bits[name], row.errors[name], marker, color=colour, label=row.codec)
        axes.set(title=name, xlabel="bits per element", yscale="log")
        axes.grid(alpha=0.25)
        axes.spines[["top", "right"]].set_visible(False)
    panels[0].set(xlim=(0, None), ylabel="relative error (lower is better)")
    panels[0].yaxis.set_major_formatter(FuncFormatter(lambda value, _: f"{value:g}"))
    entries = {line.get_label(): line for axes in panels for line in axes.lines}
    figure.legend(entries.values(), entries.keys(), loc="outside right upper", frameon=False, fontsize=9)
    return figure
