"""The calls of a distant group save round trips, and give the bits that they give in a near one."""

from __future__ import annotations

import os
import traceback
from collections.abc import Callable
from typing import Any

import pytest
import torch
import torch.distributed as dist
from processes import impatient_group, run_once, run_ranks
from torch.nn.parallel import DistributedDataParallel
from torch.nn.utils import parameters_to_vector

import dance
import dance.distributed as dd
from dance.distributed.engine.group import get_group_and_state
from dance.distributed.groups.torch_internals import get_store
from dance.distributed.transports.direct import torch_all_gather, torch_reduce_scatter
from dance.distributed.transports.gloo.distance import agree_on_distance
from dance.errors import NonFiniteError, PeerError
from dance.local_sgd import LocalSGD

pytestmark = [pytest.mark.processes, pytest.mark.slow]
OPS = (dist.ReduceOp.SUM, dist.ReduceOp.MAX, dist.ReduceOp.MIN, dist.ReduceOp.PRODUCT)


def as_distant(group: Any) -> Any:
    """Leaves the verdict that a rank with long round trips would."""
    get_store(group).set("dance/is_distant", "True")
    assert get_group_and_state(group)[1].wire.is_distant
    return group


def loopback_is_near(rank: int, group: Any) -> None:
    assert not get_group_and_state(None)[1].wire.is_distant


def uncompressed_sums_have_the_bits_of_gloo(rank: int, group: Any) -> None:
    cases = [(numel, torch.float32, OPS[0]) for numel in (0, 1, 5, 15_001, 1_700_003)]
    cases += [(1001, dtype, op) for dtype in (torch.bfloat16, torch.float64, torch.int64) for op in OPS]
    cases += [(1001, torch.float16, OPS[0]), (7, torch.bool, OPS[0]), (7, torch.int32, dist.ReduceOp.BOR)]
    pending = []
    for numel, dtype, op in cases:
        expected = (3 * torch.randn(numel)).to(dtype)
        early = expected.clone()
        late = expected.clone()
        dist.all_reduce(expected, op)
        pending.append((dd.all_reduce(late, op, group, async_op=True, codec="none"), late, expected))
        dd.all_reduce(early, op, group, codec="none")
        assert torch.equal(early, expected), (numel, dtype, op)
    for work, late, expected in pending:
        work.wait()
        assert torch.equal(late, expected)
    strided = torch.ones(3)[::3]
    dd.all_reduce(strided, group=group)
    assert strided == group.size()


def small_gathers_and_scatters_equal_those_of_gloo(rank: int, group: Any) -> None:
    x = torch.randn(60)
    original = x.clone()
    for ours, torchs, numel in (
        (dd.all_gather_into_tensor, torch_all_gather, 60 * group.size()),
        (dd.reduce_scatter_tensor, torch_reduce_scatter, 60 // group.size()),
    ):
        out, expected = torch.empty(2, numel)
        ours(out, x, group=group)
        torchs(expected, x)
        assert torch.equal(out, expected)
        assert torch.equal(x, original)


def packets_keep_their_bits(rank: int, group: Any) -> None:
    for codec in ("int8", "topk:ratio=0.01", "lossless"):
        for numel in (6, 30_000, 30_000, 1_800_000):
            near = torch.randn(numel)
            far = near.clone()
            near_part, far_part = torch.empty(2, numel // group.size())
            for x, part, ranks in ((near, near_part, None), (far, far_part, group)):
                dd.reduce_scatter_tensor(part, x, group=ranks, codec=codec, min_bytes=0)
                dd.all_reduce(x, group=ranks, codec=codec, min_bytes=0)
            assert torch.equal(near, far)
            assert torch.equal(near_part, far_part)
            dd.all_gather_into_tensor(near, near_part, codec=codec, min_bytes=0)
            dd.all_gather_into_tensor(far, far_part, group=group, codec=codec, min_bytes=0)
            assert torch.equal(near, far)


def faulty_calls_raise_and_leave_the_group_usable(rank: int, group: Any) -> None:
    for numel, codec in ((900_000, "int8"), (30_001, "int8"), (30_000, "bf16"), (30_000, "int8:block=64")):
        x = torch.ones(30_000 if rank else numel)
        with pytest.raises(PeerError, match="message from rank"):
            dd.all_reduce(x, group=group, codec="int8" if rank else codec)
    with pytest.raises(NonFiniteError):
        dd.all_reduce(torch.full((30_000,), 1.0 if rank else torch.nan), group=group)
    x = torch.ones(30_000)
    dd.all_reduce(x, group=group, codec="bf16")
    assert x.unique().tolist() == [group.size()]


def an_absent_peer_raises(rank: int, group: Any) -> None:
    impatient = as_distant(impatient_group(0.2))
    if rank == 0:
        with pytest.raises(RuntimeError, match="exchange with rank"):
            dd.all_reduce(torch.ones(100), group=impatient, async_op=True).wait()
    dist.barrier()


def policies_get_the_largest_figures(rank: int, group: Any) -> None:
    agreed = []

    class Sharing(dance.policy.Auto):
        def shares(self, call: int) -> bool:
            return True

        def figures(self) -> Any:
            return [rank, -rank]

        def agree(self, figures: Any) -> None:
            agreed.append(figures.tolist())

    policy = Sharing(["int8"])
    for _ in range(2):
        dd.all_reduce(torch.ones(30_000), group=group, codec=policy)
    assert agreed == [[group.size() - 1, 0]]


def training_keeps_its_bits(rank: int, group: Any) -> None:
    def train(ranks: Any, method: Any) -> torch.Tensor:
        torch.manual_seed(rank)
        model = torch.nn.Sequential(*(torch.nn.Linear(40, 40) for _ in range(12)))
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        if method == "local":
            local = LocalSGD(model, every=2, delay=1, group=ranks)
            optimizer.register_step_post_hook(lambda *_: local.step())
        else:
            model = DistributedDataParallel(model, process_group=ranks, bucket_cap_mb=0.005)
            dance.ddp.attach(model, method, min_bytes=0)
        for _ in range(4):
            optimizer.zero_grad()
            model(torch.randn(4, 40)).square().sum().backward()
            optimizer.step()
        return parameters_to_vector(model.parameters())

    for method in ("local", "none", "eden:bits=2", "powersgd:rank=2", dance.policy.Fixed("int4")):
        assert torch.equal(train(None, method), train(group, method)), method


CASES = (
    loopback_is_near,
    uncompressed_sums_have_the_bits_of_gloo,
    small_gathers_and_scatters_equal_those_of_gloo,
    packets_keep_their_bits,
    faulty_calls_raise_and_leave_the_group_usable,
    an_absent_peer_raises,
    policies_get_the_largest_figures,
    training_keeps_its_bits,
)


def run_cases(rank: int, world: int) -> dict[str, str]:
    failures = {}
    for case in CASES:
        torch.manual_seed(rank)
        try:
            case(rank, as_distant(impatient_group(60.0)))
        except (Exception, pytest.fail.Exception):
            failures[case.__name__] = traceback.format_exc()
    return failures


@pytest.mark.parametrize("world", [2, 3])
@pytest.mark.parametrize("case", CASES)
def test_distant_group(case: Callable[[int, Any], None], world: int) -> None:
    for failures in run_once(run_cases, world):
        assert case.__name__ not in failures, failures[case.__name__]


def ask_a_lost_store(rank, log_path):
    server = dist.TCPStore("127.0.0.1", 0, is_master=True)
    client = dist.TCPStore("127.0.0.1", server.port)
    dist.destroy_process_group()
    dist.init_process_group("gloo", store=client, rank=0, world_size=1)
    del server
    os.dup2(os.open(log_path, os.O_WRONLY | os.O_CREAT), 2)
    with pytest.raises(PeerError, match="store is lost"):
        agree_on_distance(dist.group.WORLD)


def test_a_lost_store_is_reported_without_a_stack_of_cpp(tmp_path):
    run_ranks(ask_a_lost_store, 1, tmp_path / "log")
    assert "frame #" not in (tmp_path / "log").read_text()
