"""curves.png: the lines of metrics.jsonl over their rounds."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from dance.base import charts
from dance.gan.common.pictures import figure_png

if TYPE_CHECKING:
    from matplotlib.figure import Figure

Line = Mapping[str, Any]


def curves_png(lines: Sequence[Line]) -> bytes:
    """Returns a chart for each of the losses, the score, the FID and the bytes that was measured."""
    panels = list_panels(lines)

    def plot(figure: Figure) -> None:
        for index, (title, curves) in enumerate(panels.items(), start=1):
            axes = figure.add_subplot(1, len(panels), index)
            charts.plot_curves(curves, [curve.label for curve in curves], "round", title, axes)
            if len(curves) > 1:
                axes.legend(frameon=False)

    return figure_png(plot, 4 * max(1, len(panels)), 3.5)


def list_panels(lines: Sequence[Line]) -> dict[str, list[charts.Curve]]:
    """Returns the curves by the title of their chart. They join the neighbours of a missing value."""
    points: dict[str, dict[str, dict[int, float]]] = {}
    for line in lines:
        for title, values in _read_values(line).items():
            for label, value in values.items():
                if value is not None:
                    points.setdefault(title, {}).setdefault(label, {})[line["round"]] = value
    return {title: [_make_curve(*curve) for curve in curves.items()] for title, curves in points.items()}


def _read_values(line: Line) -> dict[str, dict[str, float | None]]:
    nbytes = {"all": line.get("bytes_sent"), "uncompressed": line.get("raw_bytes")}
    nbytes |= line.get("bytes_sent_by_kind", {})
    return {
        "losses": {"discriminator": line.get("d_loss"), "generator": line.get("g_loss")},
        "score (higher is better)": {"score": line.get("score")},
        "FID (lower is better)": {"FID": line.get("fid")},
        "MB that all nodes have sent": {kind: count / 1e6 for kind, count in nbytes.items() if count},
    }


def _make_curve(label: str, points: Mapping[int, float]) -> charts.Curve:
    values = tuple(points.values())
    return charts.Curve(label=label, x=tuple(points), mean=values, low=values, high=values)
