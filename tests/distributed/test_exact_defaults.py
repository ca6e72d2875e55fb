"""With no options, copies keep every bit, and no tensor disturbs another or shares its residual."""

from __future__ import annotations

import pickle
from functools import partial

import pytest
import simulated_gpu
import simulated_nccl
import torch
import torch.distributed as dist
from processes import run_ranks

import dance
import dance.distributed as dd
from dance.distributed.engine.group import get_state
from dance.distributed.transports import sliced

pytestmark = pytest.mark.processes
FLOATS = [torch.float32, torch.float16, torch.bfloat16]
OTHERS = [torch.float64, torch.int64, torch.int16, torch.uint32, torch.complex64, torch.float8_e4m3fn]
ROW_NBYTES = 1 << 16
SITES = [[0, 1], [2]]
ON_GPU = [pytest.param(name, marks=pytest.mark.slow) for name in ("gloo with a GPU", "NCCL")]


def connect(transport):
    """Returns the device and the group."""
    if transport in ("gloo with a GPU", "NCCL"):
        simulated_gpu.start(simulated_gpu.build())
        return "cuda", simulated_nccl.new_group() if transport == "NCCL" else None
    if transport == "device":  # the transport of NCCL, on the CPU
        group = dist.new_group()
        get_state(group).has_gloo = False
        return "cpu", group
    return "cpu", SITES if transport == "two levels" else None


def run_on(transport, function, *args):
    if transport in ("gloo with a GPU", "NCCL"):
        simulated_gpu.require()
    return run_ranks(function, 3, transport, *args)


def draw_bits(rank, dtype):
    """Returns three rows of random bits, among which are NaNs of all kinds."""
    generator = torch.Generator().manual_seed(rank)
    return torch.randint(256, (3, ROW_NBYTES), dtype=torch.uint8, generator=generator).view(dtype)


def assert_same_bits(found, expected):
    assert torch.equal(found.cpu().contiguous().view(torch.uint8), expected.contiguous().view(torch.uint8))


def copy_in_all_ways(rank, dtype, device, group, **options):
    inputs = [draw_bits(peer, dtype) for peer in range(3)]
    x = inputs[rank].to(device)
    gathered = x.new_empty(9, x.shape[1])
    dd.all_gather_into_tensor(gathered, x, group, **options)
    assert_same_bits(gathered, torch.cat(inputs))
    outputs = [torch.empty_like(x) for _ in inputs]
    dd.all_gather(outputs, x, group, async_op=True, **options).wait()
    for output, expected in zip(outputs, inputs, strict=True):
        assert_same_bits(output, expected)
    copy = x.clone()
    dd.broadcast(copy.t(), 1, group, **options)
    assert_same_bits(copy, inputs[1])
    in_place = x.clone()
    dd.all_to_all_single(in_place, in_place, group=group, **options)
    assert_same_bits(in_place, torch.stack([rows[rank] for rows in inputs]))
    if options.get("codec") == "auto":  # these two may have other sizes at each rank
        return

    uneven = x.new_empty(3 * (2, 0, 1)[rank], x.shape[1])
    dd.all_to_all_single(uneven, x, [(2, 0, 1)[rank]] * 3, [2, 0, 1], group, **options)
    assert_same_bits(uneven, torch.cat([rows.split([2, 0, 1])[rank] for rows in inputs]))
    sources = [[2, 1], [], [0]][rank]
    outputs = [torch.empty_like(x) for _ in sources]
    dd.neighbor_exchange(outputs, x, [[2], [0], [0]][rank], sources=sources, group=group, **options)
    for output, source in zip(outputs, sources, strict=True):
        assert_same_bits(output, inputs[source])


def copy_everything(rank, transport):
    device, group = connect(transport)
    for dtype in FLOATS + (OTHERS if device == "cpu" else [torch.int64]):
        copy_in_all_ways(rank, dtype, device, group)
    assert dd.stats(group)["compressed"] == 0  # on one machine
    for codec in ("auto", "none", "lossless"):
        for dtype in (torch.float32, torch.bfloat16, torch.int64):
            copy_in_all_ways(rank, dtype, device, group, codec=codec)


@pytest.mark.parametrize("transport", ["gloo", "two levels", *ON_GPU])
def test_copies_keep_every_bit(transport):
    run_on(transport, copy_everything)


def copy_between_machines(rank):
    get_state(None)._spans_machines = True
    for _ in range(4):
        for dtype in FLOATS:
            copy_in_all_ways(rank, dtype, "cpu", None)
    return dd.stats()["by_codec"]


def test_between_machines_all_ranks_choose_the_same_exact_codecs():
    counts = run_ranks(copy_between_machines, 3)
    assert counts[0] == counts[1] == counts[2]
    assert set(counts[0]) == {"none", "lossless"}


SCALES = [1e-3, 1e-3, 4096.0, 1e3, 1.0, 1e-6]
NUMELS = [33_001, 200, 1, 40_003, 0, 35_007]
LARGE = [0, 3, 5]


def draw_tensors(rank, dtype=torch.float32):
    generator = torch.Generator().manual_seed(rank)
    pairs = zip(SCALES, NUMELS, strict=True)
    return [(scale * torch.randn(numel, generator=generator)).to(dtype) for scale, numel in pairs]


def reduce_together_and_alone(rank, transport, slice_numel):
    device, group = connect(transport)
    if slice_numel:
        sliced.SLICE_NUMEL = sliced._ENQUEUED_SLICE_NUMEL = slice_numel
    keys = [str(index) for index in range(len(NUMELS))]
    for codec, dtype, has_feedback in [
        (None, torch.float32, False),
        (None, torch.bfloat16, False),
        ("int4", torch.float32, True),
        ("topk:ratio=0.01", torch.float32, True),
    ]:
        feedbacks = [dance.ErrorFeedback(codec) if has_feedback else None for _ in range(2)]
        exact = [sum(tensors).float() for tensors in zip(*map(draw_tensors, range(3)), strict=True)]
        for _ in range(2):
            together = [tensor.to(device) for tensor in draw_tensors(rank, dtype)]
            alone = [tensor.clone() for tensor in together]
            dd.all_reduce_coalesced(together, group=group, codec=codec, feedback=feedbacks[0], keys=keys)
            for index, tensor in enumerate(alone):
                if index not in LARGE:
                    error = (together[index].float().cpu() - exact[index]).abs()
                    addends = sum(draw_tensors(peer)[index].abs() for peer in range(3))
                    assert (error <= 2 * torch.finfo(dtype).eps * addends).all()  # four roundings
                    continue
                dd.all_reduce(tensor, group=group, codec=codec, feedback=feedbacks[1], key=keys[index])
                assert torch.equal(together[index].cpu(), tensor.cpu()), (codec, index)

    for position in (0, -1):  # a NaN is found in the first and in the last slice
        tensors = draw_tensors(rank)
        tensors[position][7] = torch.nan if rank == 1 else 0.0
        with pytest.raises(dance.NonFiniteError):
            dd.all_reduce_coalesced([tensor.to(device) for tensor in tensors], group=group)


@pytest.mark.parametrize("slice_numel", [0, 1 << 16])
@pytest.mark.parametrize("transport", ["gloo", "device", "two levels", *ON_GPU])
def test_coalesced_tensors_get_the_result_of_their_own_call(transport, slice_numel):
    run_on(transport, reduce_together_and_alone, slice_numel)


def reduce_with_policy(rank):
    for _ in range(3):
        tensors = draw_tensors(rank)
        dd.all_reduce_coalesced(tensors, codec="auto")
        for found, *addends in zip(tensors, *map(draw_tensors, range(2)), strict=True):
            assert (found - sum(addends)).norm() <= 0.02 * sum(addends).norm()  # the bound of "auto"


def test_a_policy_keeps_coalesced_tensors_apart():
    run_ranks(reduce_with_policy, 2)


def call_in_compiled_function(rank):
    @torch.compile(backend="eager")
    def step(x):
        gathered = x.new_empty(2, len(x))
        dd.all_gather_into_tensor(gathered, 2 * x)
        sums = [x.clone(), x[:200] / 1024]
        dd.all_reduce_coalesced(sums)
        return gathered / 2, sums[1]

    rows = torch.stack([draw_tensors(peer)[0] for peer in range(2)])
    for _ in range(2):
        gathered, small_sum = step(rows[rank])
        assert torch.equal(gathered, rows)
        assert torch.equal(small_sum, rows[:, :200].sum(0) / 1024)


def test_a_compiled_function_may_make_the_calls():
    run_ranks(call_in_compiled_function, 2)


def call_without_key(rank):
    feedback = dance.ErrorFeedback("int8")
    x = torch.ones(4)
    for call in [
        partial(dd.all_reduce, x),
        partial(dd.all_reduce_coalesced, [x, x.clone()], keys=["a", None]),
        partial(dd.reduce_scatter_tensor, torch.empty(2), x),
        partial(dd.all_gather, [x.clone(), x.clone()], x),
        partial(dd.all_gather_into_tensor, torch.empty(8), x),
        partial(dd.broadcast, x, 0),
        partial(dd.neighbor_exchange, [x.clone()], x, [1 - rank]),
        lambda feedback: feedback.encode(x),
    ]:
        with pytest.raises(ValueError, match=r"needs a key.*give each tensor its own"):
            call(feedback=feedback)
    dd.all_reduce(x, feedback=feedback, key="x")
    assert x.tolist() == [2.0] * 4


def test_feedback_needs_a_key_at_every_entrance():
    run_ranks(call_without_key, 2)


def test_a_residual_that_was_stored_without_a_key_continues():
    x = torch.linspace(-1, 3, 512) ** 3
    unbroken = dance.ErrorFeedback("topk:ratio=0.1", momentum=0.5)
    unbroken.encode(x, "")
    loaded = dance.ErrorFeedback("topk:ratio=0.1", momentum=0.5)
    arrays = {"unnamed_residual": unbroken.residual(""), "unnamed_velocity": unbroken.velocity("")}
    loaded.load_state_dict({"codec": "topk:ratio=0.1", "residuals": {}, "unnamed_steps": 1, **arrays})
    old = pickle.loads(pickle.dumps(unbroken))
    for slots in (old._residuals, old._velocities, old._steps):
        slots[None] = slots.pop("")
    unpickled = pickle.loads(pickle.dumps(old))
    expected = unbroken.encode(x, "").to_bytes()
    for feedback in (loaded, unpickled):
        assert feedback.encode(x, "").to_bytes() == expected
        assert feedback.step("") == 2


def overflow(rank, transport):
    device, group = connect(transport)
    sliced.SLICE_NUMEL = sliced._ENQUEUED_SLICE_NUMEL = 1 << 16
    for numel in (1 << 15, 3 << 16):
        x = torch.ones(numel)
        x[5] = 1e5
        copy = x.to(device, copy=True)
        dd.broadcast(copy, 0, group, codec="fp16")
        assert copy.cpu()[5] == 65504
        gathered = copy.new_empty(3, numel)
        dd.all_gather_into_tensor(gathered, x.to(device), group, codec="fp16")
        assert gathered.cpu()[:, 5].tolist() == [65504] * 3
        for values, expected in ((x, True), (torch.ones(numel), False)):
            work = dd.all_reduce(
                values.to(device), group=group, codec="fp16", nonfinite="zero", async_op=True
            )
            work.wait()
            assert work.stats().nonfinite is expected
    assert dd.stats(group)["nonfinite"] == 2


@pytest.mark.parametrize("transport", ["gloo", "device", "two levels", *ON_GPU])
def test_only_sums_report_an_overflow_at_any_size(transport):
    run_on(transport, overflow)
