"""The history of a run's scores as curves, and the picture of several charts side by side."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, NamedTuple

from dance.base.charts import Curve, figure_svg, plot_curves
from dance.base.write_text import escape_invisible
from dance.gan.common.pictures import figure_png

if TYPE_CHECKING:
    from matplotlib.figure import Figure
    from matplotlib.lines import Line2D

_MAX_LETTERS = 40  # of a name in the legend
_LETTERS_PER_CHART = 45  # that fit into one row of the legend, of which the sign of a line takes 7


class Point(NamedTuple):
    """A measurement, with the title of its chart and the label of its curve."""

    title: str
    label: str
    x: float
    value: float | None
    error: float = 0.0


class Chart(NamedTuple):
    x_title: str
    y_title: str
    curves: Sequence[Curve]
    is_linear: bool = False  # whether x starts at 0, and is never logarithmic


def list_charts(points: Iterable[Point], x_title: str) -> list[Chart]:
    """Returns the charts of what was measured. A curve joins the neighbours of a missing value."""
    rows: dict[str, dict[str, list[tuple[float, ...]]]] = {}
    for title, label, x, value, error in points:
        if value is not None and math.isfinite(value):
            rows.setdefault(title, {}).setdefault(label, []).append((x, value, value - error, value + error))
    charts = []
    for title, rows_by_label in rows.items():
        curves = []
        for label, own_rows in rows_by_label.items():
            steps, mean, low, high = zip(*sorted(own_rows), strict=True)
            curves.append(Curve(label=label, x=steps, mean=mean, low=low, high=high))
        charts.append(Chart(x_title, title, curves))
    return charts


def draw_charts(charts: Sequence[Chart], names: Sequence[str] = (), *, as_svg: bool = False) -> bytes:
    """Returns a PNG or SVG file. Only the latter can show names in any script.

    With ``names``, all charts share colours and a legend; else each has its own.
    """
    labels = {name: escape_invisible(name)[:_MAX_LETTERS] for name in names}
    num_charts = max(1, len(charts))
    num_columns = max(1, _LETTERS_PER_CHART * num_charts // (7 + max(map(len, labels.values()), default=0)))

    def plot(figure: Figure) -> None:
        lines: dict[str, Line2D] = {}
        for index, (x_title, y_title, curves, is_linear) in enumerate(charts, start=1):
            twin = next((axes for axes in figure.axes if axes.get_ylabel() == y_title), None)
            axes = figure.add_subplot(1, len(charts), index, sharey=twin)
            plot_curves(curves, names or [curve.label for curve in curves], x_title, y_title, axes)
            lines |= {curve.label: line for curve, line in zip(curves, axes.lines, strict=True)}
            if is_linear:
                axes.set(xscale="linear", xlim=(0, None))
            if len(curves) > 1 and not names:
                axes.legend(frameon=False)
        if names and lines:
            texts = [labels[name] for name in lines]
            handles = list(lines.values())
            figure.legend(handles, texts, loc="outside upper center", ncols=num_columns, frameon=False)

    render = figure_svg if as_svg else figure_png
    return render(plot, 4 * num_charts, 3.5 + 0.25 * math.ceil(len(names) / num_columns))
