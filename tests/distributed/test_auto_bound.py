"""`Auto` keeps its bound in every collective, on values like real ones; the oracle is torch in float64."""

from functools import partial

import pytest
import torch
import torch.distributed as dist
from processes import run_once
from torch.nn.parallel import DistributedDataParallel

import dance.ddp
import dance.distributed as dd
from dance.distributed.engine.group import get_group_and_state
from dance.policy import Auto
from dance.policy.candidates import MAX_GRADIENT_ERROR
from dance.policy.normal import relative_error

pytestmark = pytest.mark.processes

WORLD, NUMEL = 3, 20_000
BOUNDS = (0.003, 0.02, 0.3)


def make_values(rank, dtype):
    """One element in 256 is a hundred times as large, so `int8` has an error of 0.035."""
    values = torch.randn(WORLD * NUMEL, generator=torch.Generator().manual_seed(rank))
    values[::256] *= 100
    return values.to(dtype)


def call_each(calls, wide, options):
    """``calls`` is dance.distributed or torch.distributed."""
    outs = {name: wide.clone() for name in ("all_reduce", "broadcast", "all_gather", "all_to_all")}
    outs["reduce_scatter"] = wide[:NUMEL].clone()
    calls.all_reduce(outs["all_reduce"], **options())
    calls.broadcast(outs["broadcast"], src=1, **options())
    calls.all_gather_into_tensor(outs["all_gather"], wide[:NUMEL], **options())
    calls.all_to_all_single(outs["all_to_all"], wide, **options())
    calls.reduce_scatter_tensor(outs["reduce_scatter"], wide, **options())
    return outs


def make_options(bound):
    policy = Auto(max_error=bound)
    policy.believe(rate_mbps=1.0)
    return {"codec": policy, "min_bytes": 0}


def choose_for_ddp(mbps):
    policy = Auto()
    policy.believe(rate_mbps=mbps)
    ddp = DistributedDataParallel(torch.nn.Linear(200, 200, bias=False))
    dance.ddp.attach(ddp, policy)
    ddp(torch.randn(4, 200)).sum().backward()
    return dance.codec(policy.log[0].codec)


def work(rank, world):
    found = {"ddp": [choose_for_ddp(1.0), choose_for_ddp(1e6)]}
    _, state = get_group_and_state(None)
    for dtype in (torch.float32, torch.bfloat16):
        wide = make_values(rank, dtype)
        exact = call_each(dist, wide.double(), dict)
        for has_gloo in (True, False):
            state.has_gloo = has_gloo  # without it, packets take the way of NCCL
            for bound in BOUNDS:
                outs = call_each(dd, wide, partial(make_options, bound))
                errors = {
                    name: float((outs[name] - exact[name]).norm() / exact[name].norm()) for name in exact
                }
                found[dtype, has_gloo, bound] = errors
        state.has_gloo = True
    return found


@pytest.mark.parametrize("bound", BOUNDS)
@pytest.mark.parametrize("has_gloo", [True, False])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_every_collective_compresses_within_the_bound(dtype, has_gloo, bound):
    is_below_roundoff = dtype is torch.bfloat16 and bound < 2**-8  # then only torch's sums round
    for found in run_once(work, WORLD):
        for name, error in found[dtype, has_gloo, bound].items():
            assert error < 2**-8 if is_below_roundoff else 0 < error <= bound, name


def test_gradients_are_coarse_on_a_slow_link_and_exact_on_a_fast_one():
    choices = [found["ddp"] for found in run_once(work, WORLD)]
    slow, fast = choices[0]
    assert choices == [[slow, fast]] * WORLD
    assert slow.name == "rice"
    assert relative_error(slow) == pytest.approx(MAX_GRADIENT_ERROR / 2**0.5, rel=0.1)  # it is rounded twice
    assert fast.name == "none"
