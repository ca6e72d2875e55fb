"""What "lowrank" asks of simulated GPUs: messages over NCCL, launches, memory, and no capture."""

import pytest
import simulated_gpu
import simulated_nccl
import torch
import torch.distributed as dist
from processes import run_once

import dance.ddp
from benchmarks.gpu_counts import llama
from dance.distributed.groups.torch_internals import get_store
from dance.errors import UnavailableError

pytestmark = [pytest.mark.processes, pytest.mark.slow]

LAYERS = 12  # each fills a bucket


class Script:
    def __init__(self, *, is_distant):
        torch.manual_seed(0)
        self.group = simulated_nccl.new_group()
        get_store(self.group).set("dance/is_distant", str(is_distant))
        self.weights = torch.nn.ParameterList(torch.zeros(64, 64) for _ in range(LAYERS)).to("cuda")
        model = torch.nn.Module()
        model.weights = self.weights
        model.forward = lambda grads: sum((each * grad).sum() for each, grad in zip(self.weights, grads))  # noqa: B905
        self.ddp = torch.nn.parallel.DistributedDataParallel(
            model, process_group=self.group, bucket_cap_mb=2**-6
        )
        self.state = dance.ddp.attach(self.ddp, "lowrank:bits=1", look_ahead=0, min_bytes=0)
        self.unsent = torch.zeros(LAYERS, 64, 64)

    def backward(self, magnitude=1.0):
        grads = torch.randn(dist.get_world_size(), LAYERS, 64, 64)
        self.ddp.zero_grad()
        self.ddp((magnitude * grads[dist.get_rank()]).to("cuda")).backward()
        result = torch.stack([weight.grad for weight in self.weights]).cpu()
        self.unsent += grads.mean(0) - result
        return result

    def sum_residuals(self):
        residuals = self.state.state_dict()["residuals"]["residuals"]
        total = torch.stack([residuals[f"weights.{layer}"].view(64, 64) for layer in range(LAYERS)])
        assert total.is_cpu
        dist.all_reduce(total)
        return total


def observe(rank, world):
    simulated_gpu.start(simulated_gpu.build())
    found = {}
    for is_distant in (False, True):
        script = Script(is_distant=is_distant)
        for _ in range(3):
            calls = script.state.stats()["calls"]
            result = script.backward()
        found[is_distant] = script.state.stats()["calls"] - calls, result
    found["lost"] = float((script.sum_residuals() - script.unsent).abs().max())
    residuals = script.sum_residuals()
    script.state.rescale(4.0)
    found["rescales"] = torch.equal(script.sum_residuals(), 4 * residuals)
    found["overflows"] = bool(script.backward(torch.inf if rank == 1 else 1.0).isnan().all())
    found["faults"] = simulated_gpu.faults()
    with (
        pytest.raises(UnavailableError, match="cannot be captured"),
        torch.cuda.graph(torch.cuda.CUDAGraph()),
    ):
        script.backward()
    return found


@pytest.fixture(params=[2, 3])
def ranks(request):
    simulated_gpu.require()
    return run_once(observe, request.param)


@pytest.mark.parametrize(("is_distant", "num_messages"), [(False, 6), (True, 4)])
def test_buckets_share_a_few_messages(ranks, is_distant, num_messages):
    for found in ranks:
        assert found[is_distant][0] == num_messages
        assert torch.equal(found[is_distant][1], ranks[0][is_distant][1])
        assert found["lost"] < 9 * 4 * 2**-21  # 9 updates, each with a few roundings of values below 8
        assert found["faults"] == []


def test_an_overflow_at_one_rank_reaches_all_with_the_factors(ranks):
    assert all(found["overflows"] for found in ranks)


def test_a_new_loss_scale_multiplies_the_residuals(ranks):
    assert all(found["rescales"] for found in ranks)


def test_late_directions_of_a_llama_stay_within_their_memory():
    """Residuals take 4 bytes per weight, codes 1/3, late parts 1, and two messages and scratch the rest."""
    simulated_gpu.require()
    tallies = llama.count_steps(is_distant=False, codec=llama.LATE_CODEC)
    for tally in (*tallies.steps, tallies.save, tallies.rescale):
        assert tally.peak_nbytes <= 5.55 * llama.NUMEL


@pytest.mark.slow
def test_a_node_with_members_leaves_room_for_its_packets():
    """Those of the transport take twice the 1/32 byte per weight of a message."""
    simulated_gpu.require()
    assert llama.count_with_members().peak_nbytes <= (6 - 2 / 32) * llama.NUMEL


def test_a_step_of_a_llama_stays_within_its_budget():
    simulated_gpu.require()
    counts = {
        count.quantity: count.value for count in llama.list_counts("", llama.count_steps(is_distant=True))
    }
    assert counts["buckets"] == 65
    assert counts["collectives in a row"] == 4
    assert counts["launches"] <= 1500
    assert counts["calls of Python functions"] <= 8000
    assert counts["bytes per weight: peak memory"] <= 5
    assert counts["the same at a save"] <= 5
    assert counts["the same at a new loss scale"] <= 5
