"""Local SGD, gossip and DDP of two ranks, saved in the middle of a round: pickles, snapshots, `Checkpoints`.

Only public names are used. In every step a rank adds the same move, of at most 1 an element, to its model.
Plain averaging therefore ends at the start plus `STEPS` mean moves, however the messages are cut.
"""

from __future__ import annotations

import math
import pickle
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.nn.parallel import DistributedDataParallel

import dance
import dance.fsdp
from dance.elastic import Checkpoints
from dance.local_sgd import LocalSGD, diloco

SAVED, STEPS = 7, 12
LOCAL: dict[str, dict[str, Any]] = {
    "plain": {"every": 4},
    "delay": {"every": 4, "delay": 2},  # what step 6 sent lands in step 8
    "auto": {"every": "auto", "delay": 2, "steps": 100, "budget": "1 MB"},
    "auto codec": {"every": "auto", "codec": "auto"},
    "sparse": {"every": 4, "codec": "topk:ratio=0.25"},
    "diloco": {"every": 4, "codec": "none", "outer_optimizer": diloco},
}
_FLOATS = 1e-4  # some tens of roundings of values below 32
BOUNDS = {
    # Each `sync` leaves at most 1/127 of what is owed, and 4 moves were owed before the third from last.
    "plain": _FLOATS,
    # One level of int8 for the whole run: other parts or intervals round differently.
    "delay": STEPS / 127,
    "auto": STEPS / 127,
    "auto codec": math.inf,  # what sparse rounds forget depends on the measured times
    **dict.fromkeys(("sparse", "diloco", "gossip", "ddp", "fsdp"), _FLOATS),
}
"""How far a continued run may end from the recorded one. A lost step is about 0.9, lost residuals 0.01."""
_CHECKPOINTS = ("plain", "delay", "ddp", "fsdp")


def _model(kind: str) -> nn.Module:
    torch.manual_seed(0)
    if kind in ("sparse", "ddp", "fsdp"):  # one tensor, so that selections do not depend on packing
        return nn.Linear(8, 8, bias=False)
    return nn.Sequential(nn.Linear(6, 6), nn.BatchNorm1d(6), nn.Linear(6, 4))


def _floats(model: nn.Module) -> list[Tensor]:
    return [each for each in model.state_dict().values() if each.is_floating_point()]


def _flat(model: nn.Module) -> Tensor:
    return torch.cat([getattr(each, "full_tensor", each.clone)().flatten() for each in _floats(model)])


def _move(model: nn.Module, averager: Any, steps: int) -> None:
    for _ in range(steps):
        generator = torch.Generator().manual_seed(dist.get_rank())
        for each in _floats(model):
            each += 2 * torch.rand(each.shape, generator=generator) - 1
        averager.step()


def _averager(kind: str, model: nn.Module) -> Any:
    if kind == "gossip":
        return dance.ChocoGossip(model, dance.topology.complete(2), "sign")
    return LocalSGD(model, **LOCAL[kind])


def _finish(kind: str, model: nn.Module, averager: Any) -> Tensor:
    _move(model, averager, STEPS - SAVED)
    if kind not in ("sparse", "diloco", "gossip"):  # these end with a round
        averager.sync()
        averager.sync()
    return _flat(model)


def _checkpointed(kind: str, folder: Path, *, saves: bool) -> Tensor:
    """Saves after `SAVED` steps, or resumes there; returns the model at the end."""
    model = trained = _model(kind)
    if kind in LOCAL:
        local = _averager(kind, model)
        saved = Checkpoints(folder / kind, model=model, local=local)
        if saves:
            _move(model, local, SAVED)
            saved.save(SAVED)
        else:
            assert saved.resume() == SAVED
        return _finish(kind, model, local)
    compression: Any
    if kind == "ddp":
        trained = DistributedDataParallel(model)
        compression = dance.ddp.attach(trained, "topk:ratio=0.25", min_bytes=0)
    else:
        from torch.distributed.fsdp import fully_shard

        fully_shard(model, mesh=init_device_mesh("cpu", (dist.get_world_size(),)))
        compression = dance.fsdp.attach(model, "topk:ratio=0.25", min_bytes=0)
    optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.5)
    data = torch.Generator().manual_seed(dist.get_rank())
    saved = Checkpoints(folder / kind, model=model, optimizer=optimizer, compression=compression, data=data)
    assert saved.resume() == (0 if saves else SAVED)
    for step in range(0 if saves else SAVED, STEPS):
        optimizer.zero_grad()
        (trained(torch.eye(8)) * torch.rand(8, 8, generator=data)).sum().backward()
        optimizer.step()
        if step + 1 == SAVED:
            saved.save(SAVED)
    return _flat(model)


def begin(rank: int, folder: str) -> None:
    """Writes trainers-RANK.pt, with the ends of the uninterrupted runs, and checkpoints/."""
    found = {}
    for kind in (*LOCAL, "gossip"):
        model = _model(kind)
        averager = _averager(kind, model)
        _move(model, averager, SAVED)
        found[kind] = {
            "state": averager.state_dict(),
            "model": {name: each.clone() for name, each in model.state_dict().items()},
            "pickle": torch.frombuffer(bytearray(pickle.dumps((model, averager))), dtype=torch.uint8),
            "round": averager.round,
        }
        assert kind != "delay" or found[kind]["state"]["message"] is not None
        found[kind]["end"] = _finish(kind, model, averager)
    ends = {kind: _checkpointed(kind, Path(folder, "checkpoints"), saves=True) for kind in _CHECKPOINTS}
    torch.save({"kinds": found, "checkpoints": ends}, f"{folder}/trainers-{rank}.pt")


def go_on(rank: int, folder: str) -> dict[tuple[str, str], tuple[Any, Any]]:
    """The model at the end and the recorded one, by kind and by the form in which it was saved."""
    saved = torch.load(f"{folder}/trainers-{rank}.pt", weights_only=True)
    found = {}
    for kind, own in saved["kinds"].items():
        model = _model(kind)
        averager = _averager(kind, model)
        model.load_state_dict(own["model"])
        averager.load_state_dict(own["state"])
        forms = {"state_dict": (model, averager), "pickle": pickle.loads(own["pickle"].numpy().tobytes())}
        for form, (model, averager) in forms.items():
            assert averager.round == own["round"], (kind, form)
            found[kind, form] = _finish(kind, model, averager), own["end"]
    for kind, end in saved["checkpoints"].items():
        found[kind, "Checkpoints"] = _checkpointed(kind, Path(folder, "checkpoints"), saves=False), end
    dist.barrier()
    return {key: (now.numpy(), then.numpy()) for key, (now, then) in found.items()}
