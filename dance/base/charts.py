"""The charts of reports. matplotlib draws them as SVG, in colours that suit light and dark pages."""

from __future__ import annotations

import base64
import io
import warnings
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING

from dance.base.write_text import escape_invisible

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.axis import Axis

COLOURS = ("#2b87d1", "#e2661a", "#12a074", "#c7629f", "#c4920f", "#4fb6dc", "#8675e0", "#7d8590")
_INK = "#7d8590"
_STYLE = {
    "svg.fonttype": "none",  # The browser has fonts for all scripts.
    "text.parse_math": False,
    "axes.spines.top": False,
    "axes.spines.right": False,
    **dict.fromkeys(("text.color", "axes.labelcolor", "axes.edgecolor", "xtick.color", "ytick.color"), _INK),
}
_LOG_RATIO = 8.0  # above this ratio of maximum to minimum, an axis is logarithmic
_MIN_X_SHARE = 2e-3  # of a curve's last x; earlier points would stretch a logarithmic axis
_MAX_LABELLED_BARS = 20
_MAX_LETTERS = 12  # of a name below a bar


@dataclass(frozen=True, kw_only=True)
class Curve:
    """A line over ``x`` with a band from ``low`` to ``high``."""

    label: str
    x: tuple[float, ...]
    mean: tuple[float, ...]
    low: tuple[float, ...]
    high: tuple[float, ...]


def draw_curves(curves: Sequence[Curve], labels: Sequence[str], *, x_title: str, y_title: str) -> str:
    """Returns the URL of a chart of lines with bands. A curve's place in ``labels`` gives its colour."""
    return _render(partial(plot_curves, curves, labels, x_title, y_title), 3.9, 2.7)


def plot_curves(
    curves: Sequence[Curve], labels: Sequence[str], x_title: str, y_title: str, axes: Axes
) -> None:
    """Plots the lines of `draw_curves` into ``axes``; they are dashed once the colours repeat."""
    for curve in curves:
        repeats, colour = divmod(labels.index(curve.label), len(COLOURS))
        first = sum(x <= _MIN_X_SHARE * curve.x[-1] for x in curve.x)
        x, mean, low, high = (values[first:] for values in (curve.x, curve.mean, curve.low, curve.high))
        axes.plot(x, mean, ".--" if repeats else ".-", color=COLOURS[colour], label=curve.label)
        axes.fill_between(x, low, high, color=COLOURS[colour], alpha=0.2)
    limits = axes.dataLim
    if 0 < _LOG_RATIO * limits.x0 < limits.x1:
        axes.set_xscale("log")
        _label_in_decimals(axes.xaxis)
    if 0 < _LOG_RATIO * limits.y0 < limits.y1:
        axes.set_yscale("log")
        _label_in_decimals(axes.yaxis)
    axes.set(xlabel=x_title, ylabel=y_title)
    axes.grid(color=_INK, alpha=0.2)


def _label_in_decimals(axis: Axis) -> None:
    """Replaces the powers of a logarithmic axis, which are formulas, and labels thirds of short ranges."""
    low, high = axis.get_data_interval()
    axis.set_major_formatter("{x:g}")
    axis.set_minor_formatter(lambda x, _: f"{x:g}" if high < 100 * low and f"{x:e}"[0] == "3" else "")


def draw_shares(shares: Sequence[float], colour: int, names: Sequence[str] = ()) -> str:
    """Returns the URL of a chart with a bar for each class's share, and a line at the uniform share."""

    def plot(axes: Axes) -> None:
        classes = range(len(shares))
        axes.bar(classes, shares, color=COLOURS[colour % len(COLOURS)])
        axes.axhline(1 / len(shares), color=_INK, linestyle="--", linewidth=1)
        if len(shares) <= _MAX_LABELLED_BARS:
            texts = [escape_invisible(name)[:_MAX_LETTERS] for name in names or classes]
            axes.set_xticks(classes, texts, rotation=90 if names else 0, fontsize=8)

    return _render(plot, 2.8, 2.0)


def _render(plot: Callable[[Axes], None], width: float, height: float) -> str:
    """Returns `render_svg` as a data URL."""
    return f"data:image/svg+xml;base64,{base64.b64encode(render_svg(plot, width, height)).decode()}"


@contextmanager
def use_style() -> Iterator[None]:
    """Gives the figures of a block the reports' style, whatever the user's own is."""
    from matplotlib import style

    with style.context(["default", _STYLE]), warnings.catch_warnings():
        warnings.filterwarnings("ignore", "Glyph .* missing|Matplotlib currently does not support")
        yield


def render_svg(plot: Callable[[Axes], None], width: float, height: float) -> bytes:
    """Returns what ``plot`` draws into a figure of this size in inches."""
    from matplotlib.figure import Figure

    svg = io.BytesIO()
    with use_style():
        figure = Figure((width, height), layout="constrained")
        plot(figure.subplots())
        figure.savefig(svg, format="svg", transparent=True)
    return svg.getvalue()
