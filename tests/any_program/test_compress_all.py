"""`compress_all` under every caller of torch's operators: the oracle is the same call without it."""

from __future__ import annotations

import gc
import os
import sys
import time
import warnings
import weakref
from collections.abc import Callable, Iterable
from contextlib import nullcontext, suppress
from functools import partial
from itertools import chain
from types import ModuleType
from typing import Any

import pytest
import torch
import torch.distributed as dist
import torch.distributed._functional_collectives as functional
from processes import run_once, run_ranks
from tcp_bytes import counted
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import dance.ddp
import dance.distributed as dd
import dance.local_sgd
from dance.integrations import Traffic, compress_all
from dance.integrations.any_program import agreement
from dance.integrations.any_program.operators import can_read_reduce_op

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="bytes are read from Linux's tcp_info")
N = 3 << 15
HALF = torch.bfloat16
CASES: dict[str, tuple[str, Callable[[int, int], Any]]] = {}


def case(kind: str) -> Callable[[Any], Any]:
    """Registers a function of rank and world that causes only traffic of ``kind``, and returns tensors."""
    return lambda function: CASES.setdefault(function.__name__, (kind, function))[1]


def own(*shape: int, seed: int = 0, dtype: torch.dtype = HALF) -> torch.Tensor:
    generator = torch.Generator().manual_seed(dist.get_rank() + 10 * seed)
    return torch.randn(*shape, generator=generator).to(dtype)


def empty(*shape: int) -> torch.Tensor:
    return torch.zeros(*shape, dtype=HALF)


def flat(tensors: Iterable[torch.Tensor]) -> torch.Tensor:
    return torch.cat([each.detach().reshape(-1).float() + 0 for each in tensors])


@case("sums")
def all_reduce(rank: int, world: int) -> Any:
    dist.all_reduce(x := own(N))
    dist.all_reduce(weight := nn.Parameter(own(384, 256, seed=1)))
    with torch.inference_mode():
        dist.all_reduce(y := own(N, seed=2))
    return x, weight, y


@case("sums")
def futures_polling_and_a_barrier(rank: int, world: int) -> Any:
    x, y, z = (own(N, seed=k) for k in range(3))
    future = dist.all_reduce(x, async_op=True).get_future().then(lambda done: done.value()[0] * 2)
    work = dist.all_reduce(y, async_op=True)
    while not work.is_completed():
        time.sleep(0.001)
    dist.all_reduce(z, async_op=True)
    dist.barrier()
    return z.clone(), future.wait(), y


@case("sums")
def coalesced_sums(rank: int, world: int) -> Any:
    xs, outs = [own(N, seed=k) for k in range(4)], [empty(N // world), empty(6 // world)]
    with dist._coalescing_manager():
        for x in xs:
            dist.all_reduce(x)
    with dist._coalescing_manager():
        for out in outs:
            dist.reduce_scatter_tensor(out, own(world * len(out)))
    return *xs, *outs


@case("sums")
def reduce_scatter(rank: int, world: int) -> Any:
    dist.reduce_scatter_tensor(out := empty(N), own(world * N))
    if not can_read_reduce_op():  # the gloo of such a torch takes no lists
        return (out,)
    dist.reduce_scatter(of_list := empty(N), [own(N, seed=k) for k in range(world)])
    return out, of_list


@case("sums")
def awkward_tensors(rank: int, world: int) -> Any:
    """Other 8-bit collectives fail on odd sizes, misaligned slices, transposed tensors and rows of zeros."""
    dist.all_reduce(odd := own(N + 7))
    dist.all_reduce(misaligned := own(N + 2, seed=1)[1:])
    dist.all_reduce(transposed := own(384, 256, seed=2).T)
    dist.all_reduce(sparse := own(384, 256, seed=3) * (torch.arange(384)[:, None] % 3 > 0))
    shards = own(world * (N + 3), seed=4)
    dist.reduce_scatter_tensor(shard := shards.chunk(world)[rank], shards)  # in place, as in ZeRO-3
    return odd, misaligned, transposed, sparse, shard


@case("sums")
def functional_sums(rank: int, world: int) -> Any:
    group = dist.group.WORLD
    compiled = torch.compile(lambda x: functional.all_reduce(x * 2, "sum", group) * 2, backend="aot_eager")
    return (
        *functional.all_reduce_coalesced([own(N), own(N, seed=1)], "sum", group),  # C++ waits twice
        functional.reduce_scatter_tensor(own(world * N), "sum", 0, group) + 0,
        compiled(own(N)),
    )


@case("sums")
def a_new_group(rank: int, world: int) -> Any:
    group, x = dist.new_group([0, world - 1]), own(4 * N)
    if rank in (0, world - 1):
        dist.all_reduce(x, group=group)
    KEPT.append(group)  # with its sockets and their counters
    return (x,)


KEPT: list[Any] = []


@case("sums")
def ddp(rank: int, world: int) -> Any:
    torch.manual_seed(0)
    with compress_all(sums="none", copies="none"):
        model = DistributedDataParallel(nn.Linear(256, 384, dtype=HALF))
    for _ in range(12):
        model.zero_grad()
        model(own(8, 256)).square().mean().backward()
    return [each.grad for each in model.parameters()]


@case("copies")
def gathers(rank: int, world: int) -> Any:
    x = own(N)
    x[:3] = torch.tensor([torch.nan, -torch.inf, -0.0])
    dist.all_gather(outs := [empty(N) for _ in range(world)], x)
    whole = x.repeat(world)
    dist.all_gather_into_tensor(whole, whole.chunk(world)[rank])  # in place, as in FSDP
    several = [empty(world * N), empty(world * 5)]
    with dist._coalescing_manager():
        for out in several:
            dist.all_gather_into_tensor(out, own(len(out) // world))
    lists = [[empty(N), empty(5)] for _ in range(world)]
    dist.all_gather_coalesced(lists, [own(N), own(5)])
    gathered = functional.all_gather_tensor(own(N), 0, dist.group.WORLD)
    return *outs, whole, *several, *chain(*lists), gathered + 0


@case("copies")
def broadcast(rank: int, world: int) -> Any:
    dist.broadcast(x := own(N), 1)
    dist._broadcast_coalesced(dist.group.WORLD, ys := [own(N, seed=k) for k in range(3)], N, 0)
    dist.group.WORLD.broadcast(z := own(N), 1).wait()
    return x, *ys, z


@case("pairs")
def all_to_all(rank: int, world: int) -> Any:
    dist.all_to_all_single(even := empty(world * N), own(world * N))
    rows = [k * 300 for k in range(world)]  # rank 0 sends nothing
    dist.all_to_all_single(
        uneven := empty(sum(rows), 128), own(world * rows[rank], 128), rows, [rows[rank]] * world
    )
    return even, uneven, functional.all_to_all_single(own(N), None, None, dist.group.WORLD) + 0


@case("pairs")
def send_and_receive(rank: int, world: int) -> Any:
    after, before, outs = (rank + 1) % world, (rank - 1) % world, [empty(N), empty(384, 256), empty(N)]
    ops = [dist.P2POp(dist.isend, own(N, seed=k), after) for k in range(2)]
    for work in dist.batch_isend_irecv(ops + [dist.P2POp(dist.irecv, out, before) for out in outs[:2]]):
        work.wait()
    work = dist.isend(own(N, seed=3), after, tag=7)
    assert dist.recv(outs[2], tag=7) == before  # from any rank
    work.wait()
    return outs


@case("others")
def left_alone(rank: int, world: int) -> Any:
    dist.all_reduce(counts := torch.arange(N) % 100)
    dist.all_reduce(small := own(1000))
    dist.all_reduce(doubles := own(N, dtype=torch.float64))
    dist.all_reduce(most := own(N), dist.ReduceOp.MAX)
    dist.all_to_all_single(few := empty(world), own(world), [1] * world, [1] * world)
    dist.all_gather_object(names := [None] * world, "x" * 70_000 * (rank + 1))
    with pytest.raises(RuntimeError):
        dist.all_gather_into_tensor(empty(N), own(N))
    return counts, small, doubles, most, few, torch.tensor([len(each) for each in names])


@case("others")
def calls_of_dance(rank: int, world: int) -> Any:
    dd.all_reduce(x := own(N), codec="none")
    dd.all_reduce(y := own(N), codec="none", group=[[0], [*range(1, world)]])
    dd.all_to_all_single(z := empty(N), own(N), codec="none")
    torch.manual_seed(0)
    with compress_all(copies="none"):
        model = DistributedDataParallel(nn.Linear(256, 384))
    dance.ddp.attach(model, "none")
    model(own(8, 256).float()).square().mean().backward()
    local = dance.local_sgd.LocalSGD(alone := nn.Linear(256, 384), every=1, codec="none")
    alone.weight.data += own(384, 256)
    local.step()
    return x, y, z, model.module.weight.grad, alone.weight


RULES: dict[str, Any] = {
    "torch": None,
    "lossless": {"always": True},
    "int8": {"sums": "int8", "pairs": "int8", "always": True},
}


def all_cases(rank: int, world: int) -> dict[tuple[str, str], Any]:
    warnings.simplefilter("ignore")
    found = {}
    for rule, given in RULES.items():  # torch comes first, because the kernels stay registered
        for name, (_, function) in CASES.items():
            with nullcontext() if given is None else compress_all(**given) as compression:
                result, num_bytes = counted(lambda: flat(function(rank, world)))  # noqa: B023
            found[name, rule] = result, num_bytes, compression and compression.stats()
    return found


@pytest.mark.processes
@pytest.mark.parametrize("world", [2, pytest.param(3, marks=pytest.mark.slow)])
@pytest.mark.parametrize("name", CASES)
def test_results_are_those_of_torch_in_fewer_bytes(name: str, world: int) -> None:
    kind, ranks = CASES[name][0], run_once(all_cases, world)
    if kind == "sums" and not can_read_reduce_op():
        kind = "others"
    for rule, share in (("lossless", 0.72), ("int8", 0.72 if kind == "copies" else 0.56)):
        for found in ranks:
            (exact, raw_bytes, _), (result, num_bytes, stats) = found[name, "torch"], found[name, rule]
            if kind in ("copies", "others") or (rule == "lossless" and (kind == "pairs" or world == 2)):
                assert torch.equal(result.view(torch.int32), exact.view(torch.int32))
            else:  # a step of int8 is 1/127 of a block's largest element, which is about 3 deviations
                assert (result - exact).norm() < (2**-7 if rule == "lossless" else 0.02) * exact.norm()
            assert {each for each in stats if stats[each].compressed} <= {kind}
        if kind != "others":
            assert num_bytes < share * raw_bytes
            for field, measured in (("bytes_sent", num_bytes), ("raw_bytes", raw_bytes)):
                reported = sum(getattr(found[name, rule][2][kind], field) for found in ranks)
                assert (
                    0.85 * measured < reported <= measured
                )  # the rest is framing, and DDP's first broadcast


def overflows_stay_visible(rank: int) -> None:
    for sums in ("lossless", "int8"):
        with compress_all(sums=sums, pairs=sums, always=True):
            for bad in (torch.inf, torch.nan):
                x = own(N, dtype=torch.float16)
                x[5] = bad if rank else 1.0
                dist.all_reduce(total := x.clone())
                assert not total[5].isfinite()
                assert total.isfinite().sum() == (N - 1 if sums == "lossless" else 0)
                dist.reduce_scatter_tensor(out := x.new_empty(N // 2), x)
                assert rank or not out[5].isfinite()
                dist.all_to_all_single(total, x)
                assert rank or not total[N // 2 + 5].isfinite()
                dist.send(x, 0) if rank else dist.recv(x, 1)
                assert x.isfinite().sum() == N - 1
            dist.all_reduce(x := torch.full((N,), -40_000.0, dtype=torch.float16))
            assert (x == -torch.inf).all()


def different_rules_are_named(rank: int) -> None:
    for name, values in (
        ("sums", ("int8", "none")),
        ("copies", ("lossless", "none")),
        ("always", (True, False)),
    ):
        expected = f"ranks differ in {name}: {values[0]}.* at rank 0, {values[1]} at rank 1"
        with compress_all(**{name: values[rank]}), pytest.raises(ValueError, match=expected):
            dist.broadcast(own(N), 0)
    group = dist.new_group()
    with compress_all(pairs=("fp8", "none")[rank]):
        work = dist.isend(own(N), 1, group) if rank == 0 else None
        dist.barrier()
        if rank == 1:
            with pytest.raises(ValueError, match=r"differ in pairs: none at rank 1, fp8.* at rank 0"):
                dist.recv(empty(N), 0, group)
    with compress_all(always=True):  # the ranks have met, so now the packet tells
        if work is None:
            with pytest.raises(ValueError, match=r"differ in pairs: lossless at rank 1, fp8.* at rank 0"):
                dist.recv(empty(N), 0, group)
        else:
            work.wait()


def rules_nest_and_are_undone(rank: int) -> None:
    def is_exact() -> bool:
        dist.all_reduce(x := torch.arange(N).float())
        return torch.equal(x, 2 * torch.arange(N).float())

    outer = compress_all(sums="int8")
    assert not is_exact()
    with suppress(KeyError), compress_all(sums="none") as inner:
        assert is_exact()
        raise KeyError
    assert not is_exact()
    work = dist.all_reduce(x := torch.ones(N), async_op=True)
    outer.undo()
    outer.undo()
    work.wait()
    assert (x == 2).all()
    assert is_exact()
    assert inner.stats()["sums"] == Traffic(calls=1, bytes_sent=4 * N, raw_bytes=4 * N)
    assert (outer.stats()["sums"].calls, outer.stats()["sums"].compressed) == (4, 3)


def repeated_calls_that_are_left_alone_are_counted_and_follow_new_rules(rank):
    with compress_all(sums="none", pairs="none", copies="none") as compression:
        for source in (0, 0, 1):
            dist.all_reduce(own(N))
            dist.broadcast(own(N), source)
            dist.all_to_all_single(empty(N), own(N))
        splits = [N, 0] if rank else [0, N]
        dist.all_to_all_single(empty(N), own(N), splits, splits)
        sent = {kind: each.bytes_sent for kind, each in compression.stats().items()}
        assert sent == {"sums": 6 * N, "copies": 2 * N if rank else 4 * N, "pairs": 5 * N}
        with compress_all(sums="int8") as inner:
            dist.all_reduce(own(N))
    assert inner.stats()["sums"].compressed == 1


def handles_and_groups_are_freed(rank: int) -> None:
    group, tensors = dist.new_group(), []
    with compress_all(always=True):
        for _ in range(3):
            dist.all_reduce(x := own(N), group=group, async_op=True)  # nobody waits
            tensors.append(weakref.ref(x))
        dist.all_reduce(x := own(N), group=group, async_op=True).get_future().wait()
        tensors.append(weakref.ref(x))
        tensors.append(weakref.ref(x := functional.all_reduce(own(N), "sum", group).wait()))
        dist.barrier(group)
        dist.destroy_process_group(group)
        tensors.append(weakref.ref(group))
        del x, group
        deadline_s = time.monotonic() + 60  # the threads may still be leaving their last call
        while any(each() is not None for each in tensors):
            assert time.monotonic() < deadline_s, [each() is None for each in tensors]
            gc.collect()


def callbacks_may_wait_for_collectives(rank: int) -> None:
    """torch's PowerSGD hook does so."""
    with compress_all(always=True):
        first = dist.all_reduce(x := torch.ones(N), async_op=True).get_future()
        first.then(lambda _: dist.all_reduce(x, async_op=True).get_future().wait()).wait()
    assert (x == 4).all()


def the_link_is_measured_once(rank: int) -> None:
    group = dist.new_group()
    with compress_all() as compression:
        for _ in range(3):
            dist.all_reduce(x := torch.ones(N), group=group)
            dist.send(own(N), 1, group) if rank == 0 else dist.recv(y := empty(N), 0, group)
    assert (x == 2).all()
    assert rank == 0 or torch.equal(y, torch.randn(N, generator=torch.Generator().manual_seed(0)).to(HALF))
    assert compression.link_mbps() > 0
    assert "Mbit/s" in compression.summary()


def incompressible_messages_go_as_they_are(rank: int) -> None:
    noise = torch.randint(
        -(2**15), 2**15, (N,), dtype=torch.int16, generator=torch.Generator().manual_seed(0)
    )
    with compress_all(always=True) as compression:
        dist.send(noise.view(HALF), 1) if rank == 0 else dist.recv(x := empty(N), 0)
    assert rank == 0 or torch.equal(x.view(torch.int16), noise)
    assert compression.stats()["pairs"].compressed == 0


def a_resumed_run_equals_the_uninterrupted_one(rank: int) -> None:
    """Lossy sums have no state, and the gathers of a checkpoint stay exact."""
    from torch.distributed.checkpoint.state_dict import (
        StateDictOptions,
        get_model_state_dict,
        set_model_state_dict,
    )
    from torch.distributed.fsdp import fully_shard

    whole, mesh = StateDictOptions(full_state_dict=True), dist.init_device_mesh("cpu", (2,))

    def trained(steps: range, saved: Any = None) -> Any:
        torch.manual_seed(steps.start)
        with compress_all(sums="int8", always=True) as compression:
            model = fully_shard(nn.Linear(256, 384), mesh=mesh)
            if saved is not None:
                set_model_state_dict(model, saved, options=whole)
            optimizer = torch.optim.SGD(model.parameters(), 0.1)
            for step in steps:
                model(own(8, 256, seed=step).float()).square().mean().backward()
                optimizer.step()
                optimizer.zero_grad()
            assert compression.stats()["sums"].compressed == len(steps)
            return get_model_state_dict(model, options=whole)

    torch.testing.assert_close(trained(range(2, 4), trained(range(2))), trained(range(4)), rtol=0, atol=0)


def a_rank_without_rules_gives_errors(rank: int) -> None:
    agreement._ANNOUNCE_S = 0.1
    for call in (dist.all_reduce, partial(dist.recv, src=0) if rank else partial(dist.send, dst=1)):
        with nullcontext() if rank else compress_all():
            group = dist.new_group()
            dist.barrier()
            with (
                pytest.raises(RuntimeError)
                if rank
                else pytest.raises(ValueError, match="rank 1 has no rules")
            ):
                call(own(N), group=group)


def different_rules_fail_an_asynchronous_call(rank: int) -> None:
    with compress_all(sums=("int8", "none")[rank]):
        group = dist.new_group()
        with pytest.raises((ValueError, RuntimeError), match=None if rank else "differ in sums"):
            dist.all_reduce(own(N), group=group, async_op=True).wait()
    dist.barrier()


def the_summary_says_what_was_left_alone(rank: int) -> None:
    with compress_all() as compression:
        dist.all_reduce(own(5))
        dist.all_reduce(own(5))
        dist.all_reduce(own(N), dist.ReduceOp.MAX)
        dist.reduce(own(N), 0)
    assert compression.summary() == (
        "compressed nothing; left alone: 2 calls under 64 KiB; 1 call with another operation than SUM or "
        "AVG; 1 call of reduce, gather or scatter"
    )


def an_unknown_deepspeed_warns_and_stays_exact(rank: int) -> None:
    name = "deepspeed.runtime.comm.coalesced_collectives"
    module = sys.modules[name] = ModuleType(name)
    for function in ("renamed", "reduce_scatter_coalesced"):
        exec(f"def {function}(call, shard, grads): call(shard, grads)", vars(module))
        grads = torch.arange(2.0 * N)
        with compress_all(sums="int8"), pytest.warns(UserWarning, match="padding cannot be found"):
            getattr(module, function)(dist.reduce_scatter_tensor, shard := torch.empty(N), grads)
        assert torch.equal(shard, 2 * grads.chunk(2)[rank])


def coalesced_tensors_do_not_erase_each_other(rank: int) -> None:
    weight, bias, tokens = own(200, 100).float(), torch.full((200,), 1e-3), torch.tensor([4096.0])
    shards = [torch.empty(size) for size in (N // 2, 100, 1)]
    with compress_all(sums="int8"):
        with dist._coalescing_manager():
            for shard, value in zip(shards, (1.0, 1e-3, 4096.0), strict=True):
                dist.reduce_scatter_tensor(shard, torch.full((2 * len(shard),), value))
        with dist._coalescing_manager():
            for tensor in (weight, bias, tokens):
                dist.all_reduce(tensor)
    assert torch.equal(bias, torch.full((200,), 2e-3))
    assert torch.equal(shards[1], torch.full((100,), 2e-3))
    assert tokens == shards[2] == 8192


def nested_calls_count_for_the_rate_of_the_link(rank: int) -> None:
    with compress_all() as outer, compress_all(sums="int8") as inner:
        dist.all_reduce(own(16 * N))
    assert inner.link_mbps() > 0
    assert outer.link_mbps() == inner.link_mbps()


SCENES = [
    coalesced_tensors_do_not_erase_each_other,
    nested_calls_count_for_the_rate_of_the_link,
    a_rank_without_rules_gives_errors,
    different_rules_fail_an_asynchronous_call,
    the_summary_says_what_was_left_alone,
    an_unknown_deepspeed_warns_and_stays_exact,
    a_resumed_run_equals_the_uninterrupted_one,
    overflows_stay_visible,
    different_rules_are_named,
    rules_nest_and_are_undone,
    repeated_calls_that_are_left_alone_are_counted_and_follow_new_rules,
    handles_and_groups_are_freed,
    callbacks_may_wait_for_collectives,
    the_link_is_measured_once,
    incompressible_messages_go_as_they_are,
]


@pytest.mark.processes
@pytest.mark.skipif(not can_read_reduce_op(), reason="this torch hides the operation of a reduction")
@pytest.mark.parametrize("scene", SCENES)
def test_two_ranks(scene: Callable[[int], None]) -> None:
    run_ranks(scene, 2)


def on_two_machines(rank: int) -> None:
    """Ranks 0 and 1 share a machine."""
    os.environ.update(LOCAL_RANK=str(rank % 2), LOCAL_WORLD_SIZE="1" if rank == 2 else "2")
    machine = dist.new_group([0, 1])
    exact = torch.linspace(1, 2, N)
    with compress_all(sums="int8", pairs="int8") as compression:
        dist.all_to_all_single(parts := torch.empty(3, N), exact.repeat(3, 1))
        sends = [dist.isend(exact, peer) for peer in range(3) if peer != rank]
        for peer in range(3):
            received = exact.clone()
            if peer != rank:
                dist.recv(received.zero_(), peer)
            for result in (parts[peer], received):
                assert torch.equal(result, exact) == (peer // 2 == rank // 2)
                assert (result - exact).abs().max() < 2 / 127
        for work in sends:
            work.wait()
        if rank < 2:
            dist.all_reduce(total := exact.clone(), group=machine)
            assert torch.equal(total, 2 * exact)
            assert "3 calls within one machine" in compression.summary()


@pytest.mark.processes
@pytest.mark.skipif(not can_read_reduce_op(), reason="this torch hides the operation of a reduction")
def test_only_traffic_between_machines_is_rounded() -> None:
    run_ranks(on_two_machines, 3)


def loses_its_peer(rank: int, sums: str) -> None:
    group = dist.new_group()
    with compress_all(sums=sums, always=True):
        model = DistributedDataParallel(nn.Linear(256, 384), process_group=group)
        for _ in range(2):  # DDP rebuilds its buckets in the second step
            model(torch.ones(1, 256)).sum().backward()
        if rank == 1:
            dance.distributed.groups.lifetime.interrupt(group)
            return
        with pytest.raises(RuntimeError, match="did not get through"):
            model(torch.ones(1, 256)).sum().backward()
        with pytest.raises(dist.DistBackendError, match="unusable"):
            dist.all_reduce(own(N), group=group)


@pytest.mark.processes
@pytest.mark.skipif(not can_read_reduce_op(), reason="this torch hides the operation of a reduction")
@pytest.mark.parametrize("sums", ["lossless", "int8"])
def test_a_lost_peer_raises_a_runtime_error_as_in_torch(sums: str) -> None:
    run_ranks(loses_its_peer, 2, sums)


@pytest.mark.parametrize(
    ("rules", "message"),
    [
        ({"copies": "int8"}, "copies: .* checkpoints"),
        ({"sums": "topk"}, "sums: .* error feedback"),
        ({"sums": "auto"}, "sums: .* already adapts"),
        ({"pairs": None}, "pairs: expected a codec"),
        ({"pairs": "int9"}, "pairs: .*int9"),
    ],
)
def test_unsafe_rules_are_refused(rules: dict[str, Any], message: str) -> None:
    with pytest.raises(ValueError, match=message):
        compress_all(**rules)


@pytest.mark.medium
def test_a_warning_says_whether_this_torch_cannot_compress_sums(recwarn):
    compress_all().undo()
    assert any("sums stay uncompressed" in str(each.message) for each in recwarn) != can_read_reduce_op()
