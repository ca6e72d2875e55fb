"""A DDP script with epochs, validation and checkpoints, while machines are lost and return."""

from __future__ import annotations

import json
import logging
import os
import signal
from collections import Counter, defaultdict
from contextlib import nullcontext
from pathlib import Path

import pytest
import simulated_gpu
import simulated_nccl
import simulated_ranks
import torch
import torch.distributed as dist
from processes import wait_for
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset
from trainer_nodes import direct, run_machines

import dance
from benchmarks.faults.phases import LATE, set_trap
from dance.distributed.members.machine import Placement
from dance.pace.clock import Times
from dance.pace.report import Share, Team, format_pace

pytestmark = pytest.mark.processes
slow = pytest.mark.slow
SIZE, EPOCHS, STRUCK_IN, AWAITED_IN = 192, 4, 4, 14
LATE_CODEC = "lowrank:bits=1,wait=0.25"


def strike(fate):
    Path("struck").touch()
    os.kill(os.getpid(), signal.SIGSTOP if fate == "paused" else signal.SIGKILL)


def await_node(step, members, node):
    """Holds node 0 until ``node`` is back, which needs one step to copy the state and another to join."""
    if step == AWAITED_IN:
        Path("awaited").touch()
        wait_for(lambda: "copies the state" in Path(f"said{node}").read_text())
    elif step > AWAITED_IN:
        wait_for(lambda: node in (*members.waiting(), *members.training()))


def train(rank, **options):
    """Returns None at a rank whose machine has lost another."""
    try:
        return run_script(rank, **options)
    except dance.PeerError:
        if options.get("victim") is None or not Path("struck").exists():
            raise
        os._exit(0)


def run_script(
    rank,
    codec=LATE_CODEC,
    victim=None,
    fate="killed",
    phase="",
    returning=None,
    dtype=torch.float32,
    unequal=False,
    workers=0,
    saves=False,
    stop_after=None,
    on_gpu=False,
    gpu=0,
    sgd=False,
):
    members = dance.Members.per_machine(timeout_s=3.0 if fate == "paused" else 20.0)
    logging.basicConfig(filename=f"said{members.node}", level=logging.INFO)
    device = f"cuda:{gpu}" if on_gpu else "cpu"
    torch.manual_seed(dist.get_rank())
    net = nn.Sequential(nn.Linear(48, 96), nn.Tanh(), nn.Linear(96, 48)).to(device, dtype)
    model = net if on_gpu else DistributedDataParallel(net)
    params = list(net.parameters())[:: -1 if unequal and members.node else 1]
    optimizer = torch.optim.SGD(params, 0.05, 0.9) if sgd else torch.optim.AdamW(params, 1e-2)
    run = dance.attach(model, optimizer, members=members, codec=codec)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.8)
    losses = {}
    run.register(scheduler=scheduler, losses=losses)
    parts = {"model": net, "optimizer": optimizer, "scheduler": scheduler, "run": run}
    saved = dance.elastic.Checkpoints("saved", **parts)
    if saves:
        saved.resume()

    rows = torch.randn(SIZE, 48, generator=torch.Generator().manual_seed(0)).to(dtype)
    batch_size, accumulation = (3, 2) if unequal and members.node else (4, 1)
    data = TensorDataset(torch.arange(SIZE), rows)
    loader = DataLoader(data, batch_size, sampler=DistributedSampler(data), num_workers=workers)
    if phase and rank == victim:
        set_trap(phase, lambda: run.step >= STRUCK_IN, lambda: strike(fate))
    for epoch in run.epochs(EPOCHS):
        for index, (labels, batch) in enumerate(run.batches(loader)):
            if rank == victim and run.step == STRUCK_IN and not phase:
                strike(fate)
            is_synced = (index + 1) % accumulation == 0
            batch = batch.to(device)
            with nullcontext() if is_synced else run.no_sync():
                ((model(batch) - batch).square().mean() / accumulation).backward()
            with Path(f"seen{rank}").open("a") as file:
                print(json.dumps([epoch, run.step, labels.tolist()]), file=file)
            if not is_synced:
                continue
            nn.utils.clip_grad_norm_(net.parameters(), 0.5)
            optimizer.step()
            optimizer.zero_grad()
            if saves and run.step == stop_after:
                saved.save(run.step + 1)
                return None
            if returning is not None and rank == 0:
                await_node(run.step + 1, members, returning)
        scheduler.step()
        with torch.no_grad():
            own_rows = rows[rank :: dist.get_world_size()].to(device)
            losses[epoch] = run.mean((model(own_rows) - own_rows).square().mean().item())
    weights = nn.utils.parameters_to_vector(net.parameters()).cpu().tolist()
    run.close()
    return {"weights": weights, "losses": losses, "rate": scheduler.get_last_lr(), "stats": run.stats()}


def read_examples():
    """Returns the examples of each epoch, by step."""
    examples = defaultdict(lambda: defaultdict(list))
    for path in Path().glob("seen*"):
        for epoch, step, labels in map(json.loads, path.read_text().splitlines()):
            examples[epoch][step] += labels
    return {epoch: [steps[step] for step in sorted(steps)] for epoch, steps in examples.items()}


def lose_and_return(launcher, sizes, victim, options):
    """The last machine is lost."""
    last = len(sizes) - 1
    launcher.start_machines(train, range(len(sizes)), sizes, victim=victim, returning=last, **options)
    launcher.wait_for_file("awaited")
    if options.get("fate") == "paused":
        launcher.signal(signal.SIGCONT, victim)
    else:
        launcher.join(*range(sum(sizes[:last]), sum(sizes)))
        launcher.start_machines(train, [last], sizes, **options | {"phase": ""})
    return launcher.join(*range(sum(sizes))), read_examples(), Path(f"said{last}").read_text()


def check_equal(results):
    for result in results:
        for key in ("weights", "losses", "rate"):
            assert result[key] == results[0][key]
    losses = results[0]["losses"]
    assert list(losses) == list(range(EPOCHS))
    assert losses[EPOCHS - 1] < losses[0]


def check_examples(examples, *, most_repeats):
    """Only the last step of an epoch is padded."""
    assert sorted(examples) == list(range(EPOCHS))
    for steps in examples.values():
        assert set().union(*steps) == set(range(SIZE))
        assert Counter(label for step in steps[:-1] for label in step).total() <= (
            len(set().union(*steps[:-1])) + most_repeats
        )


RETURNS = {
    "a machine loses its second rank": ((1, 2), 2, {}),
    "a machine loses its first rank": ((2, 2), 2, {}),
    "three machines": ((1, 1, 1), 2, {"codec": "recommended"}),
    "unequal batches and orders": ((1, 2), 2, {"unequal": True}),
    "bfloat16": ((1, 2), 1, {"dtype": torch.bfloat16}),
    "SGD": ((1, 2), 1, {"sgd": True}),
    "workers": ((1, 1), 1, {"workers": 1}),
    "int8": ((1, 2), 1, {"codec": "int8"}),
    **{phase: ((1, 1, 1), 2, {"phase": phase}) for phase in (*LATE, "within the round")},
}


@pytest.mark.parametrize(
    "case", [pytest.param(case, marks=slow if index else ()) for index, case in enumerate(RETURNS)]
)
def test_a_machine_is_lost_and_returns_as_a_whole(case):
    sizes, victim, options = RETURNS[case]
    results, examples, said = direct(lose_and_return, sizes, victim, options)
    check_equal(results)
    if "codec" not in options:
        assert results[0]["stats"]["progress"] == pytest.approx(
            0.9 * 0.8 / 1.21 * results[0]["stats"]["speedup"]
        )
    # A rank that is struck within its round has trained on a batch that it has not noted.
    if "phase" not in options:
        check_examples(examples, most_repeats=6)
    steps_by_node = results[0]["stats"]["steps_by_node"]
    assert STRUCK_IN + 1 < steps_by_node[len(sizes) - 1] <= steps_by_node[0] - AWAITED_IN + STRUCK_IN + 1
    assert said.count("copies the state") == 1
    if not options.get("unequal"):  # the replay of late messages is exact
        assert said.count("node 0 sends 0 bytes of tensors while the others wait") >= 1


@slow
def test_a_paused_machine_finishes_its_step_alone_and_returns():
    results, _, said = direct(lose_and_return, (1, 2), 1, {"fate": "paused"})
    check_equal(results)
    assert "the others have gone on without node 1" in said


def on_gpu(rank, num_gpus):
    simulated_ranks.start(default_device=False)
    groups = simulated_nccl.stand_in()
    torch.cuda.set_device(rank % num_gpus)
    result = run_script(rank, on_gpu=True, gpu=rank % num_gpus)
    assert simulated_gpu.faults() == []
    return result | {"used_nccl": any(group.has_run for group in groups)}


@slow
def test_machines_of_simulated_gpus_end_with_equal_weights_over_gloo_and_nccl():
    """Node 1 has ranks 1 and 2, which are not their numbers within it."""
    simulated_gpu.require()
    over_gloo = direct(run_machines, on_gpu, (1, 2), {"num_gpus": 1})
    over_nccl = direct(run_machines, on_gpu, (1, 2), {"num_gpus": 2})
    check_equal(over_gloo + over_nccl)
    assert not any(result["used_nccl"] for result in over_gloo)  # NCCL refuses ranks that share a GPU
    assert [result["used_nccl"] for result in over_nccl] == [False, True, True]


def stop_and_resume(launcher, sizes, later_sizes, options):
    whole = run_machines(launcher, train, sizes, options)
    for path in Path().glob("seen*"):
        path.unlink()
    launcher.renew_store()
    run_machines(launcher, train, sizes, options | {"saves": True, "stop_after": 20})
    launcher.renew_store()
    return whole, run_machines(launcher, train, later_sizes, options | {"saves": True}), read_examples()


@slow
@pytest.mark.parametrize("later_sizes", [(2, 1), (1,), (1, 1, 2)], ids=str)
def test_a_checkpoint_within_an_epoch_resumes_with_any_machines(later_sizes):
    whole, resumed, examples = direct(stop_and_resume, (2, 1), later_sizes, {})
    check_examples(examples, most_repeats=0)
    assert all(result["weights"] == resumed[0]["weights"] for result in resumed)
    assert (resumed[0]["weights"] == whole[0]["weights"]) == (later_sizes == (2, 1))


@slow
def test_a_machine_sends_one_copy_whatever_its_ranks():
    def count_bytes_per_step(sizes):
        stats = direct(run_machines, train, sizes, {"codec": "lowrank:bits=1"})[0]["stats"]
        return stats["bytes_sent"] / stats["steps"]

    # The rounds outside of steps weigh more in the shorter run.
    assert count_bytes_per_step((3, 3)) == pytest.approx(count_bytes_per_step((1, 1)), rel=0.15)


def pass_over_loops(rank, is_first):
    members = dance.Members.per_machine(timeout_s=20.0)
    logging.basicConfig(filename=f"said{rank}")
    net = nn.Linear(4, 4)
    optimizer = torch.optim.SGD(net.parameters(), 0.1)
    run = dance.attach(net, optimizer, members=members)
    means = []
    for epoch in range(8):
        for step in run.steps(3 * (epoch + 1)):
            if (rank, step, is_first) == (1, STRUCK_IN, True):
                strike("killed")
            net(torch.randn(4)).sum().backward()
            optimizer.step()
            if rank == 0:
                await_node(step + 1, members, 1)
        means.append(run.mean(float(rank)))
    return net.weight.tolist(), means[-1]


def return_to_loops(launcher):
    launcher.start_machines(pass_over_loops, [0, 1], (1, 1), is_first=True)
    launcher.wait_for_file("awaited")
    launcher.start_machines(pass_over_loops, [1], (1, 1), is_first=False)
    return launcher.join(0, 1)


@slow
def test_a_machine_passes_over_the_loops_that_it_has_missed():
    first, second = direct(return_to_loops)
    assert first == second
    assert first[1] == 0.5


def test_a_launcher_without_the_number_of_machines_gets_the_remedy(monkeypatch):
    for name, value in {"RANK": 3, "WORLD_SIZE": 4, "GROUP_RANK": 1, "LOCAL_WORLD_SIZE": 2}.items():
        monkeypatch.setenv(name, str(value))
    with pytest.raises(ValueError, match="lacks LOCAL_RANK and GROUP_WORLD_SIZE; set"):
        Placement.from_env()
    monkeypatch.setenv("LOCAL_RANK", "1")
    monkeypatch.setenv("GROUP_WORLD_SIZE", "2")
    assert Placement.from_env() == Placement(rank=3, world_size=4, node=1, nodes={0, 1}, ranks=range(2, 4))


def test_the_report_names_the_slow_machine_and_the_accumulation_that_balances():
    shares = {0: Share(examples=8, compute_s=0.1), 1: Share(examples=16, compute_s=0.3)}
    team = Team(size=2, member="machine", is_speaker=True, shares=shares, node=0)
    line = format_pace(Times(steps=10, compute_s=1.0, wait_s=2.0), team)
    assert "train on 1.00 times as many examples per second" in line  # 24 in 0.3 s, and 8 in 0.1 s
    assert "Node 1 holds up the others" in line
    assert "accumulate 3.0 times as many examples per step at node 0" in line
