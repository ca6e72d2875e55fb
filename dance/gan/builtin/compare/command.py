"""`dance compare`: trains several methods over several seeds, and writes a report.

``named`` lists the settings that the user has given, which count even at their defaults. Modules that need
torch are imported within functions, so that --help is fast.
"""

from __future__ import annotations

import logging
import os
import shlex
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

from dance.base import slurm
from dance.base.files import lock_folder
from dance.base.transcript import mute, say
from dance.base.write_text import escape_invisible, hash_text, make_file_name
from dance.errors import DanceError
from dance.gan.builtin.compare import race
from dance.gan.builtin.compare.folder import find_state, read_run
from dance.gan.builtin.compare.methods import Method, parse_methods
from dance.gan.builtin.compare.running import locate_log, train_all
from dance.gan.builtin.config import RunConfig, under_torchrun
from dance.gan.builtin.config.data_paths import make_placeholder
from dance.gan.builtin.config.defaults import with_model_defaults
from dance.gan.builtin.config.named_settings import Settings, apply_settings, list_given

DESCRIPTION = """Train several methods over several seeds under one budget, and write report.html,
report.md, compare.png and compare.json to --out. Finished runs are kept, so the same command resumes after
Ctrl-C, or with more methods, seeds or rounds.

Without --methods it runs the paper's race, in four minutes on two idle cores: AC-GAN against MD-GAN and
FL-GAN, each with dance's codecs and as published, on digits over emulated links that change. Flags replace
the race's settings. The budget is --rounds, --megabytes for each D-Node, or --virtual-seconds.

examples:
  dance compare
  dance compare --partition iid --seeds 0 --out runs/iid
  dance compare --simulate --methods ac-gan md-gan "fl-gan:flgan.epochs=2" --rounds 1500 --jobs 2
  dance compare --simulate --methods "ac-gan:codecs.gossip=int4,label=AC-GAN int4" ac-gan --megabytes 30
  dance compare --simulate --methods methods.toml --links 10mbit,5ms --virtual-seconds 600"""

_DEFAULT_OUT = "runs/compare"
_UNLIMITED_ROUNDS = 1_000_000
_EVALUATED_ROUNDS = tuple(sorted({round(1.4**power) for power in range(5, 42)}))
_NUM_POINTS = 12  # of a curve over a known number of rounds
_REFUSED = {"algorithm": "--methods", "seed": "--seeds", "resume": "dance train --resume FOLDER"}


@dataclass(frozen=True, kw_only=True)
class CompareConfig:
    methods: tuple[str, ...] = ()
    """Algorithms with optional settings: ac-gan:codecs.gossip=int4,label=NAME; or a TOML or JSON file. By
    default those of the paper's race."""
    seeds: tuple[int, ...] = (0, 1, 2)
    """Seeds to run every method with."""
    jobs: int | None = None
    """Number of parallel runs. By default one, and in the paper's race one for each method."""
    run: RunConfig = field(default_factory=RunConfig)
    """The settings of every run."""

    unused = tuple(_REFUSED)  # fields of `run` that help and completion omit


def compare(config: CompareConfig, words: Sequence[str], named: Collection[str] = ()) -> bool:
    """Trains the unfinished runs, and writes the report, which shows ``words``. Returns True after Ctrl-C.

    Raises ValueError for invalid settings before anything runs, and DanceError for failed runs at the end.
    """
    from dance.gan.builtin.compare.report import write_report

    plan = plan_runs(config, named)
    runs = {f"{label}, seed {run.seed}": run for label, run in plan}
    out = Path(config.run.out or _DEFAULT_OUT)
    data = config.run.data
    shown_words = [
        word.replace(data, make_placeholder(data)) if word in (data, f"--data={data}") else word
        for word in words
    ]
    with lock_folder(out, os.urandom(7).hex(), say):
        is_stopped = train_all(runs, config.jobs or (1 if config.methods else len(race.METHODS)))
        mute()  # the terminal may have been closed meanwhile
        results = [read_run(run.folder, label) for label, run in plan if find_state(run) != "new"]
        if results := [result for result in results if result.summary]:
            write_report(results, shlex.join(["dance", "compare", *shown_words]), out)
    unfinished = [name for name, run in runs.items() if find_state(run) != "done"]
    if is_stopped:
        say(f"stopped; {len(unfinished)} of {len(runs)} runs are left; the same command resumes")
    elif unfinished:
        log = locate_log(runs[unfinished[0]])
        *_, last_line = "no message", *log.read_text(errors="replace").strip().splitlines()
        raise DanceError(f"compare: {len(unfinished)} runs have failed; {unfinished[0]}: {last_line} ({log})")
    return is_stopped


def plan_runs(config: CompareConfig, named: Collection[str] = ()) -> list[tuple[str, RunConfig]]:
    """Returns each run with its label, seed by seed, so that every method has a first result early."""
    from dance.gan.builtin.launch.resolving import list_ineffective_settings

    given = list_given(config.run, named)
    _check_flags(config, given)
    common = given
    methods = parse_methods(config.methods) if config.methods else race.METHODS
    if not config.methods:
        has_budget = given.keys() & {"rounds", "megabytes", "virtual_seconds"}
        common = race.SETTINGS | ({} if has_budget else {"virtual_seconds": race.SECONDS}) | given
        methods = [Method(label, {**settings, **given}) for label, settings in methods]
    plan = []
    for seed in config.seeds:
        for (label, settings), name in zip(methods, _name_folders(methods), strict=True):
            out = Path(config.run.out or _DEFAULT_OUT, name, f"seed-{seed}")
            run = _configure({**common, **settings, "seed": seed, "out": str(out)})
            plan.append((label, run))
            for text in list_ineffective_settings(run, settings) if seed == config.seeds[0] else ():
                logging.getLogger("dance.gan").warning("warning: %s: %s", escape_invisible(label), text)
    return plan


def _check_flags(config: CompareConfig, given: Collection[str]) -> None:
    for name in _REFUSED.keys() & given:
        raise ValueError(f"compare: --{name} applies to a single run; use {_REFUSED[name]}")
    if not config.seeds or len(set(config.seeds)) < len(config.seeds):
        raise ValueError(f"compare: --seeds: expected different seeds, got {list(config.seeds)}")
    if config.jobs is not None and config.jobs < 1:
        raise ValueError(f"compare: --jobs: expected at least 1, got {config.jobs}")
    if not config.run.simulate:
        slurm.export_unless_sweep()
        if under_torchrun():
            raise ValueError("compare: it starts its own processes; call it without torchrun or srun")


def _name_folders(methods: Sequence[Method]) -> Iterator[str]:
    names = [make_file_name(label, fallback="method") for label, _ in methods]
    for index, name in enumerate(names):
        yield f"{name}-{hash_text(methods[index].label)}" if name in names[:index] else name


def _configure(settings: Settings) -> RunConfig:
    """Returns the valid config that the run will save, with a budget that ends it, and points for a curve."""
    from dance.gan.builtin.config.validation import validate
    from dance.gan.one_shot.private.terms import apply_implied_settings

    config = apply_settings(RunConfig(), settings)
    if config.algorithm == "standalone":  # it sends no bytes that could limit it
        config = replace(config, megabytes=None)
    if config.algorithm != "moments":  # a common --epsilon is meant only for private methods
        config = replace(config, epsilon=None, secure_sums=False, public_test=False)
    has_other_limit = config.virtual_seconds or (config.megabytes and not config.is_one_shot)
    if has_other_limit and "rounds" not in settings:
        config = replace(config, rounds=_UNLIMITED_ROUNDS)
    if "evaluate_every" not in settings:
        rounds = tuple(number for number in _EVALUATED_ROUNDS if number < config.rounds)
        rounds = rounds if has_other_limit else rounds[-_NUM_POINTS:]
        config = replace(config, evaluate_every=0, evaluate_at=config.evaluate_at or rounds)
    config = with_model_defaults(apply_implied_settings(config), settings)
    validate(config)
    return config
