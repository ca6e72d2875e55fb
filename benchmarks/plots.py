"""Draws the plots of the manual from the stored results; it measures nothing.

    python -m benchmarks.plots          reads benchmarks/results, writes docs/images

Each plot names the command, the machine and the version that gave its results. A plot without stored
results is skipped.
"""

from __future__ import annotations

import argparse
import json
import statistics
import sys
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import matplotlib
from matplotlib.figure import Figure
from matplotlib.ticker import FuncFormatter, NullFormatter

from benchmarks.ddp import training
from benchmarks.ddp.time_to_loss import list_times
from benchmarks.findings import Findings
from benchmarks.kernels.lossless import BARE_PACKET, WITH_CHECKSUM

RESULTS = Path(__file__).parent / "results"
IMAGES = Path(__file__).parents[1] / "docs" / "images"
Stored = Mapping[str, Any]

OURS = ("#0b5cad", "#1f9e89", "#7b4fc4", "#3fa7f0", "#c2408f")
OTHERS = ("#555555", "#d9730d", "#999999", "#8a5a2b", "#b8a000")
STYLE = {
    "font.size": 10,
    "axes.titlesize": 10,
    "axes.spines.top": False,
    "axes.spines.right": False,
    "axes.axisbelow": True,
    "grid.color": "#e4e4e4",
    "legend.frameon": False,
    "svg.hashsalt": "dance",  # equal results give equal files
}
LINKS = {"10mbit": "10 Mbit/s", "100mbit": "100 Mbit/s"}
REDUCERS = {
    "int8": "dance int8",
    "hivemind 8 bits": "hivemind 8 bits",
    "torch float16": "torch float16",
    "torch float32": "torch float32",
}
DDP_BARS = {  # label and colour
    training.FLOAT32: ("float32", OTHERS[2]),
    training.HIVEMIND: ("hivemind, 8 bits", OTHERS[2]),
    training.INT8: ("int8", OURS[3]),
    training.INT4: ("int4, stochastic", OURS[3]),
    training.RICE: ("rice, stochastic, error 0.5", OURS[0]),
    training.COARSE_RICE: ("rice, stochastic, error 1", OURS[0]),
    training.INT4_AHEAD: ("int4, stochastic, look-ahead", OURS[3]),
    training.RICE_AHEAD: ("rice, error 0.5, look-ahead", OURS[0]),
    training.LOW_RANK: ("lowrank, look-ahead", OURS[3]),
}


def kernels(results: Path) -> Figure:
    """Returns bars of the speed of each kernel relative to its fastest peer, from the newest measurement."""
    stored = max(map(_read, sorted(results.glob("cpu_*.json"))), key=lambda run: run["machine"]["date"])
    plotted = [record for record in stored["records"] if record.get("network") is None]
    by_size = _grouped(plotted, "numel")
    names = list(_grouped(plotted, "kernel"))
    figure = _figure("Speed of each kernel on one CPU thread, relative to its fastest peer", stored, 4.8)
    panels = figure.subplots(1, len(by_size), sharex=True, sharey=True, squeeze=False)[0]
    for axes, (numel, records) in zip(panels, by_size.items(), strict=True):
        for kernel, rows in _grouped(records, "kernel").items():
            speeds = {row["library"]: row["gb_s"] for row in rows}
            speed = speeds.pop("dance")
            if not speeds:
                continue
            peer = max(speeds, key=speeds.__getitem__)
            ratio = speed / speeds[peer]
            position = names.index(kernel)
            colour = OURS[0] if ratio >= 1 else OTHERS[1]
            axes.barh(position, ratio - 1, left=1, color=colour)
            library = "torch" if " in torch" in peer else peer.split()[0].rstrip(",")
            label = f"{ratio:.{2 if ratio < 2 else 1}f} x {library}"
            axes.text(1.08 * max(ratio, 1), position, label, va="center", fontsize=9, color=colour)
        axes.axvline(1, color="black", linewidth=0.8)
        axes.set(title=f"{4 * numel / 2**20:g} MiB of float32", xscale="log", xlim=(0.6, 130))
        axes.set_xticks((1, 2, 5, 10, 20))
        axes.minorticks_off()
        _plain(axes.xaxis)
    panels[0].set_yticks(range(len(names)), names)
    panels[0].invert_yaxis()
    return figure


def lossless(results: Path) -> Figure:
    """Returns bars of each library's median speeds, and of the size of its output."""
    stored = _read(results / "lossless.json")
    records = [record for record in stored["records"] if record["library"] != BARE_PACKET]
    figure = _figure(f"Lossless compression of {records[0]['model']} on one CPU thread", stored, 2.8)
    titles = ("decoding in GB/s", "encoding in GB/s", "size in % of bfloat16")
    panels = figure.subplots(1, len(titles), sharey=True)
    for record in records:
        is_ours = record["library"] == WITH_CHECKSUM
        label = "dance lossless" if is_ours else record["library"]
        gigabytes = record["input_bytes"] / 1e9
        lengths = (
            gigabytes / statistics.median(record["decode_s"]),
            gigabytes / statistics.median(record["encode_s"]),
            100 * record["num_bytes"] / record["input_bytes"],
        )
        for axes, length, form in zip(panels, lengths, ("%.2f", "%.2f", "%.1f"), strict=True):
            bars = axes.barh(label, length, color=OURS[0] if is_ours else OTHERS[2])
            axes.bar_label(bars, fmt=form, padding=3)
    for axes, title in zip(panels, titles, strict=True):
        axes.set(title=title, xticks=())
        axes.margins(x=0.25)
    panels[0].invert_yaxis()
    return figure


def time_by_link(results: Path) -> Figure:
    """Returns bars of the median time of `all_reduce` on two ranks, for the methods of small error."""
    stored = _read(results / "collectives.json")
    records = [run for run in stored["records"] if run["ranks"] == 2 and run["codec"] in REDUCERS]
    by_link = _grouped(records, "link")
    links = [link for link in LINKS if link in by_link]
    figure = _figure(f"all_reduce of {4 * records[0]['numel'] / 2**20:g} MiB on two ranks", stored, 2.6)
    panels = figure.subplots(1, len(links), sharey=True, squeeze=False)[0]
    for axes, link in zip(panels, links, strict=True):
        for run in by_link[link]:
            time_ms = 1e3 * statistics.median(run["seconds"])
            label = REDUCERS[run["codec"]]
            bars = axes.barh(label, time_ms, color=OURS[0] if label.startswith("dance") else OTHERS[2])
            axes.bar_label(bars, [f"{time_ms:,.0f} ms, error {100 * run['relative_error']:.2f} %"], padding=3)
        axes.set(title=LINKS[link], xticks=())
        axes.margins(x=1.0)
    return figure


def time_to_loss(results: Path) -> Figure:
    """Returns bars of the mean time in which DDP reaches float32's final loss, with a dot for each seed."""
    stored = _read(results / "ddp_time.json")
    race = Findings(**stored)
    figure = _figure("Time to the final loss of float32: DDP on two ranks at 20 Mbit/s", stored, 3.2)
    tasks = race.values("task")
    panels = figure.subplots(1, len(tasks), sharey=True, squeeze=False)[0]
    for axes, task in zip(panels, tasks, strict=True):
        for method, (label, colour) in DDP_BARS.items():
            times_s = list_times(race, "20mbit", task, method)
            mean_s = statistics.mean(times_s)
            bits = statistics.mean(run["bits"] for run in race.of(kind="whole", task=task, method=method))
            axes.barh(label, mean_s, color=colour)
            axes.plot(times_s, [label] * len(times_s), "k.", markersize=3)
            axes.text(max(times_s), label, f"  {mean_s:.1f} s at {bits:.1f} bits", va="center")
        axes.set(title=f"{task}; dots are seeds", xticks=())
        axes.margins(x=0.85)
    panels[0].invert_yaxis()
    return figure


PLOTS: Sequence[Callable[[Path], Figure]] = (
    kernels,
    lossless,
    time_by_link,
    time_to_loss,
)


def _figure(title: str, stored: Stored, height: float) -> Figure:
    figure = Figure(figsize=(8.4, height), layout="constrained")
    figure.suptitle(title, fontweight="bold")
    machine = stored["machine"]
    where = f"{machine['cpu']}, {machine['cpus']} CPUs, {machine['cpu_target']}, dance {machine['dance']}"
    figure.supxlabel(f"{stored['command']}\n{where}", fontsize=8, color=OTHERS[0])
    return figure


def _plain(axis: Any) -> None:
    """Writes the ticks of a logarithmic axis as plain numbers."""
    axis.set_major_formatter(FuncFormatter(lambda value, _: f"{value:,g}"))
    axis.set_minor_formatter(NullFormatter())


def _grouped(records: Sequence[Stored], key: str) -> dict[Any, list[Stored]]:
    groups = defaultdict(list)
    for record in records:
        groups[record[key]].append(record)
    return groups


def _read(path: Path) -> Stored:
    return dict(json.loads(path.read_text()))


def main(arguments: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(
        "python -m benchmarks.plots", description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument(
        "--out", type=Path, default=IMAGES, help="folder for the plots (default: docs/images)"
    )
    parser.add_argument("--format", choices=("svg", "png", "pdf"), default="svg", help="(default: svg)")
    parsed = parser.parse_args(arguments)
    parsed.out.mkdir(parents=True, exist_ok=True)
    with matplotlib.rc_context(STYLE):
        for plot in PLOTS:
            path = parsed.out / f"{plot.__name__}.{parsed.format}"
            try:
                figure = plot(RESULTS)
            except FileNotFoundError as error:
                print(f"skipped {path.name}: run the benchmark that writes {error.filename}")
                continue
            figure.savefig(path, metadata={"Date": None} if parsed.format == "svg" else None)
            print(f"wrote {path}")
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
