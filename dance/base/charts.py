"""Charts as SVG. Their colours are CSS classes, so one drawing serves light and dark pages."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from dance.base.write_text import in_html

_WIDTH, _HEIGHT = 520, 340
_LEFT, _RIGHT, _TOP, _BOTTOM = 58, 504, 14, 284  # the area of a chart inside its axes
# Above this ratio of maximum to minimum, an axis is logarithmic.
_LOG_RATIO = 8.0
_LEAST_SHARE = 2e-3
_LETTER = 7.0  # maximum width in pixels of a letter in an axis label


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
class Scale:
    """The range of an axis, and the pixels at its ends."""

    low: float
    high: float
    pixels: tuple[float, float]
    log: bool

    def at(self, value: float) -> float:
        if self.log:
            share = math.log(max(value, self.low) / self.low) / math.log(self.high / self.low)
        else:
            share = (value - self.low) / (self.high - self.low)
        return self.pixels[0] + share * (self.pixels[1] - self.pixels[0])

    def ticks(self) -> list[float]:
        """Returns about five round values, or one to seven in each power of ten."""
        if not self.log:
            step = 10.0 ** math.floor(math.log10((self.high - self.low) / 5))
            step *= next(f for f in (1, 2, 5, 10) if 5 * f * step >= 0.999 * (self.high - self.low))
            first, last = math.ceil(self.low / step - 1e-9), math.floor(self.high / step + 1e-9)
            return [k * step for k in range(first, last + 1)]
        decades = range(math.floor(math.log10(self.low)), math.ceil(math.log10(self.high)) + 1)
        for factors in ((1,), (1, 3), (1, 2, 5), (1, 1.5, 2, 3, 4, 5, 7)):
            found = [f * 10.0**d for d in decades for f in factors]
            found = [value for value in found if self.low * 0.999 <= value <= self.high * 1.001]
            if len(found) >= 4:
                break
        return found


def scale_of(values: Sequence[float], pixels: tuple[float, float]) -> Scale:
    """Returns a scale for all of `values`: a logarithmic one where they are positive and far apart."""
    low, high = min(values), max(values)
    if low > 0 and high / low > _LOG_RATIO:
        margin = (high / low) ** 0.03
        return Scale(low=low / margin, high=high * margin, pixels=pixels, log=True)
    margin = 0.04 * (high - low) if high > low else 0.1 * low if low > 0 else 1.0
    # The axis of non-negative values does not extend below 0.
    least = max(0.0, low - margin) if low >= 0 else low - margin
    return Scale(low=least, high=high + margin, pixels=pixels, log=False)


def chart(curves: Sequence[Curve], colours: Mapping[str, str], *, x_title: str, y_title: str) -> str:
    """Returns lines with bands; `colours` gives each label its class. Both axes choose their scale."""
    drawn = [curve for curve in map(_positive, curves) if curve.x]
    if not drawn:
        return '<p class="empty">not measured</p>'
    x = scale_of([v for c in drawn for v in c.x], (_LEFT, _RIGHT))
    y = scale_of([v for c in drawn for v in (*c.low, *c.high)], (_BOTTOM, _TOP))
    parts = [_text("axis", (_LEFT + _RIGHT) / 2, _HEIGHT - 8, x_title)]
    for value in y.ticks():
        parts.append(_line("grid", (_LEFT, _RIGHT), (y.at(value), y.at(value))))
        parts.append(_text("tick", _LEFT - 6, y.at(value) + 5, _number(value), "end"))
    for value in x.ticks():
        parts.append(_line("grid", (x.at(value), x.at(value)), (_TOP, _BOTTOM)))
        parts.append(_text("tick", x.at(value), _BOTTOM + 20, _number(value)))
    order = {label: k for k, label in enumerate(colours)}
    for curve in drawn:
        colour = colours[curve.label]
        places = [(x.at(a), y.at(b)) for a, b in zip(curve.x, curve.mean, strict=True)]
        line = f'<polyline class="{colour} line" points="{_points(places)}"/>'
        dots = [
            f'<circle class="{colour} fill" cx="{left:.1f}" cy="{top:.1f}" r="2.6">'
            f"<title>{in_html(f'{curve.label}: {y_title} {b:.4g} at {a:.4g} {x_title}')}</title></circle>"
            for (left, top), a, b in zip(places, curve.x, curve.mean, strict=True)
        ]
        band = _band(curve, x, y, colour) if curve.seeds > 1 else ""
        parts.append(f'<g data-m="{order[curve.label]}">{band}{line}{"".join(dots)}</g>')
    return _frame(_WIDTH, _HEIGHT, f"{y_title} against {x_title}", parts)


def bars(values: Sequence[float], colour: str, level: float, names: Sequence[str] = ()) -> str:
    """Returns a bar for each class, its name or number below it, and a line where all would be equal."""
    width, height, foot = 260, 110, 16
    top = max(*values, level) * 1.08
    step = (width - 8) / len(values)
    parts = []
    for k, value in enumerate(values):
        left, tall = 4 + k * step, (height - foot) * value / top
        place = (left + 1, height - foot - tall, max(1.0, step - 2), tall)
        name = names[k] if k < len(names) else str(k)
        parts.append(_box(colour, place, f"class {name}: {value:.1%}"))
        if len(values) <= 20:
            parts.append(_text("tick", left + step / 2, height - 3, name[: max(2, int(step / _LETTER))]))
    at = (height - foot) * (1 - level / top)
    parts.append(_line("level", (2, width - 2), (at, at)))
    return _frame(width, height, "share of each class", parts)


def strips(spans: Mapping[str, Sequence[tuple[float, float, str]]], palette: Mapping[str, str]) -> str:
    """Returns a timeline for each name, of (start, end, label) spans; `palette` gives each label's colour."""
    row, left, right = 30, 96, _WIDTH - 4
    last = max((end for pieces in spans.values() for _, end, _ in pieces), default=1.0)
    rounds = Scale(low=0.0, high=last, pixels=(left, right), log=False)
    parts = []
    for k, (name, pieces) in enumerate(spans.items()):
        parts.append(_text("tick", left - 8, k * row + 20, name, "end"))
        for begin, end, what in pieces:
            at, wide = rounds.at(begin), rounds.at(end) - rounds.at(begin)
            place = (at, k * row + 4, max(1.0, wide), row - 8)
            parts.append(_box(palette[what], place, f"{what}: rounds {begin:.0f} to {end:.0f}"))
            if wide > 8.5 * len(what) + 8:
                parts.append(_text("on", at + wide / 2, k * row + 20, what))
    foot = len(spans) * row + 18
    parts.append(_text("axis", (left + _WIDTH) / 2, foot + 22, "rounds"))
    for value, anchor in ((0.0, "middle"), (last / 2, "middle"), (last, "end")):
        parts += [_text("tick", rounds.at(value), foot, f"{value:.0f}", anchor)]
    return _frame(_WIDTH, foot + 28, "codecs", parts)


def _positive(curve: Curve) -> Curve:
    """Returns the curve without points whose x is near 0: they would stretch a logarithmic axis."""
    kept = [k for k, x in enumerate(curve.x) if x > _LEAST_SHARE * curve.x[-1]]
    x, mean, low, high = (
        tuple(values[k] for k in kept) for values in (curve.x, curve.mean, curve.low, curve.high)
    )
    return replace(curve, x=x, mean=mean, low=low, high=high)


def _band(curve: Curve, x: Scale, y: Scale, colour: str) -> str:
    """Returns the area between the minimum and maximum over seeds; a line where there is one point."""
    high = [(x.at(a), y.at(b)) for a, b in zip(curve.x, curve.high, strict=True)]
    low = [(x.at(a), y.at(b)) for a, b in zip(curve.x, curve.low, strict=True)]
    if len(high) == 1:
        return _line(f"{colour} range", (low[0][0], high[0][0]), (low[0][1], high[0][1]))
    return f'<polygon class="{colour} band" points="{_points([*high, *low[::-1]])}"/>'


def _points(places: Sequence[tuple[float, float]]) -> str:
    return " ".join(f"{x:.1f},{y:.1f}" for x, y in places)


def _text(kind: str, x: float, y: float, words: str, anchor: str = "middle") -> str:
    return f'<text class="{kind}" x="{x:.1f}" y="{y:.1f}" text-anchor="{anchor}">{in_html(words)}</text>'


def _line(kind: str, x: tuple[float, float], y: tuple[float, float]) -> str:
    return f'<line class="{kind}" x1="{x[0]:.1f}" x2="{x[1]:.1f}" y1="{y[0]:.1f}" y2="{y[1]:.1f}"/>'


def _box(colour: str, place: tuple[float, float, float, float], title: str) -> str:
    left, top, width, height = place
    return (
        f'<rect class="{colour} fill" x="{left:.1f}" y="{top:.1f}" width="{width:.1f}" height="{height:.1f}">'
        f"<title>{in_html(title)}</title></rect>"
    )


def _frame(width: float, height: float, label: str, parts: Sequence[str]) -> str:
    head = f'<svg viewBox="0 0 {width} {height}" role="img" aria-label="{in_html(label)}">'
    return f"{head}{''.join(parts)}</svg>"


def _number(value: float) -> str:
    for size, suffix in ((1e6, "M"), (1e3, "k")):
        if abs(value) >= size * 10 or (abs(value) >= size and value % (size / 10) == 0):
            return f"{value / size:g}{suffix}"
    return f"{value:.12f}".rstrip("0").rstrip(".") or "0"
