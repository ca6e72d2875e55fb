"""Two levels: collectives, the DDP hook and FSDP2 among four ranks that form sites in several ways.

Inputs have large parts that cancel within each site. A codec that saw them would be off by far more than the
bounds, which follow from the sums of the sites alone.
"""

from __future__ import annotations

import os
import pickle
import threading
from collections.abc import Callable
from copy import deepcopy
from functools import partial
from itertools import chain
from typing import Any

import pytest
import torch
import torch.distributed as dist
from processes import run_once, run_ranks
from torch.distributed.device_mesh import DeviceMesh
from torch.nn.parallel import DistributedDataParallel

import dance
import dance.distributed as dd
from dance.distributed.transports.hierarchy import get_hierarchy
from dance.errors import NonFiniteError, PeerError

pytestmark = [pytest.mark.processes, pytest.mark.slow]
WORLD, NUMEL = 4, 20_011
MACHINES = [[0, 1], [2, 3]]
LAYOUTS = {
    "torchrun": MACHINES,
    "mesh": [[0, 2], [1, 3]],
    "unequal": [[0], [1, 2, 3]],
    "three sites": [[0, 3], [1], [2]],
}
AVG = dist.ReduceOp.AVG


def on_machines(rank: int, sites: list[list[int]]) -> None:
    """Sets the variables that torchrun would."""
    [(site, own)] = [(site, each) for site, each in enumerate(sites) if rank in each]
    os.environ.update(GROUP_RANK=str(site), LOCAL_RANK=str(own.index(rank)), LOCAL_WORLD_SIZE=str(len(own)))


def group_of(layout: str) -> Any:
    if layout == "mesh":
        return DeviceMesh("cpu", LAYOUTS[layout])
    return None if layout == "torchrun" else LAYOUTS[layout]


def inputs(sites: list[list[int]], numel: int = NUMEL, seed: int = 0, large: float = 1024.0) -> torch.Tensor:
    """A row for each rank, of multiples of 1/16 in [-1, 1], plus large parts that cancel within sites."""
    chance = torch.Generator().manual_seed(seed)
    rows = torch.randint(-16, 17, (WORLD, numel), generator=chance) / 16.0
    for ranks in sites:
        rows[ranks[0]] += large
        rows[ranks[-1]] -= large
    return rows


def int8_bound(sites: list[list[int]]) -> float:
    """Half a step of each site's sum, and of the total if that is encoded again."""
    return (1 + (len(sites) > 2)) * WORLD / 254 * 1.01


def of_all(x: torch.Tensor) -> torch.Tensor:
    rows = [torch.empty_like(x) for _ in range(WORLD)]
    dist.all_gather(rows, x.contiguous())
    return torch.stack(rows)


def is_equal_everywhere(x: torch.Tensor) -> bool:
    return bool((of_all(x) == x).all())


def reductions(rank: int, layout: str) -> None:
    sites, group = LAYOUTS[layout], group_of(layout)
    for numel in (NUMEL, 1, 257):
        rows = inputs(sites, numel)
        for codec, bound in (("int8", int8_bound(sites)), ("none", 0.0)):
            for op, divisor in ((dist.ReduceOp.SUM, 1), (AVG, WORLD)):
                x = rows[rank].clone()
                work = dd.all_reduce(x, op, group, async_op=op == AVG, codec=codec, min_bytes=0)
                assert work is None or work.wait()
                assert (x - rows.sum(0) / divisor).abs().max() <= bound / divisor, (numel, codec, op)
                assert is_equal_everywhere(x)
    wide, order = inputs(sites, WORLD * 1001), [*range(WORLD)] if group is None else [*chain(*sites)]
    for codec, bound in (("int8", int8_bound(sites)), ("none", 0.0)):
        given, out = wide[rank].clone(), torch.empty(1001)
        dd.reduce_scatter_tensor(out, given, AVG, group, codec=codec, min_bytes=0)
        assert (out - wide.mean(0).view(WORLD, -1)[order.index(rank)]).abs().max() <= bound / WORLD
        assert torch.equal(given, wide[rank])


def copies(rank: int, layout: str) -> None:
    sites, group = LAYOUTS[layout], group_of(layout)
    rows, order = inputs([], 1024), [*range(WORLD)] if group is None else [*chain(*sites)]
    for codec in ("int8", "none"):
        decoded = torch.stack([dance.decode(dance.encode(each, codec)) for each in rows])
        out = torch.empty(WORLD, 1024)
        dd.all_gather_into_tensor(out, rows[rank], group, codec=codec, min_bytes=0)
        assert torch.equal(out, decoded[order])
        for source in range(WORLD):
            x = rows[rank].clone()
            dd.broadcast(x, source, group, codec=codec, min_bytes=0)
            assert torch.equal(x, decoded[source])


def statistics(rank: int, layout: str) -> None:
    """A site's ranks together send what one rank for each site would."""
    sites, group = LAYOUTS[layout], group_of(layout)
    numel, before = 6 * 256 * 30, dd.stats(group)
    dd.all_reduce(torch.randn(numel), group=group, codec="int8")
    counts = of_all(torch.tensor([dd.stats(group)[k] - before[k] for k in ("bytes_sent", "raw_bytes")]))
    for ranks in sites:
        sent, raw = counts[ranks].sum(0).tolist()
        assert raw == 8 * numel * (len(sites) - 1) // len(sites)
        assert raw / 4 < sent < raw / 3.8
    assert dd.links(group)


def feedback(rank: int, layout: str) -> None:
    """Inputs equal outputs plus residuals, also where calls in one level have left these."""
    sites, group = LAYOUTS[layout], group_of(layout)
    for scatter in (False, True):
        kept, missing = dance.ErrorFeedback("topk:ratio=0.1"), torch.zeros(WORLD * 1001)
        for step, hierarchical in enumerate((False, True, True, False, True)):
            rows = inputs([], len(missing), step)
            x, out = rows[rank].clone(), torch.empty(1001)
            options: dict[str, Any] = {
                "feedback": kept,
                "key": "",
                "min_bytes": 0,
                "hierarchical": hierarchical,
            }
            if scatter:
                dd.reduce_scatter_tensor(out, x, group=group, **options)
                dd.all_gather_into_tensor(x, out, group, codec="none")
            else:
                dd.all_reduce(x, group=group, **options)
            missing += rows.sum(0) - x
            residuals = of_all(kept.residual())
            assert (missing - residuals.sum(0)).abs().max() < 1e-4
            for ranks in sites if hierarchical else ():
                assert (residuals[ranks] != 0).sum(0).max() == 1


def momentum(rank: int, layout: str) -> None:
    """Without masking, the velocities of all ranks add up to that of the summed inputs."""
    kept = dance.ErrorFeedback("topk:ratio=0.1", momentum=0.5, masking=False)
    velocity, missing = torch.zeros(NUMEL), torch.zeros(NUMEL)
    for step in range(3):
        rows = inputs([], seed=step)
        x = rows[rank].clone()
        dd.all_reduce(x, group=group_of(layout), feedback=kept, key="", hierarchical=step > 0)
        velocity = 0.5 * velocity + rows.sum(0)
        missing += velocity - x
        assert (missing - of_all(kept.residual()).sum(0)).abs().max() < 1e-4


def not_finite(rank: int, layout: str) -> None:
    group, x = group_of(layout), torch.ones(NUMEL)
    x[-1] = torch.nan if rank == 1 else 1.0
    with pytest.raises(NonFiniteError):
        dd.all_reduce(x.clone(), group=group)
    work = dd.all_reduce(x, group=group, async_op=True, nonfinite="zero")
    assert work is not None
    work.wait()
    assert work.stats().nonfinite
    assert x.isfinite().all()
    assert is_equal_everywhere(x)


def policy(rank: int, layout: str) -> None:
    sites, auto = LAYOUTS[layout], dance.policy.Auto()
    auto.believe(rate_mbps=1.0, latency_s=0.0)
    chosen = []
    for _ in range(8):
        work = dd.all_reduce(x := torch.randn(NUMEL), group=group_of(layout), codec=auto, async_op=True)
        assert work is not None
        work.wait()
        assert is_equal_everywhere(x)
        assert work.stats().world == len(sites)
        chosen.append(work.stats().codec)
    gather_settings = [None] * WORLD
    dist.all_gather_object(gather_settings, chosen)
    assert gather_settings == [chosen] * WORLD
    assert chosen[0] != "none"


def dtypes(rank: int) -> None:
    x = torch.full((NUMEL, 2), 60000.0, dtype=torch.float16).T  # the sum of a site is not finite
    dd.all_reduce(x, AVG)
    assert (x - 60000.0).abs().max() <= 32.0
    rows = inputs(MACHINES, 2 * NUMEL, large=8.0)
    with torch.inference_mode():
        y = rows[rank].bfloat16()
        work = dd.all_reduce(y, async_op=True, codec="bf16")
    assert work is not None
    work.wait()
    assert torch.equal(y.float(), rows.sum(0))
    for op, expected in ((dist.ReduceOp.SUM, 6), (dist.ReduceOp.MAX, 3)):
        dd.all_reduce(z := torch.full((NUMEL,), rank), op, codec="none")
        assert (z == expected).all()
    parts = [rows[rank, :NUMEL].clone(), rows[rank, -3:].clone()]
    dd.all_reduce_coalesced(parts, codec=["bf16", "none"])
    assert torch.equal(torch.cat(parts), torch.cat([rows[:, :NUMEL], rows[:, -3:]], 1).sum(0))


def dtypes_that_gloo_lacks(rank: int) -> None:
    """A sum fails as torch's does and leaves the sites usable; float8 weights can be copied."""
    for dtype in torch.int16, torch.float8_e4m3fn:
        with pytest.raises(RuntimeError, match="Invalid scalar type"):
            dd.all_reduce(torch.ones(4 * NUMEL, dtype=dtype), codec="none")
    rows = inputs(MACHINES, 4 * NUMEL).to(torch.float8_e4m3fn)
    for hierarchical in True, False:
        dd.broadcast(x := rows[rank].clone(), 1, codec="lossless", hierarchical=hierarchical)
        assert torch.equal(x.view(torch.uint8), rows[1].view(torch.uint8))
        out = torch.empty_like(rows).view(-1)
        dd.all_gather_into_tensor(out, rows[rank], codec="lossless", hierarchical=hierarchical)
        assert torch.equal(out.view(torch.uint8), rows.view(-1).view(torch.uint8))


def single_level(rank: int) -> None:
    rows, cpu = inputs(MACHINES), torch.device("cpu")
    dd.all_reduce(x := rows[rank].clone(), hierarchical=False)
    assert (x - rows.sum(0)).abs().max() > 10 * int8_bound(MACHINES)
    for sites, found in (([[0, 1, 2, 3]], False), ([[0], [1], [2], [3]], False), ([[0], [1, 2, 3]], True)):
        on_machines(rank, sites)
        assert (get_hierarchy(dist.new_group(), cpu) is not None) == found
    on_machines(rank, MACHINES)
    some = dist.new_group([0, 1, 3])
    if rank != 2:  # which takes no part in making the groups of their sites
        dd.all_reduce(x := rows[rank].clone(), group=some, codec="none")
        assert torch.equal(x, rows[[0, 1, 3]].sum(0))
        assert get_hierarchy(some, cpu).sites == [[0, 1], [2]]  # type: ignore[union-attr]


def later_groups(rank: int) -> None:
    """Sites of unequal size leave torch able to make a group that only its members ask for."""
    dd.all_reduce(x := torch.ones(NUMEL), group=[[0, 1, 2], [3]], codec="none")
    dist.all_reduce(x, group=dist.new_group([rank % 2, 2 + rank % 2], use_local_synchronization=True))
    assert x.eq(8).all()


def mistakes(rank: int) -> None:
    x = torch.ones(NUMEL)
    for group in ([[0, 1], [1, 2]], [0, 1], [[0, 1, 2, 3], []], [[0, 1], [2, 3, 4]]):
        with pytest.raises(ValueError, match="expected"):
            dd.all_reduce(x, group=group)  # type: ignore[arg-type]
    with pytest.raises(PeerError, match="ranks of this site differ"):
        dd.all_reduce(torch.ones(NUMEL + rank % 2))
    with pytest.raises(PeerError, match="int" if rank % 2 else "of this site failed"):
        dd.all_reduce(x, codec="int4" if rank == 3 else "int8")
    dd.all_reduce(x.fill_(1.0))
    assert (x - WORLD).abs().max() < 1e-5


def other_operations(rank: int) -> None:
    x = torch.ones(NUMEL)
    with pytest.raises(PeerError, match="pass the same op"):
        dd.all_reduce(x, AVG if rank < 2 else dist.ReduceOp.SUM, dist.new_group())
    with pytest.raises(PeerError, match="ranks of this site differ"):
        dd.all_reduce(x, AVG if rank % 2 else dist.ReduceOp.SUM)


def sites_as_an_array(rank: int) -> None:
    for group in (torch.tensor(MACHINES), torch.tensor(MACHINES).numpy()):
        with pytest.raises(ValueError, match=r"group\.tolist\(\)"):
            dd.all_reduce(torch.ones(NUMEL), group=group)  # type: ignore[arg-type]


def waiting_in_a_callback(rank: int) -> None:
    x, gate = torch.ones(NUMEL), threading.Event()
    get_hierarchy(None, x.device).state.worker.submit(gate.wait)  # type: ignore[union-attr, arg-type]
    work = dd.all_reduce(x, async_op=True)
    assert work is not None
    ended = work.get_future().then(lambda _: dd.all_reduce(x, codec="none"))
    gate.set()
    with pytest.raises(RuntimeError, match="would wait for itself"):
        ended.wait()


def bytes_of_a_broadcast(rank: int) -> None:
    """Between the sites only the rank in the lane of the source receives."""
    before = dd.stats()["bytes_received"]
    dd.broadcast(torch.ones(NUMEL), 1, codec="none")
    assert dd.stats()["bytes_received"] - before == 4 * NUMEL * (rank == 3)


class Weighted(torch.nn.Module):
    """Its gradients are its input."""

    def __init__(self) -> None:
        super().__init__()
        shapes = (90, 100), (100,), (61, 70)
        self.weights = torch.nn.ParameterList(torch.zeros(each) for each in shapes)
        self.numel = sum(each.numel() for each in self.weights)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return torch.cat([each.flatten() for each in self.weights]) @ x


def gradient(model: Any, x: torch.Tensor) -> torch.Tensor:
    model.zero_grad()
    model(x).backward()
    grads = [getattr(each.grad, "full_tensor", partial(each.grad.clone))() for each in model.parameters()]
    return torch.cat([each.flatten() for each in grads])


def check_nothing_is_lost(rank: int, make: Callable[[bool], tuple[Any, Any]], scale: float) -> None:
    """Steps in one level, whose snapshot two levels go on from; a resumed run has the same bits."""
    missing, saved = torch.zeros(Weighted().numel), None
    for hierarchical in (False, True):
        model, state = make(hierarchical)
        if saved is not None:
            state.load_state_dict(saved)
        for step in range(3):
            rows = inputs([], len(missing), step)
            missing += rows.mean(0) - (found := gradient(model, rows[rank]))
            assert is_equal_everywhere(found)
        saved = state.state_dict()
        whole = (
            dance.codecs.feedback.reshard([saved], 0, 2) if "places" in saved else saved
        )  # HSDP saves shards
        kept = whole["residuals"].get("residuals", whole["residuals"])
        residual = torch.cat([kept.get(f"weights.{k}", torch.zeros(100)).flatten() for k in range(3)])
        assert (missing - scale * of_all(residual).sum(0)).abs().max() < 1e-4
    assert gradient(model, rows[rank] / (rank != 2)).isnan().any()  # this step is forgotten
    resumed, state = make(True)
    state.load_state_dict(saved)
    assert torch.equal(gradient(resumed, rows[rank]), gradient(model, rows[rank]))


def ddp(rank: int, layout: str) -> None:
    def make(hierarchical: bool, codec: str) -> tuple[Any, Any]:
        model = DistributedDataParallel(Weighted(), bucket_cap_mb=0.02)
        options = {"min_bytes": 0, "hierarchical": hierarchical, "group": group_of(layout)}
        return model, dance.ddp.attach(model, codec, rules={"*.1": "none"}, **options)

    for codec in ("topk:ratio=0.1", "powersgd:rank=2"):
        check_nothing_is_lost(rank, partial(make, codec=codec), 1.0)
    sites, (model, state) = LAYOUTS[layout], make(True, "int8")
    rows = inputs(sites, model.module.numel)
    assert (gradient(model, rows[rank]) - rows.mean(0)).abs().max() <= int8_bound(sites) / WORLD
    assert deepcopy(state).sites == pickle.loads(pickle.dumps(state)).sites == state.sites


def other_settings(rank: int) -> None:
    with pytest.raises(ValueError, match="ranks differ in rules"):
        dance.ddp.attach(DistributedDataParallel(Weighted()), rules={"*": "none"} if rank < 2 else None)


def fsdp(rank: int, replicated: bool) -> None:
    from torch.distributed.fsdp import fully_shard

    mesh = (
        DeviceMesh("cpu", MACHINES, mesh_dim_names=("a", "b"))
        if replicated
        else DeviceMesh("cpu", [0, 1, 2, 3])
    )

    def make(hierarchical: bool, codec: str = "sign") -> tuple[Any, Any]:
        model = fully_shard(Weighted(), mesh=mesh)
        return model, dance.fsdp.attach(model, codec, min_bytes=0, hierarchical=hierarchical)

    check_nothing_is_lost(rank, make, 1.0 / WORLD)
    model, compression = make(True, "int8")
    rows = inputs(MACHINES, model.numel)
    assert (gradient(model, rows[rank]) - rows.mean(0)).abs().max() <= int8_bound(MACHINES) / WORLD
    sent = compression.bytes_sent["gradients"]
    assert 0.5 < sent * 2 / model.numel * (1 if replicated else 2) < 1.1
    if replicated:
        model.set_requires_all_reduce(False)
        model(rows[rank]).backward()
        assert compression.bytes_sent["gradients"] == sent
        model.set_requires_all_reduce(True)
        assert (gradient(model, rows[rank]) - 2 * rows.mean(0)).abs().max() <= 3 * int8_bound(
            MACHINES
        ) / WORLD
    compression.detach()
    assert torch.equal(gradient(model, rows[rank]), rows.mean(0))


CASES: dict[str, Callable[[int], None]] = {
    f"{case.__name__}, {layout}": partial(case, layout=layout)
    for case in (reductions, copies, statistics, feedback, momentum, not_finite, policy, ddp)
    for layout in LAYOUTS
}
CASES |= {case.__name__: case for case in (dtypes, later_groups, single_level, mistakes, other_settings)}
CASES |= {
    case.__name__: case
    for case in (other_operations, sites_as_an_array, waiting_in_a_callback, bytes_of_a_broadcast)
}
CASES["dtypes_that_gloo_lacks"] = dtypes_that_gloo_lacks
if torch.__version__ >= "2.9":
    CASES |= {"fsdp": partial(fsdp, replicated=False), "hsdp": partial(fsdp, replicated=True)}
TRAINING = [name for name in CASES if name.startswith(("ddp", "fsdp", "hsdp", "policy"))]


def run_cases(cases: dict[str, Callable[[int], None]], rank: int) -> list[str]:
    """Returns the cases that passed; the first that fails at any rank ends the run."""
    on_machines(rank, MACHINES)
    for case in cases.values():
        case(rank)
    return [*cases]


def _collectives(rank: int, world: int) -> list[str]:
    return run_cases({name: case for name, case in CASES.items() if name not in TRAINING}, rank)


def _training(rank: int, world: int) -> list[str]:
    return run_cases({name: CASES[name] for name in TRAINING}, rank)


@pytest.mark.parametrize("case", CASES)
def test_two_levels(case: str) -> None:
    assert all(case in passed for passed in run_once(_training if case in TRAINING else _collectives, WORLD))


def test_subgroups_keep_the_device_of_their_parent() -> None:
    assert run_ranks(_devices_of_subgroups, 2) == [["cuda:1"] * 3, ["cuda:0"] * 3]


def _devices_of_subgroups(rank: int) -> list[str]:
    world = dist.group.WORLD
    assert world is not None
    world.bound_device_id = torch.device("cuda", 1 - rank)  # as init_process_group(device_id=...) does
    hierarchy = get_hierarchy([[0], [1]], torch.device("cpu"))
    assert hierarchy is not None
    devices = [str(group.bound_device_id) for group in (world, hierarchy.site_group, hierarchy.lanes[0])]
    world.bound_device_id = None  # the final barrier would look for that GPU
    return devices
