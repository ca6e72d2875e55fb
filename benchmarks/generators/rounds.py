"""How many rounds a coarser or rarer message costs: rounds to a target FID for each gossip codec and period.

    python -m benchmarks.generators.rounds    about 15 minutes on an idle core; runs that are done are kept
    python -m benchmarks.generators.rounds 0.5    one-bit gossip with that step; prints and writes no results

Digits, four D-Nodes with three classes each, AC-GAN through the hub. One run alone is a lottery, so the
curves of three seeds are averaged and smoothed, and the geometric mean of the rounds to three targets counts:
coarse ones, some times the FID that uncompressed messages have at the end, which all reach. Writes
benchmarks/results/rounds.json and its table beside it, as .md. dance/gan/builtin/algorithms/acgan/recipes.py
has the ratios of an earlier run, with which `--codec auto` and `dance calibrate gan` multiply the seconds of
a round.
"""

from __future__ import annotations

import json
import math
import sys
from collections.abc import Sequence
from pathlib import Path
from statistics import fmean, geometric_mean
from typing import Any

from benchmarks.findings import cpu_name
from benchmarks.markdown import table, write_page
from dance.gan import AcganConfig, RunConfig, run
from dance.gan.builtin.compare.folder import state_of

SEEDS = (0, 1, 2)
ROUNDS = 1200
EVERY = 50
# Targets: so many times the FID that uncompressed messages have at the end.
TIMES = (4.0, 3.2, 2.8)
AROUND = 2  # evaluations to each side that a point of a curve is averaged with
# gossip codec, period H, image codec, feedback codec; the first is the reference.
RECIPES = [
    ("none", 1, "none", "none"),
    ("none", 1, "int8", "sign:block=image"),
    *(("int8", period, "int8", "sign:block=image") for period in (1, 3, 10)),
    ("sign", 1, "int8", "sign:block=image"),
    *(("sign", period, "int4", "sign:block=image") for period in (1, 3, 10, 30)),
]
RUNS = Path("runs/studies/rounds")
RESULTS = Path(__file__).parents[1] / "results" / "rounds.json"


def fids(recipe: tuple[str, int, str, str], seed: int, step: float | None) -> list[tuple[int, float]]:
    """(round, FID) at each evaluation of one run; `step` is that of one-bit gossip, None: the default."""
    gossip, period, image, feedback = recipe
    step = step if gossip == "sign" else None
    name = f"{gossip}-{period}-{image}-{feedback.split(':')[0]}-{seed}"
    folder = RUNS / (name if step is None else f"{name}-step-{step:g}")
    config = RunConfig(
        layout="model-parallel",
        codecs={"gossip": gossip, "image": image, "feedback": feedback},
        acgan=AcganConfig(period=period, step_size=step),
        partition="classes:3",
        seed=seed,
        rounds=ROUNDS,
        d_learning_rate=2e-3,
        simulate=True,
        evaluate_every=EVERY,
        evaluate_images=1000,
        checkpoint_every=0,
        out=str(folder),
    )
    if state_of(folder, config) != "done":
        run(config)
    lines = [json.loads(text) for text in (folder / "metrics.jsonl").read_text().splitlines()]
    return [(line["round"], line["fid"]) for line in lines]


def rounds_to(curve: list[tuple[int, float]], target: float) -> float | None:
    """The first round at which the curve is at or below the target, between two evaluations; None: never."""
    before = None
    for at, fid in curve:
        if fid <= target:
            if before is None:
                return float(at)
            last, above = before
            return last + (at - last) * (above - target) / (above - fid)
        before = at, fid
    return None


def joint(curves: Sequence[Sequence[tuple[int, float]]]) -> list[tuple[int, float]]:
    """One curve for several seeds: the geometric mean over them and over the evaluations around each."""
    logs = [fmean(math.log(fid) for _, fid in points) for points in zip(*curves, strict=True)]
    means = [fmean(logs[max(0, k - AROUND) : k + AROUND + 1]) for k in range(len(logs))]
    return [(at, math.exp(mean)) for (at, _), mean in zip(curves[0], means, strict=True)]


def main() -> None:
    step = float(sys.argv[1]) if len(sys.argv) > 1 else None
    curves = [joint([fids(recipe, seed, step) for seed in SEEDS]) for recipe in RECIPES]
    end = curves[0][-1][1]
    rows = []
    for recipe, curve in zip(RECIPES, curves, strict=True):
        needed = [rounds_to(curve, times * end) for times in TIMES]
        known = [each for each in needed if each is not None]
        mean = geometric_mean(known) if len(known) == len(TIMES) else None
        keys = ("gossip", "period", "image", "feedback")
        values = {"rounds": needed, "mean": mean, "last_fid": curve[-1][1]}
        rows.append({**dict(zip(keys, recipe, strict=True)), **values})
    entry = {"machine": cpu_name(), "seeds": SEEDS}
    entry |= {"targets": [times * end for times in TIMES], "rows": rows}
    print(shown(entry))
    if step is None:
        RESULTS.write_text(json.dumps(entry, indent=1) + "\n")
        write(entry, RESULTS)


def shown(entry: dict[str, Any]) -> str:
    """The table."""
    rows, lines = entry["rows"], []
    for row in rows:
        needed = ["never" if each is None else f"{each:.0f}" for each in row["rounds"]]
        times = "" if row["mean"] is None else f"{row['mean'] / rows[0]['mean']:.2f}"
        cells = [row["gossip"], str(row["period"]), row["image"], row["feedback"].partition(":")[0]]
        lines.append([*cells, ", ".join(needed), times, f"{row['last_fid']:.1f}"])
    heads = ["gossip", "H", "images", "feedback", "rounds to the targets", "times the reference"]
    return table([*heads, f"FID after {ROUNDS:,} rounds"], lines, left=4)


def write(entry: dict[str, Any], results: Path) -> None:
    """Writes the table next to the results."""
    targets = ", ".join(f"{fid:.0f}" for fid in entry["targets"])
    write_page(
        results,
        "What coarser and rarer messages cost in rounds",
        f"`python -m benchmarks.generators.rounds` (seeds {', '.join(map(str, entry['seeds']))}; "
        f"{entry['machine']}).",
        "scikit-learn's digits, four D-Nodes with three classes each, AC-GAN through the hub, a gossip "
        f"every H rounds: rounds until FID {targets}, which are "
        f"{', '.join(f'{times:g}' for times in TIMES)} times what uncompressed messages have at the end; "
        "coarse targets, for the rarest gossip reaches no better ones in that time. Of curves averaged "
        "over the seeds and smoothed over five evaluations; differences of a tenth are noise.",
        shown(entry),
    )


if __name__ == "__main__":
    main()
