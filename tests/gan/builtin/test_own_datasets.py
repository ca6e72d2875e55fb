"""Each site passes its own Dataset to `run`, and what reading a Dataset loses is said."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from PIL import Image
from processes import run_ranks
from tiny_gan import as_rank
from torch import Tensor, nn
from torch.utils.data import Dataset, TensorDataset

from dance.data import from_dataset, load
from dance.errors import DanceError
from dance.gan import RunConfig, load_generator
from dance.gan.builtin.data.node_data import run_data
from dance.gan.builtin.data.reading import read_user_data
from dance.gan.builtin.models import Models, NetShape
from dance.gan.builtin.run import train

pytestmark = [pytest.mark.usefixtures("one_thread"), pytest.mark.slow]

SMALL: dict[str, Any] = {
    "latent": 4,
    "g_widths": (8,),
    "d_widths": (8,),
    "batch_size": 4,
    "evaluate_images": 20,
}
CONFIG = RunConfig(layout="model-parallel", partition="folders", d_nodes=2, rounds=2, simulate=True, **SMALL)
DIGITS = {"node-1": (0, 1), "node-2": (1, 7), "test": (0, 1, 7)}


def digits(*wanted: int) -> TensorDataset:
    data = load("digits")
    chosen = torch.isin(data.labels, torch.tensor(wanted)).nonzero()[:30, 0]
    return TensorDataset(data.images[chosen], data.labels[chosen])


def sites() -> dict[str, TensorDataset]:
    return {name: digits(*wanted) for name, wanted in DIGITS.items()}


def test_sites_keep_their_images_and_number_their_classes_alike() -> None:
    config, given = replace(CONFIG, conditional=True), sites()
    found = run_data(config, read_user_data(config, given))
    assert found.num_classes == 3
    for own, name in zip([*found.parts, found.real], DIGITS, strict=True):
        images, labels = given[name].tensors
        torch.testing.assert_close(own.images, images)
        assert [int(own.class_names[label]) for label in own.labels] == labels.tolist()
        assert own.class_names == ("0", "1", "7")


def at_a_site(rank: int, folder: str) -> str:
    """Returns the error of a run that the sites cannot have meant, and then trains."""
    config = replace(CONFIG, simulate=False, codec="none", out=folder)
    own = sites()[f"node-{rank}" if rank else "test"]
    with as_rank(rank, config):
        with pytest.raises(DanceError) as error:
            train(replace(config, partition="iid"), data=own.tensors[0])  # equally many, and without labels
        torch.distributed.barrier()
        train(replace(config, conditional=True), data=own)
    return str(error.value)


@pytest.mark.processes
@pytest.mark.exhaustive
def test_every_process_passes_its_own_dataset(tmp_path: Path) -> None:
    for message in run_ranks(at_a_site, 3, str(tmp_path / "apart")):
        assert "node 1 has other images than node 0" in message
        assert "--partition folders" in message
    train(replace(CONFIG, conditional=True, codec="none", out=str(tmp_path / "together")), data=sites())
    apart, together = (load_generator(tmp_path / name) for name in ("apart", "together"))
    torch.testing.assert_close(apart.state_dict(), together.state_dict())
    assert apart.class_names == ("0", "1", "7")


def linear_generator(shape: NetShape) -> nn.Module:
    return nn.Sequential(nn.Linear(shape.latent, 64), nn.Unflatten(1, shape.image), nn.Tanh())


def resume_own_generator(rank: int, folder: str, is_importable: bool) -> int:
    config = replace(CONFIG, simulate=False, codec="none", out=folder)
    own = sites()[f"node-{rank}" if rank else "test"]
    models = Models(generator=linear_generator if is_importable else partial(linear_generator))
    with as_rank(rank, config):
        train(config, data=own, models=models)
        torch.distributed.barrier()
        return train(replace(config, resume=folder, rounds=4), data=own, models=models).rounds


@pytest.mark.processes
@pytest.mark.parametrize("is_importable", [True, False])
def test_ranks_resume_with_the_networks_that_they_pass(tmp_path: Path, is_importable: bool) -> None:
    assert run_ranks(resume_own_generator, 3, str(tmp_path), is_importable) == [4] * 3


@pytest.mark.parametrize(
    ("partition", "names", "words"),
    [
        ("folders", None, 'data={"node-1"'),
        ("folders", ("node-1",), '"node-2"'),
        ("folders", ("node-1", "node-2", "node-3"), "each of 2 D-Nodes"),
        ("iid", ("node-1", "node-2"), 'partition="folders"'),
    ],
)
def test_data_that_does_not_fit_the_partition(
    partition: str, names: tuple[str, ...] | None, words: str
) -> None:
    data = digits(0) if names is None else dict.fromkeys(names, digits(0))
    with pytest.raises(ValueError, match=words):
        read_user_data(replace(CONFIG, partition=partition), data)


class Flipped(Dataset[Tensor]):
    images = torch.rand(40, 1, 8, 8, generator=torch.Generator().manual_seed(0))

    def __len__(self) -> int:
        return len(self.images)

    def __getitem__(self, index: int) -> Tensor:
        return self.images[index].flip(2) if torch.rand(()) < 0.5 else self.images[index]


def test_random_transforms_are_said_to_be_drawn_once_and_follow_the_seed(
    caplog: pytest.LogCaptureFixture,
) -> None:
    from_dataset([*Flipped.images])
    assert not caplog.messages
    found = [read_user_data(RunConfig(seed=seed), Flipped()).images for seed in (0, 0, 1)]
    assert "has random transforms, but is read only once" in caplog.messages[0]
    assert torch.equal(found[0], found[1])
    assert not torch.equal(found[0], found[2])


@pytest.mark.parametrize(
    ("pair", "name"),
    [
        (lambda image: (image, 1 - image), "element 1"),
        (lambda image: (image, 0, 1 - image), "element 2"),
        (lambda image: {"image": image, "mask": Image.new("L", (8, 8))}, "'mask'"),
    ],
)
def test_the_second_image_of_a_pair_is_not_lost_unsaid(
    pair: Any, name: str, caplog: pytest.LogCaptureFixture
) -> None:
    from_dataset([pair(image) for image in Flipped.images])
    (text,) = caplog.messages
    assert f"{name} is left out" in text
    assert "dance.gan.attach" in text


@pytest.mark.parametrize(
    "data",
    [torch.zeros(50, 30), TensorDataset(torch.zeros(50, 30), torch.zeros(50)), torch.zeros(5, 1, 8, 8, 8)],
)
def test_tables_and_volumes_are_pointed_to_attach(data: Any) -> None:
    with pytest.raises((ValueError, DanceError), match=r"dance\.gan\.attach"):
        from_dataset(data)


def test_a_fourth_band_is_not_lost_unsaid(tmp_path: Path) -> None:
    bands = np.random.default_rng(0).integers(0, 255, (3, 8, 8, 4), np.uint8)
    (text,) = from_dataset(bands).left_out
    assert text.startswith("in 3 images the last channel, taken for opacity")
    Image.frombytes("RGBX", (8, 8), bands[0].tobytes()).save(tmp_path / "aerial.tif")
    assert load(tmp_path).left_out == ("in 1 image bands after the third",)
    bands[..., 3] = 255
    assert from_dataset(bands).left_out == ()
