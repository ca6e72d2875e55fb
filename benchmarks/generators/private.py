"""Private generators as teachers: how well a classifier that saw only drawn images knows real ones.

    python -m benchmarks.generators.private                                       12 runs of a minute
    python -m benchmarks.generators.private --seeds 0 --data mnist --epsilons 1   one of them

8 nodes hold two classes each. The classifier is a small CNN: two 5 x 5 convolutions with stride 2, 16 and
32 channels, 128 hidden units; Adam, 4 times 20,000 new images, each moved, turned and stretched a little.
The table goes to benchmarks/results/NAME.md, where --name is private by default.
"""

from __future__ import annotations

import math
import statistics
import sys
import tempfile
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import torch
import torch.nn.functional as F  # noqa: N812 - its usual name
import tyro
from torch import Tensor, nn

from benchmarks.findings import describe_machine
from benchmarks.markdown import command_of, table, write_page
from dance.data import ImageData, load
from dance.data.sets.partitions import partition
from dance.gan import RunConfig, load_generator, run
from dance.gan.scores.usefulness import membership

RESULTS = Path(__file__).parents[1] / "results"
# After twice as many images a classifier knew 2 % fewer real ones: it learns what only drawn ones have.
DRAWN, TIMES, BATCH, RATE = 20_000, 4, 128, 2e-3
# The most that a drawn image is moved (pixels), turned (degrees), resized and sheared.
MOVED, TURNED, RESIZED, SHEARED = 0.7, 4.0, 0.04, 0.05


@dataclass(frozen=True, kw_only=True)
class Config:
    data: tuple[str, ...] = ("fashion-mnist", "mnist")
    epsilons: tuple[float, ...] = (10.0, 1.0)
    seeds: tuple[int, ...] = (0, 1, 2)
    partition: str = "classes:2"
    images: int | None = None
    """Images of a node; None: all, 7,500."""
    secure_sums: bool = False
    name: str = "private"
    write: bool = True
    """Write the page of results."""


def drawn(generator: nn.Module, classes: int, random: torch.Generator) -> tuple[Tensor, Tensor]:
    """Returns images and labels, of which there are as many of each class."""
    labels = torch.arange(DRAWN) % classes
    images = []
    with torch.no_grad():
        for part in labels.split(1000):
            noise = torch.randn(len(part), int(generator.noise_size), generator=random)  # type: ignore[arg-type]
            images.append(generator(noise, part))
    return torch.cat(images), labels


def accuracy(generator: nn.Module, data: ImageData, seed: int) -> float:
    """Returns the share of real test images that a CNN knows after learning from drawn ones."""
    torch.manual_seed(seed)
    random = torch.Generator().manual_seed(seed)
    channels, across, down = data.shape[0], -(-data.shape[1] // 4), -(-data.shape[2] // 4)
    net = nn.Sequential(
        *(nn.Conv2d(channels, 16, 5, stride=2, padding=2), nn.ReLU()),
        *(nn.Conv2d(16, 32, 5, stride=2, padding=2), nn.ReLU(), nn.Flatten()),
        *(nn.Dropout(0.2), nn.Linear(32 * across * down, 128)),
        *(nn.ReLU(), nn.Linear(128, data.num_classes)),
    )
    optimizer = torch.optim.Adam(net.parameters(), RATE)
    steps = TIMES * (DRAWN // BATCH)
    for step in range(steps):
        if step % (DRAWN // BATCH) == 0:
            images, labels = drawn(generator, data.num_classes, random)
            order = torch.randperm(DRAWN, generator=random).split(BATCH)
        for group in optimizer.param_groups:
            group["lr"] = RATE * min(1.0, 2 * (1 - step / steps))
        chosen = order[step % (DRAWN // BATCH)]
        optimizer.zero_grad()
        F.cross_entropy(net(warped(images[chosen], random)), labels[chosen]).backward()
        optimizer.step()
    net.eval()
    with torch.no_grad():
        found = torch.cat([net(part).argmax(1) for part in data.test_images.split(1000)])
    return float((found == data.test_labels).double().mean())


def warped(images: Tensor, random: torch.Generator) -> Tensor:
    """Returns images that are moved, turned, resized and sheared a little, each differently."""

    def some(most: float) -> Tensor:
        return (2 * torch.rand(len(images), generator=random) - 1) * most

    angle, size, shear = some(math.radians(TURNED)), 1 + some(RESIZED), some(SHEARED)
    x, y = some(2 * MOVED / images.shape[3]), some(2 * MOVED / images.shape[2])
    first = torch.stack([size * angle.cos(), shear - size * angle.sin(), x], 1)
    second = torch.stack([size * angle.sin(), size * angle.cos(), y], 1)
    grid = F.affine_grid(torch.stack([first, second], 1), list(images.shape), align_corners=False)
    return F.grid_sample(images, grid, padding_mode="border", align_corners=False)


def part_of(data: ImageData, count: int, seed: int) -> ImageData:
    """Returns the data with so many training images, drawn by the seed."""
    assert data.labels is not None
    chosen = torch.randperm(len(data.images), generator=torch.Generator().manual_seed(seed))[:count]
    return replace(data, images=data.images[chosen], labels=data.labels[chosen])


def deal(data: ImageData, method: str, seed: int) -> dict[str, ImageData]:
    """Returns the images of each node. A private run would leave a single set at one node."""
    assert data.labels is not None
    parts = partition(data.labels, method, 8, seed)
    return {
        f"node-{number}": replace(data, images=data.images[rows], labels=data.labels[rows])
        for number, rows in enumerate(parts, 1)
    }


def measured(config: Config, data: ImageData, epsilon: float, seed: int) -> tuple[float, float, float]:
    """Returns the accuracy of a run, kB sent by a node, and the membership test's answer."""
    if config.images is not None:
        data = part_of(data, 8 * config.images, seed)
    settings = RunConfig(
        algorithm="moments",
        epsilon=epsilon,
        d_nodes=8,
        partition="folders",
        seed=seed,
        simulate=True,
        secure_sums=config.secure_sums,
    )
    lines: list[dict[str, Any]] = []
    with tempfile.TemporaryDirectory() as folder:
        nodes = deal(data, config.partition, seed)
        run(replace(settings, out=folder), data=nodes, progress=False, on_evaluation=lines.append)
        generator = load_generator(folder)
    sent = sum(sum(kinds.values()) for node, kinds in lines[-1]["bytes_sent_by_node"].items() if node != "0")
    found = membership(generator.sample(5000), data)
    return accuracy(generator, data, seed), sent / 8e3, math.nan if found is None else found


def main(config: Config) -> None:
    torch.set_num_threads(1)
    rows = []
    for name in config.data:
        data = load(name)
        for epsilon in config.epsilons:
            each, sent, told = zip(
                *(measured(config, data, epsilon, seed) for seed in config.seeds), strict=True
            )
            rows.append(
                [
                    name,
                    f"{epsilon:g}",
                    f"{100 * statistics.fmean(each):.1f}",
                    ", ".join(f"{100 * value:.1f}" for value in each),
                    f"{statistics.fmean(sent):.0f}",
                    f"{statistics.fmean(told):.2f}",
                ]
            )
            print(*rows[-1], sep="  ", flush=True)
    columns = ["data", "epsilon", "accuracy, %", "each seed", "kB sent by a node", "members found"]
    if config.write:
        command = command_of(["python", "-m", "benchmarks.generators.private", *sys.argv[1:]])
        command = f"`{command}` on {describe_machine()}. Delta is 0.00001 for each image."
        meaning = "Members found: how often a simple attack on the drawn images is right; 0.50 is guessing."
        write_page(
            RESULTS / f"{config.name}.md",
            "Private generators over 8 nodes",
            command,
            table(columns, rows, 2),
            meaning,
        )


if __name__ == "__main__":
    main(tyro.cli(Config, description=__doc__))
