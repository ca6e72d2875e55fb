"""Training on a simulated GPU has the bits of the CPU, and no operation takes tensors of two devices."""

from __future__ import annotations

from concurrent.futures import ProcessPoolExecutor
from dataclasses import replace
from functools import cache
from multiprocessing import get_context
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

pytest.importorskip("torch")

import simulated_gpu
import tiny_resnet
import torch
from own_networks import LATENT
from processes import run_ranks
from short_runs import RUNS as SHORT
from tiny_gan import as_rank
from torch._subclasses import FakeTensorMode
from torch.utils.data import TensorDataset

from dance.gan import AcganConfig, RunConfig, load_generator
from dance.gan.builtin.config.validation import validate
from dance.gan.builtin.data.augment import augment_images
from dance.gan.builtin.models.build import build_discriminator, build_generator
from dance.gan.builtin.output import checkpoint
from dance.gan.builtin.process import node_device
from dance.gan.builtin.run import train

pytestmark = pytest.mark.processes

GPU = "cuda:1"  # not the one that is current
WHOLE = "a run with files and evaluations"
CONVOLUTIONS = "convolutions, few photos"
RUNS = {
    **SHORT,
    CONVOLUTIONS: replace(
        SHORT["hub"],
        codec="none",
        model="dcgan",
        channels=4,
        d_norm="spectral",
        attention=True,
        mirror=True,
        augment=("colour", "shift", "cutout"),
    ),
    "centred sectors": replace(SHORT["ring"], topology=None, acgan=AcganConfig(sectors=True), centring=0.8),
    "weighted by shares": replace(SHORT["hub"], acgan=AcganConfig(feedback_weights="ua")),
    "gradient penalty": replace(SHORT["md-gan"], loss="wgan-gp"),
    "several generators": replace(SHORT["md-gan"], mixture=3),
    "two discriminators": replace(SHORT["md-gan"], loss="d2gan"),
}
PAINTERS = {
    f"painter, {algorithm}": RunConfig(
        algorithm=algorithm, model="painter", d_nodes=2, simulate=True, mirror=True, **more
    )
    for algorithm, more in (("ac-gan", {"conditional": True}), ("experts", {"codecs": {"model": "none"}}))
}
_OWN = {
    "latent": LATENT,
    "generator": "own_networks:generator",
    "discriminator": "own_networks:discriminator",
}
CUSTOM = {f"custom networks, {name}": replace(SHORT[name], **_OWN) for name in ("hub", "experts")}
ROUNDS = 4


def train_on(config: RunConfig, folder: Path, *devices: str) -> dict[str, torch.Tensor]:
    """Trains some rounds on each device in turn, and returns the generator's tensors and images."""
    shape = (3, 28, 28) if config.paints else (1, 8, 8)
    images = torch.rand(120, *shape, generator=torch.Generator().manual_seed(0)) * 2 - 1
    data = TensorDataset(images, torch.arange(120) % 2)
    config = replace(
        config, partition="iid", batch_size=5, evaluate_images=16, out=str(folder), resume="auto"
    )
    for turn, device in enumerate(devices, 1):
        train(replace(config, device=device, rounds=turn * ROUNDS), data=data)
    tensors = checkpoint.load(checkpoint.find(folder), 0).tensors
    return {**tensors, "images": load_generator(folder).sample(8, seed=0)}


def differences(
    config: RunConfig, first: tuple[str, ...], second: tuple[str, ...], most: float = 0.0
) -> list[str]:
    with TemporaryDirectory() as folder:
        one, other = (
            train_on(config, Path(folder, "one"), *first),
            train_on(config, Path(folder, "other"), *second),
        )
    assert one.keys() == other.keys()
    return [
        key for key in one if not torch.allclose(one[key].double(), other[key].double(), rtol=0, atol=most)
    ]


def painted(config: RunConfig) -> list[str]:
    """What is not finite in a painter. A CPU may train it in bfloat16, so that its bits differ."""
    with TemporaryDirectory() as folder, pytest.MonkeyPatch.context() as patch:
        tiny_resnet.write(Path(folder), width=64)
        patch.setenv("DANCE_PRETRAINED", folder)
        tensors = train_on(config, Path(folder, "run"), "cpu", GPU, "cpu")
    return [key for key, tensor in tensors.items() if not tensor.isfinite().all()]


def whole_run() -> list[str]:
    """What differs between the files of a run on the CPU and one that began on a GPU."""
    base = RunConfig(
        algorithm="standalone", d_nodes=1, g_widths=(8,), d_widths=(8,), evaluate_images=64, rounds=4
    )
    with TemporaryDirectory() as folder:
        one, other = f"{folder}/one", f"{folder}/other"
        train(replace(base, out=one))
        train(replace(base, out=other, rounds=2, device=GPU))
        done = train(RunConfig(resume=other, rounds=4))
        assert done.fid is not None
        saved, expected = (checkpoint.load(checkpoint.find(Path(each)), 0).tensors for each in (other, one))
    return [key for key in expected if not torch.equal(saved[key], expected[key])]


def devices() -> list[str]:
    """The devices that a run gets on a machine with two GPUs, and what it is told about a third."""
    with pytest.MonkeyPatch.context() as patch:
        text = [str(node_device(RunConfig(device=each))) for each in ("cpu", "auto", "cuda", GPU)]
        for name, value in (("RANK", "7"), ("WORLD_SIZE", "8"), ("LOCAL_RANK", "3")):
            patch.setenv(name, value)
        text += [str(node_device(RunConfig(device=each))) for each in ("cuda", "cuda:0")]
    with pytest.raises(ValueError, match=r"cuda:2: .* 2 GPUs; use cuda:0 to cuda:1"):
        validate(RunConfig(device="cuda:2"))
    return text


NETWORKS = (
    RunConfig(),
    RunConfig(model="dcgan", attention=True),
    RunConfig(model="dcgan", mixture=3),
    RunConfig(model="sngan", conditional=True, num_classes=4),
    RunConfig(model="sngan", grow_rounds=9),
    RunConfig(loss="d2gan"),
)


def fakes() -> list[str]:
    """Gradients that would not be on the GPU, for colour images of a size that real tensors take long for.

    Fake tensors follow the rules of torch's own CUDA kernels, and refuse to mix devices.
    """
    images, wrong = (3, 128, 128), []
    for config in NETWORKS:
        with torch.device("meta"):
            nets = build_generator(config, images), build_discriminator(config, images)
        with FakeTensorMode():
            given = torch.empty(5, config.latent, device=GPU)
            labelled = config.conditional or config.mixture > 1
            labels = [torch.zeros(5, dtype=torch.int64, device=GPU)] if labelled else []
            weights: list[torch.Tensor] = []
            for net in nets:
                own = {name: torch.empty(each.shape, device=GPU) for name, each in net.named_parameters()}
                weights += [each.requires_grad_() for each in own.values()]
                own |= {name: torch.empty(each.shape, device=GPU) for name, each in net.named_buffers()}
                given = torch.func.functional_call(net, own, (given, *labels))
                if given.dim() == 4:
                    assert given.shape == (5, *images)
                    given = augment_images(given, ("colour", "shift", "cutout"), seed=0)
            gradients = torch.autograd.grad(given.sum(), weights, allow_unused=True)
            wrong += [str(each.device) for each in gradients if each is not None and str(each.device) != GPU]
    return wrong


def work(library: str) -> dict[str, list[str]]:
    torch.set_num_threads(1)
    simulated_gpu.start(Path(library))
    # Convolutions take another algorithm on GPUs. An Adam step is as long as the learning rate, 2e-4: other
    # noise or another batch would show.
    devices_in_turn = (GPU, "cpu", GPU)
    return {
        **{
            name: differences(config, ("cpu",) * 3, devices_in_turn, 1e-5 * (name == CONVOLUTIONS))
            for name, config in RUNS.items()
        },
        **{name: painted(config) for name, config in PAINTERS.items()},
        **{name: differences(config, ("cpu", GPU), ("cpu", GPU)) for name, config in CUSTOM.items()},
        WHOLE: whole_run(),
        "fakes": fakes(),
        "devices": devices(),
        "faults": simulated_gpu.faults(),
    }


@cache
def ran() -> dict[str, list[str]]:
    """All tests that ask are marked slow, or the work would be done once for each tier."""
    if reason := simulated_gpu.missing():
        pytest.skip(reason)
    with ProcessPoolExecutor(1, get_context("spawn")) as pool:
        return pool.submit(work, str(simulated_gpu.build())).result()


@pytest.mark.slow
@pytest.mark.parametrize("name", [*RUNS, WHOLE, "fakes", "faults"])
@pytest.mark.sampled(4)
def test_a_gpu_trains_with_the_bits_of_the_cpu(name: str) -> None:
    assert ran()[name] == []


@pytest.mark.slow
@pytest.mark.parametrize("name", CUSTOM)
def test_a_gpu_repeats_the_training_of_custom_networks(name: str) -> None:
    assert ran()[name] == []


@pytest.mark.slow
@pytest.mark.parametrize("name", PAINTERS)
def test_a_painter_resumes_on_a_gpu_and_back(name: str) -> None:
    assert ran()[name] == []


@pytest.mark.slow
def test_processes_take_the_gpus_in_turn() -> None:
    assert ran()["devices"] == ["cpu", "cuda:0", "cuda:0", "cuda:1", "cuda:1", "cuda:0"]


def train_at_rank(rank: int, config: RunConfig, folder: Path) -> list[str]:
    simulated_gpu.start(simulated_gpu.build())
    for device in ("cpu", GPU):
        with as_rank(rank, config):
            train(replace(config, device=device, out=str(folder / device[:3])))
    return simulated_gpu.faults()


@pytest.mark.slow
@pytest.mark.parametrize("name", ["hub", "adaptive, switches"])
def test_the_engine_trains_on_gpus_with_the_bits_of_the_cpu(name: str, tmp_path: Path) -> None:
    simulated_gpu.require()
    config = replace(RUNS[name], d_nodes=2, partition="iid", simulate=False, links=None, compute=None)
    assert run_ranks(train_at_rank, 3, config, tmp_path) == [[]] * 3
    on_cpu, on_gpu = (checkpoint.load(checkpoint.find(tmp_path / each), 0).tensors for each in ("cpu", "cud"))
    torch.testing.assert_close(on_gpu, on_cpu, rtol=0, atol=0)


@pytest.mark.slow
def test_a_pipeline_trains_on_gpus(tmp_path: Path) -> None:
    """Its lag depends on timing, so the bits may differ from the CPU's."""
    simulated_gpu.require()
    config = replace(RUNS["hub"], d_nodes=2, partition="iid", simulate=False, compute=None)
    config = replace(config, acgan=AcganConfig(pipeline=True), links="100mbit,20ms")
    assert run_ranks(train_at_rank, 3, config, tmp_path) == [[]] * 3
    generator = load_generator(tmp_path / "cud")
    assert generator.round == config.rounds
    assert generator.sample(4).isfinite().all()


@pytest.mark.skipif(torch.cuda.is_available(), reason="this machine has a GPU")
def test_a_gpu_that_is_not_there_is_refused_with_the_remedy() -> None:
    assert node_device(RunConfig(device="auto")) == torch.device("cpu")
    for device in ("cuda", "cuda:1"):
        with pytest.raises(ValueError, match=f"--device: {device}: this machine has .*--device cpu"):
            validate(RunConfig(device=device))
    with pytest.raises(ValueError, match="unknown 'gpu'; choose from auto, cpu, cuda"):
        validate(RunConfig(device="gpu"))
