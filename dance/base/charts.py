"""The charts of reports. matplotlib draws them in colours that suit light and dark pages."""

from __future__ import annotations

import io
import warnings
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.axis import Axis
    from matplotlib.figure import Figure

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


@dataclass(frozen=True, kw_only=True)
class Curve:
    """A line over ``x`` with a band from ``low`` to ``high``."""

    label: str
    x: tuple[float, ...]
    mean: tuple[float, ...]
    low: tuple[float, ...]
    high: tuple[float, ...]


def plot_curves(
    curves: Sequence[Curve], labels: Sequence[str], x_title: str, y_title: str, axes: Axes
) -> None:
    """Plots lines with bands. A place in ``labels`` gives a colour, and dashes once the colours repeat."""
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


@contextmanager
def use_style() -> Iterator[None]:
    """Gives the figures of a block the reports' style, whatever the user's own is."""
    from matplotlib import style

    with style.context(["default", _STYLE]), warnings.catch_warnings():
        warnings.filterwarnings("ignore", "Glyph .* missing|Matplotlib currently does not support")
        yield


def render_svg(plot: Callable[[Axes], None], width: float, height: float) -> bytes:
    """Returns what ``plot`` draws into the axes of a figure of this size in inches."""
    return figure_svg(lambda figure: plot(figure.subplots()), width, height)


def figure_svg(plot: Callable[[Figure], None], width: float, height: float) -> bytes:
    from matplotlib.figure import Figure

    svg = io.BytesIO()
    with use_style():
        figure = Figure((width, height), layout="constrained")
        plot(figure)
        figure.savefig(svg, format="svg", transparent=True)
    return svg.getvalue()
