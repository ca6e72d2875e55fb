"""The tables of the experiment, and a picture of its samples."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import fmean

from PIL import Image, ImageDraw

from benchmarks.findings import Findings, heading
from benchmarks.markdown import table, write_page
from benchmarks.own_gan.records import decode_preview
from benchmarks.paper.methods import AC_GAN, CENTRAL
from benchmarks.paper.races import RACES, Race
from benchmarks.paper.records import Curve, Record, group_runs

_LABEL_WIDTH = 200  # pixels
_PREVIEW_WIDTH = 448
_ROW_HEIGHT = 30
_LAG_COST = 0.25
_LEGEND = f"""\
A DCGAN with BatchNorm trains on 3,200 images at 28 pixels; in `small-sites`, MLPs train on 320. The sites
have equal parts of the images sorted by class, and 8 of them in a batch. All methods have the same networks,
losses and optimizer. Samples come from a moving average of the generator, with `torch.randn`.

- **AC-GAN** is `dance.gan.attach(method="ac-gan", pipeline="auto")`. **Lag 2** and the like fix the lag, the
  codecs and the gossip. **Data parallel** is `layout="data-parallel"`. All these draw from `gan.randn`.
- **dance and Flower run as processes on shaped links**, and share the machine's cores. Each site has the link
  in both directions, and a server has 1 Gbit/s. The clock starts when all nodes are connected.
- **FL-GAN** averages both networks every 10 steps, as changes in `eden` at 3 bits with error feedback.
  **MD-GAN** sends images in `int4` and feedback in `eden` at 2 bits, and swaps discriminators in `int8` after
  each epoch. **In Flower**, FL-GAN sends float32 every 50 steps. All three draw plain noise.
- **Pooled sites** train alone, and send their generators once. **Central** training has all images. Both take
  a fixed number of steps, and so end early in a race by time.
- **FL-GAN, MD-GAN, pooled sites and central training have a simulated clock.** It gives each node a core of
  its own, and adds the round trips of the protocol and the time of the bare packets on the link.
- **The learning rate** is 0.003, and 0.001 for the MLPs. On the trace it is 0.01, which is better on MNIST,
  except in the rows that say otherwise, and in the data parallel layout, which doubles its rate by itself.
- **Distance** is the final Fréchet distance of 1,000 samples from 2,000 held-out images, in the features of a
  small classifier that ships with dance. **KID** compares 500 samples with 1,000 such images, in the features
  of DINOv2 at 56 pixels. **Copies** are closer to one training image than 99 % of held-out images are.
- **MB** are the bytes that all nodes send, divided by the sites. The kernel counts those of real processes.
- **AC-GAN needs** these shares of a method's time and bytes to reach the best distance of that method.
- **Progress** is steps per second, divided by 1 + {_LAG_COST} times the mean lag.
- **Overhead** is the CPU time that dance and its sockets add to a step of a site.

Parentheses hold the single seeds."""


def write_report(findings: Findings, records: Sequence[Record], out: Path) -> None:
    parts = [heading(findings), _LEGEND]
    for name, race in RACES.items():
        if runs := group_runs(records, name):
            parts += [f"## {name}", f"{race}.", _tabulate(race, runs)]
    write_page(out, "The paper's experiment", *parts)
    shown = [runs[0] for race in RACES for runs in group_runs(records, race).values() if runs[0].preview]
    if shown:
        _draw_samples(shown).save(out.with_suffix(".png"))


def _tabulate(race: Race, runs: Mapping[str, Sequence[Record]]) -> str:
    rows = [_make_row(race, seeds, runs.get(AC_GAN, [])) for seeds in runs.values()]
    columns = [column for column in rows[0] if any(row[column] for row in rows)]
    return table(columns, [[row[column] for column in columns] for row in rows], left=1)


def _make_row(race: Race, seeds: Sequence[Record], ours: Sequence[Record]) -> dict[str, str]:
    method = seeds[0].method
    curve = Curve(seeds)
    needs = ""
    if ours and race.has_kid and race.seconds is not None and method not in (AC_GAN, CENTRAL):
        shares = compute_shares(ours, seeds)
        needs = "not reached" if shares is None else "{:.2f}, {:.2f}".format(*shares)
    return {
        "method": method,
        "distance": _show_seeds([run.distances[-1] for run in seeds], ".0f"),
        "KID": _show_seeds([run.kid for run in seeds], ".2f"),
        "copies": _show_seeds([run.copies for run in seeds], ".0%"),
        "steps": _show_mean([run.steps[-1] for run in seeds], ".0f"),
        "seconds": f"{curve.times_s[-1]:.0f}",
        "MB": f"{curve.nbytes[-1] / 1e6:.1f}",
        "mean lag": _show_mean([run.lag for run in seeds], ".1f"),
        "progress": "" if race.has_kid else _show_mean([_compute_progress(run) for run in seeds], ".1f"),
        "overhead, ms": _show_mean([run.overhead_ms for run in seeds], ".1f"),
        "AC-GAN needs": needs,
    }


def _compute_progress(run: Record) -> float:
    steps_per_s = run.steps[-1] / run.times_s[-1]
    return steps_per_s / (1 + _LAG_COST * (run.lag or 0))


def compute_shares(ours: Sequence[Record], theirs: Sequence[Record]) -> tuple[float, float] | None:
    """Returns the shares of a rival's time and bytes in which ``ours`` reach its best distance, or None."""
    best = Curve(theirs).find_best()
    first = Curve(ours).find_first(best.distance)
    return None if first is None else (first.time_s / best.time_s, first.nbytes / best.nbytes)


def _draw_samples(records: Sequence[Record]) -> Image.Image:
    picture = Image.new("L", (_LABEL_WIDTH + _PREVIEW_WIDTH, len(records) * _ROW_HEIGHT), "white")
    for row, record in enumerate(records):
        top = row * _ROW_HEIGHT
        ImageDraw.Draw(picture).text((4, top + _ROW_HEIGHT // 3), f"{record.race}: {record.method}", "black")
        picture.paste(decode_preview(record.preview), (_LABEL_WIDTH, top))
    return picture


def _show_mean(values: Sequence[float | None], form: str) -> str:
    numbers = [value for value in values if value is not None]
    return format(fmean(numbers), form) if numbers else ""


def _show_seeds(values: Sequence[float | None], form: str) -> str:
    mean = _show_mean(values, form)
    if len(values) == 1 or not mean:
        return mean
    return f"{mean} ({', '.join(format(value, form) for value in values)})"
