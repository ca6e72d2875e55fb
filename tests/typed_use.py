"""A program that spells dance as the README does: `make lint` has mypy find its names, and miss others."""

from __future__ import annotations

from typing import Any, assert_type

import torch
from torch.nn.parallel import DistributedDataParallel

import dance
import dance.distributed as dd


def uses(ddp: DistributedDataParallel, tensor: torch.Tensor) -> None:
    assert_type(dance.ddp.attach(ddp, codec="int8"), dance.ddp.CompressionState)
    state = dance.attach(ddp, torch.optim.AdamW(ddp.parameters()))
    assert_type(state, "dance.ddp.CompressionState | dance.fsdp.Compression")
    run = dance.attach(ddp, torch.optim.AdamW(ddp.parameters()), members=dance.Members.per_machine())
    assert_type(run, dance.synchronous.ElasticRun)
    assert_type(run.mean(0.5), float)
    assert_type(dance.attach(object()), dance.integrations.Attachment)
    assert_type(dance.gan.run(dance.gan.RunConfig()), dance.gan.Result)
    assert_type(dd.all_reduce(tensor, codec="int8"), "dd.Work | None")
    assert_type(dance.ChocoGossip, type[dance.gossip.ChocoGossip])
    assert_type(dance.codec("int8"), dance.codecs.Codec)


def misspelt() -> list[Any]:
    """An error that does not come is an unused comment here, and so an error."""
    return [
        dance.nonsense,  # type: ignore[attr-defined]
        dance.gan.nonsense,  # type: ignore[attr-defined]
        dance.ddp.atach,  # type: ignore[attr-defined]
        dd.reduce_scatter,  # type: ignore[attr-defined]
    ]
