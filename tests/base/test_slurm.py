"""Slurm as a launcher. The variables are those that Slurm 22.05 sets in each situation."""

from __future__ import annotations

import os
import subprocess
import sys
import warnings

import pytest
import torch
import torch.distributed as dist
from processes import HANGS_S, run_ranks

import dance.distributed as dd
from dance.base import slurm
from dance.distributed.members import Members
from dance.distributed.transports.hierarchy import get_hierarchy
from dance.gan.attached.base.role import Position
from dance.gan.attached.launchers import connect_from_environment
from dance.gan.attached.saving.checkpoint_files import Checkpoint, CheckpointFiles
from dance.gan.noise.sectors import Sectors
from dance.integrations.any_program.machines import find_local_peers
from dance.integrations.patching import check_not_launched

TORCHRUN = ("RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE", "GROUP_RANK", "GROUP_WORLD_SIZE")
JOB = {"SLURM_JOB_ID": "7", "SLURM_NTASKS": "4", "SLURM_NNODES": "2"}
BATCH = JOB | {"SLURM_PROCID": "0", "SLURM_LOCALID": "0", "SLURM_NODEID": "0", "SLURM_GTIDS": "0"}
BLOCK = [[0, 1], [2, 3]]
CYCLIC = [[0, 2], [1, 3]]
UNEQUAL = [[0, 1, 2], [3]]


def make_step(rank, machines):
    [(machine, ranks)] = [(machine, ranks) for machine, ranks in enumerate(machines) if rank in ranks]
    return JOB | {
        "SLURM_STEP_ID": "1",
        "SLURM_STEP_NODELIST": "gpu[09-10]",
        "SLURM_STEP_TASKS_PER_NODE": "3,1" if machines == UNEQUAL else "2(x2)",
        "SLURM_PROCID": str(rank),
        "SLURM_NODEID": str(machine),
        "SLURM_GTIDS": ",".join(map(str, ranks)),
    }


@pytest.fixture
def environment(monkeypatch):
    variables = {}
    monkeypatch.setattr(os, "environ", variables)
    return variables


@pytest.mark.parametrize(
    ("rank", "machines", "expected"),
    [(3, BLOCK, "3 4 1 2 1 2"), (2, CYCLIC, "2 4 1 2 0 2"), (3, UNEQUAL, "3 4 0 1 1 2")],
)
def test_a_task_gets_the_variables_of_torchrun(environment, rank, machines, expected):
    environment.update(make_step(rank, machines))
    slurm.export_torchrun_variables()
    assert [environment[name] for name in TORCHRUN] == expected.split()
    assert slurm.count_idle_tasks() == 0


@pytest.mark.parametrize(
    ("hosts", "first"),
    [("gpu[09-10]", "gpu09"), ("a,b[1-3]", "a"), ("r[2,4]n[07-08].hpc,z", "r2n07.hpc"), ("n-[3,5]", "n-3")],
)
def test_tasks_meet_at_the_first_machine(environment, hosts, first):
    environment.update(make_step(3, BLOCK), SLURM_STEP_NODELIST=hosts)
    slurm.export_torchrun_variables()
    assert environment["MASTER_ADDR"] == first


def test_steps_have_ports_of_their_own(environment):
    def find_port(rank, job, step):
        environment.clear()
        environment.update(make_step(rank, BLOCK), SLURM_JOB_ID=str(job), SLURM_STEP_ID=str(step))
        slurm.export_torchrun_variables()
        return int(environment["MASTER_PORT"])

    ports = {find_port(0, job, step) for job in range(999_990, 1_000_010) for step in range(20)}
    assert len(ports) == 400
    assert all(1024 < port < 32768 for port in ports)
    assert find_port(0, 7, 1) == find_port(3, 7, 1)


def test_variables_of_the_batch_script_are_kept(environment):
    environment.update(make_step(3, BLOCK), WORLD_SIZE="4", MASTER_ADDR="head-ib", MASTER_PORT="9")
    slurm.export_torchrun_variables()
    assert [environment[name] for name in ("RANK", "MASTER_ADDR", "MASTER_PORT")] == ["3", "head-ib", "9"]


@pytest.mark.parametrize(
    "variables",
    [
        {},
        {"SLURM_NTASKS": "1", "SLURM_NNODES": "1", "SLURM_STEP_TASKS_PER_NODE": "1"},
        make_step(1, BLOCK) | {"WORLD_SIZE": "1"},
        make_step(1, BLOCK) | {"RANK": "9", "WORLD_SIZE": "12"},
        make_step(1, BLOCK) | dict(zip(TORCHRUN, "041134", strict=True)) | {"MASTER_PORT": "9"},
        BATCH | {"RANK": "1", "WORLD_SIZE": "2"},
    ],
    ids=["no Slurm", "one task", "a sweep", "a larger run", "torchrun under srun", "torchrun in a script"],
)
def test_other_launchers_and_single_tasks_are_left_alone(environment, variables):
    environment.update(variables)
    before = dict(environment)
    slurm.export_torchrun_variables()
    assert environment == before
    assert slurm.count_idle_tasks() == 0


@pytest.mark.parametrize(
    "variables",
    [JOB, BATCH, BATCH | {"SLURM_STEP_TASKS_PER_NODE": "1"}, make_step(1, BLOCK) | BATCH],
    ids=["salloc", "sbatch", "salloc's interactive step", "sbatch from a task"],
)
def test_a_process_that_srun_has_not_started_says_that_it_trains_alone(environment, variables):
    environment.update(variables)
    with pytest.warns(UserWarning, match="trains alone; put srun before"):
        assert connect_from_environment() is None
    with pytest.warns(UserWarning, match="trains alone; put srun before"):
        check_not_launched("a remedy")
    with pytest.raises(ValueError, match=r"lacks RANK, WORLD_SIZE, MASTER_ADDR, MASTER_PORT; .* srun"):
        Members.from_env()
    assert slurm.count_idle_tasks() >= 1


@pytest.mark.parametrize("variables", [{}, {"MASTER_ADDR": "head", "MASTER_PORT": "9"}])
def test_the_tasks_of_a_sweep_stay_apart_and_say_so(environment, variables, monkeypatch):
    monkeypatch.setattr(Members, "from_env", lambda: "members")
    environment.update(make_step(1, BLOCK) | variables)
    before = dict(environment)
    with pytest.warns(UserWarning, match="each trains alone; set WORLD_SIZE to their number"):
        assert connect_from_environment() is None
    assert environment == before
    environment["WORLD_SIZE"] = "1"
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        assert connect_from_environment() is None


@pytest.mark.parametrize(
    ("rank", "sites", "expected"), [(0, [], None), (0, [1, 2, 3], "members"), (1, [1, 2, 3], "members")]
)
@pytest.mark.filterwarnings("ignore:.*each trains alone")
def test_tasks_resume_together_if_they_saved_together(
    environment, monkeypatch, tmp_path, rank, sites, expected
):
    monkeypatch.setattr("dance.gan.attached.launchers.init_members", lambda: "members")
    environment.update(make_step(rank, BLOCK), MASTER_ADDR="head")
    sectors = Sectors(rank, dict.fromkeys(sites, 1.0))
    CheckpointFiles(tmp_path, rank).write(Checkpoint(Position(), {}, [], {}, sectors.state_dict()))
    assert connect_from_environment(tmp_path) == expected


def test_world_size_joins_the_tasks(environment):
    environment.update(make_step(1, BLOCK), WORLD_SIZE="4")
    slurm.export_unless_sweep()
    assert (environment["RANK"], environment["WORLD_SIZE"]) == ("1", "4")


def test_a_trainer_that_ignores_srun_is_refused(environment):
    environment.update(make_step(1, BLOCK))
    with pytest.raises(ValueError, match=r"4 processes were launched.* use torchrun"):
        check_not_launched("a remedy", remedy_under_srun="use torchrun")


def test_contradictions_are_named(environment):
    environment.update(make_step(1, BLOCK), WORLD_SIZE="8")
    with pytest.raises(ValueError, match="WORLD_SIZE is 8, but srun has started 4"):
        slurm.export_torchrun_variables()
    environment.update(make_step(0, BLOCK[::-1]), WORLD_SIZE="4")  # --distribution=arbitrary
    with pytest.raises(ValueError, match="set MASTER_ADDR"):
        slurm.export_torchrun_variables()
    environment.update(make_step(1, BLOCK), RANK="0")
    with pytest.warns(UserWarning, match="RANK is 0 in task 1"):
        slurm.export_torchrun_variables()


WITH_TERMINAL = """
import os, pty
from dance.base import slurm
print(slurm.read_task() is not None, flush=True)
pid, terminal = pty.fork()
if pid == 0:
    os._exit(slurm.read_task() is not None)
print(os.waitpid(pid, 0)[1] != 0)
"""


@pytest.mark.processes
def test_a_command_in_the_shell_of_srun_is_no_task_unless_another_srun_starts_it():
    variables = os.environ | make_step(0, BLOCK) | {"SLURM_PTY_PORT": "9", "SLURM_TASK_PID": "1"}
    command = [sys.executable, "-c", WITH_TERMINAL]
    output = subprocess.check_output(command, env=variables, start_new_session=True, timeout=HANGS_S)
    assert output.split() == [b"True", b"False"]


def find_machines(rank):
    for name in TORCHRUN:
        os.environ.pop(name, None)
    for machines in (BLOCK, CYCLIC, UNEQUAL):
        os.environ.update(make_step(rank, machines))
        group = dist.new_group()
        assert get_hierarchy(group, torch.device("cpu")).sites == machines
        assert [sorted(find_local_peers(group))] == [ranks for ranks in machines if rank in ranks]
    # Each of two tasks has spawned two ranks.
    os.environ.update(make_step(rank // 2, [[0], [1]]), SLURM_NTASKS="2", SLURM_STEP_TASKS_PER_NODE="1(x2)")
    with pytest.warns(UserWarning, match="set LOCAL_WORLD_SIZE"):
        dd.all_reduce(torch.ones(1 << 16), codec="int8")
    os.environ["LOCAL_WORLD_SIZE"] = "2"
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        assert get_hierarchy(None, torch.device("cpu")).sites == BLOCK


@pytest.mark.processes
def test_the_machines_of_srun_are_sites():
    run_ranks(find_machines, 4)
