"""The tables of the experiment, and a picture of its samples."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from statistics import fmean

from PIL import Image, ImageDraw

from benchmarks.findings import Findings, heading
from benchmarks.markdown import table, write_page
from benchmarks.own_gan.records import decode_preview
from benchmarks.paper.methods import METHODS, OURS, RIVALS, TASK
from benchmarks.paper.records import TITLES, Curve, Record, group_runs, list_trials
from benchmarks.paper.runs import KID_SAMPLES, SAMPLES, STARTS

_TIME_GOAL = 0.5
_BYTES_GOAL = 0.2
_LABEL_WIDTH = 120  # pixels
_COLUMN_WIDTH = 290
_ROW_HEIGHT = 30
_LEGEND = f"""\
A DCGAN with BatchNorm trains on 3,200 images at 28 pixels. {TASK.sites} sites have equal parts of the images
sorted by class, and {TASK.site_batch} of them in a batch. All methods have the same networks, losses and
optimizer, and take {{steps}} steps. Samples come from a moving average of the generator, with `torch.randn`.

- **AC-GAN** is `dance.gan.attach(method="ac-gan")` with the sectors of `gan.randn`, in a process for each
  site and one for the G-Node. One run with **plain noise** shows what the sectors add. **synchronous** has a
  process for each site, and plain noise.
- **Their codecs are fixed, and not chosen by the estimator**, since the processes talk over loopback. They
  are the coarsest that `codec="auto"` takes: `int8` for noise, `int4` for images, `eden` at 2 bits for
  feedback and at 1 bit for gossip, and `lowrank` at 1 bit for gradients.
- **FL-GAN** averages both networks every 10 steps. **MD-GAN** swaps discriminators after each epoch, and
  sends one batch for both steps. Both run in one process with plain noise, and send float32.
- With **our codecs** every message is really encoded and decoded. FL-GAN sends changes in `eden` at 3 bits,
  with error feedback in both directions. MD-GAN sends images and feedback as AC-GAN does, and swaps in
  `int8`.
- **Pooled sites** train alone, and send their generators once. **Central** training has all images.
- **Distance** is the Fréchet distance of {SAMPLES:,} samples from 2,000 held-out images, in the features of a
  small classifier that ships with dance. The best one is the lowest of the mean over the seeds.
- **KID** compares {KID_SAMPLES} final samples with as many held-out images, in the features of DINOv2.
- **MB** are the bytes that all nodes send, divided by the sites. The kernel counts those of dance; those of
  the rivals are their tensors or packets alone.
- **Seconds are simulated.** Each site has the recorded link, and a server's has no limit. A step takes its
  CPU time, its round trips, and the time of its bytes on the trace, without overlap. Each run is timed from
  {STARTS} places in the trace, which repeats.
- **Round trips** of dance are measured over real TCP by `python -m benchmarks.paper.shaped`, and are about
  one more than its protocols have. The rivals pay only those of their protocols.
- **CPU ms** are those of a site in a step, plus those of the G-Node or MD-GAN's server. For dance they
  include its protocol and the switches between its processes; the rivals' sites run as one batch, which is
  cheaper.

Lower is better everywhere. Parentheses hold the single seeds. The minutes above are CPU time."""
_GOAL = f"""\
The goal is each rival's best distance in {_TIME_GOAL:g} of the time and {_BYTES_GOAL:g} of the bytes that the
rival needs for it. A cell has these two shares for the mean curves, interpolated between evaluations, and is
bold if both meet the goal. Parentheses count the single seeds that meet it."""

_TUNING = """\
Each method tries the same learning rates on MNIST with seed 0, and its variants take the one with the best
distance. Nothing else is tuned, such as the intervals of averaging, swaps and gossip."""


def write_report(findings: Findings, records: Sequence[Record], out: Path) -> None:
    first_link, *other_links = records[0].times_s
    parts = [heading(findings), _LEGEND.format(steps=records[0].steps[-1])]
    parts += ["## Quality and cost", f"Over {first_link}.", _tabulate_runs(records, first_link)]
    parts += ["## The goal", _GOAL, f"Over {first_link}:", _tabulate_goal(records, first_link)]
    for link in other_links:
        parts += [f"Over {link}:", _tabulate_goal(records, link)]
    parts += ["## Tuning", _TUNING, _tabulate_trials(records)]
    notes = dict.fromkeys(f"- {record.method}: {note}" for record in records for note in record.notes)
    parts += ["## What dance reports", "\n".join(notes)]
    write_page(out, "The paper's experiment", *parts)
    _draw_samples(records).save(out.with_suffix(".png"))


def _tabulate_runs(records: Sequence[Record], link: str) -> str:
    rows = []
    for data, title in TITLES.items():
        for method, runs in group_runs(records, data).items():
            curve = Curve(runs, link)
            best = int(curve.distances.argmin())
            row = [title, method, _show_seeds([run.distances[best] for run in runs], ".0f")]
            row.append(str(runs[0].steps[best]))
            row.append(_show_seeds([run.kid for run in runs], ".1f"))
            row += [f"{curve.nbytes[-1] / 1e6:.1f}", f"{curve.times_s[-1]:.0f}"]
            row.append(f"{1e3 * fmean(run.step_cpu_s for run in runs):.0f}")
            rows.append([*row, f"{METHODS[method].round_trips:g}"])
    columns = ["data", "method", "best distance", "at step", "final KID", "MB in all", "seconds in all"]
    return table([*columns, "CPU ms", "round trips"], rows, left=2)


def _tabulate_goal(records: Sequence[Record], link: str) -> str:
    rows = []
    for data, title in TITLES.items():
        runs = group_runs(records, data)
        for rival in (name for name in RIVALS if name in runs):
            best = Curve(runs[rival], link).find_best()
            row = [title, rival, f"{best.distance:.0f}", f"{best.time_s:.0f}", f"{best.nbytes / 1e6:.1f}"]
            rows.append(row + [_show_shares(runs.get(ours, []), runs[rival], link) for ours in OURS])
    return table(["data", "rival", "its best distance", "seconds", "MB", *OURS], rows, left=2)


def _show_shares(ours: Sequence[Record], theirs: Sequence[Record], link: str) -> str:
    if not ours:
        return ""
    pairs = [([run], [other]) for run in ours for other in theirs if run.seed == other.seed]
    successes = sum(_meets_goal(compute_shares(*pair, link)) for pair in pairs)
    shares = compute_shares(ours, theirs, link)
    text = "not reached" if shares is None else "{:.2f}, {:.2f}".format(*shares)
    if _meets_goal(shares):
        text = f"**{text}**"
    return f"{text} ({successes} of {len(pairs)})"


def compute_shares(ours: Sequence[Record], theirs: Sequence[Record], link: str) -> tuple[float, float] | None:
    """Returns the shares of a rival's time and bytes in which ``ours`` reach its best distance, or None."""
    best = Curve(theirs, link).find_best()
    first = Curve(ours, link).find_first(best.distance)
    return None if first is None else (first.time_s / best.time_s, first.nbytes / best.nbytes)


def _meets_goal(shares: tuple[float, float] | None) -> bool:
    return shares is not None and shares[0] <= _TIME_GOAL and shares[1] <= _BYTES_GOAL


def _tabulate_trials(records: Sequence[Record]) -> str:
    rates = sorted({record.learning_rate for record in records})
    rows = []
    for name, method in METHODS.items():
        trials = list_trials(records, name)
        if trials and method.tuned_as is None:
            cells = {trial.learning_rate: f"{min(trial.distances):.0f}" for trial in trials}
            rows.append([name, *(cells.get(rate, "") for rate in rates), f"{trials[0].learning_rate:g}"])
    return table(["method", *(f"distance at {rate:g}" for rate in rates), "chosen"], rows, left=1)


def _draw_samples(records: Sequence[Record]) -> Image.Image:
    """Returns the final samples of seed 0: a row for each method, and a column for each dataset."""
    size = (_LABEL_WIDTH + len(TITLES) * _COLUMN_WIDTH, len(METHODS) * _ROW_HEIGHT)
    picture = Image.new("L", size, "white")
    for row, method in enumerate(METHODS):
        top = row * _ROW_HEIGHT
        ImageDraw.Draw(picture).text((4, top + _ROW_HEIGHT // 3), method, fill="black")
        for column, data in enumerate(TITLES):
            for run in group_runs(records, data).get(method, []):
                if run.preview:
                    picture.paste(decode_preview(run.preview), (_LABEL_WIDTH + column * _COLUMN_WIDTH, top))
    return picture


def _show_seeds(values: Sequence[float], form: str) -> str:
    if len(values) == 1:
        return format(values[0], form)
    return f"{fmean(values):{form}} ({', '.join(format(value, form) for value in values)})"
