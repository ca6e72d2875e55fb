"""How far do data parallel workers disagree for good? The threshold of AC-GAN's adaptive layout.

    python -m benchmarks.generators.skew             everything, about 40 minutes; done runs are kept
    python -m benchmarks.generators.skew digits 4    only some runs: one data set, one number of nodes
    python -m benchmarks.generators.skew table       the runs that are done, and nothing else

Phase 1 alone until it decides, settings as by default, on iid and on skewed data. Writes
benchmarks/results/skew.json and its table beside it, as .md.
"""

from __future__ import annotations

import json
import statistics
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch

from benchmarks.findings import cpu_name
from benchmarks.markdown import table, write_page
from dance.data import load
from dance.distributed.exchange import SimulatedExchange
from dance.gan import AcganConfig, RunConfig
from dance.gan.builtin.algorithms.acgan import DataParallel
from dance.gan.builtin.algorithms.acgan.adaptive import WINDOW, decides_after
from dance.gan.builtin.data.node_data import divide_into_parts
from dance.gan.skew import SIZE

SEEDS = (0, 1)
# Four nodes of two classes each cannot hold ten classes.
PARTITIONS = {4: ("iid", "dirichlet:0.2", "classes:3"), 8: ("iid", "dirichlet:0.2", "classes:2")}
DATA = ("digits", "fashion-mnist", "mnist")
SETTINGS = AcganConfig()
# What a figure depends on: runs with others are done anew.
MADE_WITH: dict[str, Any] = {
    "rounds": decides_after(SETTINGS),
    "period": SETTINGS.sync_period,
    "codec": RunConfig().codec_of("delta"),
    "sketch": SIZE,
    "of": "two exchanges",
    "beta1": RunConfig().beta1,
}
RUNS = Path("runs/studies/skew")
RESULTS = Path(__file__).parents[1] / "results" / "skew.json"


def file_of(data: str, nodes: int, partition: str, seed: int) -> Path:
    return RUNS / f"{data}-{nodes}-{partition.replace(':', '-')}-{seed}.json"


def one(data: str, nodes: int, partition: str, seed: int) -> dict[str, Any]:
    """The skew at every exchange of one run."""
    file = file_of(data, nodes, partition, seed)
    if not is_done((data, nodes, partition, seed)):
        config = RunConfig(
            layout="data-parallel",
            data=data,
            partition=partition,
            d_nodes=nodes,
            seed=seed,
            simulate=True,
        )
        workers = DataParallel(
            config, SimulatedExchange(config.num_nodes), divide_into_parts(config, load(data))
        )
        assert workers.delta is not None
        average = workers.delta.average
        average.measures = True
        skews = []
        for round_index in range(MADE_WITH["rounds"]):
            workers.round(round_index)
            if workers.exchanges(round_index) and average.skew is not None:
                skews.append(average.skew)
        case = {"data": data, "nodes": nodes, "partition": partition, "seed": seed}
        row = case | {"made_with": MADE_WITH, "skews": skews}
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(json.dumps(row))
    row = json.loads(file.read_text())
    return row | {"skew": statistics.mean(row["skews"][-WINDOW:])}


def is_done(case: tuple[str, int, str, int]) -> bool:
    file = file_of(*case)
    return file.exists() and json.loads(file.read_text()).get("made_with") == MADE_WITH


def restore(rows: list[dict[str, Any]]) -> None:
    """Puts the runs that the results have where this script looks for those that are done."""
    for row in rows:
        file = file_of(row["data"], row["nodes"], row["partition"], row["seed"])
        if not file.exists() and "made_with" in row:
            file.parent.mkdir(parents=True, exist_ok=True)
            kept = ("data", "nodes", "partition", "seed", "made_with", "skews")
            file.write_text(json.dumps({name: row[name] for name in kept}))


def main() -> None:
    torch.set_num_threads(1)
    only = set(sys.argv[1:])
    before = json.loads(RESULTS.read_text()) if RESULTS.exists() else {"machine": cpu_name(), "rows": []}
    restore(before["rows"])
    cases = [
        (data, nodes, partition, seed)
        for seed in SEEDS
        for nodes, partitions in PARTITIONS.items()
        for data in DATA
        for partition in partitions
        if only <= {data, str(nodes)} or only == {"table"}
    ]
    rows = [one(*case) for case in cases if only != {"table"} or is_done(case)]
    machines = before["machine"] if cpu_name() in before["machine"] else f"{before['machine']}; {cpu_name()}"
    if not only or only == {"table"}:
        entry = {"machine": machines, "rows": rows}
        RESULTS.write_text(json.dumps(entry, indent=1) + "\n")
        write(entry, RESULTS)
    else:
        print(shown(rows))


def shown(rows: Sequence[dict[str, Any]]) -> str:
    """The table."""
    skews: dict[tuple[str, ...], list[str]] = {}
    for row in rows:
        skews.setdefault((row["data"], str(row["nodes"]), row["partition"]), []).append(f"{row['skew']:.2f}")
    lines = [[*case, " ".join(own)] for case, own in sorted(skews.items())]
    return table(["data", "nodes", "partition", "skew, each seed"], lines, left=3)


def write(entry: dict[str, Any], results: Path) -> None:
    """Writes the table next to the results."""
    text = (
        f"`python -m benchmarks.generators.skew` (seeds {', '.join(map(str, SEEDS))}; "
        f"{entry['machine']}).\n\n"
        "How far the changes of data parallel workers' models differ in the same way as at the exchange "
        "before, over what they share: mean <own_i before, own_i now> / sqrt(|shared before|² |shared "
        f"now|²), with own_i what worker i's change has beyond the mean, from sketches of {SIZE:,} numbers "
        "a worker (gan/skew.py). Data of its own pull a worker the same way each time; noise "
        f"does not. Settings as by default, {MADE_WITH['rounds']} rounds, mean of the last {WINDOW} "
        f"figures. Above {SETTINGS.switch_above:g} the adaptive layout switches: a threshold between iid "
        "and skewed data, chosen on these runs. Digits come nearest when iid, for the 450 or 225 images "
        "that a worker has of its own do pull a discriminator."
    )
    title = "The threshold of the adaptive layout"
    write_page(results, title, text, shown(entry["rows"]))


if __name__ == "__main__":
    main()
