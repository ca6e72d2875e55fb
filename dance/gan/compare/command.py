"""`dance compare`: methods x seeds under one budget, or existing runs, and their report."""

from __future__ import annotations

import logging
import os
import shlex
import uuid
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from operator import attrgetter
from pathlib import Path

from dance.base.files import claimed
from dance.base.write_text import in_terminal, print_rows, visible
from dance.errors import DanceError
from dance.gan.compare import report
from dance.gan.compare.contents import Contents, contents_of
from dance.gan.compare.folder import Finished, by_label, read_run, state_of, without_limits
from dance.gan.compare.plan import Method, PlannedRun, growing, parse_methods, plan
from dance.gan.compare.running import execute
from dance.gan.config import RunConfig, under_torchrun
from dance.gan.output.progress import mute, say

DESCRIPTION = """Train several methods over several seeds under one budget, and write report.html
(self-contained), report.md and compare.json to --out. A method is an algorithm with optional settings and a
label; all other flags are shared. Finished runs are kept, so the same command resumes after Ctrl-C or with
more methods or seeds.

The budget is --rounds, --megabytes sent and received per D-Node, or --virtual-seconds of a simulation on
--links. With the last two, rounds are limited only if you pass --rounds or the method sends nothing between
rounds.

examples:
  dance compare --simulate --rounds 1500
  dance compare --simulate --methods ac-gan md-gan "fl-gan:flgan.epochs=2" --seeds 0 1 2 --jobs 2
  dance compare --simulate --methods "ac-gan:codecs.gossip=int4,label=AC-GAN int4" ac-gan --megabytes 30
  dance compare --simulate --links 10mbit,5ms --virtual-seconds 600 --partition classes:2
  dance compare --simulate --methods methods.toml --out runs/mine
  dance compare runs/a runs/b              # runs of `dance train` side by side; nothing is trained"""

FOLDERS = """Put finished runs side by side: report.html, report.md and compare.json in --out. Runs that
differ only in their seed are one method.

example:
  dance compare runs/a runs/b"""

_LOG = logging.getLogger("dance.gan")
_MOST_ROUNDS = 1_000_000
_GIVEN = RunConfig()
_RIVALS = (
    Method(label="gaussians", algorithm="gaussians", changes={"megabytes": None}, rival=True),
    Method(label="each alone", algorithm="experts", changes={"experts.plan": "none"}, rival=True),
)


@dataclass(frozen=True, kw_only=True)
class FoldersConfig:
    folders: tuple[str, ...]
    """Output folders of `dance train`."""
    out: str = "runs/compare"
    """Folder of the report."""
    rivals: bool = True
    """Add a row for real images as WebP, in the bytes of the run that sent least."""
    judge: bool = False
    """Add KID, coverage, recall and copies by DINOv2, as `dance evaluate` does."""


@dataclass(frozen=True, kw_only=True)
class CompareConfig:
    methods: tuple[str, ...] = ("experts", "ac-gan", "md-gan", "fl-gan", "standalone")
    """Algorithms with optional settings: ac-gan:codecs.gossip=int4,label=NAME; or a TOML or JSON file
    (--algorithms is the earlier name)."""
    seeds: tuple[int, ...] = (0, 1, 2)
    """Seeds to run every method with."""
    jobs: int = 1
    """Parallel runs, each in its own process."""
    rivals: bool = True
    """Add rows for the Gaussians, for experts that each train alone, and for real images as WebP."""
    judge: bool = False
    """Add KID, coverage, recall and copies by DINOv2, as `dance evaluate` does."""
    run: RunConfig = field(default_factory=RunConfig)
    """The settings of every run."""

    unused = ("algorithm", "seed", "resume")  # fields of `run` that help and completion omit


def compare(config: CompareConfig, words: Sequence[str], named: Collection[str] = ()) -> bool:
    """Trains the unfinished runs, writes the report after each, and prints the table. Returns True on Ctrl-C.

    words: the command line, for the report. named: the explicit settings. Raises ValueError for invalid
    settings before anything runs, and DanceError for failed runs after all others have ended.
    """
    from dance.gan.runner.resolving import without_effect  # needs torch, which --help does not

    planned = planned_of(config, named)
    for one in (one for one in planned if one.seed == config.seeds[0] and not one.method.rival):
        for text in without_effect(one.config, one.method.changes):
            _LOG.warning("warning: %s: %s", visible(one.method.label), text)
    out = Path(config.run.out or "runs/compare")
    command = shlex.join(["dance", "compare", *words])
    known: dict[str, Finished] = {}

    def finished() -> list[Finished]:
        runs = by_label([known[one.name] for one in planned if one.name in known])
        return [run for own in runs.values() for run in own]

    def after(one: PlannedRun, fresh: bool) -> None:
        known[one.name] = read_run(one.folder, one.method.label)
        if fresh:
            report.write(contents_of(finished(), command), out)

    if config.judge:  # rather than after hours of training
        from dance.gan.metrics.judge import check_judge

        check_judge()
    with claimed(out, uuid.uuid4().hex, say):
        ended = execute(planned, jobs=config.jobs, after=after)
    mute()  # a terminal that was closed
    if not known:  # no run has ended: the report shows the partial results
        for one in planned:
            if state_of(one.folder, one.config) == "begun":
                after(one, False)
    if known:
        whole = not ended.interrupted
        _end(finished(), command, out, webp=config.rivals and whole, judge=config.judge and whole)
    if ended.interrupted:
        left = len(planned) - len(known)
        print(f"stopped; {left} of {len(planned)} runs are left; the same command resumes")
    if failed := [one.name for one in planned if one.name in ended.failures and not one.method.rival]:
        raise DanceError(f"compare: {len(failed)} runs failed; {failed[0]}: {ended.failures[failed[0]]}")
    return ended.interrupted


def _end(runs: Sequence[Finished], command: str, out: Path, *, webp: bool, judge: bool) -> None:
    """Adds the slow measurements (WebP, DINOv2), writes the report and prints its table."""
    from dance.gan.compare.references import measured  # needs torch, which --help does not

    runs, beside = measured(runs, webp=webp, judge=judge)
    contents = contents_of(runs, command, beside)
    report.write(contents, out)
    print_table(contents, out)


def planned_of(config: CompareConfig, named: Collection[str] = ()) -> list[PlannedRun]:
    """Returns the runs of a config; `named` settings count even at their defaults. Raises ValueError."""
    common = config.run
    if common.algorithm != _GIVEN.algorithm:
        raise ValueError(f"compare: --algorithm {common.algorithm} does not apply; use --methods")
    if common.seed != _GIVEN.seed:
        raise ValueError(f"compare: --seed {common.seed} does not apply; use --seeds")
    if common.resume is not None:
        raise ValueError("compare: --resume continues a single run; use dance train --resume FOLDER")
    if under_torchrun() and not common.simulate:
        raise ValueError("compare: its runs need different numbers of processes; call it without torchrun")
    limited = common.megabytes is not None or common.virtual_seconds is not None
    if limited and common.rounds == _GIVEN.rounds and "rounds" not in named:
        common = replace(common, rounds=_MOST_ROUNDS)
    if common.evaluate_every == _GIVEN.evaluate_every and not (
        common.evaluate_at or "evaluate_every" in named
    ):
        rounds = growing(20_000, growth=1.4) if limited else growing(common.rounds)
        common = replace(common, evaluate_every=0, evaluate_at=rounds)
    methods, out = parse_methods(config.methods), Path(common.out or "runs/compare")
    planned = plan(methods, config.seeds, common, out, named)
    if config.rivals:
        planned = plan([*methods, *_rivals(planned, common)], config.seeds, common, out, named)
    if common.rounds == _MOST_ROUNDS and common.virtual_seconds is None:
        planned = [_ending(one) for one in planned]
    return planned


def _rivals(planned: Sequence[PlannedRun], common: RunConfig) -> Iterator[Method]:
    """Yields the baselines that are not yet planned and accept the common settings; none if private."""
    from dance.gan.nodes.node_data import is_private

    for rival in () if any(is_private(one.config) for one in planned) else _RIVALS:
        with suppress(ValueError):
            own = plan([rival], [0], common, Path())[0].config
            same = (
                (one.config.algorithm, one.config.experts.plan) == (own.algorithm, own.experts.plan)
                for one in planned
            )
            if not any(same) and rival.slug not in {one.method.slug for one in planned}:
                yield rival


def _ending(one: PlannedRun) -> PlannedRun:
    """Returns a run under a byte budget; one that sends nothing between rounds gets the default rounds."""
    if one.config.spec.sends_while_training or one.config.spec.one_round:
        return one
    return replace(one, config=replace(one.config, rounds=_GIVEN.rounds))


def compare_folders(config: FoldersConfig) -> None:
    """Writes the report of existing runs. Raises DanceError for a folder without a run."""
    runs = labelled([read_run(Path(folder)) for folder in config.folders])
    words = ["dance", "compare", *config.folders, *["--judge"] * config.judge, "--out", config.out]
    _end(runs, shlex.join(words), Path(config.out), webp=config.rivals, judge=config.judge)


def print_table(contents: Contents, out: Path) -> None:
    """Prints the results, and where the report is."""
    print(visible(contents.lead))
    results = contents.results
    rows = [
        [in_terminal(name), *(in_terminal(text, "bold" * best) for text, best in own)]
        for name, own in results.rows.items()
    ]
    print_rows(["method", *results.columns], rows)
    print(visible(f"report: {out / 'report.html'}, {out / 'report.md'}"))


def labelled(runs: Sequence[Finished]) -> list[Finished]:
    """Names runs by their algorithms, and by their folders where one algorithm has several settings."""
    budget = attrgetter("rounds", "megabytes", "virtual_seconds")
    settings = [repr((replace(without_limits(run.config), seed=0), budget(run.config))) for run in runs]
    above = os.path.commonpath([run.folder.resolve().parent for run in runs])
    names: dict[str, str] = {}
    for run, own in zip(runs, settings, strict=True):
        algorithm: str = run.config.algorithm
        others = {s for other, s in zip(runs, settings, strict=True) if other.config.algorithm == algorithm}
        folder = os.path.relpath(run.folder, above)
        names.setdefault(own, algorithm if len(others) == 1 else f"{algorithm} ({folder})")
    return [replace(run, label=names[own]) for run, own in zip(runs, settings, strict=True)]
