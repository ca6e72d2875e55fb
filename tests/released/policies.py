"""Pickles of a meter and of policies that two ranks have used."""

from __future__ import annotations

import pickle
from pathlib import Path

import torch

import dance.distributed as dd
from dance.bandwidth import LinkMeter
from dance.policy import Auto, PerLayer, Policy, Table


def _use(meter: LinkMeter, policies: list[Policy]) -> None:
    meter.observe(1_250_000, seconds=0.1)
    assert round(meter.estimate().rate_mbps) == 100
    for policy in policies:
        for _ in range(12):
            values = torch.ones(1 << 16)
            dd.all_reduce(values, codec=policy)
            assert round(values.mean().item()) == 2
        policy.load_state_dict(policy.state_dict())


def begin(rank: int, folder: Path) -> None:
    meter = LinkMeter()
    calibration = Table(folder / "codecs.json").calibration
    policies = [Auto(), Table(calibration), PerLayer({"*.bias": "none"}, default=Auto())]
    _use(meter, policies)
    (folder / f"policies-{rank}.pickle").write_bytes(pickle.dumps((meter, policies)))


def go_on(rank: int, folder: Path) -> None:
    meter, policies = pickle.loads((folder / f"policies-{rank}.pickle").read_bytes())
    _use(meter, policies)
