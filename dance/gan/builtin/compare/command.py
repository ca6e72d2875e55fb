"""`dance compare`: trains several methods over several seeds, or reads existing runs, and writes a report.

*Rivals* are the cheap baselines that a comparison adds by itself. `named` lists the settings that the user
has given, which count even if they have their default values.

Modules that need torch are imported within functions, so that --help is fast.
"""

from __future__ import annotations

import logging
import os
import shlex
import uuid
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, field, replace
from itertools import chain
from pathlib import Path

from dance.base import slurm
from dance.base.files import lock_folder
from dance.base.transcript import mute
from dance.base.write_text import escape_invisible, print_rows, to_rich_text
from dance.errors import DanceError
from dance.gan.builtin.compare import report
from dance.gan.builtin.compare.contents import Contents, build_contents
from dance.gan.builtin.compare.folder import Finished, by_label, read_run, state_of, without_limits
from dance.gan.builtin.compare.plan import Method, PlannedRun, geometric_rounds, parse_methods, plan
from dance.gan.builtin.compare.running import execute
from dance.gan.builtin.config import RunConfig, under_torchrun
from dance.gan.builtin.process import say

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
_UNLIMITED_ROUNDS = 1_000_000
# Under a budget of bytes or seconds, runs are evaluated at growing distances up to this round.
_LAST_EVALUATED_ROUND = 20_000
_DEFAULTS = RunConfig()
_DEFAULT_OUT = "runs/compare"
_RIVALS = (
    Method(label="gaussians", algorithm="gaussians", changes={"megabytes": None}, rival=True),
    Method(label="each alone", algorithm="experts", changes={"experts.plan": "none"}, rival=True),
)


@dataclass(frozen=True, kw_only=True)
class FoldersConfig:
    folders: tuple[str, ...]
    """Output folders of `dance train`."""
    out: str = _DEFAULT_OUT
    """Folder of the report."""
    rivals: bool = True
    """Add a row for real images sent as WebP, in as many bytes as the cheapest run has sent."""
    judge: bool = False
    """Add KID, coverage, recall and copies by DINOv2, as `dance evaluate` does."""


@dataclass(frozen=True, kw_only=True)
class CompareConfig:
    methods: tuple[str, ...] = ("experts", "ac-gan", "md-gan", "fl-gan", "standalone")
    """Algorithms with optional settings: ac-gan:codecs.gossip=int4,label=NAME; or a TOML or JSON file."""
    seeds: tuple[int, ...] = (0, 1, 2)
    """Seeds to run every method with."""
    jobs: int = 1
    """Number of parallel runs, each in its own process."""
    rivals: bool = True
    """Add rows for the Gaussians, for experts that each train alone, and for real images as WebP."""
    judge: bool = False
    """Add KID, coverage, recall and copies by DINOv2, as `dance evaluate` does."""
    run: RunConfig = field(default_factory=RunConfig)
    """The settings of every run."""

    unused = ("algorithm", "seed", "resume")  # fields of `run` that help and completion omit


def compare(config: CompareConfig, words: Sequence[str], named: Collection[str] = ()) -> bool:
    """Trains the unfinished runs, writes the report after each, and prints the table. Returns True on Ctrl-C.

    `words` is the command line, which the report shows. Raises ValueError for invalid settings before
    anything runs, and DanceError for failed runs after all others have ended.
    """
    runs = plan_comparison(config, named)
    _warn_of_unused_settings(runs, config.seeds[0])
    if config.judge:  # fail now rather than after hours of training
        from dance.gan.scores.features import check_judge

        check_judge()

    out = Path(config.run.out or _DEFAULT_OUT)
    command = shlex.join(["dance", "compare", *words])
    results: dict[str, Finished] = {}  # by the run's name

    def record_result(run: PlannedRun, is_new: bool) -> None:
        results[run.name] = read_run(run.folder, run.method.label)
        if is_new:
            contents = build_contents(_sort_results(results, runs), command)
            report.write(contents, out)

    with lock_folder(out, uuid.uuid4().hex, say):  # keeps other commands out of the folder
        outcome = execute(runs, jobs=config.jobs, after=record_result)
    mute()  # the terminal may have been closed meanwhile

    if not results:  # no run has ended, so the report shows the partial results
        for run in runs:
            if state_of(run.folder, run.config) == "begun":
                record_result(run, is_new=False)
    if results:
        webp = config.rivals and not outcome.interrupted
        judge = config.judge and not outcome.interrupted
        _write_final_report(_sort_results(results, runs), command, out, webp=webp, judge=judge)
    if outcome.interrupted:
        num_left = len(runs) - len(results)
        print(f"stopped; {num_left} of {len(runs)} runs are left; the same command resumes")

    failed_names = [run.name for run in runs if run.name in outcome.failures and not run.method.rival]
    if failed_names:
        name = failed_names[0]
        raise DanceError(f"compare: {len(failed_names)} runs failed; {name}: {outcome.failures[name]}")
    return outcome.interrupted


def _warn_of_unused_settings(runs: Sequence[PlannedRun], seed: int) -> None:
    """Warns of each method's settings that have no effect; once, by its run with `seed`."""
    from dance.gan.builtin.launch.resolving import list_ineffective_settings

    for run in runs:
        if run.seed != seed or run.method.rival:
            continue
        for warning in list_ineffective_settings(run.config, run.method.changes):
            _LOG.warning("warning: %s: %s", escape_invisible(run.method.label), warning)


def _sort_results(results: dict[str, Finished], runs: Sequence[PlannedRun]) -> list[Finished]:
    """Returns the results grouped by method, in the order of the plan."""
    results_in_order = [results[run.name] for run in runs if run.name in results]
    return list(chain.from_iterable(by_label(results_in_order).values()))


def _write_final_report(
    runs: Sequence[Finished], command: str, out: Path, *, webp: bool, judge: bool
) -> None:
    """Adds the slow measurements (WebP, DINOv2), writes the report and prints its table."""
    from dance.gan.builtin.compare.references import measure_references

    runs, references = measure_references(runs, webp=webp, judge=judge)
    contents = build_contents(runs, command, references)
    report.write(contents, out)
    print_table(contents, out)


def plan_comparison(config: CompareConfig, named: Collection[str] = ()) -> list[PlannedRun]:
    """Returns all runs of a comparison, with the rivals. Raises ValueError for invalid settings."""
    _check_common_settings(config.run)
    base = _with_comparison_defaults(config.run, named)
    methods = parse_methods(config.methods)
    out = Path(base.out or _DEFAULT_OUT)
    runs = plan(methods, config.seeds, base, out, named)
    if config.rivals:
        methods.extend(_select_rivals(runs, base))
        runs = plan(methods, config.seeds, base, out, named)
    if base.rounds == _UNLIMITED_ROUNDS and base.virtual_seconds is None:
        runs = [_limit_silent_run(run) for run in runs]
    return runs


def _check_common_settings(base: RunConfig) -> None:
    """Refuses the flags of `dance train` that make sense only for a single run."""
    if base.algorithm != _DEFAULTS.algorithm:
        raise ValueError(f"compare: --algorithm {base.algorithm} does not apply; use --methods")
    if base.seed != _DEFAULTS.seed:
        raise ValueError(f"compare: --seed {base.seed} does not apply; use --seeds")
    if base.resume is not None:
        raise ValueError("compare: --resume continues a single run; use dance train --resume FOLDER")
    if not base.simulate:
        slurm.export_unless_sweep()
    if under_torchrun() and not base.simulate:
        raise ValueError(
            "compare: its runs need different numbers of processes; call it without torchrun or srun"
        )


def _with_comparison_defaults(base: RunConfig, named: Collection[str]) -> RunConfig:
    """Lifts the default limit on rounds under another budget, and schedules evaluations for the curves."""
    has_other_budget = base.megabytes is not None or base.virtual_seconds is not None
    if has_other_budget and base.rounds == _DEFAULTS.rounds and "rounds" not in named:
        base = replace(base, rounds=_UNLIMITED_ROUNDS)

    if base.evaluate_every != _DEFAULTS.evaluate_every or base.evaluate_at or "evaluate_every" in named:
        return base  # the user has chosen when to evaluate
    if has_other_budget:
        evaluate_at = geometric_rounds(_LAST_EVALUATED_ROUND, growth=1.4)
    else:
        evaluate_at = geometric_rounds(base.rounds)
    return replace(base, evaluate_every=0, evaluate_at=evaluate_at)


def _select_rivals(runs: Sequence[PlannedRun], base: RunConfig) -> Iterator[Method]:
    """Yields the rivals that are not yet planned and accept the common settings; none if a run is private."""
    from dance.gan.builtin.data.node_data import is_private

    if any(is_private(run.config) for run in runs):
        return
    variants = {(run.config.algorithm, run.config.experts.plan) for run in runs}
    folder_names = {run.method.slug for run in runs}
    for rival in _RIVALS:
        try:
            (rival_run,) = plan([rival], seeds=[0], base=base, out=Path())
        except ValueError:
            continue
        variant = (rival_run.config.algorithm, rival_run.config.experts.plan)
        if variant not in variants and rival.slug not in folder_names:
            yield rival


def _limit_silent_run(run: PlannedRun) -> PlannedRun:
    """Gives the default rounds to a run that sends nothing between rounds, as no byte budget would end it."""
    if run.config.spec.sends_while_training or run.config.spec.one_round:
        return run
    return replace(run, config=replace(run.config, rounds=_DEFAULTS.rounds))


def compare_folders(config: FoldersConfig) -> None:
    """Writes the report of existing runs. Raises DanceError for a folder without a run."""
    runs = label_runs([read_run(Path(folder)) for folder in config.folders])
    words = ["dance", "compare", *config.folders]
    if config.judge:
        words.append("--judge")
    words += ["--out", config.out]
    _write_final_report(runs, shlex.join(words), Path(config.out), webp=config.rivals, judge=config.judge)


def print_table(contents: Contents, out: Path) -> None:
    """Prints the results, and where the report is."""
    print(escape_invisible(contents.lead))
    rows = []
    for label, cells in contents.results.rows.items():
        row = [to_rich_text(label)]
        for cell in cells:
            style = "bold" if cell.is_best else ""
            row.append(to_rich_text(cell.text, style))
        rows.append(row)
    print_rows(["method", *contents.results.columns], rows)
    print(escape_invisible(f"report: {out / 'report.html'}, {out / 'report.md'}"))


def label_runs(runs: Sequence[Finished]) -> list[Finished]:
    """Labels runs by their algorithms, and by their folders too if one algorithm has several settings."""
    first_runs: dict[str, Finished] = {}
    for run in runs:
        first_runs.setdefault(_method_key(run.config), run)
    methods_per_algorithm = Counter(run.config.algorithm for run in first_runs.values())
    common_parent = os.path.commonpath([run.folder.resolve().parent for run in runs])

    labels: dict[str, str] = {}
    for key, run in first_runs.items():
        labels[key] = run.config.algorithm
        if methods_per_algorithm[run.config.algorithm] > 1:
            labels[key] += f" ({os.path.relpath(run.folder, common_parent)})"
    return [replace(run, label=labels[_method_key(run.config)]) for run in runs]


def _method_key(config: RunConfig) -> str:
    """Returns a key that is equal for runs that train alike under the same budget, whatever their seeds."""
    training_settings = replace(without_limits(config), seed=0)
    return repr((training_settings, config.rounds, config.megabytes, config.virtual_seconds))
