"""`run` trains ordinary modules, repeats and resumes them exactly, and refuses what it cannot train."""

from __future__ import annotations

import copy
import random
import threading
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import own_networks
import pytest
import torch
from own_networks import LATENT, Discriminator, Generator
from released.run_states import read_present
from safetensors.torch import load_file
from short_runs import RUNS
from tiny_gan import d_node_of, gradient_of, last_gradient
from torch import Tensor, nn
from torch.nn.functional import softplus

from dance.gan import ExpertsConfig, RunConfig, load_generator, run
from dance.gan.builtin.models import Models
from dance.gan.builtin.models.build import build_discriminator, build_generator
from dance.gan.builtin.models.checks import check_models
from dance.gan.builtin.models.copies import for_inference
from dance.gan.builtin.models.custom import registered
from dance.gan.builtin.output import checkpoint
from dance.gan.builtin.run import train

pytestmark = [pytest.mark.medium, pytest.mark.usefixtures("one_thread")]

SHAPE = (1, 8, 8)
QUIET: dict[str, Any] = {"latent": LATENT, "evaluate_images": 20, "evaluate_every": 0}
CONFIG = RunConfig(layout="model-parallel", d_nodes=2, rounds=4, simulate=True, batch_size=4, **QUIET)
OWN = Models(generator=own_networks.generator, discriminator=own_networks.discriminator)
IMAGES = torch.rand(8, *SHAPE, generator=torch.Generator().manual_seed(0)) * 2 - 1


def saved(folder: Path) -> dict[str, Tensor]:
    """The generator of node 0, and what the other nodes resume from."""
    states = {**read_present(folder), 0: checkpoint.load(checkpoint.find(folder), 0).tensors}
    return {f"{node}.{name}": tensor for node, state in states.items() for name, tensor in state.items()}


def assert_equal(found: dict[str, Tensor], expected: dict[str, Tensor]) -> None:
    torch.testing.assert_close(found, expected, rtol=0, atol=0)


def built(seed: int = 0) -> Models:
    torch.manual_seed(seed)
    return Models(generator=Generator(), discriminator=Discriminator())


def checked(config: RunConfig = CONFIG, **networks: Any) -> list[str]:
    ((role, network),) = networks.items()
    with registered(network, role) as name:
        return check_models(replace(config, **{role: name}), SHAPE)


class Applied(nn.Module):
    """A linear layer inside of a function."""

    def __init__(self, function: Callable[..., Any], sizes: tuple[int, int] = (64, 1)) -> None:
        super().__init__()
        self.function, self.layer = function, nn.Linear(*sizes)

    def forward(self, given: Tensor, labels: Tensor | None = None) -> Any:
        return self.function(self.layer, given.flatten(1))


@pytest.mark.parametrize(
    "config",
    [
        *(RUNS[name] for name in ("adaptive, switches", "hub", "hub, two generators", "models exchanged")),
        replace(RUNS["md-gan"], loss="wgan-gp"),
        replace(RUNS["fl-gan"], d_nodes=2, partition="iid", batch_size=200, loss="d2gan"),
        RUNS["gossip-gan"],
        RUNS["experts"],
    ],
    ids=lambda config: config.algorithm,
)
@pytest.mark.slow
@pytest.mark.sampled(1)
def test_a_resumed_run_equals_a_whole_one_whatever_the_caller_has_drawn(
    config: RunConfig, tmp_path: Path
) -> None:
    config = replace(config, rounds=8, **QUIET)
    train(replace(config, out=str(tmp_path / "whole")), models=OWN)
    torch.manual_seed(1), random.seed(1), np.random.seed(1)  # noqa: NPY002
    train(replace(config, rounds=5, out=str(tmp_path / "parts")), models=OWN)
    train(RunConfig(resume=str(tmp_path / "parts"), rounds=8))
    assert_equal(saved(tmp_path / "parts"), saved(tmp_path / "whole"))
    assert torch.equal(*(load_generator(tmp_path / name).sample(5) for name in ("parts", "whole")))
    assert random.random() == random.Random(1).random()
    assert np.random.rand() == np.random.RandomState(1).rand()  # noqa: NPY002


@pytest.mark.parametrize("algorithm", ["ac-gan", "experts"])
@pytest.mark.slow
def test_built_modules_are_copied_and_come_back_with_their_frozen_layers(
    algorithm: Any, tmp_path: Path
) -> None:
    config, models = replace(CONFIG, algorithm=algorithm, out=str(tmp_path)), built()
    before = copy.deepcopy(models.generator.state_dict())
    seen = []

    def callback(line: dict[str, Any]) -> None:
        seen.append(load_generator(tmp_path, models=models).sample(5))

    run(config, models=models, on_evaluation=callback, progress=False)
    assert_equal(models.generator.state_dict(), before)
    states = saved(tmp_path)
    assert torch.equal(states["0.g_state.frozen.weight"], before["frozen.weight"])
    assert torch.equal(load_generator(tmp_path, models=built(seed=1)).sample(5), seen[0])
    program = torch.export.load(tmp_path / "generator.pt2").module()
    assert program(torch.zeros(3, LATENT + (algorithm == "experts"))).shape == (3, *SHAPE)
    if algorithm == "ac-gan":
        Generator().load_state_dict(load_file(tmp_path / "generator.safetensors"))
    with pytest.raises(ValueError, match=r"load_generator\(.*models=Models.*generator\.pt2"):
        load_generator(tmp_path)
    with pytest.raises(ValueError, match="give the networks that the run was trained with"):
        load_generator(tmp_path, models=Models(generator=nn.Linear(LATENT, 64)))


@pytest.mark.processes
@pytest.mark.slow
def test_built_modules_and_lambdas_reach_local_processes(tmp_path: Path) -> None:
    config = replace(CONFIG, d_nodes=1, rounds=2)
    models = Models(generator=built().generator, discriminator=lambda shape: Discriminator())
    train(replace(config, simulate=False, out=str(tmp_path / "real")), models=models)
    train(replace(config, out=str(tmp_path / "simulated")), models=models)
    # Random layers draw other numbers in a simulation, and each of two steps moves a weight by 2e-4 or so.
    torch.testing.assert_close(
        saved(tmp_path / "real")["0.w"], saved(tmp_path / "simulated")["0.w"], atol=1e-3, rtol=0
    )


@pytest.mark.parametrize("tracks", [True, False])
def test_inference_normalizes_by_the_statistics_of_all_classes(tracks: bool) -> None:
    """The layer sees noise + 4 * label for labels with shares 3/4 and 1/4: mean 1, variance 1 + 3."""

    class Shifted(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.norm = nn.BatchNorm1d(2, track_running_stats=tracks)

        def forward(self, noise: Tensor, labels: Tensor) -> Tensor:
            return self.norm(noise + 4 * labels[:, None])

    module = Shifted()
    found = for_inference(module, 2, (3, 1))
    # 1,024 samples give the mean to 2 / 32 and the deviation to 2 %, so these values to 0.05.
    for label, expected in ((0, -0.5), (1, 1.5)):
        assert found(torch.zeros(1, 2), torch.tensor([label]))[0, 0].item() == pytest.approx(
            expected, abs=0.15
        )
    assert found.state_dict().keys() == module.state_dict().keys()


def test_inference_repeats_the_power_iteration_for_averaged_weights() -> None:
    layer = nn.utils.spectral_norm(nn.Linear(3, 3, bias=False))
    layer.weight_orig.data = torch.diag(torch.tensor([1.0, 4.0, 2.0]))
    torch.testing.assert_close(for_inference(layer, 3)(torch.eye(3)), layer.weight_orig / 4)


def with_deviation(layer: nn.Module, rows: Tensor) -> Tensor:
    return layer(rows + rows.std(0))


@pytest.mark.parametrize("kind", ["BatchNorm", "deviation", "deviation, zero weights"])
def test_a_discriminator_is_asked_about_batches_like_those_it_is_trained_on(kind: str) -> None:
    reference = nn.Sequential(nn.Flatten(), nn.BatchNorm1d(64), nn.Linear(64, 1))
    reference = reference if kind == "BatchNorm" else Applied(with_deviation)
    if "zero" in kind:
        nn.init.zeros_(reference.layer.weight)
    with registered(reference, "discriminator") as name:
        config = replace(CONFIG, discriminator=name, r1=0, d_learning_rate=1e-30)
        node = d_node_of(config, IMAGES)
    reals, fakes = node.batches.batch(0), (IMAGES[:4] / 2).requires_grad_(True)
    node.train(0, fakes, ())
    real, fake = (
        reference(torch.cat([reals, fakes])).split(4)
        if kind == "BatchNorm"
        else map(reference, (reals, fakes))
    )
    expected = gradient_of(softplus(-real).mean() + softplus(fake).mean(), reference)
    torch.testing.assert_close(last_gradient(node.discriminator), expected)
    (expected,) = torch.autograd.grad(softplus(-fake).mean(), fakes)
    torch.testing.assert_close(node.compute_feedback(fakes, ()), expected)


@pytest.mark.parametrize(
    "ending", [[nn.Sigmoid()], [nn.Flatten(0)], [nn.Sigmoid(), nn.Unflatten(1, (1, 1, 1))]], ids=str
)
def test_probabilities_and_other_shapes_become_the_same_logits(ending: list[nn.Module]) -> None:
    layer = nn.Linear(64, 1)  # it takes rows, and gets images
    with registered(nn.Sequential(layer, *ending), "discriminator") as name:
        net = build_discriminator(replace(CONFIG, discriminator=name), SHAPE)
        warnings = check_models(replace(CONFIG, discriminator=name), SHAPE)
    torch.testing.assert_close(net(IMAGES), layer(IMAGES.flatten(1)))
    assert ("ends in a Sigmoid" in "".join(warnings)) == isinstance(ending[0], nn.Sigmoid)


def test_lazy_layers_follow_the_seed_and_rows_become_images() -> None:
    with registered(nn.LazyLinear(64), "generator") as name:
        nets = [build_generator(replace(CONFIG, generator=name, seed=seed), SHAPE) for seed in (0, 0, 1)]
    assert torch.equal(nets[0].weight, nets[1].weight)
    assert not torch.equal(nets[0].weight, nets[2].weight)
    assert nets[0](torch.zeros(3, LATENT)).shape == (3, *SHAPE)


class Counting(nn.Linear):
    def __init__(self) -> None:
        super().__init__(LATENT, 64)
        self.register_buffer("calls", torch.tensor(0))

    def forward(self, noise: Tensor) -> Tensor:
        self.calls = self.calls + self.training
        return super().forward(noise)


class Once(torch.autograd.Function):
    """Has no second derivative, like many fused operators."""

    @staticmethod
    def forward(context: Any, values: Tensor) -> Tensor:
        return values.clone()

    @staticmethod
    def backward(context: Any, slopes: Tensor) -> Tensor:
        return torch.from_numpy(slopes.numpy().copy())


def centred(layer: nn.Module, noise: Tensor) -> Tensor:
    return layer(noise - noise.mean(0))


@pytest.mark.parametrize(
    ("generator", "words"),
    [
        (Generator(), None),
        (nn.Linear(LATENT, 64).eval(), r"call .train()"),
        (Counting(), "'calls' changes in training"),
        (Applied(centred, (LATENT, 64)), "depends on the others of its batch"),
    ],
)
def test_what_may_be_a_mistake_is_warned_of(generator: nn.Module, words: str | None) -> None:
    assert [words in text for text in checked(generator=generator)] == [True] * (words is not None)


ATTACH = r"dance\.gan\.attach"


@pytest.mark.parametrize(
    ("networks", "settings", "words"),
    [
        ({"generator": nn.Conv2d(3, 3, 3)}, {}, rf"cannot take \(4, 6\).*{ATTACH}"),  # image to image
        ({"generator": nn.Linear(100, 64)}, {}, "--latent"),
        ({"generator": nn.Sequential(nn.Linear(LATENT, 64), nn.Sigmoid())}, {}, "end it in Tanh"),
        ({"generator": Applied(centred, (LATENT, 64))}, {"algorithm": "experts"}, "others of its batch"),
        ({"generator": nn.Linear(LATENT, 81)}, {}, r"gives \(4, 81\).*--image-size"),
        ({"generator": nn.Linear(LATENT, 64).double()}, {}, r"float64; call \.float\(\)"),
        ({"generator": nn.Linear(LATENT, 64).requires_grad_(False)}, {}, "no parameters to train"),
        ({"generator": nn.Identity}, {}, "no parameters to train"),
        ({"generator": Counting}, {}, "give a built module"),
        ({"generator": lambda shape: None}, {}, "return an nn.Module"),
        ({"generator": "mlp"}, {}, "give a module"),
        ({"generator": Applied(centred, (LATENT, 64))}, {"conditional": True, "num_classes": 2}, "one class"),
        ({"discriminator": Applied(lambda f, x: (f(x), f(x)))}, {}, f"returns a tuple.*{ATTACH}"),
        ({"discriminator": nn.Conv2d(1, 1, 3)}, {}, f"one logit for each image.*{ATTACH}"),
        ({"discriminator": Applied(lambda f, x: f(x.detach()))}, {}, "do not detach its input"),
        ({"discriminator": Applied(lambda f, x: f(x) * torch.nan)}, {}, "not finite"),
        ({"discriminator": Applied(lambda f, x: f(Once.apply(x)))}, {}, "second derivative.*--r1 0"),
        ({"discriminator": Applied(threading.Lock())}, {}, "deepcopy fails"),
        ({"discriminator": nn.SyncBatchNorm(1)}, {}, "use BatchNorm"),
    ],
)
def test_what_cannot_be_trained_is_refused(
    networks: dict[str, Any], settings: dict[str, Any], words: str
) -> None:
    with pytest.raises(ValueError, match=words):
        checked(replace(CONFIG, **settings), **networks)


def test_without_the_penalty_no_second_derivative_is_needed(tmp_path: Path) -> None:
    models = Models(discriminator=Applied(lambda f, x: f(Once.apply(x))))
    assert train(replace(CONFIG, r1=0, out=str(tmp_path)), models=models).rounds == 4


@pytest.mark.parametrize(
    ("settings", "words"),
    [
        ({"loss": nn.BCELoss()}, r"dance\.gan\.Loss"),
        ({"g_optimizer": torch.optim.AdamW}, ATTACH),
        ({"augment": (torch.flipud,)}, ATTACH),
        ({"generator": nn.Linear(2, 2)}, "models=Models"),
        ({"data": IMAGES}, r"run\(config, data="),
        ({"algorithm": "experts", "experts": ExpertsConfig(distil=1)}, "--experts.distil.*drop it"),
    ],
)
def test_objects_among_the_settings_are_pointed_elsewhere(
    settings: dict[str, Any], words: str, tmp_path: Path
) -> None:
    with pytest.raises(ValueError, match=words):
        run(replace(CONFIG, out=str(tmp_path), **settings), models=Models(generator=nn.Linear(LATENT, 64)))
