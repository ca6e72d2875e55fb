"""Where the CPU time of `dance fit` goes, beside one process with the same networks and images.

    python -m benchmarks.fitting.cost
    python -m benchmarks.fitting.cost --sites 4 --python OTHER_VENV/bin/python

The cells of the README are dealt to the sites, which each train on four images of 64 pixels per step. The
kernel counts the CPU time of all processes between the first line of progress and the last. The rest of the
command's time is its start, which includes the export. A profiler divides a step among its parts, and a
second command gives the cost of one round of scores. The single process runs before and after each command,
both in plain PyTorch and with the core's layers, as the product has them. Figures are medians of the
repetitions. On a shared machine, the ratio of a single repetition can be off by a third.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from statistics import fmean, median

import torch
import tyro

from benchmarks.findings import RESULTS, describe_machine
from benchmarks.fitting import sampler
from benchmarks.fitting.single import SingleProcess
from benchmarks.generators.sites import ask_version, count_children_cpu_s, split_cells, write_images
from benchmarks.markdown import spread, table, write_page

_FILE = RESULTS / "fit_cost.json"
_FIRST_STEPS = 10  # before the first line of progress
_SINGLE_STEPS = 24  # fewer would follow each change in the speed of a shared machine


@dataclass(frozen=True)
class Command:
    """The CPU seconds of one `dance fit`."""

    total_s: float
    step_s: float
    parts_s: dict[str, float]  # of a step


@dataclass(frozen=True, kw_only=True)
class Repetition:
    version: str
    sites: int
    step_s: float
    parts_s: dict[str, float]
    start_s: float
    scores_s: float
    critic_s: float  # of a step of the single process
    losses_s: float


def count_tree_cpu_s(pid: int) -> float:
    """Returns the CPU time of a running process and its descendants."""
    ticks = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11:15]
    children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
    return sum(map(int, ticks)) / os.sysconf("SC_CLK_TCK") + sum(map(count_tree_cpu_s, map(int, children)))


def run_command(python: str, folders: Sequence[Path], steps: int, *flags: str) -> Command:
    with tempfile.TemporaryDirectory() as root:
        shutil.copy(sampler.__file__, Path(root, "sitecustomize.py"))
        environment = os.environ | {"PYTHONPATH": root, sampler.FOLDER_VARIABLE: root}
        command = [python, "-m", "dance", "fit", *map(str, folders), "--turn", f"--steps={steps}", *flags]
        start_s = count_children_cpu_s()
        with subprocess.Popen(
            command, cwd=root, env=environment, stdout=subprocess.PIPE, text=True
        ) as process:
            marks_s = [
                count_tree_cpu_s(process.pid) for line in process.stdout or () if line.startswith("step ")
            ]
        if process.returncode:
            sys.exit("dance fit has failed")
        samples_s = Counter[str]()
        for profile in Path(root).glob("*.json"):
            samples_s.update(json.loads(profile.read_text()))
    step_s = (marks_s[-1] - marks_s[0]) / max(steps - _FIRST_STEPS, 1)
    parts_s = {part: step_s * samples_s[part] / max(samples_s.total(), 1e-9) for part in sampler.PARTS}
    return Command(count_children_cpu_s() - start_s, step_s, parts_s)


def time_step(process: SingleProcess) -> float:
    process.step()
    start_s = time.process_time()
    for _ in range(_SINGLE_STEPS):
        process.step()
    return (time.process_time() - start_s) / _SINGLE_STEPS


def measure(python: str, num_sites: int, steps: int, repetitions: int, root: Path) -> list[Repetition]:
    train, held_out = split_cells()
    cells = torch.cat([*train, *held_out])
    sites = [cells[site::num_sites] for site in range(num_sites)]
    folders = [root / f"site-{site}" for site in range(num_sites)]
    for images, folder in zip(sites, folders, strict=True):
        write_images(images, folder)
    singles = [SingleProcess(sites), SingleProcess(sites, uses_critic=False)]
    scored_s = run_command(python, folders, 1).total_s
    results = []
    after_s = [time_step(single) for single in singles]
    for _ in range(repetitions):
        before_s = after_s
        command = run_command(python, folders, steps, "--no-evaluate")
        after_s = [time_step(single) for single in singles]
        critic_s, losses_s = map(fmean, zip(before_s, after_s, strict=True))
        start_s = command.total_s - steps * command.step_s
        results.append(
            Repetition(
                version=ask_version(python),
                sites=num_sites,
                step_s=command.step_s,
                parts_s=command.parts_s,
                start_s=start_s,
                scores_s=scored_s - start_s - command.step_s,
                critic_s=critic_s,
                losses_s=losses_s,
            )
        )
    return results


def _format_column(runs: Sequence[Repetition]) -> dict[str, str]:
    def format_ms(times_s: Sequence[float]) -> str:
        return f"{1e3 * median(times_s):.0f}"

    return {
        **{f"{part}, ms": format_ms([run.parts_s[part] for run in runs]) for part in sampler.PARTS},
        "**a step, ms**": format_ms([run.step_s for run in runs]),
        "one process in plain PyTorch, ms": format_ms([run.losses_s for run in runs]),
        "one process with the core's layers, ms": format_ms([run.critic_s for run in runs]),
        "**a step / plain PyTorch**": spread([run.step_s / run.losses_s for run in runs]),
        "**a step / the core's layers**": spread([run.step_s / run.critic_s for run in runs]),
        "**start, s**": f"{median(run.start_s for run in runs):.0f}",
        "scores, s": f"{median(run.scores_s for run in runs):.0f}",
        "repetitions": str(len(runs)),
    }


def _store(results: Sequence[Repetition]) -> None:
    stored = [Repetition(**row) for row in json.loads(_FILE.read_text())] if _FILE.exists() else []
    runs = [run for run in stored if (run.version, run.sites) != (results[0].version, results[0].sites)]
    runs = sorted([*runs, *results], key=lambda run: (run.sites, run.version))
    _FILE.write_text(json.dumps([asdict(run) for run in runs], indent=1) + "\n")
    groups: dict[str, list[Repetition]] = {}
    for run in runs:
        groups.setdefault(f"{run.sites} sites, {run.version}", []).append(run)
    columns = [_format_column(group) for group in groups.values()]
    rows = [[name, *(column[name] for column in columns)] for name in columns[0]]
    origin = f"`python -m benchmarks.fitting.cost` on {describe_machine()}."
    method = str(__doc__).split("\n\n")[-1].strip()
    write_page(_FILE, "The CPU time of dance fit", origin, method, table(["", *groups], rows, left=1))


def main(
    sites: tuple[int, ...] = (3, 4, 12), steps: int = 200, repetitions: int = 3, python: str = sys.executable
) -> None:
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    for num_sites in sites:
        with tempfile.TemporaryDirectory() as root:
            _store(measure(python, num_sites, steps, repetitions, Path(root)))


if __name__ == "__main__":
    tyro.cli(main, description=__doc__)
