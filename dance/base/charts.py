"""Charts as SVG. Their colours are CSS classes, so one drawing serves light and dark pages."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

from dance.base.write_text import escape_html

# All lengths are in pixels, and y grows downwards.
_WIDTH = 520
_HEIGHT = 340
# The area of a chart inside its axes.
_LEFT = 58
_RIGHT = 504
_TOP = 14
_BOTTOM = 284
_TICK_LETTER_WIDTH = 7.0  # at most
_SPAN_LETTER_WIDTH = 8.5

_LOG_RATIO = 8.0  # above this ratio of maximum to minimum, an axis is logarithmic
_MIN_X_SHARE = 2e-3  # of a curve's last x
_LINEAR_TICKS = 5
_MIN_LOG_TICKS = 4
_MAX_LABELLED_BARS = 20


class _Point(NamedTuple):
    x: float
    y: float


@dataclass(frozen=True, kw_only=True)
class Curve:
    """A line over ``x`` with a band from ``low`` to ``high``, which is drawn for several ``seeds``."""

    label: str
    x: tuple[float, ...]
    mean: tuple[float, ...]
    low: tuple[float, ...]
    high: tuple[float, ...]
    seeds: int


@dataclass(frozen=True, kw_only=True)
class _Axis:
    """The range of an axis, and the pixels at its ends."""

    low: float
    high: float
    pixels: tuple[float, float]
    is_log: bool

    def to_pixel(self, value: float) -> float:
        if self.is_log:
            share = math.log(max(value, self.low) / self.low) / math.log(self.high / self.low)
        else:
            share = (value - self.low) / (self.high - self.low)
        low_pixel, high_pixel = self.pixels
        return low_pixel + share * (high_pixel - low_pixel)

    def choose_ticks(self) -> list[float]:
        """Returns round values within the range. Its ends have a small tolerance, for rounding errors."""
        return self._choose_log_ticks() if self.is_log else self._choose_linear_ticks()

    def _choose_linear_ticks(self) -> list[float]:
        """Returns about five multiples of 1, 2 or 5 times a power of ten."""
        span = self.high - self.low
        power = 10.0 ** math.floor(math.log10(span / _LINEAR_TICKS))
        factor = min(factor for factor in (1, 2, 5, 10) if _LINEAR_TICKS * factor * power >= 0.999 * span)
        step = power * factor
        first_index = math.ceil(self.low / step - 1e-9)
        last_index = math.floor(self.high / step + 1e-9)
        return [index * step for index in range(first_index, last_index + 1)]

    def _choose_log_ticks(self) -> list[float]:
        """Returns one to seven values per power of ten: as few as give enough ticks."""
        exponents = range(math.floor(math.log10(self.low)), math.ceil(math.log10(self.high)) + 1)
        for factors in ((1,), (1, 3), (1, 2, 5), (1, 1.5, 2, 3, 4, 5, 7)):
            candidates = []
            for exponent in exponents:
                candidates += [factor * 10.0**exponent for factor in factors]
            ticks = [value for value in candidates if self.low * 0.999 <= value <= self.high * 1.001]
            if len(ticks) >= _MIN_LOG_TICKS:
                break
        return ticks


def _fit_axis(values: Sequence[float], pixels: tuple[float, float]) -> _Axis:
    """Returns an axis for ``values`` with a margin: a logarithmic one if they are positive and far apart."""
    low = min(values)
    high = max(values)
    if low > 0 and high / low > _LOG_RATIO:
        margin = (high / low) ** 0.03
        return _Axis(low=low / margin, high=high * margin, pixels=pixels, is_log=True)
    if high > low:
        margin = 0.04 * (high - low)
    elif low > 0:
        margin = 0.1 * low
    else:
        margin = 1.0
    axis_low = low - margin
    if low >= 0:  # the axis of non-negative values does not extend below 0
        axis_low = max(0.0, axis_low)
    return _Axis(low=axis_low, high=high + margin, pixels=pixels, is_log=False)


def chart(curves: Sequence[Curve], colours: Mapping[str, str], *, x_title: str, y_title: str) -> str:
    """Returns lines with bands; `colours` gives each label its class. Both axes choose their scale."""
    curves = [_drop_early_points(curve) for curve in curves]
    curves = [curve for curve in curves if curve.x]
    if not curves:
        return '<p class="empty">not measured</p>'
    x_values: list[float] = []
    y_values: list[float] = []
    for curve in curves:
        x_values += curve.x
        y_values += curve.low + curve.high
    x_axis = _fit_axis(x_values, (_LEFT, _RIGHT))
    y_axis = _fit_axis(y_values, (_BOTTOM, _TOP))

    elements = [_draw_text("axis", (_LEFT + _RIGHT) / 2, _HEIGHT - 8, x_title)]
    elements += _draw_grid(x_axis, y_axis)
    for curve in curves:
        colour = colours[curve.label]
        label_number = list(colours).index(curve.label)  # lets a page select a label's curves
        elements.append(f'<g data-m="{label_number}">')
        if curve.seeds > 1:
            elements.append(_draw_band(curve, x_axis, y_axis, colour))
        points = _to_points(curve.x, curve.mean, x_axis, y_axis)
        elements.append(f'<polyline class="{colour} line" points="{_format_points(points)}"/>')
        for point, x, y in zip(points, curve.x, curve.mean, strict=True):
            elements.append(
                _draw_dot(colour, point, f"{curve.label}: {y_title} {y:.4g} at {x:.4g} {x_title}")
            )
        elements.append("</g>")
    return _wrap_in_svg(_WIDTH, _HEIGHT, f"{y_title} against {x_title}", elements)


def bars(values: Sequence[float], colour: str, level: float, names: Sequence[str] = ()) -> str:
    """Returns a bar for each class's share, its name or number below it, and a line at ``level``."""
    width = 260
    height = 110
    margin = 4
    baseline = height - 16  # the names are below it
    top_value = max(*values, level) * 1.08
    slot_width = (width - 2 * margin) / len(values)
    bar_width = max(1.0, slot_width - 2)
    max_letters = max(2, int(slot_width / _TICK_LETTER_WIDTH))

    elements = []
    for index, value in enumerate(values):
        name = names[index] if index < len(names) else str(index)
        left = margin + index * slot_width
        bar_height = baseline * value / top_value
        corner = _Point(left + 1, baseline - bar_height)
        elements.append(_draw_box(colour, corner, bar_width, bar_height, f"class {name}: {value:.1%}"))
        if len(values) <= _MAX_LABELLED_BARS:
            elements.append(_draw_text("tick", left + slot_width / 2, height - 3, name[:max_letters]))
    level_y = baseline * (1 - level / top_value)
    elements.append(_draw_line("level", _Point(2, level_y), _Point(width - 2, level_y)))
    return _wrap_in_svg(width, height, "share of each class", elements)


def strips(spans: Mapping[str, Sequence[tuple[float, float, str]]], palette: Mapping[str, str]) -> str:
    """Returns a timeline for each name, of (start, end, label) spans; `palette` gives each label's colour."""
    row_height = 30
    margin = 4
    left = 96  # the names are left of it
    ends = []
    for row_spans in spans.values():
        ends += [end for _, end, _ in row_spans]
    last_round = max(ends, default=1.0)
    axis = _Axis(low=0.0, high=last_round, pixels=(left, _WIDTH - margin), is_log=False)

    elements = []
    for row, (name, row_spans) in enumerate(spans.items()):
        top = row * row_height
        text_y = top + 20
        elements.append(_draw_text("tick", left - 2 * margin, text_y, name, "end"))
        for start, end, label in row_spans:
            corner = _Point(axis.to_pixel(start), top + margin)
            width = axis.to_pixel(end) - corner.x
            tooltip = f"{label}: rounds {start:.0f} to {end:.0f}"
            elements.append(
                _draw_box(palette[label], corner, max(1.0, width), row_height - 2 * margin, tooltip)
            )
            if width > _SPAN_LETTER_WIDTH * len(label) + 2 * margin:
                elements.append(_draw_text("on", corner.x + width / 2, text_y, label))

    ticks_y = len(spans) * row_height + 18
    elements.append(_draw_text("axis", (left + _WIDTH) / 2, ticks_y + 22, "rounds"))
    for value, anchor in ((0.0, "middle"), (last_round / 2, "middle"), (last_round, "end")):
        elements.append(_draw_text("tick", axis.to_pixel(value), ticks_y, f"{value:.0f}", anchor))
    return _wrap_in_svg(_WIDTH, ticks_y + 28, "codecs", elements)


def _drop_early_points(curve: Curve) -> Curve:
    """Returns the curve without points whose x is near 0: they would stretch a logarithmic axis."""
    indices = [index for index, x in enumerate(curve.x) if x > _MIN_X_SHARE * curve.x[-1]]

    def select(values: Sequence[float]) -> tuple[float, ...]:
        return tuple(values[index] for index in indices)

    return replace(
        curve, x=select(curve.x), mean=select(curve.mean), low=select(curve.low), high=select(curve.high)
    )


def _to_points(xs: Sequence[float], ys: Sequence[float], x_axis: _Axis, y_axis: _Axis) -> list[_Point]:
    return [_Point(x_axis.to_pixel(x), y_axis.to_pixel(y)) for x, y in zip(xs, ys, strict=True)]


def _draw_grid(x_axis: _Axis, y_axis: _Axis) -> list[str]:
    """Returns a line and a number for each tick of both axes."""
    elements = []
    for value in y_axis.choose_ticks():
        y = y_axis.to_pixel(value)
        elements.append(_draw_line("grid", _Point(_LEFT, y), _Point(_RIGHT, y)))
        elements.append(_draw_text("tick", _LEFT - 6, y + 5, _format_tick(value), "end"))
    for value in x_axis.choose_ticks():
        x = x_axis.to_pixel(value)
        elements.append(_draw_line("grid", _Point(x, _TOP), _Point(x, _BOTTOM)))
        elements.append(_draw_text("tick", x, _BOTTOM + 20, _format_tick(value)))
    return elements


def _draw_band(curve: Curve, x_axis: _Axis, y_axis: _Axis, colour: str) -> str:
    """Returns the area between the minimum and maximum over seeds; a line where there is one point."""
    upper_edge = _to_points(curve.x, curve.high, x_axis, y_axis)
    lower_edge = _to_points(curve.x, curve.low, x_axis, y_axis)
    if len(curve.x) == 1:
        return _draw_line(f"{colour} range", lower_edge[0], upper_edge[0])
    outline = [*upper_edge, *reversed(lower_edge)]
    return f'<polygon class="{colour} band" points="{_format_points(outline)}"/>'


def _format_points(points: Sequence[_Point]) -> str:
    return " ".join(f"{x:.1f},{y:.1f}" for x, y in points)


def _draw_text(css_class: str, x: float, y: float, text: str, anchor: str = "middle") -> str:
    return (
        f'<text class="{css_class}" x="{x:.1f}" y="{y:.1f}" text-anchor="{anchor}">{escape_html(text)}</text>'
    )


def _draw_line(css_class: str, start: _Point, end: _Point) -> str:
    coordinates = f'x1="{start.x:.1f}" x2="{end.x:.1f}" y1="{start.y:.1f}" y2="{end.y:.1f}"'
    return f'<line class="{css_class}" {coordinates}/>'


def _draw_dot(colour: str, centre: _Point, tooltip: str) -> str:
    geometry = f'cx="{centre.x:.1f}" cy="{centre.y:.1f}" r="2.6"'
    return f'<circle class="{colour} fill" {geometry}><title>{escape_html(tooltip)}</title></circle>'


def _draw_box(colour: str, top_left: _Point, width: float, height: float, tooltip: str) -> str:
    geometry = f'x="{top_left.x:.1f}" y="{top_left.y:.1f}" width="{width:.1f}" height="{height:.1f}"'
    return f'<rect class="{colour} fill" {geometry}><title>{escape_html(tooltip)}</title></rect>'


def _wrap_in_svg(width: float, height: float, label: str, elements: Sequence[str]) -> str:
    start_tag = f'<svg viewBox="0 0 {width} {height}" role="img" aria-label="{escape_html(label)}">'
    return f"{start_tag}{''.join(elements)}</svg>"


def _format_tick(value: float) -> str:
    """Returns a short form of a number, such as "0.02", "1250", "1.5k" or "20M"."""
    for unit, suffix in ((1e6, "M"), (1e3, "k")):
        needs_one_decimal_at_most = value % (unit / 10) == 0
        if abs(value) >= 10 * unit or (abs(value) >= unit and needs_one_decimal_at_most):
            return f"{value / unit:g}{suffix}"
    return f"{value:.12f}".rstrip("0").rstrip(".")
