"""DDP with many small parameters: what the hook does for each of them, and how it sorts a bucket."""

from __future__ import annotations

import sys
import threading
from functools import partial
from itertools import accumulate, pairwise
from types import FrameType
from typing import Any

import pytest
import torch
import torch.distributed as dist
from ddp_terms import make_world_peers
from processes import run_once
from torch.nn.parallel import DistributedDataParallel

import dance
from dance.ddp.buckets import Batch, Bucket
from dance.ddp.powersgd import LowRank, Matrices
from dance.ddp.powersgd_settings import PowerSGD

pytestmark = pytest.mark.processes

CODECS = ("int8", "topk:ratio=0.01", "none", "powersgd:rank=1", "powersgd:rank=4")
FEW, MANY = 100, 400


class Small(torch.nn.Module):
    """Matrices of 4 x 4, and vectors between them."""

    def __init__(self, count: int) -> None:
        super().__init__()
        self.each = torch.nn.ParameterList(torch.ones(4, 4) if k % 3 else torch.ones(4) for k in range(count))

    def forward(self) -> torch.Tensor:
        return torch.stack([each.square().sum() for each in self.each]).sum()


class Calls:
    """Counts the calls of Python functions in all threads that were started since."""

    def __init__(self) -> None:
        self.count, self.counts = 0, False
        threading.setprofile(self._see)

    def _see(self, frame: FrameType, event: str, _: Any) -> None:
        self.count += self.counts and event == "call"

    def of(self, body: Any) -> int:
        self.count, self.counts = 0, True
        sys.setprofile(self._see)
        body()
        sys.setprofile(None)
        dist.barrier()  # what the threads do is done
        self.counts = False
        return self.count


def _calls(rank: int) -> dict[str, int]:
    """How many more calls a backward pass makes with `MANY` parameters than with `FEW`."""
    calls, more = Calls(), {}
    for codec in CODECS:
        counts = []
        for number in (FEW, MANY):
            ddp = DistributedDataParallel(Small(number))
            dance.ddp.attach(ddp, codec, min_bytes=0)
            optimizer = torch.optim.SGD(ddp.parameters(), 1e-3)
            # Buckets are built anew after the first step, and what is known of them after the second.
            for _ in range(4):
                optimizer.zero_grad()
                loss = ddp()
                count = calls.of(loss.backward)
                optimizer.step()
            counts.append(count)
        more[codec] = counts[1] - counts[0]
    return more


def _without_ddp(rank: int) -> dict[str, list[int]]:
    """The calls of making and of using what averages models, with `FEW` parameters and with `MANY`."""
    calls, ring = Calls(), dance.topology.ring(2)

    def local(model: torch.nn.Module) -> None:
        dance.local_sgd.LocalSGD(model, every=1).sync()

    def gossip(model: torch.nn.Module) -> None:
        dance.ChocoGossip(model.named_parameters(), ring, "sign").step()

    counts = {}
    for use in (local, gossip):
        use(Small(1))  # imports
        counts[use.__name__] = [calls.of(partial(use, Small(number))) for number in (FEW, MANY)]
    return counts


def _stacked(rank: int) -> list[float]:
    """The largest gaps between matrices reduced together and one by one: means, residuals, directions."""
    random = torch.Generator().manual_seed(rank)
    names, together, alone = tuple("abcde"), LowRank(PowerSGD(rank=2)), LowRank(PowerSGD(rank=2))
    peers = make_world_peers()
    residuals = torch.zeros(2, 5, 12 * 9)
    for step in range(3):
        gradients = torch.rand(5, 12 * 9, generator=random).repeat(2, 1, 1)
        if step == 1 and rank == 1:
            gradients[:, 3, 7] = torch.inf
        flats = gradients[0].view(-1), residuals[0].view(-1)
        done = [
            together.start([Matrices(names=names, gradient=flats[0], residual=flats[1], rows=12)], [], peers)
        ]
        together.finish()
        ones = [
            Matrices(names=(name,), gradient=gradients[1, k], residual=residuals[1, k], rows=12)
            for k, name in enumerate(names)
        ]
        done.append(alone.start(ones, [], peers))
        alone.finish()
        for each in done:
            each.wait()
        assert gradients[:, 3].isnan().all() == (step == 1)
        assert gradients.isnan().sum() == (2 * 12 * 9 if step == 1 else 0)
    factors = [torch.stack(list(each.state_dict()["factors"].values())) for each in (together, alone)]
    pairs = gradients, residuals, factors
    return [float((one - other).abs().max()) for one, other in pairs]


def _all(rank: int, world: int) -> tuple[dict[str, int], dict[str, list[int]], list[float]]:
    return _calls(rank), _without_ddp(rank), _stacked(rank)


def test_the_hook_makes_one_call_for_each_parameter() -> None:
    """That call looks for discarded gradients."""
    for more, _, _ in run_once(_all, 2):  # threads wait for each other in a few calls more or less
        assert max(more.values()) < 1.2 * (MANY - FEW), more


def test_calls_of_local_sgd_and_gossip_grow_no_faster_than_parameters() -> None:
    for _, counts, _ in run_once(_all, 2):
        for few, many in counts.values():
            assert many <= MANY / FEW * few, counts


def test_matrices_together_are_what_they_are_alone() -> None:
    for _, _, gaps in run_once(_all, 2):
        assert max(gaps) < 1e-5  # products of matrices may be rounded otherwise


def test_parts_of_a_bucket_are_taken_and_given_back() -> None:
    random = torch.Generator().manual_seed(0)
    for longest in (3, 2000):  # many short stretches have an index, others are copied
        sizes = torch.randint(1, longest, (40,), generator=random).tolist()
        kinds = torch.randint(0, 3, (40,), generator=random).tolist()
        buffer = torch.rand(sum(sizes), generator=random)
        names = [f"{kind} {k}" for k, kind in enumerate(kinds)]
        pieces = torch.split(buffer, sizes)
        spans = list(pairwise(accumulate(sizes, initial=0)))
        batch = Batch(bucket=Bucket(names, [each.shape for each in pieces], spans), buffer=buffer.clone())
        for whole in (False, True):
            parts = batch.bucket.parts((), lambda name, _: name[0])
            assert sorted(name for part in parts for name in part.names) == sorted(names)
            for part in parts:
                taken = batch.take(part, whole=whole)
                assert len(taken) == 1 or not whole
                wanted = [piece for piece, name in zip(pieces, names, strict=True) if name[0] == part.codec]
                assert torch.equal(torch.cat(taken), torch.cat(wanted))
                for each in taken:
                    each.neg_()
                batch.put_back(part, taken)
            pieces = tuple(-each for each in pieces)
            assert torch.equal(torch.cat([batch.get_grad(k) for k in range(40)]), torch.cat(pieces))
