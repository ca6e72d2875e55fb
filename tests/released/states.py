"""Snapshots of two ranks: what a release saved half way, and whether what it owed arrives after loading it.

Each kind of state has a function that begins with `saved` None, and goes on with what it returned then. All
gradients and moves after loading are zero, so what still comes is what the snapshot held.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.nn.parallel import DistributedDataParallel

import dance
import dance.distributed as dd
import dance.fsdp
import dance.local_sgd

Saved = dict[str, Any]
_ZEROS = torch.zeros(8, 8)


def _given(rank: int) -> torch.Tensor:
    return torch.randn(8, 8, generator=torch.Generator().manual_seed(rank))


def _missing(arrived: torch.Tensor, due: torch.Tensor) -> float:
    return float((arrived - due).abs().max())


def feedback(rank: int, saved: Saved | None) -> Any:
    """An ErrorFeedback: 16 of 64 elements are sent at once, the others with the next three packets."""
    kept = dance.ErrorFeedback("topk:ratio=0.25")
    if saved is None:
        sent = dance.decode(kept.encode(_given(rank), key="t"))
        return {"sent": sent, "due": _given(rank), "state": kept.state_dict()}
    kept.load_state_dict(saved["state"])
    rest = [dance.decode(kept.encode(_ZEROS, key="t")) for _ in range(3)]
    return _missing(sum(rest, saved["sent"]), saved["due"])


def _ddp(codec: str, steps: int) -> Callable[[int, Saved | None], Any]:
    def run(rank: int, saved: Saved | None) -> Any:
        model = DistributedDataParallel(torch.nn.Linear(8, 8, bias=False))
        weight = model.module.weight
        state = dance.ddp.CompressionState(codec, min_bytes=0)
        if saved is not None:
            state.load_state_dict(saved["state"])
        dance.ddp.attach(model, state=state)

        def step(gradient: torch.Tensor) -> torch.Tensor:
            weight.grad = None
            (model(torch.eye(8)) * gradient.T).sum().backward()
            assert weight.grad is not None
            return weight.grad.clone()

        if saved is None:
            sent = step(_given(rank)) + step(_given(rank))
            return {"sent": sent, "due": _given(0) + _given(1), "state": state.state_dict()}
        return _missing(sum((step(_ZEROS) for _ in range(steps)), saved["sent"]), saved["due"])

    return run


def fsdp(rank: int, saved: Saved | None) -> Any:
    """FSDP2 on a mesh of both ranks."""
    from torch.distributed.fsdp import fully_shard

    model = torch.nn.Linear(8, 8, bias=False)
    fully_shard(model, mesh=init_device_mesh("cpu", (dist.get_world_size(),)))
    compression = dance.fsdp.attach(model, "topk:ratio=0.25", min_bytes=0)

    def step(gradient: torch.Tensor) -> torch.Tensor:
        model.zero_grad()
        (model(torch.eye(8)) * gradient.T).sum().backward()
        whole: torch.Tensor = model.weight.grad.full_tensor()  # type: ignore[union-attr, operator]
        return whole

    if saved is None:
        return {
            "sent": step(_given(rank)),
            "due": (_given(0) + _given(1)) / 2,
            "state": compression.state_dict(),
        }
    compression.load_state_dict(saved["state"])
    return _missing(sum((step(_ZEROS) for _ in range(4)), saved["sent"]), saved["due"])


def local_sgd(rank: int, saved: Saved | None) -> Any:
    """Saved one step before an outer one; both ranks then stand where their moves lead on average."""
    weight = torch.zeros(8, 8)
    local = dance.local_sgd.LocalSGD(
        {"w": weight}, every=2, codec="topk:ratio=0.25", outer_optimizer=dance.local_sgd.outer.averaging
    )
    if saved is None:
        for _ in range(3):
            weight += _given(rank)
            local.step()
        return {"w": weight, "due": 1.5 * (_given(0) + _given(1)), "state": local.state_dict()}
    local.load_state_dict(saved["state"])
    weight.copy_(saved["w"])
    assert local.step(), "the count of inner steps is lost"
    for _ in range(7):
        local.sync()
    return _missing(weight, saved["due"])


def choco(rank: int, saved: Saved | None) -> Any:
    """Gossip goes on towards the mean from where it was: what the neighbours know of each other is kept."""
    weight = _given(rank) if saved is None else saved["w"]
    gossip = dance.ChocoGossip({"w": weight}, dance.topology.complete(2), "int8")
    if saved is None:
        for _ in range(3):
            gossip.step()
        return {"w": weight, "due": (_given(0) + _given(1)) / 2, "state": gossip.state_dict()}
    gossip.load_state_dict(saved["state"])
    assert gossip.round == 3
    gossip.step()
    return _missing(weight, saved["due"])


def policy(rank: int, saved: Saved | None) -> Any:
    """What "auto" has learnt of the link."""
    if saved is None:
        for _ in range(30):
            dd.all_reduce(torch.ones(1 << 12), codec="auto", min_bytes=0)
        return {"state": dd.policy().state_dict()}
    dd.policy().load_state_dict(saved["state"])
    dd.all_reduce(torch.ones(1 << 12), codec="auto", min_bytes=0)
    return 0.0


KINDS: dict[str, Callable[[int, Saved | None], Any]] = {
    "feedback": feedback,
    "ddp int8": _ddp("int8", 3),
    "ddp topk": _ddp("topk:ratio=0.25", 7),
    "ddp powersgd": _ddp("powersgd:rank=2", 40),
    "ddp auto": _ddp("auto", 3),
    "fsdp": fsdp,
    "local_sgd": local_sgd,
    "choco": choco,
    "policy": policy,
}


def begin(rank: int, folder: str) -> None:
    torch.save({kind: run(rank, None) for kind, run in KINDS.items()}, f"{folder}/states-{rank}.pt")


def go_on(rank: int, folder: str) -> dict[str, float]:
    """The largest element that is missing at the end, by kind."""
    saved = torch.load(f"{folder}/states-{rank}.pt", weights_only=True)
    answers = {kind: run(rank, saved[kind]) for kind, run in KINDS.items()}
    dist.barrier()
    return answers
