"""Whatever torch is set to, and however parameters lie in memory: the same bits."""

from __future__ import annotations

import ast
import json
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from hashlib import blake2b
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
import torch.distributed as dist
from processes import run_once
from torch.nn.parallel import DistributedDataParallel

import dance
import dance.distributed as dd
from dance import topology
from dance.gan import RunConfig, run
from dance.local_sgd import LocalSGD

pytestmark = [pytest.mark.processes, pytest.mark.slow]

SHAPES = {"conv": (6, 8, 3, 5), "matrix": (40, 30), "vector": (7,)}


@contextmanager
def default(kind: str, value: Any, plain: Any) -> Iterator[None]:
    getattr(torch, f"set_default_{kind}")(value)
    try:
        yield
    finally:
        getattr(torch, f"set_default_{kind}")(plain)


@contextmanager
def deterministic() -> Iterator[None]:
    """Memory that nobody has written to holds NaN."""
    torch.use_deterministic_algorithms(True)
    assert torch.utils.deterministic.fill_uninitialized_memory
    try:
        yield
    finally:
        torch.use_deterministic_algorithms(False)


@contextmanager
def more_threads() -> Iterator[None]:
    """Set in another thread, as a library may do."""
    for number in (3, 1):
        thread = threading.Thread(target=torch.set_num_threads, args=(number,))
        thread.start()
        thread.join()
        if number == 3:
            yield


SETTINGS: dict[str, Callable[[], AbstractContextManager[Any]]] = {
    "plain": nullcontext,
    "float64": partial(default, "dtype", torch.float64, torch.float32),
    "bfloat16": partial(default, "dtype", torch.bfloat16, torch.float32),
    "meta": partial(default, "device", "meta", None),
    "deterministic": deterministic,
    "autocast": partial(torch.autocast, "cpu", torch.bfloat16),
    "threads": more_threads,
}


def as_made(x: torch.Tensor) -> torch.Tensor:
    return x.clone()


def turned(x: torch.Tensor) -> torch.Tensor:
    """The same values, with the last dimension first in memory."""
    return x.movedim(-1, 0).clone(memory_format=torch.contiguous_format).movedim(0, -1)


def in_one_storage(x: torch.Tensor) -> torch.Tensor:
    """Every other element of a larger tensor."""
    return torch.stack([x, x], dim=-1)[..., 0]


LAYOUTS: dict[str, Callable[[torch.Tensor], torch.Tensor]] = {
    "as made": as_made,
    "turned": turned,
    "with gaps": in_one_storage,
}


class Given(torch.nn.Module):
    """Its gradients are the coefficients it is called with, to the bit, whatever torch is set to."""

    def __init__(self, lay: Callable[[torch.Tensor], torch.Tensor]) -> None:
        super().__init__()
        for name, each in values(0).items():
            self.register_parameter(name, torch.nn.Parameter(lay(each)))

    def forward(self, given: dict[str, torch.Tensor]) -> torch.Tensor:
        return sum((each * given[name]).sum() for name, each in self.named_parameters())  # type: ignore[return-value]


def values(seed: int) -> dict[str, torch.Tensor]:
    random = np.random.default_rng(seed)
    return {
        name: torch.from_numpy(random.standard_normal(shape, np.float32)) for name, shape in SHAPES.items()
    }


def digest(tensors: Any) -> str:
    found = blake2b(digest_size=8)
    for each in tensors:
        assert each.dtype == torch.float32, each.dtype
        found.update(each.detach().contiguous().numpy().tobytes())
    return found.hexdigest()


def descend(parameters: Any, gradients: Any) -> None:
    with torch.no_grad():
        for parameter, gradient in zip(parameters, gradients, strict=True):
            parameter -= gradient * 0.125


def with_ddp(codec: str, lay: Callable[[torch.Tensor], torch.Tensor]) -> str:
    model = Given(lay)
    ddp = DistributedDataParallel(model)
    state = dance.ddp.attach(ddp, codec, min_bytes=0)
    for step in range(4):
        ddp.zero_grad()
        ddp(values(10 * step + dist.get_rank())).backward()
        descend(model.parameters(), [each.grad for each in model.parameters()])
    owed = state.state_dict()["residuals"]["residuals"]
    return digest([*model.parameters(), *(owed[name] for name in sorted(owed))])


def with_local_sgd(codec: str, lay: Callable[[torch.Tensor], torch.Tensor], inference: bool = False) -> str:
    model = Given(lay)
    local = LocalSGD(model, every=2, codec=codec)
    for step in range(4):
        descend(model.parameters(), values(10 * step + dist.get_rank()).values())
        with torch.inference_mode(inference and step < 2):
            local.step()
    return digest(model.parameters())


def with_gossip(codec: str, lay: Callable[[torch.Tensor], torch.Tensor], inference: bool = False) -> str:
    model = Given(lay)
    gossip = dance.ChocoGossip(model, topology.ring(2), codec)
    for step in range(4):
        descend(model.parameters(), values(10 * step + dist.get_rank()).values())
        with torch.inference_mode(inference and step < 2):
            gossip.step()
    return digest(model.parameters())


def by_hand(codec: str, lay: Callable[[torch.Tensor], torch.Tensor], inference: bool = False) -> str:
    feedback, found = dance.ErrorFeedback(codec), []
    for step in range(3):
        for name, each in values(10 * step + dist.get_rank()).items():
            x = lay(each)
            with torch.inference_mode(inference and step < 2):
                dd.all_reduce(x, codec=codec, feedback=feedback, key=name, min_bytes=0)
                found += [x, dance.decode(feedback.encode(lay(each), f"{name} alone"))]
    return digest(found)


WAYS: dict[str, Callable[..., str]] = {
    **{f"DDP {codec}": partial(with_ddp, codec) for codec in ("int8", "topk:ratio=0.05", "powersgd:rank=2")},
    "local SGD": partial(with_local_sgd, "int4"),
    "gossip": partial(with_gossip, "sign"),
    "by hand": partial(by_hand, "int8:block=64"),
}


def work(rank: int, world: int) -> dict[tuple[str, str, str], str]:
    answers = {}
    for setting, enter in SETTINGS.items():
        for layout, lay in LAYOUTS.items():
            if setting != "plain" and layout != "as made":
                continue
            for way, train in WAYS.items():
                with enter():
                    answers[setting, layout, way] = train(lay)
    for way, train in WAYS.items():
        if not way.startswith("DDP"):  # what is begun in inference mode goes on outside of it
            answers["inference", "as made", way] = train(as_made, inference=True)
    return answers


@pytest.mark.parametrize("way", WAYS)
def test_training_has_the_same_bits(way: str) -> None:
    for answers in run_once(work, 2):
        found = {place[:2]: each for place, each in answers.items() if place[2] == way}
        plain = found["plain", "as made"]
        assert not [place for place, each in found.items() if each != plain]


def test_a_gan_has_the_same_bits(tmp_path: Path) -> None:
    """Its networks, its data and its judge are ours, whatever the program around has set torch to."""
    found = []
    for dtype, device in ((torch.float32, "cpu"), (torch.float64, "meta")):
        folder = tmp_path / device
        config = RunConfig(
            data="gaussians", d_nodes=2, rounds=3, batch_size=8, simulate=True, out=str(folder)
        )
        with default("dtype", dtype, torch.float32), default("device", device, None):
            run(config)
        last = json.loads((folder / "metrics.jsonl").read_text().splitlines()[-1])
        found.append({name: last[name] for name in ("d_loss", "g_loss", "fid")})
    assert found[0] == found[1]


def test_tensors_of_the_library_name_their_dtype_and_device() -> None:
    """GANs and their judge set torch's defaults for themselves (`common.torch_defaults`)."""
    makers = {"empty", "zeros", "ones", "full", "tensor", "arange", "rand", "randn", "randint", "randperm"}
    root = Path(dance.__file__).parent
    rooms = ("ddp", "distributed", "fsdp", "gossip", "local_sgd")
    files = [path for room in rooms for path in (root / room).rglob("*.py")]
    vague = [
        f"{path.name}:{call.lineno}: {ast.unparse(call)}"
        for path in files
        for call in ast.walk(ast.parse(path.read_text()))
        if isinstance(call, ast.Call)
        and ast.unparse(call.func) in {f"torch.{name}" for name in makers}
        and not {"dtype", "device"} <= {each.arg for each in call.keywords}
    ]
    assert not vague
