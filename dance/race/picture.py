"""The curves of a race: as a strip of blocks in the terminal, and as an SVG file."""

from __future__ import annotations

import math
from collections.abc import Sequence

from dance.base.write_text import in_html
from dance.gan.compare import svg
from dance.gan.compare.curves import Curve
from dance.race.outcome import Curves
from dance.race.running import Point

_BLOCKS = " ▁▂▃▄▅▆▇█"
_COLOURS = (
    *("#0066b3", "#cf4b00", "#00855f", "#b0478b", "#a87500", "#2d9cc9"),
    *("#6a5acd", "#4d5561", "#8c2d04", "#5e9400", "#c2185b", "#222222"),
    *("#9fa8da", "#e6a100", "#7b1fa2", "#80cbc4"),
)
_COLUMN = 330  # height of the names
Range = tuple[float, float]  # least and greatest


def strip(points: Sequence[Point], seconds: Range, accuracy: Range, width: int) -> str:
    """Returns a run as ``width`` blocks: their height is the accuracy, their place the logarithm of time."""
    first, last = map(math.log, seconds)
    text = ""
    for column in range(width):
        until = math.exp(first + (last - first) * (column + 1) / width)
        past = [point.accuracy for point in points if point.seconds <= until * 1.0001]
        if not past or points[-1].seconds < math.exp(first + (last - first) * column / width):
            text += " "
            continue
        height = (past[-1] - accuracy[0]) / (accuracy[1] - accuracy[0])
        text += _BLOCKS[max(1, min(8, round(8 * height)))]
    return text


def svg_of(curves: Curves, title: str) -> str:
    """Returns a chart of wrong answers over seconds, with the names of the strategies beside it."""
    drawn = [_curve(name, own) for name, own in curves.items() if own and own[0]]
    colours = {curve.label: f"s{k}" for k, curve in enumerate(drawn)}
    palette = [_COLOURS[k % len(_COLOURS)] for k in range(len(drawn))]
    row = min(22, _COLUMN / max(1, len(drawn)))
    inner = svg.chart(drawn, colours, x_title="seconds (modelled)", y_title="wrong answers, %")
    rules = "".join(
        f".s{k}.line{{stroke:{colour}}}.s{k}.fill{{fill:{colour}}}.s{k}.band{{fill:{colour};opacity:.15}}"
        for k, colour in enumerate(palette)
    )
    names = "".join(
        f'<rect x="540" y="{50 + row * k:.0f}" width="12" height="12" fill="{palette[k]}"/>'
        f'<text x="560" y="{61 + row * k:.0f}">{in_html(curve.label)}</text>'
        for k, curve in enumerate(drawn)
    )
    style = (
        "text{font:13px sans-serif;fill:#333}.grid{stroke:#ddd}.line{fill:none;stroke-width:2}"
        f".title{{font-weight:bold;font-size:15px}}{rules}"
    )
    return (
        '<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 720 390" width="1080" height="585">'
        f'<style>{style}</style><rect width="720" height="390" fill="#fff"/>'
        f'<text class="title" x="58" y="24">{in_html(title)}</text>'
        f'<svg x="0" y="36" width="520" height="340"{inner.removeprefix("<svg")}{names}</svg>\n'
    )


def _curve(name: str, own: Sequence[Sequence[Point]]) -> Curve:
    """Returns the mean over seeds at each test; the clock is the same for all of them, up to packet sizes."""
    rows = [*zip(*own, strict=True)]
    wrong = [[100 * (1 - point.accuracy) for point in row] for row in rows]
    # Means of neighbours, as one test of a few hundred images says little.
    near = [wrong[max(0, k - 1) : k + 2] for k in range(len(wrong))]
    values = [[max(0.1, sum(each) / len(each)) for each in zip(*some, strict=True)] for some in near]
    return Curve(
        label=name,
        x=tuple(row[0].seconds for row in rows),
        mean=tuple(sum(each) / len(each) for each in values),
        low=tuple(map(min, values)),
        high=tuple(map(max, values)),
        seeds=len(own),
    )
