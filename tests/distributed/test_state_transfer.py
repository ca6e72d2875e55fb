"""States between processes: equal to what was sent, refused where they are wrong, and never unpickled."""

from __future__ import annotations

import sys
from typing import Any

import pytest
import torch
import torch.distributed as dist
from processes import run_ranks

import dance
from dance.distributed.recovery import lacking, receive_state, send_state, take_finite, transfer
from dance.errors import PeerError
from dance.local_sgd import LocalSGD

pytestmark = pytest.mark.processes

LARGE = torch.arange(300_000, dtype=torch.float32)  # several chunks
ODD = torch.tensor([255, 0, 127], dtype=torch.uint8)  # no whole number of words


class _Flipping:
    """A link that changes a bit of the last chunk."""

    def __init__(self, group: Any) -> None:
        self._group = group

    def send(self, chunks: list[torch.Tensor], rank: int, tag: int) -> Any:
        if len(chunks[0]) > 40:
            chunks[0][-1] ^= 1
        return self._group.send(chunks, rank, tag)


def _exchanges(rank: int) -> None:
    group, looked_up = dist.group.WORLD, []
    local = LocalSGD(torch.nn.Linear(64, 64), every=1, outer_optimizer=torch.optim.Adam)
    feedback = dance.ErrorFeedback("sign")
    feedback.encode(torch.randn(64).numpy(), key="a")
    local.step()
    sys.addaudithook(lambda event, given: event == "pickle.find_class" and looked_up.append(given))
    for part in (local, feedback):
        part.load_state_dict(part.full_state_dict())
    arrived = transfer(group, (4, 7), {7: 4}, lambda: {"w": LARGE, "round": 3, "odd": ODD}, 2_000_000)
    own = {"base": LARGE, "mean": torch.tensor([rank, 1.0]), "count": torch.tensor(3), "none": ODD[:0]}
    sent = lacking(group, (4, 7), {7: 4}, own)
    if others := transfer(group, (4, 7), {7: 4}, lambda: sent, 2000):
        take_finite(own, others)
        assert [name for name, each in others.items() if each is not None] == ["mean"]
        assert own["mean"].tolist() == [0.0, 1.0]
    assert looked_up == []
    if rank == 0:
        assert arrived is None
        send_state(_Flipping(group), [1], {"w": LARGE[:100]})
        group.send([torch.full((40,), 127, dtype=torch.uint8)], 1, 1).wait()
        return
    assert arrived["round"] == 3
    assert torch.equal(arrived["w"], LARGE)
    assert torch.equal(arrived["odd"], ODD)
    for wrong in ("wrong checksum", "expected at most 2000"):
        with pytest.raises(PeerError, match=wrong):
            receive_state(group, 0, 2000)


def test_states_arrive_checked_and_without_pickle() -> None:
    run_ranks(_exchanges, 2)


def test_what_has_diverged_at_a_peer_is_not_taken_over() -> None:
    own = {"mean": torch.tensor([1.0, 2.0, -torch.inf]), "count": torch.tensor(1)}
    take_finite(own, {"mean": torch.tensor([torch.nan, 5.0, -torch.inf]), "count": torch.tensor(9)})
    assert (own["mean"].tolist(), own["count"].item()) == ([1.0, 5.0, -torch.inf], 9)
    with pytest.raises(PeerError, match="'count' of shape"):
        take_finite(own, {"mean": torch.zeros(3), "count": torch.zeros(2)})
    assert own["mean"][0] == 1.0
