"""torch.distributed after `Members.per_machine()`. A real gloo group is the oracle."""

from __future__ import annotations

import logging
import os
import signal
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
import torch.distributed.nn.functional as differentiable
from processes import wait_for
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from trainer_nodes import direct, run_machines

import dance
import dance.synchronous
from benchmarks.faults.phases import set_trap
from dance.distributed.members import world

pytestmark = pytest.mark.processes
slow = pytest.mark.slow
TIMEOUT_S = 10.0


class Script:
    def __init__(self, rank):
        logging.basicConfig(filename=f"said{rank}", force=True)
        self.members = dance.Members.per_machine(timeout_s=TIMEOUT_S)
        self.net = nn.Linear(4, 4)
        self.optimizer = torch.optim.SGD(self.net.parameters(), 0.1)

    def attach(self):
        return dance.attach(self.net, self.optimizer, members=self.members, codec="none")

    def learn(self):
        self.net(torch.ones(4)).sum().backward()
        self.optimizer.step()


def gather(value, group=None):
    values = [None] * dist.get_world_size(group)
    dist.all_gather_object(values, value, group)
    return values


def add_up(value, **options):
    total = torch.as_tensor(value).clone()
    dist.all_reduce(total, **options)
    return total.tolist()


def share(value, source=0):
    values = [value]
    dist.broadcast_object_list(values, source)
    return values[0]


def save_and_load(folder):
    dcp.save({name: torch.full((2,), ord(name)) for name in "abcd"}, checkpoint_id=folder)
    state = {name: torch.zeros(2, dtype=torch.int64) for name in "abcd"}
    dcp.load(state, checkpoint_id=folder)
    return "".join(chr(values[1]) for values in state.values())


def make_calls_of_lists(row):
    received, sums = [torch.zeros(1) for _ in row], [row.clone(), row[:2].clone()]
    dist.all_to_all(received, list(row.split(1)))
    dist.all_reduce_coalesced(sums)
    gathered, shards = [torch.zeros(9), torch.zeros(6)], [torch.zeros(1), torch.zeros(2)]
    with dist._coalescing_manager():
        dist.all_gather_into_tensor(gathered[0], row)
        dist.all_gather_into_tensor(gathered[1], row[:2])
    with dist._coalescing_manager():
        dist.reduce_scatter_tensor(shards[0], row)
        dist.reduce_scatter_tensor(shards[1], row.repeat(2))
    dist.monitored_barrier()
    return [values.tolist() for values in (*received, *sums, *gathered, *shards)]


def make_calls(rank, folder):
    row = torch.arange(3.0) + 10 * rank
    gathered, exchanged, share_of_sum = torch.zeros(9, dtype=torch.bfloat16), torch.zeros(3), torch.zeros(1)
    dist.all_gather(list(gathered.view(3, 3)), row.bfloat16(), async_op=True).wait()
    dist.all_to_all_single(exchanged, row)
    dist.reduce_scatter_tensor(share_of_sum, row)
    flat = torch.zeros(9)
    dist.all_gather_into_tensor(flat, row)
    at_root, scattered = [None] * 3 if rank == 1 else None, [None]
    dist.gather_object("x" * rank, at_root, 1)
    dist.scatter_object_list(scattered, ["a", "bb", "ccc"], 2)
    pair = dist.new_group([1, 2], backend="gloo" if torch.__version__ >= "2.13" else None)
    reduced, direct_sum = row.clone(), row.clone()
    dist.reduce(reduced, 1)
    dist.group.WORLD.allreduce([direct_sum]).wait()
    assert folder == "gloo" or reduced.equal(direct_sum)  # gloo defines it only at the destination
    Path(f"{folder}{rank}").touch()
    dist.barrier()
    return [
        len(list(Path().glob(f"{folder}[0-9]"))),
        [values.tolist() for values in (gathered, exchanged, share_of_sum, flat, direct_sum)],
        reduced.tolist() if rank == 1 else None,
        [add_up(rank + 2, op=op) for op in (dist.ReduceOp.SUM, dist.ReduceOp.PRODUCT, dist.ReduceOp.MIN)],
        (at_root, scattered, gather({"rank": [rank] * rank}), share(rank), share("y" * rank, 2)),
        gather(rank, pair) if rank else None,
        save_and_load(folder),
        make_calls_of_lists(row) if torch.__version__ >= "2.13" else None,  # older gloo lacks some
    ]


def call_under_gloo(rank):
    dist.init_process_group("gloo")
    return make_calls(rank, "gloo")


def call_everywhere(rank):
    script = Script(rank)
    results = [make_calls(rank, "first")]
    run = script.attach()
    assert run.mean(float(rank)) == 1.0
    with pytest.raises(ValueError, match="to_dense"):
        dist.all_reduce(torch.ones(3).to_sparse())
    for _ in run.steps(1):
        script.learn()
        results.append(make_calls(rank, "within"))
    run.close()
    results.append(make_calls(rank, "closed"))
    assert "goes on without" not in Path(f"said{rank}").read_text()
    return results


def compare(launcher):
    launcher.is_torchrun = True
    expected = run_machines(launcher, call_under_gloo, (2, 1), {})
    launcher.renew_store()
    return expected, run_machines(launcher, call_everywhere, (2, 1), {})


def test_collectives_before_within_and_after_the_loop_are_those_of_gloo():
    for expected, results in zip(*direct(compare), strict=True):
        assert results == [expected] * 3


def use_libraries(rank):
    from torchmetrics import CatMetric

    script = Script(rank)
    metric = CatMetric()
    for _ in script.attach().steps(1):
        script.learn()
        with torch.inference_mode():
            metric.update(torch.arange(1.0 + rank))
            assert metric.compute().tolist() == [0, 0, 1]
    assert add_up(rank + 1, group=init_device_mesh("cpu", (2,)).get_group()) == 3
    assert gather(bytes([rank]) * 9_000_000) == [bytes([each]) * 9_000_000 for each in range(2)]
    assert save_and_load(f"own{rank}") == "abcd"
    saved = dance.elastic.Checkpoints("saved", net=script.net)
    saved.save(1)
    assert saved.resume() == 1
    with pytest.raises(ValueError, match="another thread"):
        dcp.async_save({}, checkpoint_id="later")
    unattached = nn.parallel.DistributedDataParallel(nn.Linear(600, 600))
    with pytest.raises(ValueError, match="pass all such"):
        unattached(torch.ones(600)).sum().backward()


@slow
def test_metrics_meshes_large_objects_and_own_folders():
    direct(run_machines, use_libraries, (1, 1), {})


def call_compiled(rank):
    @torch.compile(backend="aot_eager", fullgraph=True)
    def combine(row):
        parts, total, shard = [torch.empty(2), torch.empty(2)], row.clone(), torch.empty(1)
        dist.all_gather(parts, row)
        dist.all_reduce(total)
        dist.reduce_scatter_tensor(shard, row)
        return torch.cat([*parts, total, shard])

    Script(rank)
    return combine(torch.tensor([1.0, 2.0]) * 10**rank).tolist()


@slow
def test_compiled_collectives():
    assert direct(run_machines, call_compiled, (1, 1), {}) == [
        [1, 2, 10, 20, 11, 22, shard] for shard in (11, 22)
    ]


def make_groups_under_older_torch(rank):
    world._DELEGATES_GROUPS = False
    del world.World.new_group
    Script(rank)
    assert gather(rank, dist.new_group([0, 1])) == [0, 1]
    with pytest.raises(ValueError, match="without backend"):
        dist.new_group(backend="gloo")


@slow
def test_a_torch_that_builds_groups_itself_refuses_another_backend():
    direct(run_machines, make_groups_under_older_torch, (1, 1), {})


def call_alone(rank, caller):
    script = Script(rank)
    if rank == caller:
        dist.barrier()
    run = script.attach()
    if rank == caller:
        assert add_up(1) == 3
    dist.barrier()
    for _ in run.enumerate(range(2)):
        script.learn()
        assert gather(rank) == [0, 1, 2]
        if rank == caller:
            assert gather(rank) == [rank] * 3
    return "goes on without ranks" in Path(f"said{rank}").read_text()


@slow
@pytest.mark.parametrize("caller", [1, 2])
def test_a_call_at_one_rank_warns_and_goes_on(caller):
    assert direct(run_machines, call_alone, (2, 1), {"caller": caller}) == [
        rank == caller for rank in range(3)
    ]


def prepare_and_train(rank, start):
    script = Script(rank)
    if start == "return":
        add_up(1.5)  # the others have not made this call
    Path(f"{start}{rank}").touch()
    dist.barrier()
    assert all(Path(f"{start}{sibling}").exists() for sibling in (1, 2))
    name = share(start)
    run = script.attach()
    total = add_up(10**rank)
    history = []
    for step, _ in run.enumerate(range(5)):
        script.learn()
        if (start, step) == ("first", 1) and rank:
            wait_for(Path("learned").exists)
            os.kill(os.getpid(), signal.SIGKILL)
        if step == 1 and not rank:
            Path("learned").touch()
        history.append(gather("x" * rank))
        if (start, step) == ("first", 2):
            assert save_and_load("alone") == "abcd"
            Path("awaited").touch()
            wait_for(lambda: "copies the state" in Path("said1").read_text())
        if (start, step) == ("first", 3):
            wait_for(script.members.waiting)
    run.close()
    dist.destroy_process_group()
    return name, total, history


def lose_return_and_restart(launcher):
    launcher.start_machines(prepare_and_train, [0, 1], (1, 2), start="first")
    launcher.wait_for_file("awaited")
    launcher.start_machines(prepare_and_train, [1], (1, 2), start="return")
    return launcher.join(0, 1, 2), run_machines(launcher, prepare_and_train, (1, 2), {"start": "again"})


@slow
def test_a_returning_machine_gets_the_first_results_and_a_new_launch_does_not():
    (first, *returned), again = direct(lose_return_and_restart)
    whole = ["", "x", "xx"]
    assert first == ("first", 111, [whole, *[[""] * 3] * 3, whole])
    assert returned == [("first", 111, [whole])] * 2
    assert again == [("again", 111, [whole] * 5)] * 3


def share_and_crash(rank, start):
    script = Script(rank)
    names = gather(start)
    run = script.attach()
    client = world.find_world().board.presence.make_client()
    for _ in run.enumerate(range(2)):
        script.learn()
        if start == "first":
            wait_for(lambda: client.call(lambda store: store.get("pulse/0")))
            dist.barrier()
            os.kill(os.getpid(), signal.SIGKILL)
    run.close()
    return names


def crash_and_restart(launcher):
    run_machines(launcher, share_and_crash, (1, 1), {"start": "first"})
    return run_machines(launcher, share_and_crash, (1, 1), {"start": "again"})


@slow
def test_after_a_crash_of_all_machines_none_takes_the_other_for_a_survivor():
    assert direct(crash_and_restart) == [["again"] * 2] * 2


def lose_within_a_round(rank):
    script = Script(rank)
    run = script.attach()
    if rank == 2:
        set_trap("within the round", lambda: run.step == 1, die_after_a_peer)
    history = []
    for _ in run.steps(3):
        script.learn()
        if run.step == 1:
            Path("completed").touch()
        history.append(gather(rank))
    return history


def die_after_a_peer():
    wait_for(Path("completed").exists)
    os.kill(os.getpid(), signal.SIGKILL)


@slow
def test_a_rank_in_a_gather_helps_another_to_complete_its_round():
    first, second, _ = direct(run_machines, lose_within_a_round, (1, 1, 1), {})
    assert first == second == [[0, 1, 2], [0, 1, 0], [0, 1, 0]]


def leave_within_a_gather(rank):
    Script(rank)
    if rank == 0:
        return gather("longer than the size that rank 1 has announced")
    dist.all_gather(list(torch.zeros(2, 1, dtype=torch.int64)), torch.tensor([4]))
    return dist.destroy_process_group()


@slow
def test_a_rank_may_be_lost_between_the_sizes_and_the_bytes_of_objects():
    (own, stand_in), _ = direct(run_machines, leave_within_a_gather, (1, 1), {})
    assert stand_in == own


def outlive_rank_0(rank, leaves_within):
    script = Script(rank)
    run = script.attach()
    for _ in run.steps(1):
        script.learn()
    if rank == 0:
        if leaves_within:
            dist.broadcast(torch.tensor([100, 5]), 0)  # the sizes of two objects
        run.close()
        return dist.destroy_process_group()
    objects = [{"rank": rank}, "a text"]
    dist.broadcast_object_list(objects)
    features = torch.ones(1, requires_grad=True)
    torch.cat(differentiable.all_gather(features)).sum().backward()
    return objects, features.grad.item()


@slow
@pytest.mark.filterwarnings("ignore:.*all_gather is deprecated")
@pytest.mark.parametrize(("leaves_within", "text"), [(False, "a text"), (True, None)])
def test_objects_and_gradients_of_gathers_have_a_stand_in(leaves_within, text):
    _, *results = direct(run_machines, outlive_rank_0, (1, 2), {"leaves_within": leaves_within})
    assert results == [([{"rank": 1}, text], 3.0)] * 2


def gather_before_learning_of_a_return(rank):
    script = Script(rank)
    dist.barrier()
    if rank == 1:  # as if node 0 had admitted node 2 after this node began its step
        script.members.progress.nodes = (0, 1)
    return gather(rank)


@slow
def test_ranks_agree_on_a_machine_that_has_just_returned():
    assert direct(run_machines, gather_before_learning_of_a_return, (1, 1, 1), {}) == [[0, 1, 2]] * 3


def make_impossible_calls(rank):
    from torch.distributed.optim import ZeroRedundancyOptimizer

    script = Script(rank)
    with pytest.raises(ValueError, match="get_world_size"):
        dist.all_gather([torch.zeros(1)], torch.ones(1))
    sharded = ZeroRedundancyOptimizer(script.net.parameters(), torch.optim.AdamW)
    for attach in (dance.attach, dance.synchronous.attach):
        with pytest.raises(ValueError, match="ZeroRedundancyOptimizer is sharded"):
            attach(script.net, sharded, members=script.members)
    local = dance.local_sgd.LocalSGD(script.net, every=1, members=script.members)
    script.learn()
    local.step()
    dist.barrier()
    with pytest.raises(ValueError, match=r"only under dance\.attach"):
        add_up(rank)


@slow
def test_what_members_cannot_serve_is_refused():
    direct(run_machines, make_impossible_calls, (1, 1), {})
