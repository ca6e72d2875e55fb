"""What a user may get wrong in a call of dance.distributed: each error names the value and the remedy."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from copy import deepcopy
from typing import Any

import numpy as np
import pytest
import torch
import torch.distributed as dist
from processes import impatient_group, run_ranks

import dance
import dance.distributed as dd
from dance.errors import PeerError
from dance.policy import Auto, Send

pytestmark = pytest.mark.processes

NUMEL = 20000


def _refused(rank: int) -> None:
    x, both = torch.ones(NUMEL), torch.ones(2 * NUMEL)
    untyped: Any = dd  # what follows is wrong by its types, too
    cases: list[tuple[Callable[[], object], str]] = [
        (
            lambda: dd.all_reduce(x, "int8"),
            "all_reduce: expected an op such as ReduceOp.SUM, got 'int8'.*codec='int8'",
        ),
        (lambda: dd.all_reduce(x, dance.codec("int4")), "passed by name"),
        (lambda: dd.all_reduce(x, Auto()), "passed by name"),
        (lambda: dd.all_reduce(x, 3), "expected an op such as ReduceOp.SUM, got 3$"),
        (
            lambda: dd.reduce_scatter_tensor(x, both, "int8"),
            "reduce_scatter_tensor: expected an op.*codec='int8'",
        ),
        (
            lambda: untyped.all_reduce(x, dist.ReduceOp.SUM, "int8"),
            "expected a process group, got 'int8'; a codec is passed by name: codec='int8'",
        ),
        (lambda: dd.all_reduce(x, codec="auto:budget_s=0.1"), r"dance\.policy\.Auto\(budget_s="),
        (lambda: dd.all_reduce(x, codec="Auto"), "codec 'Auto': did you mean 'auto'"),
        (
            lambda: untyped.all_reduce(x.numpy()),
            "expected a torch tensor, got numpy.ndarray; pass torch.from_numpy",
        ),
        (lambda: untyped.all_reduce([x]), "expected a torch tensor, got list; .*all_reduce_coalesced"),
        (lambda: untyped.all_reduce(None), "expected a torch tensor, got NoneType"),
        (lambda: untyped.broadcast(np.ones(3), 0), "broadcast: expected a torch tensor, got numpy.ndarray"),
        (
            lambda: untyped.all_gather_into_tensor([x, x], x),
            "all_gather_into_tensor: expected a torch tensor, got list",
        ),
        (
            lambda: dd.all_reduce(x.to_sparse()),
            r"expected a dense tensor, got layout sparse_coo; pass tensor.to_dense",
        ),
        (lambda: dd.all_reduce(torch.empty(NUMEL, device="meta")), "meta device"),
        (lambda: dd.all_reduce(torch.empty(NUMEL, device="meta"), codec="none"), "meta device"),
        (
            lambda: untyped.all_reduce(x, min_bytes="64Ki"),
            "expected min_bytes as a number of at least 0, got '64Ki'",
        ),
        (lambda: dd.all_reduce(x, min_bytes=-1), "min_bytes .* got -1"),
        (lambda: untyped.all_reduce(x, seed="a"), r"expected a seed in \[0, 2\^64\), got 'a'"),
        (lambda: dd.all_reduce(x, seed=-1), "seed .* got -1"),
        (lambda: dd.all_reduce(x, seed=1 << 64), "expected a seed"),
        (lambda: dd.broadcast(x, 9), r"expected as src one of the ranks \[0, 1\], got 9"),
        (lambda: dd.broadcast(x, group_src=2), r"expected as group_src one of the ranks \[0, 1\], got 2"),
        (
            lambda: dd.all_gather_into_tensor(torch.empty(7), x),
            f"all_gather_into_tensor: expected an output of 2 times {NUMEL} elements, got 7",
        ),
        (lambda: dd.all_gather([x], x), rf"all_gather: expected 2 tensors of {NUMEL} elements.* got 1 of"),
        (lambda: dd.all_gather([x, both], x), f"all_gather: expected 2 tensors.*{NUMEL}, {2 * NUMEL}"),
    ]
    for call, text in cases:
        with pytest.raises(ValueError, match=text):
            call()
    for names, how in ({}, "neither"), ({"output": both, "output_tensor": both}, "both names"):
        with pytest.raises(TypeError, match=f"expected either output or output_tensor, got {how}"):
            untyped.all_gather_into_tensor(input=x, **names)
    other = dist.new_group([1, 0])
    dd.all_reduce(x, op=dist.ReduceOp.SUM, codec="none", min_bytes=np.int64(0), seed=np.int64(3), group=other)
    assert torch.equal(x, torch.full_like(x, 2.0))


def test_each_error_names_the_value_and_the_remedy() -> None:
    run_ranks(_refused, 2)


def _as_torch(rank: int) -> list[str]:
    """The collectives that differ from torch's of the same name when called with torch's arguments."""
    group = dist.new_group([1, 0])
    x = torch.arange(6.0) + 10 * rank
    most = dist.ReduceOp.MAX
    calls: dict[str, list[Any]] = {
        "all_reduce": [x, most],
        "all_reduce_coalesced": [[x, x[:3] - 1], most],
        "all_gather": [[torch.empty(6), torch.empty(6)], x],
        "all_gather_into_tensor": [torch.empty(12), x],
        "all_gather_single": [torch.empty(12), x],
        "reduce_scatter_tensor": [torch.empty(3), x, dist.ReduceOp.SUM],
        "reduce_scatter_single": [torch.empty(3), x, dist.ReduceOp.SUM],
        "broadcast": [x, 1],
        "all_to_all_single": [torch.empty(6), x, [], []],
    }
    calls = {name: values for name, values in calls.items() if hasattr(dist, name)}  # of an older torch
    assert set(calls) == {name for name in dd.__all__ if inspect.isfunction(getattr(dist, name, None))}
    wrong = []
    for name, values in calls.items():
        theirs = getattr(dist, name)
        names = list(inspect.signature(theirs).parameters)
        inspect.signature(getattr(dd, name)).bind(**dict.fromkeys(names))
        with pytest.raises(ValueError, match=r"got 'fast'; leave it out, or make this call with torch\."):
            getattr(dd, name)(*values, group, config="fast")
        results = []
        for collective, by_name in ((theirs, False), (getattr(dd, name), False), (getattr(dd, name), True)):
            given = [*deepcopy(values), group, True]
            work = collective(**dict(zip(names, given, strict=False))) if by_name else collective(*given)
            work.wait()
            results.append(torch.cat(given[0]) if isinstance(given[0], list) else given[0])
        if not all(torch.equal(each, results[0]) for each in results):
            wrong.append(name)
    given = x.clone()
    dd.broadcast(given, None, group, False, 0)
    first = dist.get_global_rank(group, 0)
    return wrong + ([] if torch.equal(given, torch.arange(6.0) + 10 * first) else ["group_src"])


def test_collectives_take_the_arguments_of_torch_by_name_and_position() -> None:
    assert run_ranks(_as_torch, 2) == [[], []]


def _one_compresses(rank: int) -> str:
    x = torch.ones(NUMEL)
    group = impatient_group(1, lambda group: dd.all_reduce(x, codec="int8", group=group))
    with pytest.raises((PeerError, RuntimeError)) as caught:
        dd.all_reduce(x, codec="int8" if rank else "none", group=group)
    dist.barrier()
    return " ".join([str(caught.value), *getattr(caught.value, "__notes__", [])])


def test_a_timeout_says_that_ranks_may_differ() -> None:
    direct, compressed = run_ranks(_one_compresses, 2)
    assert "differ in codec, min_bytes, or the size" in compressed
    assert "differ in codec, min_bytes, or the size" in direct


def test_the_names_are_those_of_the_collectives() -> None:
    assert dir(dd) == sorted(dd.__all__)
    assert not hasattr(dd, "reduce_scatter")
    for name, text in (
        ("reduce_scatter", "no compressed reduce_scatter; use dance.distributed.reduce_scatter_tensor"),
        ("all_to_all", "use dance.distributed.all_to_all_single"),
        ("gather", "use torch.distributed.gather"),
        ("nonsense", "has no attribute 'nonsense'"),
        ("_nothing", "has no attribute '_nothing'"),
    ):
        with pytest.raises(AttributeError, match=text):
            getattr(dd, name)


def _believed(rank: int) -> list[Any]:
    send = Send(kind="all_reduce", round=1, numel=1 << 20, world=2)
    for feedback in (False, True):
        assert "nothing is measured yet" in dd.policy(feedback=feedback).explain(send).reason
    dd.probe()
    told: list[Any] = []
    for feedback in (False, True):
        policy = dd.policy(feedback=feedback)
        assert isinstance(policy, Auto)
        assert "nothing is measured yet" not in policy.explain(send).reason
        believed = policy.link_estimate()  # of the slower link
        assert believed is not None
        mine = dd.links()[1 - rank].estimate()
        assert mine is not None
        assert believed.rate_mbps <= mine.rate_mbps * 1.001  # two meters, each with its rounding
        told += [believed.rate_mbps, believed.latency_s]
    for _ in range(4):  # ranks that believed different things would not agree here
        work = dd.all_reduce(torch.ones(1 << 18), codec="auto", async_op=True)
        work.wait()
        told.append(work.stats().codec)
    auto = dd.policy()
    assert isinstance(auto, Auto)
    learned = auto.link_estimate()
    dd.probe()
    assert auto.link_estimate() == learned  # what calls have measured counts for more
    return told


def test_auto_believes_what_the_probe_measured_and_ranks_believe_the_same() -> None:
    ranks = run_ranks(_believed, 2)
    assert ranks[0] == ranks[1]
