"""How far do data parallel workers disagree for good? The threshold of AC-GAN's adaptive layout.

    python -m benchmarks.generators.skew                            about an hour
    python -m benchmarks.generators.skew --data digits --nodes 4    two minutes

Each run has the default settings, and ends when the layout has decided.
"""

from __future__ import annotations

import tempfile
from dataclasses import dataclass, replace
from itertools import product

import tyro

from benchmarks.markdown import table
from dance.gan import RunConfig, run

_BASE = RunConfig(layout="adaptive", simulate=True, evaluate_every=0, checkpoint_every=0, evaluate_images=100)


@dataclass(frozen=True, kw_only=True)
class Config:
    """What is measured."""

    data: tuple[str, ...] = ("digits", "fashion-mnist", "mnist")
    """The data sets."""
    nodes: tuple[int, ...] = (4, 8)
    """The numbers of D-Nodes."""
    partitions: tuple[str, ...] = ("iid", "dirichlet:0.2", "classes:3")
    """The splits of the images."""
    seeds: tuple[int, ...] = (0, 1)
    """The seeds of each row."""


def measure_skew(config: RunConfig) -> float:
    with tempfile.TemporaryDirectory() as folder:
        config = replace(config, rounds=config.acgan.switch_after + 1, out=folder)
        return float(run(config, progress=False).summary["skew"])


def main(config: Config) -> None:
    rows = []
    for data, nodes, partition in product(config.data, config.nodes, config.partitions):
        settings = replace(_BASE, data=data, d_nodes=nodes, partition=partition)
        skews = [measure_skew(replace(settings, seed=seed)) for seed in config.seeds]
        rows.append([data, str(nodes), partition, " ".join(f"{skew:.2f}" for skew in skews)])
    print(table(["data", "nodes", "partition", "skew, each seed"], rows, left=3))
    print(f"The layout switches above {_BASE.acgan.switch_above:g}.")


if __name__ == "__main__":
    main(tyro.cli(Config))
