"""A race at a fixed global batch: one rank accumulates all micro-batches of a step, or two take half each.

    sudo python -m benchmarks.lowrank.fixed_batch        17 minutes; needs two idle cores

README.md describes the method. The most important runs come first, and --resume continues after Ctrl-C.
"""

from __future__ import annotations

import math
import sys
from dataclasses import asdict, dataclass, replace
from pathlib import Path

import torch

import dance.attaching  # noqa: F401  # once, instead of in every forked rank
from benchmarks.findings import RESULTS, Findings, findings, heading, load, save, say
from benchmarks.lowrank import cores, methods
from benchmarks.lowrank.fixed_batch_table import CORES, GLOBAL_BATCH, find_lone_step_s, format_table
from benchmarks.lowrank.runs import UNLIMITED, Run, make_profile, measure_lone_runs, measure_pair
from benchmarks.lowrank.tasks import FromScratch
from benchmarks.lowrank.training import Curve
from benchmarks.markdown import write_page
from benchmarks.testbed.ranks import end_on_sigterm
from dance.cli.parsing import parse
from dance.lowrank.budget import Budget

MODULE = "benchmarks.lowrank.fixed_batch"
_MICRO_BATCH = 16  # also the best batch of a lone rank
_WINDOW = 64
_RATE = 3e-3
_LONE_LENGTHS = (0.5, 1.0, 1.5)  # relative to a run of two ranks
_DILOCO_BITS = 16
_DILOCO_COMPUTE_PER_WAIT = 4
_MAX_DILOCO_STEPS = 30  # of a round; with more, a run would have a single one


@dataclass(frozen=True, kw_only=True)
class Config:
    """What is measured."""

    links: tuple[float, ...] = (0.07, 0.3, 1.0)
    """The lone steps that a message takes at the floor. The paper's DiLoCo races only on the first."""
    seeds: tuple[int, ...] = (1, 2, 3)
    """Of one rank, dance.attach, local SGD, and the best rival on the first link. Others take the first."""
    round_trip_s: float = 0.01
    """Of the links."""
    seconds: float = 24.0
    """The length of each run of two ranks."""
    report_only: bool = False
    """Race only dance.attach and one rank, to check the report; pass --out too."""
    resume: bool = False
    """Keep the runs that the results file has, and add the others."""
    out: Path = RESULTS / "lowrank_fixed_batch.json"
    """Where results go; the table is written beside it."""


def _name_method(family: str, link: float) -> str:
    """Adds the option that suits the link. The floor is one bit, and a step half as long as a lone one."""
    steps_per_bit = 2 * link
    if family == methods.LOCAL_SGD:
        return f"{family} {math.ceil(steps_per_bit / 4)}"  # a fifth of the model at one bit, and latency
    if family in methods.OUTER_OPTIMIZERS:
        every = math.ceil(_DILOCO_COMPUTE_PER_WAIT * _DILOCO_BITS * steps_per_bit)
        return f"{family} {min(every, _MAX_DILOCO_STEPS)}"
    if family == methods.POWERSGD:
        return f"{family} {math.ceil(2 / math.sqrt(link))}"
    return family


class _Race:
    """Runs that ``results`` already has are not repeated."""

    def __init__(self, config: Config, results: Findings) -> None:
        self._config = config
        self._results = results
        self._task = FromScratch(batch=_MICRO_BATCH, window=_WINDOW)
        self._budget = Budget(param.shape for param in self._task.model().parameters())

    def run(self) -> None:
        """Interleaves the methods, since the speed of a shared machine drifts."""
        first_link, *other_links = self._config.links
        first_seed = self._config.seeds[0]
        for seed in self._config.seeds:
            self._time_cores(seed)
            self._run_alone(seed)
            for link in self._config.links:
                self._run_pairs(link, seed, methods.ATTACH, methods.LOCAL_SGD)
            if seed == first_seed:
                self._run_pairs(first_link, seed, methods.POWERSGD, *methods.OUTER_OPTIMIZERS, methods.DDP)
            self._run_pairs(first_link, seed, self._find_best_rival(first_link, first_seed))
        self._run_pairs(UNLIMITED, first_seed, methods.ATTACH)
        for link in other_links:
            self._run_pairs(link, first_seed, methods.POWERSGD, methods.TUNED_DILOCO, methods.DDP)

    def run_without_rivals(self) -> None:
        for seed in self._config.seeds:
            self._time_cores(seed)
            self._run_alone(seed)
            for link in self._config.links:
                self._run_pairs(link, seed, methods.ATTACH)

    def _find_best_rival(self, link: float, seed: int) -> str:
        rivals = [run for run in self._results.of(link=link, seed=seed) if run["method"] != methods.ATTACH]
        best = min(rivals, key=lambda run: run["losses"][-1])
        return methods.find_family(best["method"])

    def _time_cores(self, seed: int) -> None:
        if not self._results.of(method=CORES, seed=seed):
            times = cores.measure(
                self._task, batch=GLOBAL_BATCH // 2, repeats=math.ceil(self._config.seconds / 2)
            )
            self._results.records.append({"method": CORES, "seed": seed, **asdict(times)})

    def _run_alone(self, seed: int) -> None:
        recipe = self._describe(UNLIMITED, methods.ALONE, seed)
        runs = [replace(recipe, seconds=factor * recipe.seconds) for factor in _LONE_LENGTHS]
        runs += [replace(runs[0], global_batch=_MICRO_BATCH), replace(runs[-1], method=methods.PLAIN)]
        runs = [run for run in runs if not self._results.of(**asdict(run))]
        for run, curve in zip(runs, measure_lone_runs(self._task, runs), strict=True):
            self._record(run, curve, mbps=None)

    def _run_pairs(self, link: float, seed: int, *families: str) -> None:
        message_s = link * find_lone_step_s(self._results, seed=self._config.seeds[0])
        profile = make_profile(self._budget, message_s, self._config.round_trip_s)
        for family in families:
            run = self._describe(link, _name_method(family, link), seed)
            if not self._results.of(**asdict(run)):
                curve = measure_pair(self._task, run, profile)
                self._record(run, curve, mbps=None if profile is None else profile.up_mbps)

    def _describe(self, link: float, method: str, seed: int) -> Run:
        return Run(
            task="scratch",
            link=link,
            method=method,
            rate=_RATE,
            seed=seed,
            seconds=self._config.seconds,
            global_batch=GLOBAL_BATCH,
        )

    def _record(self, run: Run, curve: Curve, *, mbps: float | None) -> None:
        self._results.records.append(asdict(run) | {"mbps": mbps} | asdict(curve))
        save(self._results, self._config.out)
        say(f"{run}: {curve.steps} steps, loss {curve.losses[-1]:.3f} {curve.describe_settings()}")


def main() -> int:
    config = parse(Config, f"python -m {MODULE}", __doc__, sys.argv[1:])
    end_on_sigterm()
    torch.set_num_threads(1)
    earlier = load(config.out) if config.resume else None
    with findings(MODULE, config.out) as results:
        results.records = [] if earlier is None else earlier.records
        race = _Race(config, results)
        if config.report_only:
            race.run_without_rivals()
        else:
            race.run()
    if earlier is not None:
        results.seconds += earlier.seconds
        save(results, config.out)
    if results.of(method=methods.ATTACH):
        parts = heading(results), *format_table(results)
        print(*parts, sep="\n\n")
        write_page(config.out, "The race at a fixed global batch", *parts)
    return 0 if results.complete else 1


if __name__ == "__main__":
    sys.exit(main())
