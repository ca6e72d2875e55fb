"""Collects the texts, tables and settings that the HTML, Markdown and terminal reports all show."""

from __future__ import annotations

import json
import platform
import re
import shlex
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import dance
from dance.base.threads import count_usable_cores
from dance.data.common.images import format_count
from dance.data.sets.sources import list_dataset_names
from dance.gan.builtin.compare.curves import MEGABYTES, ROUNDS, VIRTUAL, WALL, Axis
from dance.gan.builtin.compare.folder import Finished, by_label
from dance.gan.builtin.compare.tables import ResultTable, build_equal_bytes_table, build_results_table
from dance.gan.builtin.config import RunConfig
from dance.gan.builtin.config.data_paths import make_placeholder
from dance.gan.builtin.config.named_settings import flatten_settings

# These are not settings of a method, or the report names them elsewhere.
_NOT_LISTED = ("out", "resume", "seed", "algorithm", "checkpoint_every")
# These are listed even at their defaults, under these titles.
_ALWAYS_LISTED = {"data": "data", "partition": "partition", "d_nodes": "D-Nodes"}
# The entries of summary.json that hold a sentence for the reader.
_REMARK_KEYS = ("privacy", "fid_doubt", "collapsed")


@dataclass(frozen=True, kw_only=True)
class Contents:
    """The numbers and texts that all forms of a report show.

    Attributes:
        lead: The sentence under the title, which says what was compared.
        note: How to read the results, and remarks on single methods.
        results: The final metrics.
        at_bytes: The FID at equal bytes, without empty rows.
        diverged: The seeds of each method that ended in NaN or infinity.
        axes: The x axes of the training curves.
        settings: Rows of a title and a text.
    """

    title: str
    lead: str
    note: str
    runs: tuple[Finished, ...]
    results: ResultTable
    at_bytes: ResultTable
    diverged: Mapping[str, str]
    axes: tuple[Axis, ...]
    settings: Sequence[tuple[str, str]]
    machine: Mapping[str, str]
    command: str


def build_contents(runs: Sequence[Finished], command: str, references: Sequence[Finished] = ()) -> Contents:
    """Returns the report of runs. `references` are further rows of results, such as that of real images."""
    title = " · ".join(by_label(runs))
    for path in {run.config.data for run in runs}:
        pattern = rf"--data[ =]({re.escape(shlex.quote(path))}|{re.escape(path)})"
        command = re.sub(pattern, f"--data {make_placeholder(path)}", command)
    runs = [replace(run, config=replace(run.config, data=make_placeholder(run.config.data))) for run in runs]
    data = _common_setting(runs, "data")
    if data in list_dataset_names():
        title = f"{data}: {title}"
    time_axis = VIRTUAL if any(run.has_clock for run in runs) else WALL
    return Contents(
        title=title,
        lead=_compose_lead(runs),
        note=_compose_note(runs),
        runs=tuple(runs),
        results=build_results_table(runs, references),
        at_bytes=build_equal_bytes_table(runs),
        diverged=_describe_diverged_seeds(runs),
        axes=(ROUNDS, MEGABYTES, time_axis),
        settings=_list_settings(runs),
        machine=_describe_machine(),
        command=command,
    )


def _compose_lead(runs: Sequence[Finished]) -> str:
    """Returns a sentence such as "2 methods, 4 D-Nodes, data split iid, seeds 0, 1, budget 500 rounds."."""
    clauses = [format_count(len(by_label(runs)), "method")]
    # Folders of `dance train` may differ in settings that the runs of a comparison share.
    d_nodes = _common_setting(runs, "d_nodes")
    if d_nodes:
        clauses.append(format_count(d_nodes, "D-Node"))
    partition = _common_setting(runs, "partition")
    if partition:
        clauses.append(f"data split {partition}")
    if not _common_setting(runs, "data"):
        clauses.append("different data (scores and FIDs are not comparable)")
    seeds = sorted({run.seed for run in runs})
    clauses.append(_format_seeds(seeds))
    clauses.append(_describe_budget(runs))
    return ", ".join(clauses) + "."


def _compose_note(runs: Sequence[Finished]) -> str:
    """Returns the note on the table of results, with each method's remarks once."""
    sentences = []
    if len({run.seed for run in runs}) > 1:
        sentences.append("Mean ± standard deviation over seeds.")
    sentences.append("Score and FID are of our own classifier: compare them only with each other.")
    for run in runs:
        for key in _REMARK_KEYS:
            remark = run.summary.get(key)
            if not remark:
                continue
            sentence = f"{run.label}: {remark.removesuffix('.')}."
            if sentence not in sentences:
                sentences.append(sentence)
    return " ".join(sentences)


def _describe_diverged_seeds(runs: Sequence[Finished]) -> dict[str, str]:
    """Returns a text such as "seeds 0, 2" for each method that has diverged."""
    texts = {}
    for label, method_runs in by_label(runs).items():
        seeds = [run.seed for run in method_runs if run.diverged is not None]
        if seeds:
            texts[label] = _format_seeds(seeds)
    return texts


def _describe_machine() -> dict[str, str]:
    """Returns the CPU, the usable cores and the versions."""
    import torch  # not at the top, so that --help is fast

    return {
        "CPU": _read_cpu_name(),
        "cores": str(count_usable_cores()),
        "dance": dance.__version__,
        "torch": str(torch.__version__),
        "Python": platform.python_version(),
    }


def _read_cpu_name() -> str:
    with suppress(OSError):
        match = re.search(r"^model name\s*: *(.+)", Path("/proc/cpuinfo").read_text(), re.MULTILINE)
        if match:
            return match[1].strip()
    return platform.processor() or platform.machine()


def _common_setting(runs: Sequence[Finished], name: str) -> Any:
    """Returns the value that a setting has in all runs, or None if they differ."""
    values = {getattr(run.config, name) for run in runs}
    return values.pop() if len(values) == 1 else None


def _format_seeds(seeds: Sequence[int]) -> str:
    noun = "seeds" if len(seeds) > 1 else "seed"
    return f"{noun} {', '.join(map(str, seeds))}"


def _describe_budget(runs: Sequence[Finished]) -> str:
    """Returns the first run's limits on bytes and seconds, or else the rounds of all runs."""
    config = runs[0].config
    limits = []
    if config.megabytes is not None:
        limits.append(f"{config.megabytes:g} MB per D-Node")
    if config.virtual_seconds is not None:
        limits.append(f"{config.virtual_seconds:g} s of the virtual clock")
    if not limits:
        rounds = {run.config.rounds for run in runs if not run.config.spec.one_round}
        if len(rounds) > 1:
            limits.append(f"{min(rounds)}-{max(rounds)} rounds")
        else:
            limits.append(f"{max(rounds, default=1)} rounds")
    links = f" on links of {config.links}" if config.links else ""
    return f"budget {' or '.join(limits)}{links}"


def _list_settings(runs: Sequence[Finished]) -> list[tuple[str, str]]:
    """Returns the non-default settings: a row per common setting, and then a row per method for the rest."""
    defaults = flatten_settings(RunConfig().to_json())
    settings_by_label = {
        label: flatten_settings(method_runs[0].config.to_json())
        for label, method_runs in by_label(runs).items()
    }
    names = [*_ALWAYS_LISTED, *defaults]
    for settings in settings_by_label.values():
        names.extend(settings)  # those of codecs, such as "codecs.image", are not among the defaults

    common_texts = {}
    method_clauses = {label: [settings["algorithm"]] for label, settings in settings_by_label.items()}
    for name in dict.fromkeys(names):  # each once, in order
        if name in _NOT_LISTED:
            continue
        values = {label: settings.get(name) for label, settings in settings_by_label.items()}
        is_common = len({json.dumps(value) for value in values.values()}) == 1
        for label, value in values.items():
            if value == defaults.get(name) and name not in _ALWAYS_LISTED:
                continue
            if is_common:
                title = _ALWAYS_LISTED.get(name, name)
                common_texts[title] = _format_setting(value)
            else:
                method_clauses[label].append(f"{name} {_format_setting(value)}")

    method_rows = [(label, ", ".join(clauses)) for label, clauses in method_clauses.items()]
    return [*common_texts.items(), *method_rows]


def _format_setting(value: object) -> str:
    if isinstance(value, (list, tuple)):
        return " ".join(map(str, value))
    return str(value)
