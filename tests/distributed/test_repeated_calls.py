"""Repeated calls take a shorter path and are sent whole; results and errors stay the same."""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta
from functools import partial
from inspect import signature
from itertools import permutations, product
from typing import Any
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from processes import HANGS_S, run_ranks

import dance
import dance.distributed as dd
from dance.distributed.engine.execution import submit
from dance.distributed.engine.group import get_group_and_state
from dance.distributed.engine.pieces import copy_each
from dance.distributed.transports.gloo.call import WireCall
from dance.distributed.transports.gloo.messages import Outgoing
from dance.errors import FrameError, NonFiniteError, PeerError
from dance.policy import Auto, Fixed

pytestmark = pytest.mark.processes
NUMEL = 20000


def _group() -> Any:
    return dist.new_group(timeout=timedelta(seconds=HANGS_S))


def _results(rank: int, world: int) -> None:
    """The calls of such a policy are never remembered, and never sent whole."""
    for codec in ("int8", "int4:rounding=stochastic", "topk:ratio=0.1", "none"):
        short, long = _group(), _group()
        other = codec if codec == "none" else Fixed(codec)
        for step in range(20):
            x = torch.randn(100, 200, generator=torch.Generator().manual_seed(world * step + rank))
            y, options = x.clone(), {"op": dist.ReduceOp.AVG, "seed": 3, "key": "w"}
            dd.all_reduce(x, group=short, codec=codec, **options)
            dd.all_reduce(y, group=long, codec=other, async_op=True, **options).wait()
            assert torch.equal(x, y), (codec, step)
        for name in ("calls", "compressed", "bytes_sent", "bytes_received", "raw_bytes", "by_codec"):
            assert dd.stats(short)[name] == dd.stats(long)[name], (codec, name)
        if codec == "topk:ratio=0.1":  # one-shot: a message from each peer in each call
            timed = [len(get_group_and_state(each)[1].wire.deliveries) for each in (short, long)]
            assert timed == [3 * (world - 1), 20 * (world - 1)], timed  # calls 1, 2 and 17, or all
            assert 0.0 < dd.stats(short)["wire_s"] <= dd.stats(short)["seconds"]


def _forget(group: Any = None) -> None:
    """Makes the next call take the whole path."""
    get_group_and_state(group)[1].repeats.clear()


def _make_calls(
    rank: int, world: int, x: torch.Tensor
) -> dict[str, tuple[Callable[..., Any], list[torch.Tensor]]]:
    """Returns each collective of a copy of ``x``, and the tensors that it writes."""
    own, wide, part, mixed = x.clone(), torch.cat([x] * world), x[: len(x) // world].clone(), x.clone()
    several = [x[:1].clone(), x[1:3].clone(), x[:0].clone(), x[3, :9].clone()]
    listed = [x.clone() for _ in range(world)]
    sizes = [[(sender + 2 * target) % 3 for target in range(world)] for sender in range(world)]
    taken = [row[rank] for row in sizes]
    uneven = x[: sum(taken)].clone()
    ring = {"neighbors": [(rank + 1) % world], "sources": [(rank - 1) % world]}
    return {
        "sum": (partial(dd.all_reduce, own, min_bytes=0), [own]),
        "mean": (partial(dd.all_reduce, own, dist.ReduceOp.AVG, min_bytes=0), [own]),
        "coalesced": (partial(dd.all_reduce_coalesced, several, min_bytes=500), several),
        "reduce_scatter": (
            partial(dd.reduce_scatter_tensor, part, x, dist.ReduceOp.AVG, min_bytes=0),
            [part],
        ),
        "all_gather": (partial(dd.all_gather_into_tensor, wide, x, min_bytes=0), [wide]),
        "gather in place": (
            partial(dd.all_gather_into_tensor, wide, wide.chunk(world)[rank], min_bytes=0),
            [wide],
        ),
        "gather to a list": (partial(dd.all_gather, listed, x, min_bytes=0), listed),
        "broadcast": (partial(dd.broadcast, own, world - 1, min_bytes=0), [own]),
        "all_to_all": (partial(dd.all_to_all_single, mixed, x, min_bytes=0), [mixed]),
        "all_to_all in place": (partial(dd.all_to_all_single, mixed[:], mixed, min_bytes=0), [mixed]),
        "uneven": (
            partial(dd.all_to_all_single, uneven, x[: sum(sizes[rank])], taken, sizes[rank]),
            [uneven],
        ),
        "neighbors": (partial(dd.neighbor_exchange, [mixed], x, **ring), [mixed]),
    }


def _both_paths(
    rank: int, world: int, codec: str, dtype: torch.dtype, is_strided: bool, has_feedback: bool
) -> None:
    """One group never repeats a call. In the other all ranks do, until the last one forgets its calls."""
    whole, short = groups = _group(), _group()
    feedbacks = [dance.ErrorFeedback(codec) if has_feedback else None for _ in groups]
    for step in range(6):
        x = torch.randn(12, 1000, generator=torch.Generator().manual_seed(world * step + rank)).to(dtype)
        x *= 12000 if step == 4 else 1  # sums overflow float16
        x[3, 7] = torch.inf if (step, rank) == (3, world - 1) else 1.0
        x = x.T.contiguous().T if is_strided else x
        outcomes = []
        for group, feedback in zip(groups, feedbacks, strict=True):
            outcome = {}
            for name, (call, results) in _make_calls(rank, world, x).items():
                options = {"group": group, "codec": codec, "nonfinite": "zero", "seed": 5}
                if feedback is not None and "key" in signature(call).parameters:
                    options |= {"feedback": feedback, "key": name}
                forgets = group is whole or (step, rank) == (5, world - 1)
                if forgets:
                    _forget(group)
                with patch("dance.distributed.engine.repeats.submit", wraps=submit) as whole_path:
                    call(**options)
                assert whole_path.called == forgets or step < 2, name
                outcome[name] = [result.clone() for result in results]
            outcomes.append(outcome)
        torch.testing.assert_close(*outcomes, rtol=0, atol=0, equal_nan=True)
    for name in (
        "calls",
        "nonfinite",
        "bytes_sent",
        "bytes_received",
        "raw_bytes",
        "by_codec",
        "by_collective",
    ):
        assert dd.stats(short)[name] == dd.stats(whole)[name], (codec, name)


def _all_cases(rank: int, world: int) -> None:
    for case in (
        ("int8", torch.float32, False, True),
        ("int8:rounding=stochastic", torch.bfloat16, False, False),
        ("int4", torch.float32, True, False),
        ("fp8", torch.float16, False, False),
        ("fp16", torch.float32, False, False),
        ("dgc:ratio=0.1", torch.float32, False, True),
        ("rice:error=0.05", torch.float32, False, True),
        ("lossless", torch.bfloat16, False, False),
        ("none", torch.float32, True, False),
    ):
        _both_paths(rank, world, *case)


@pytest.mark.parametrize("world", [2, 3])
def test_every_collective_gives_the_same_bits_when_it_is_repeated(world: int) -> None:
    run_ranks(_all_cases, world, world)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("shape", [(2, 4099), (97, 131), (3, 1, 50, 41), (6, 7, 8, 9)])
def test_permuted_tensors_are_copied_like_torch_does(shape: tuple[int, ...], dtype: torch.dtype) -> None:
    for order in permutations(range(len(shape))):
        memory = torch.randn(*shape, 2).to(dtype)
        source, between = memory[..., 0].permute(order), memory[..., 1].clone()
        flat = torch.empty(source.shape, dtype=dtype)
        copy_each([flat], [source])
        assert torch.equal(flat, source)
        copy_each([source], [flat + 1])
        assert torch.equal(source, flat + 1)
        assert torch.equal(memory[..., 1], between)


def _mismatches(rank: int, world: int) -> None:
    def reduce(*sizes: int, codecs: tuple[str, ...] = ("int8", "bf16")) -> Callable[[Any], object]:
        if len(sizes) == 1:
            return lambda group: dd.all_reduce(torch.ones(sizes[0]), group=group, codec=codecs[0])
        return lambda group: dd.all_reduce_coalesced(
            [*map(torch.ones, sizes)], group=group, codec=codecs, min_bytes=0
        )

    def exchange(group: Any) -> None:
        others = [each for each in range(world) if each != rank]
        outputs = [torch.empty(NUMEL) for _ in others]
        dd.neighbor_exchange(outputs, torch.ones(NUMEL), others, codec="int8", group=group)

    pairs = [
        (reduce(NUMEL), reduce(20 * NUMEL)),
        (reduce(NUMEL), reduce(100 * NUMEL)),  # too large to be sent whole
        (reduce(NUMEL), reduce(NUMEL, codecs=("int4",))),
        (reduce(NUMEL), reduce(NUMEL, codecs=("dgc:ratio=0.1",))),
        (reduce(NUMEL), lambda group: dd.broadcast(torch.ones(NUMEL), 0, group, codec="int8")),
        (reduce(NUMEL), exchange),
    ]
    if world == 2:  # the first packets are equal
        pairs.append((reduce(NUMEL, 256), reduce(NUMEL, 512)))
    for pair in pairs:
        group = _group()
        for call in 3 * pair:
            call(group)
        with pytest.raises(PeerError, match=r"expected|it calls|refuse"):
            pair[rank == 1](group)
        for _ in range(3):
            dd.all_reduce(x := torch.ones(NUMEL), group=group, codec="bf16")
            assert torch.equal(x, torch.full_like(x, world))


def _bad_packets(rank: int, world: int) -> None:
    group, finalize, options = _group(), Outgoing.finalize, {"codec": "topk:ratio=0.5"}
    for _ in range(3):
        dd.all_reduce(torch.ones(NUMEL), group=group, **options)
    x = torch.ones(NUMEL)
    x[7] = torch.nan if rank == 1 else 1.0
    with pytest.raises(NonFiniteError, match=r"rank (0, )?1"):  # a rank passes on what it has heard
        dd.all_reduce(x, group=group, **options)
    told = []
    for at in (20, 5000):  # in the header, in the payload

        def flipped(*given: Any, at: int = at) -> torch.Tensor:
            data = finalize(*given)
            data[at] ^= 1
            return data

        if rank == 1:
            Outgoing.finalize = flipped  # type: ignore[method-assign]
            _forget(group)  # or the core would write the header
            try:
                dd.all_reduce(torch.ones(NUMEL), group=group, **options)
            except PeerError as error:  # a peer that has refused the packet before sending its own says so
                told.append(str(error))
            Outgoing.finalize = finalize  # type: ignore[method-assign]
        else:
            with pytest.raises(FrameError, match=r"from rank 1.*checksum"):
                dd.all_reduce(torch.ones(NUMEL), group=group, **options)
    dd.all_reduce(torch.ones(NUMEL), group=group, **options)
    assert dd.stats(group)["failed"] == (1 + len(told) if rank == 1 else 3)
    assert all("had to refuse" in each for each in told)


def _bad_sums(rank: int, world: int) -> None:
    """The second phase of a repeated call is checked like the first."""
    group, split = _group(), Outgoing.split
    for _ in range(3):
        dd.all_reduce(torch.ones(NUMEL), group=group)

    def corrupt(message: Outgoing, data: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        data[5000] ^= 1
        return split(message, data)

    if world > 2:
        with patch.object(Outgoing, "split", corrupt), pytest.raises(FrameError, match="checksum"):
            dd.all_reduce(torch.ones(NUMEL), group=group)
    with patch.object(WireCall, "run", side_effect=AssertionError("left the core's path")):
        dd.all_reduce(x := torch.ones(NUMEL), group=group)
    assert torch.allclose(x, torch.full_like(x, world))


def _other_tensors(rank: int, world: int) -> None:
    """A remembered call does not excuse a later one from its checks, nor overtake an asynchronous one."""
    for _ in range(2):
        dd.all_reduce(torch.ones(NUMEL), codec="bf16")
    with pytest.raises(ValueError, match="float64"):
        dd.all_reduce(torch.ones(NUMEL, dtype=torch.float64), codec="bf16")
    with pytest.raises(ValueError, match="nonfinite"):
        dd.all_reduce(torch.ones(NUMEL), codec="bf16", nonfinite=[])
    earlier = dd.all_reduce(torch.ones(1 << 21), async_op=True)
    for x in (torch.ones(NUMEL), torch.ones(NUMEL, 2)[:, 0], torch.ones(NUMEL, requires_grad=True)):
        dd.all_reduce(x, codec="bf16")
        assert earlier.is_completed()
        assert torch.equal(x, torch.full_like(x, world))


def _mixed_paths(rank: int, world: int) -> None:
    """Rank 0 adds in the core, while its peer sends whole, announced, non-finite or corrupt messages."""
    cases = product(("int8", "sign", "fp16", "fp8"), (torch.float32, torch.bfloat16), (False, True))
    for codec, dtype, mean in cases:
        op = dist.ReduceOp.AVG if mean else dist.ReduceOp.SUM
        for step in range(8):
            inputs = torch.randn(2, 40001, generator=torch.Generator().manual_seed(step)).to(dtype)
            if step in (5, 6):
                inputs[step % 2, 7] = torch.inf
            expected = dance.reduce([dance.encode(x, codec, nonfinite="zero") for x in inputs], mean=mean)
            num_nonfinite = dd.stats()["nonfinite"]
            announces = rank == 1 and step == 4
            if rank == 1 and step % 3:
                _forget()
            with patch("dance.distributed.transports.gloo.sender._ANNOUNCE_EVERY", 1 if announces else 17):
                work = dd.all_reduce(inputs[rank], op, async_op=rank == 1, codec=codec, nonfinite="zero")
                if work is not None:
                    work.wait()
            assert torch.equal(inputs[rank], expected), (codec, dtype, mean, step)
            assert dd.stats()["nonfinite"] == num_nonfinite + (step in (5, 6))

    for _ in range(3):  # only rank 0 is eager, because a policy's payloads wait
        x = torch.ones(1 << 20)
        dd.all_reduce(x, codec=Fixed("bf16") if rank else "bf16")
        assert torch.equal(x, torch.full_like(x, 2))

    group, mark_whole = _group(), Outgoing.mark_whole
    for _ in range(3):
        dd.all_reduce(torch.ones(NUMEL), group=group)
    for position in (20, 5000):  # in the header, in the payload

        def corrupt(message: Outgoing, num_bytes: int, position: int = position) -> torch.Tensor:
            message.buffer[position] ^= 1
            return mark_whole(message, num_bytes)

        x = torch.ones(NUMEL)
        with patch.object(Outgoing, "mark_whole", corrupt), pytest.raises(FrameError, match="checksum"):
            dd.all_reduce(x, group=group)
        assert torch.equal(x, torch.ones(NUMEL))
    with patch.object(WireCall, "run", side_effect=AssertionError("left the fast path")):
        dd.all_reduce(x, group=group)
    assert torch.equal(x, torch.full_like(x, 2))


def test_two_ranks_need_not_take_the_same_path() -> None:
    run_ranks(_mixed_paths, 2, 2)


def _small_sums(rank: int) -> None:
    dtypes = (torch.float32, torch.bfloat16, torch.float16, torch.float64, torch.int8, torch.int64)
    for dtype, is_async, step in product(dtypes, (False, rank == 1), range(3)):
        x = (100 * torch.randn(1001, generator=torch.Generator().manual_seed(2 * step + rank))).to(dtype)
        expected = x.clone()
        dist.all_reduce(expected)
        if work := dd.all_reduce(x, codec="none", async_op=is_async):
            work.wait()
        assert torch.equal(x, expected), dtype


def test_two_ranks_that_swap_a_small_tensor_get_the_bits_of_torch() -> None:
    run_ranks(_small_sums, 2)


def _auto_on_both_paths(rank: int, world: int) -> list[list[tuple[int, str]]]:
    """Rank 0 repeats its calls, and rank 1 only two in three."""
    policies = [Auto(), Auto(["none"]), Auto(["int8"])]
    for policy in policies:
        group = _group()
        with patch("dance.distributed.engine.repeats.submit", wraps=submit) as long_path:
            for step in range(100):
                inputs = torch.randn(world, NUMEL << step % 2, generator=torch.Generator().manual_seed(step))
                x = inputs[rank].clone()
                if work := dd.all_reduce(x, group=group, codec=policy, async_op=rank == 1 and step % 3 == 0):
                    work.wait()
                assert (x - inputs.sum(0)).norm() < 0.02 * x.norm()
        assert rank == 1 or long_path.call_count == 4
        assert policy.round == dd.stats(group)["calls"] == 100
        assert policy.link_estimate() is not None
    for _ in range(40):  # an exchange of measurements is due after one of these
        with pytest.raises(NonFiniteError):
            dd.all_reduce(torch.full((NUMEL, 1 + rank), torch.nan)[:, 0], group=group, codec=policy)
    return [[(decision.round, decision.codec) for decision in policy.log] for policy in policies]


@pytest.mark.parametrize("world", [2, 3])
def test_auto_repeats_its_calls_and_decides_alike_on_both_paths(world: int) -> None:
    logs = run_ranks(_auto_on_both_paths, world, world)
    assert logs == [logs[0]] * world


def _work(rank: int, world: int) -> None:
    for case in (_results, _mismatches, _bad_packets, _bad_sums, _other_tensors):
        case(rank, world)


@pytest.mark.parametrize("world", [2, 3])
def test_repeated_calls_keep_their_results_statistics_and_errors(world: int) -> None:
    run_ranks(_work, world, world)
