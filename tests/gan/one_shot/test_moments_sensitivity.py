"""The definition: for data sets that differ in one image, sums before noise differ by at most 1.

That is the sensitivity which the noise is sized for. The hub is a mock whose answers are the same for both.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch
from PIL import Image
from torch import Tensor

from dance.data import Fit, load
from dance.errors import DanceError
from dance.gan import RunConfig
from dance.gan.builtin.data.node_data import NodeData, run_data
from dance.gan.one_shot.private import node as node_module
from dance.gan.one_shot.private.budget import noise_for
from dance.gan.one_shot.private.node import Node
from dance.gan.one_shot.private.stages import PrivacyParams
from dance.gan.one_shot.private.terms import apply_implied_settings

pytestmark = [pytest.mark.usefixtures("one_thread"), pytest.mark.slow]
SHAPE, CLASSES, NUMEL, DIRECTIONS = (1, 8, 8), 2, 64, 60
TERMS = PrivacyParams(SHAPE, CLASSES, 1.0, 1e-5)
# torch.cdist changes its algorithm above 25 rows, BLAS at small powers of two; nodes work in blocks of 1,024.
SIZES = (0, 1, 2, 3, 4, 7, 8, 15, 16, 24, 25, 26, 31, 32, 63, 64, 128, 256, 1023, 1024)
HUBS = ("ordinary", "one part", "tied", "cancelling", "zero", "tiny radius", "huge", "huge radius", "far")

Sent = list[tuple[Tensor, float]]


@pytest.fixture
def sent(monkeypatch: pytest.MonkeyPatch) -> Sent:
    """The sums that nodes release, before noise, each with the deviation of its noise."""
    found: Sent = []

    def without_noise(sums: Tensor, noise: float, *_: object) -> Tensor:
        found.append((sums, noise))
        return sums

    monkeypatch.setattr(node_module, "released", without_noise)
    return found


def answers(hub: str, random: torch.Generator) -> Iterator[Tensor]:
    """What a mock hub answers, stage by stage."""
    parts = 1 if hub == "one part" else 3
    scale = {"zero": 0.0, "huge": 1e37, "far": 1e8}.get(hub, 0.3)
    radius = torch.tensor([{"tiny radius": 1e-44, "huge radius": 3e38, "far": 1.5e-8}.get(hub, 1.0)])
    means = scale * torch.randn(CLASSES * NUMEL, generator=random)
    yield torch.cat([radius, torch.tensor([parts, NUMEL, DIRECTIONS]), means])
    for stage in range(1 if parts == 1 else 3):
        if not stage:
            directions = scale * torch.randn(NUMEL, DIRECTIONS, generator=random)
        centres = scale * torch.randn(CLASSES * parts, DIRECTIONS, generator=random)
        if hub in ("tied", "cancelling"):
            # Centres are permutations of one another, and all coordinates of a point are equal: distances are
            # equal too, and rounding chooses.
            directions = directions[:, :1].expand(-1, DIRECTIONS) * (hub == "cancelling")
            one = centres[0] * torch.logspace(-4, 4, DIRECTIONS)
            centres = torch.stack([one[torch.randperm(DIRECTIONS, generator=random)] for _ in centres])
        yield torch.cat([radius, directions.flatten()[: 0 if stage else None], centres.flatten()])


def sums_of(images: Tensor, labels: Tensor, said: list[Tensor], sent: Sent) -> list[Tensor]:
    sent.clear()
    node = Node(NodeData(images=images, labels=labels), TERMS)
    for answer in said:
        node.next_sum()
        node.hear(answer)
    node.next_sum()
    return [sums for sums, _ in sent]


def images_of(count: int, random: torch.Generator) -> tuple[Tensor, Tensor]:
    """Images of one class, so that a library sees all of them at once; some flat, equal or out of range."""
    images = 2 * torch.rand(count, *SHAPE, generator=random) - 1
    images[::5] = torch.tensor([0.0, 1.0, -1.0, 3e38, 1e-40])[torch.randint(5, (), generator=random)]
    return images, torch.ones(count, dtype=torch.int64)


@pytest.mark.parametrize("hub", HUBS)
def test_one_image_moves_no_sum_by_more_than_1(hub: str, sent: Sent) -> None:
    random = torch.Generator().manual_seed(0)
    for count in SIZES:
        said = list(answers(hub, random))
        images, labels = images_of(count + 1, random)
        whole = sums_of(images, labels, said, sent)
        for removed in {0, count // 2, count}:
            kept = torch.arange(count + 1) != removed
            rest = sums_of(images[kept], labels[kept], said, sent)
            alone = sums_of(images[~kept], labels[~kept], said, sent)
            for stage, (more, fewer, own) in enumerate(zip(whole, rest, alone, strict=True)):
                assert (more - fewer).norm() <= 1, (count, removed, stage)
                # The difference is what the image adds alone. Exact sums of at most count + 1 are scaled with
                # two roundings of 2^-53 each.
                assert (more - fewer - own).abs().max() <= (count + 2) * 2.0**-51, (count, removed, stage)


@pytest.mark.parametrize("partition", ["iid", "classes:1", "classes:2", "dirichlet:0.5", "folders"])
@pytest.mark.parametrize("nodes", [1, 3])
def test_one_image_moves_the_sums_of_all_nodes_by_at_most_1(
    partition: str, nodes: int, tmp_path: Path, sent: Sent
) -> None:
    """From the files on: with fewer images than a batch too, and where one is alone in its class."""
    random = torch.Generator().manual_seed(0)
    said = list(answers("tied", random))
    images = torch.randint(256, (302, 8, 8), generator=random, dtype=torch.uint8).numpy()
    data = tmp_path if partition == "folders" else tmp_path / "node-1"
    config = apply_implied_settings(
        RunConfig(epsilon=1.0, data=str(data), partition=partition, simulate=True)
    )
    config = replace(config, d_nodes=nodes, num_classes=CLASSES)  # as under torchrun, which fixes the nodes

    def sums(labels: np.ndarray) -> list[Tensor]:
        for number in range(1, nodes + 1):
            own = labels if number == 1 else np.arange(20) % CLASSES
            (tmp_path / f"node-{number}").mkdir(exist_ok=True)
            np.savez(tmp_path / f"node-{number}" / "a.npz", images=images[: len(own)], labels=own)
        each = [sums_of(part.images, part.labels, said, sent) for part in run_data(config).parts]
        return [torch.stack(stage) for stage in zip(*each, strict=True)]

    for labels in (*(np.arange(count) % CLASSES for count in (301, 52, 16, 3)), np.array([1] * 25 + [0])):
        for more, fewer in zip(sums(labels), sums(labels[:-1]), strict=True):
            assert (more - fewer).norm() <= 1, len(labels)


@pytest.mark.parametrize("hub", ["ordinary", "cancelling"])
def test_sums_have_the_same_bits_in_any_order_and_with_any_threads(hub: str, sent: Sent) -> None:
    random = torch.Generator().manual_seed(1)
    said, (images, _) = list(answers(hub, random)), images_of(1500, random)
    labels, order = torch.arange(1500) % CLASSES, torch.randperm(1500, generator=random)
    one = sums_of(images, labels, said, sent)
    torch.set_num_threads(3)
    assert all(map(torch.equal, one, sums_of(images[order], labels[order], said, sent)))


def test_an_image_of_16_bits_leaves_those_of_8_as_they_are(tmp_path: Path, sent: Sent) -> None:
    """The reader scales them by another formula once one image has more bits."""
    (folder := tmp_path / "only").mkdir()
    for number, values in enumerate(np.arange(256, dtype=np.uint8).reshape(4, 8, 8)):
        Image.fromarray(values).save(folder / f"{number}.png")
    fit, said = Fit(value_range=(0, 4095)), list(answers("cancelling", torch.Generator().manual_seed(0)))
    before = load(folder, fit).images
    Image.fromarray(np.full((8, 8), 4000, np.uint16)).save(folder / "deep.png")
    labels = torch.zeros(4, dtype=torch.int64)
    found = [sums_of(images, labels, said, sent) for images in (before, load(folder, fit).images[:4])]
    assert all(map(torch.equal, *found))


@pytest.mark.released
def test_no_order_of_requests_and_answers_spends_more_than_the_budget(sent: Sent) -> None:
    random = torch.Generator().manual_seed(0)
    data = NodeData(images=torch.zeros(1, 1, 2, 2), labels=torch.zeros(1, dtype=torch.int64))
    terms = PrivacyParams((1, 2, 2), 1, 1.0, 1e-5)
    said = [torch.tensor([1.0, 2, 4, 1, 0, 0, 0, 0]), torch.ones(7), torch.ones(3)]
    orders = [[3, 0, 3, 1, 3, 2, 3, 2, 3, 2, 3], [3, 3, 3, 0, 1, 3, 3]]  # 3: a sum is requested
    orders += torch.randint(6, (100, 30), generator=random).tolist()
    spent = []
    for order in orders:
        sent.clear()
        node = Node(data, terms)
        for step in order:
            with suppress(DanceError):
                node.hear(said[step]) if step < len(said) else node.next_sum()
        spent.append(sum(noise**-2 for _, noise in sent) * noise_for(1.0, 1e-5) ** 2)
    assert spent[0] == pytest.approx(1)
    assert max(spent) <= 1 + 1e-12  # the rounding of five squares


def test_an_answer_of_another_size_or_beyond_float32_is_refused(sent: Sent) -> None:
    said = list(answers("ordinary", torch.Generator().manual_seed(0)))
    for stage, value in itertools.product(range(len(said)), (None, 0.0, math.nan, -math.inf, 1e300)):
        rest = [] if value is None else [said[stage][-1]] * (value == 0) + [value]
        wrong = torch.cat([said[stage][:-1], torch.tensor(rest, dtype=torch.float64)])
        with pytest.raises(DanceError, match="answer is damaged"):
            sums_of(*images_of(2, torch.Generator()), [*said[:stage], wrong], sent)
