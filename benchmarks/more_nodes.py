"""How far the plan of experts still helps where there are many nodes, and few images at each.

    python -m benchmarks.more_nodes                        half an hour of one core
    python -m benchmarks.more_nodes --nodes 64 --images 937

Each number of nodes trains twice: with a plan, and each node alone on all its images (`--experts.plan none`).
Runs that are done are kept in benchmarks/results/more_nodes.json; the table stands beside it, as .md.
"""

from __future__ import annotations

import json
from dataclasses import dataclass, replace
from pathlib import Path

import torch
import tyro

from benchmarks.markdown import table, write_page
from dance.data import ImageData, load
from dance.distributed.exchange import SimulatedExchange
from dance.gan import RunConfig
from dance.gan.algorithms.experts import Experts
from dance.gan.config.settings import ExpertsConfig
from dance.gan.metrics import Evaluator, usefulness
from dance.gan.metrics.network import BATCH
from dance.gan.nodes.node_data import parts_of

RESULTS = Path(__file__).parent / "results" / "more_nodes.json"
PLANNED, ALONE = "planned", "alone"


@dataclass(frozen=True, kw_only=True)
class Config:
    nodes: tuple[int, ...] = (8, 16, 64)
    images: int = 937
    """Images of a node, of which Fashion-MNIST has enough for 64."""
    partition: str = "iid"
    rounds: int = 500
    seed: int = 0


def part_of(data: ImageData, count: int, seed: int) -> ImageData:
    """Returns the data with so many training images, drawn by the seed."""
    assert data.labels is not None
    chosen = torch.randperm(len(data.images), generator=torch.Generator().manual_seed(seed))[:count]
    return replace(data, images=data.images[chosen], labels=data.labels[chosen])


def measured(config: Config, nodes: int, way: str, data: ImageData, judge: Evaluator) -> dict[str, float]:
    """Returns what all generators together draw after a run."""
    run = RunConfig(
        algorithm="experts",
        d_nodes=nodes,
        partition=config.partition,
        rounds=config.rounds,
        seed=config.seed,
        simulate=True,
        experts=ExpertsConfig(plan="none") if way == ALONE else ExpertsConfig(),
    )
    own = part_of(data, nodes * config.images, config.seed)
    algorithm = Experts(run, SimulatedExchange(run.num_nodes), parts_of(run, own))
    for round_index in range(config.rounds):
        algorithm.round(round_index)
    algorithm.collect(config.rounds, "end")
    images = algorithm.sample(judge.num_images)
    batches = iter(torch.split(images, BATCH))
    found, labels = judge.evaluate(lambda _: next(batches)), judge.labelled(images)
    assert found.fid is not None
    assert labels is not None
    useful = usefulness(images, labels, data)
    return {"fid": found.fid, "accuracy": useful.generated / useful.real}


def main(config: Config) -> None:
    torch.set_num_threads(1)
    data = load("fashion-mnist")
    judge = Evaluator(data)
    found = json.loads(RESULTS.read_text(encoding="utf-8")) if RESULTS.exists() else {}
    for nodes in config.nodes:
        for way in (PLANNED, ALONE):
            key = f"{config.partition} {nodes} {config.images} {config.rounds} {config.seed} {way}"
            if key not in found:
                found[key] = measured(config, nodes, way, data, judge)
                print(key, found[key], flush=True)
                RESULTS.write_text(json.dumps(found, indent=1) + "\n", encoding="utf-8")
    write_table(found)


def write_table(found: dict[str, dict[str, float]]) -> None:
    """Writes a line for each pair of runs with equal settings."""
    rows = []
    for key, planned in found.items():
        *settings, way = key.split()
        alone = found.get(" ".join([*settings, ALONE]))
        if way == PLANNED and alone:
            fids = [f"{each['fid']:.0f}" for each in (planned, alone)]
            rows.append([*settings, *fids, *(f"{each['accuracy']:.2f}" for each in (planned, alone))])
    names = ["split", "nodes", "images of each", "rounds", "seed", "FID, planned", "FID, each alone"]
    names += ["accuracy, planned", "accuracy, each alone"]
    write_page(
        RESULTS.with_suffix(".md"),
        "Planned experts over more nodes",
        "`python -m benchmarks.more_nodes`. Fashion-MNIST, all generators together. Accuracy is that of a "
        "classifier which learned from drawn images only, as a part of its accuracy after as many real ones.",
        table(names, rows, 1),
    )


if __name__ == "__main__":
    main(tyro.cli(Config))
