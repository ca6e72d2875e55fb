"""States of "lowrank" and of the look-ahead under DDP and HSDP, and whether what they owe arrives later.

The gradients do not depend on the weights. They are zero after loading, so what still comes is what the state
held, wherever the look-ahead puts the weights.
"""

from __future__ import annotations

import pickle
from pathlib import Path
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.nn.parallel import DistributedDataParallel

import dance
from dance.elastic import Checkpoints

RANKS = 4
KINDS = {
    "ddp-lowrank": ("ddp", "lowrank:bits=0.5"),
    "ddp-automatic": ("ddp", "lowrank"),
    "ddp-sign": ("ddp", "sign"),
    "hsdp-lowrank": ("hsdp", "lowrank:bits=0.5"),
    "hsdp-sign": ("hsdp", "sign"),
}
_WIDTH = 32
_STEPS = 3


class _Run:
    """One matrix under an optimizer with momentum, which has a look-ahead."""

    def __init__(self, kind: str, folder: Path) -> None:
        from torch.distributed.fsdp import fully_shard

        wrapper, codec = KINDS[kind]
        torch.manual_seed(0)
        self.layer = nn.Linear(_WIDTH, _WIDTH, bias=False)
        if wrapper == "ddp":
            self.model = DistributedDataParallel(self.layer)
            attach = dance.ddp.attach
        else:
            mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("replicate", "shard"))
            self.model = fully_shard(self.layer, mesh=mesh)
            attach = dance.fsdp.attach
        self.optimizer = torch.optim.SGD(self.model.parameters(), 0.01, momentum=0.9)
        self.compression = attach(self.model, codec, optimizer=self.optimizer, min_bytes=0)
        self.checkpoints = Checkpoints(
            folder / kind, model=self.layer, optimizer=self.optimizer, compression=self.compression
        )

    def step(self, gradient: Tensor) -> Tensor:
        """Returns what has arrived of the ranks' mean gradient."""
        self.optimizer.zero_grad()
        loss = (self.model(torch.eye(_WIDTH)) * gradient.T).sum()
        loss.backward()
        arrived = self.layer.weight.grad
        arrived = arrived.full_tensor() if hasattr(arrived, "full_tensor") else arrived.clone()
        self.optimizer.step()
        return arrived

    def drain(self) -> Tensor:
        """Returns what two steps at the saved rate deliver, plus the rest in a step without compression."""
        zeros = torch.zeros(_WIDTH, _WIDTH)
        arrived = self.step(zeros) + self.step(zeros)
        self.compression.codec = dance.codec("none")
        return arrived + self.step(zeros)


def _make_gradient(rank: int) -> Tensor:
    return torch.from_numpy(np.random.RandomState(rank).randn(_WIDTH, _WIDTH)).float()


def begin(rank: int, folder: Path) -> None:
    """Writes `Checkpoints` of each kind, and states-RANK.pt with snapshots, pickles and what they owe."""
    mean_gradient = sum(map(_make_gradient, range(RANKS))) / RANKS
    states = {}
    for kind in KINDS:
        run = _Run(kind, folder)
        arrived = sum(run.step(_make_gradient(rank)) for _ in range(_STEPS))
        run.checkpoints.save(_STEPS)
        states[kind] = {"owed": _STEPS * mean_gradient - arrived, "state": run.compression.state_dict()}
        if kind == "ddp-lowrank":
            data = bytearray(pickle.dumps(run.compression))
            states[kind]["pickle"] = torch.frombuffer(data, dtype=torch.uint8)
    torch.save(states, folder / f"states-{rank}.pt")


def go_on(rank: int, folder: Path) -> dict[tuple[str, str], tuple[Any, Any]]:
    """Returns what arrives after loading and what was owed, by kind and by the form of the state."""
    gradients = {}
    for kind, saved in torch.load(folder / f"states-{rank}.pt", weights_only=True).items():
        snapshots = {"state_dict": saved["state"]}
        if "pickle" in saved:
            snapshots["pickle"] = pickle.loads(saved["pickle"].numpy().tobytes()).state_dict()
        for form, snapshot in snapshots.items():
            run = _Run(kind, folder)
            run.compression.load_state_dict(snapshot)
            gradients[kind, form] = run.drain().numpy(), saved["owed"].numpy()
        run = _Run(kind, folder)
        assert run.checkpoints.resume() == _STEPS
        gradients[kind, "Checkpoints"] = run.drain().numpy(), saved["owed"].numpy()
    dist.barrier()
    return gradients
