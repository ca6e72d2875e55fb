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
from short_training import CONVOLUTIONS, CUSTOM, PAINTERS, RUNS, devices_of, found, states_of, trained
from torch._subclasses import FakeTensorMode

from dance.gan import RunConfig
from dance.gan.builtin.config.process import node_device
from dance.gan.builtin.config.validation import validate
from dance.gan.builtin.data.augment import augment_images
from dance.gan.builtin.launch.engine import train
from dance.gan.builtin.models.build import discriminator, generator
from dance.gan.builtin.output import checkpoint

pytestmark = pytest.mark.processes

GPU = "cuda:1"  # not the one that is current
WHOLE = "a run with files and evaluations"


def differences(name: str) -> list[str]:
    """What differs between the devices after some rounds, and after more from the other's checkpoint."""
    on_cpu, on_gpu = trained(name, "cpu"), trained(name, GPU)
    assert devices_of(on_gpu) == {torch.device(GPU)}
    before, expected = found(on_cpu), found(trained(name, "cpu", states_of(on_cpu)))
    after = {
        "trained on a GPU": (before, found(on_gpu)),
        "resumed on the CPU": (expected, found(trained(name, "cpu", states_of(on_gpu)))),
        "resumed on a GPU": (expected, found(trained(name, GPU, states_of(on_cpu)))),
    }
    assert all(one.keys() == other.keys() for one, other in after.values())
    # Convolutions take another algorithm on GPUs. An Adam step is as long as the learning rate, 2e-4: other
    # noise or another batch would show.
    most = 1e-5 if name == CONVOLUTIONS else 0.0
    return [
        f"{when}: {key}"
        for when, (one, other) in after.items()
        for key in one
        if not torch.allclose(one[key].double(), other[key].double(), rtol=0, atol=most)
    ]


def painted(name: str) -> list[str]:
    """What is wrong with a painter's images. A CPU may train it in bfloat16, so that its bits differ."""
    with TemporaryDirectory() as folder, pytest.MonkeyPatch.context() as patch:
        tiny_resnet.write(Path(folder), width=64)
        patch.setenv("DANCE_PRETRAINED", folder)
        on_gpu = trained(name, GPU, states_of(trained(name, "cpu")))
        assert devices_of(on_gpu) == {torch.device(GPU)}
        on_cpu = trained(name, "cpu", states_of(on_gpu), rounds=0)
        return (
            []
            if torch.allclose(on_gpu.generator.sample(8), on_cpu.generator.sample(8), atol=1e-3)
            else ["images"]
        )


def repeated(name: str) -> list[str]:
    """What differs between two runs on a GPU that resume the CPU's, with dropout and buffers."""
    one, other = (found(trained(name, GPU, states_of(trained(name, "cpu")))) for _ in range(2))
    return [key for key in one if not torch.equal(one[key], other[key])]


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
            nets = generator(config, images), discriminator(config, images)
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
    results = {name: differences(name) for name in RUNS} | {name: painted(name) for name in PAINTERS}
    return {
        **results,
        **{name: repeated(name) for name in CUSTOM},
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
def test_a_painter_resumes_on_a_gpu_and_draws_there_what_it_draws_on_the_cpu(name: str) -> None:
    assert ran()[name] == []


@pytest.mark.slow
def test_processes_take_the_gpus_in_turn() -> None:
    assert ran()["devices"] == ["cpu", "cuda:0", "cuda:0", "cuda:1", "cuda:1", "cuda:0"]


@pytest.mark.skipif(torch.cuda.is_available(), reason="this machine has a GPU")
def test_a_gpu_that_is_not_there_is_refused_with_the_remedy() -> None:
    assert node_device(RunConfig(device="auto")) == torch.device("cpu")
    for device in ("cuda", "cuda:1"):
        with pytest.raises(ValueError, match=f"--device: {device}: this machine has .*--device cpu"):
            validate(RunConfig(device=device))
    with pytest.raises(ValueError, match="unknown 'gpu'; choose from auto, cpu, cuda"):
        validate(RunConfig(device="gpu"))
