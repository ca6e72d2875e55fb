"""The hook with "lowrank" on real ranks, crossed with what training scripts do."""

import copy
import os
import subprocess
import sys
from functools import partial

import pytest
import simulated_gpu
import torch
import torch.distributed as dist
from lowrank_scripts import (
    GPU_HABITS,
    HABITS,
    Net,
    Script,
    check_runs,
    measure_lost_gradient,
    train_and_resume,
)
from processes import HANGS_S, run_once, run_ranks
from simulated_ranks import on_gpu
from tiers import slow_except
from torch import nn

import dance.ddp
from benchmarks.outside import tcp_bytes

pytestmark = pytest.mark.processes

MAIN_HABITS = ["plain", "accumulation", "changing rate"]


def skip_a_step():
    script = Script(rules={"*.bias": "none"})
    script.train(range(3))
    (script.compute_loss(script.ddp, 3, 0) * (torch.inf if dist.get_rank() else 1)).backward()
    is_nan = not any(param.grad.isfinite().any() for param in script.model.parameters())
    return is_nan and torch.equal(script.train(range(3, 6)), Script(rules={"*.bias": "none"}).train(range(6)))


def overflow_in_one_message():
    """A loss scale that starts far too high overflows only in the embedding, whose bucket comes last."""
    script, twin = Script(), Script()
    hook = script.model.embedding.weight.register_hook(lambda grad: grad * torch.inf)
    for loss_scale in (2000, 1000):  # DDP's first step has a single bucket
        script.model.zero_grad()
        (script.compute_loss(script.ddp, 2, dist.get_rank()) * loss_scale).backward()
    hook.remove()
    assert script.model.head.weight.grad.isfinite().all()
    saved = script.state.state_dict()["residuals"]["residuals"]
    norms = []
    for each in (script, twin):
        each.backward(2)
        norms.append(each.model.head.weight.grad.norm())
    return bool(saved["head.weight"].any()), float(norms[0] / norms[1])


def count_calls_with_a_vote():
    """Returns the calls of the fourth step, in which ranks vote, and of the fifth, which reads the vote."""
    script = Script(codec="lowrank")
    script.train(range(3))
    calls = [script.state.stats()["calls"]]
    for factor in (torch.inf, 1.0):
        script.model.zero_grad()
        (script.compute_loss(script.ddp, 3, 0) * factor).backward()
        calls.append(script.state.stats()["calls"])
    return calls[1] - calls[0], calls[2] - calls[1]


def count_outliers():
    script = Script()
    for step in range(8):
        script.model.zero_grad()
        is_bad = step == 4 and dist.get_rank() == 1
        (script.compute_loss(script.ddp, step, dist.get_rank()) * (20 if is_bad else 1)).backward()
        script.keep_gradients()
    return script.state.stats()["outliers"]


def resume_on_two_ranks():
    script = Script()
    script.train(range(5))
    snapshot = script.state.full_state_dict()
    pair = dist.new_group([0, 1])
    if dist.get_rank() == 2:
        return None
    resumed = Script(group=pair)
    resumed.state.load_state_dict(snapshot)
    residual = resumed.state.residuals.residual("head.weight").clone()
    dist.all_reduce(residual, group=pair)
    torch.testing.assert_close(
        residual, sum(part["residuals"]["residuals"]["head.weight"] for part in snapshot["ranks"])
    )
    return resumed.train(range(5, 8))


def count_bits(bits):
    """Returns the bits per parameter and step by the kernel; a rank of three sends 4/3 of a message."""
    ddp = nn.parallel.DistributedDataParallel(
        nn.Sequential(nn.Linear(500, 1500), nn.Linear(1500, 300)), bucket_cap_mb=99
    )
    dance.ddp.attach(ddp, f"lowrank:bits={bits}", look_ahead=0)
    counts = []
    for _ in range(4):
        ddp(torch.randn(4, 500)).square().mean().backward()
        dist.barrier()
        counts.append(tcp_bytes())
    return 8 * (counts[3] - counts[1]) / 2 / (4 / 3) / sum(param.numel() for param in ddp.parameters())


def follow_remedies():
    ddp = nn.parallel.DistributedDataParallel(Net())
    optimizer = torch.optim.Adam(ddp.parameters())
    for options, message in [
        ({}, "pass optimizer=optimizer"),
        ({"look_ahead": 2}, "pass optimizer=optimizer"),
        ({"optimizer": torch.optim.Adam(Net().parameters())}, "none of this model's"),
        ({"optimizer": torch.optim.Adam}, "got type"),
        ({"optimizer": optimizer, "feedback": False}, "without feedback"),
        ({"optimizer": optimizer, "look_ahead": dist.get_rank()}, "look_ahead"),
    ]:
        with pytest.raises(ValueError, match=message):
            dance.ddp.attach(ddp, "lowrank", **options)
    dance.ddp.attach(ddp, "lowrank", optimizer=optimizer)
    twin = copy.deepcopy(ddp)
    dance.ddp.attach(twin, "lowrank", optimizer=torch.optim.Adam(twin.parameters()))


class OddShapes(nn.Module):
    """Thin and square matrices of very different magnitudes, which share packets."""

    def __init__(self):
        shapes = [(2, 384), (384,), (600, 2), (64, 64), (3, 1000), (16, 768), (1000, 3), (100,)]
        super().__init__()
        self.weights = nn.ParameterList(torch.zeros(shape) for shape in shapes)
        self.magnitudes = torch.logspace(-3, 3, len(shapes))

    def forward(self):
        sums = [(param * (1 + torch.randn_like(param))).sum() for param in self.weights]
        return torch.stack(sums) @ self.magnitudes


def measure_largest_residual():
    """Returns the largest root mean square of a residual, in units of its gradient's noise."""
    ddp = nn.parallel.DistributedDataParallel(OddShapes())
    state = dance.ddp.attach(ddp, "lowrank:bits=0.25", look_ahead=0)
    torch.manual_seed(dist.get_rank())
    for _ in range(100):
        ddp.zero_grad()
        ddp().backward()
    sizes = [
        state.residuals.residual(name).square().mean().sqrt() for name, _ in ddp.module.named_parameters()
    ]
    return float((3 * torch.stack(sizes) / ddp.module.magnitudes).max())


def run_scripts(rank, world):
    results = {habit: train_and_resume(habit) for habit in MAIN_HABITS}
    results["lost"] = {habit: measure_lost_gradient(habit) for habit in ("unused", "sites", "changing rate")}
    results["lost"]["automatic"] = measure_lost_gradient("plain", "lowrank")
    results["residual"] = measure_largest_residual()
    results["skips"] = skip_a_step()
    results["overflow"] = overflow_in_one_message()
    results["vote"] = count_calls_with_a_vote()
    results["outliers"] = count_outliers()
    results["pair"] = resume_on_two_ranks()
    results["bits"] = {bits: count_bits(bits) for bits in (0.25, 1, 4)}
    follow_remedies()
    results["sign"] = [Script(codec="sign", look_ahead=length).train(range(3)) for length in (0, 3, None)]
    return results


def run_other_habits(rank, world):
    return {habit: train_and_resume(habit) for habit in HABITS if habit not in MAIN_HABITS}


def collect(name):
    run = run_other_habits if name in HABITS and name not in MAIN_HABITS else run_scripts
    return [results[name] for results in run_once(run, 3)]


@pytest.mark.parametrize("habit", slow_except(HABITS, *MAIN_HABITS))
def test_ranks_learn_stay_equal_and_resume_exactly(habit):
    check_runs(collect(habit))


@pytest.mark.parametrize("habit", ["unused", "sites", "changing rate", "automatic"])
def test_no_gradient_is_lost(habit):
    assert collect("lost")[0][habit] < 36 * 2**-23  # 36 updates of float32 values below 1


def test_a_step_that_is_not_finite_leaves_no_trace():
    assert all(collect("skips"))


def test_a_skipped_step_is_not_delivered_later():
    """Its residual would be hundreds of gradients. Without it, only the packets differ."""
    for has_saved_residual, growth in collect("overflow"):
        assert not has_saved_residual
        assert growth < 3


def test_a_vote_needs_no_call_of_its_own_and_survives_an_overflow():
    for with_vote, without_vote in collect("vote"):
        assert with_vote == without_vote


def test_all_ranks_count_a_bad_batch_of_one():
    assert collect("outliers") == [1, 1, 1]


def test_the_noise_of_shared_packets_does_not_build_up():
    assert max(collect("residual")) < 10  # what 100 steps of noise would leave if none of it were sent


def test_fewer_ranks_resume_with_the_whole_residual():
    first, second, _ = collect("pair")
    assert torch.equal(first, second)


def test_the_kernel_counts_the_bits_that_were_asked_for():
    for bits, counted_bits in collect("bits")[0].items():
        assert counted_bits == pytest.approx(bits, rel=0.1)  # ranks are rounded, and there are headers


def test_other_codecs_look_ahead_too():
    without, three_updates, automatic = collect("sign")[0]
    assert torch.equal(automatic, three_updates)
    assert not torch.equal(automatic, without)


def lose_a_peer(rank):
    script = Script(codec="lowrank")
    script.train(range(3))
    if rank == 1:
        return None
    weights = script.train([])
    with pytest.raises((RuntimeError, dance.errors.PeerError), match="rank 1"):
        script.train([3])
    return torch.equal(script.train([]), weights)


def test_a_lost_peer_raises_and_leaves_the_weights():
    assert run_ranks(lose_a_peer, 2)[0]


def run_gpu_scripts(rank):
    assert measure_lost_gradient("plain", "lowrank") < 36 * 2**-23
    assert skip_a_step()
    assert overflow_in_one_message()[1] < 3
    return [train_and_resume(habit) for habit in GPU_HABITS]


@pytest.mark.slow
def test_on_simulated_gpus():
    simulated_gpu.require()
    for runs in zip(*run_ranks(partial(on_gpu, run_gpu_scripts), 3), strict=True):
        check_runs(runs)


def count_gpu_work(rank):
    import simulated_nccl

    from benchmarks.gpu_counts.lowrank import count_steps

    simulated_gpu.start(simulated_gpu.build())
    groups = (dist.group.WORLD, simulated_nccl.new_group())
    counts = [
        [count.value for count in count_steps("", group, layers)] for group in groups for layers in (2, 12)
    ]
    return counts, simulated_gpu.faults()


@pytest.mark.slow
def test_only_packets_leave_a_gpu_and_no_work_is_per_matrix():
    simulated_gpu.require()
    (gloo_few, gloo_many, nccl_few, nccl_many), faults = run_ranks(count_gpu_work, 2)[0]
    assert faults == []
    assert gloo_many[0] < 1.05
    assert nccl_many[0] < 0.012  # the verdicts, of 20 bytes for each tile, and the flags of the call
    assert gloo_few[2] == gloo_many[2]
    assert nccl_few[1:] == nccl_many[1:]


MIXED_RANK = """
import hashlib, sys, torch, dance.ddp
torch.distributed.init_process_group("gloo", sys.argv[1], world_size=2, rank=int(sys.argv[2]))
model = torch.nn.Sequential(torch.nn.Linear(1000, 300), torch.nn.Linear(300, 9))
ddp = torch.nn.parallel.DistributedDataParallel(model)
dance.ddp.attach(ddp, "lowrank:bits=0.5", look_ahead=0)
for _ in range(8):
    ddp.zero_grad()
    ddp(torch.randn(64, 1000)).square().mean().backward()
    print([hashlib.sha256(param.grad.numpy()).hexdigest() for param in ddp.parameters()])
"""


@pytest.mark.slow
def test_ranks_with_other_instructions_get_equal_bits(tmp_path):
    old_cpu = {"DANCE_CPU": "baseline", "ATEN_CPU_CAPABILITY": "default", "MKL_CBWR": "COMPATIBLE"}
    command = [sys.executable, "-c", MIXED_RANK, f"file://{tmp_path}/store"]
    ranks = [
        subprocess.Popen([*command, str(rank)], env=os.environ | settings, stdout=subprocess.PIPE)
        for rank, settings in enumerate([old_cpu, {"OMP_NUM_THREADS": "2"}])
    ]
    first, second = (rank.communicate(timeout=HANGS_S)[0].splitlines() for rank in ranks)
    assert len(set(first)) == 8
    assert first == second
