"""Slurm as a launcher: reads this process's place from the variables of `srun`, and gives it torchrun's.

A *job* is an allocation, and a *step* is one call of srun in it, whose processes are its *tasks*. A batch
script and the shell of salloc have SLURM_PROCID and SLURM_NTASKS too, although they are a single process. So
only the variables of the step show that there are peers.
"""

from __future__ import annotations

import os
import re
import warnings
from dataclasses import dataclass

TRAINS_ALONE = (
    "the Slurm job has room for several tasks, but srun has not started this process, so it trains alone; "
    "put srun before the command, or set WORLD_SIZE=1"
)
TASKS_TRAIN_APART = (
    "srun has started several tasks, and each trains alone; set WORLD_SIZE to their number to train "
    "together (MASTER_ADDR does not suffice), or WORLD_SIZE=1 if each should train a model of its own"
)
# Below the ports that Linux gives to outgoing connections.
_FIRST_PORT = 15_000
_NUM_PORTS = 14_000
_PORTS_PER_JOB = 101  # steps of neighbouring jobs, as in an array, may run on the same machine


@dataclass(frozen=True, kw_only=True)
class Task:
    """One of the processes that srun has started.

    Attributes:
        machine_ranks: The ranks on its machine.
        is_in_equal_blocks: Whether all machines have the same number of ranks, and consecutive ones.
    """

    rank: int
    world_size: int
    machine: int
    num_machines: int
    machine_ranks: tuple[int, ...]
    is_in_equal_blocks: bool

    @property
    def local_rank(self) -> int:
        return self.machine_ranks.index(self.rank)


def read_task() -> Task | None:
    """Returns the task that this process is, or was started by; None unless srun has started several."""
    if "SLURM_STEP_TASKS_PER_NODE" not in os.environ or _is_interactive():
        return None
    counts = _parse_task_counts(os.environ["SLURM_STEP_TASKS_PER_NODE"])
    world_size = sum(counts)
    rank = int(os.environ.get("SLURM_PROCID", "0"))
    machine = int(os.environ.get("SLURM_NODEID", "0"))
    if world_size < 2 or machine >= len(counts):
        return None
    first_rank = sum(counts[:machine])
    block = tuple(range(first_rank, first_rank + counts[machine]))
    machine_ranks = block
    if os.environ.get("SLURM_GTIDS"):  # they are not consecutive with --distribution=cyclic
        machine_ranks = tuple(map(int, os.environ["SLURM_GTIDS"].split(",")))
    # A batch script that a task has submitted inherits the variables of that task's step.
    num_tasks = int(os.environ.get("SLURM_NTASKS", world_size))
    if num_tasks != world_size or len(machine_ranks) != counts[machine] or rank not in machine_ranks:
        return None
    return Task(
        rank=rank,
        world_size=world_size,
        machine=machine,
        num_machines=len(counts),
        machine_ranks=machine_ranks,
        is_in_equal_blocks=len(set(counts)) == 1 and machine_ranks == block,
    )


def find_task(world_size: int) -> Task | None:
    """Returns this task if the ``world_size`` ranks of the program are srun's tasks.

    They are not if another launcher runs within the tasks. LOCAL_WORLD_SIZE then differs, or the world size.
    """
    task = read_task()
    if task is None or task.world_size != world_size:
        return None
    local_world = str(len(task.machine_ranks))
    return task if os.environ.get("LOCAL_WORLD_SIZE", local_world) == local_world else None


def get_local_rank(rank: int, world_size: int) -> int:
    """Returns the number of ``rank`` on its machine; ``rank`` itself if no launcher tells."""
    if "LOCAL_RANK" in os.environ:
        return int(os.environ["LOCAL_RANK"])
    task = find_task(world_size)
    return rank if task is None else task.local_rank


def may_be_sweep() -> bool:
    """Returns whether this is one of several tasks, and WORLD_SIZE does not say whether they form one run.

    MASTER_ADDR says nothing, because most templates of batch scripts export it.
    """
    return read_task() is not None and "WORLD_SIZE" not in os.environ


def export_unless_sweep() -> None:
    """Calls `export_torchrun_variables` for a program that can also run alone."""
    if not may_be_sweep():
        export_torchrun_variables()


def export_torchrun_variables() -> None:
    """Under srun, sets those of torchrun's variables that are missing; WORLD_SIZE=1 keeps tasks apart.

    Raises ValueError if the rank or the address of rank 0 cannot be known.
    """
    task = read_task()
    if task is None or os.environ.get("WORLD_SIZE") == "1":
        return
    if "RANK" in os.environ and "LOCAL_WORLD_SIZE" in os.environ and "MASTER_PORT" in os.environ:
        return  # another launcher runs within the task
    rank = os.environ.get("RANK", str(task.rank))
    world_size = os.environ.get("WORLD_SIZE", str(task.world_size))
    if world_size != str(task.world_size):
        if "RANK" in os.environ:
            return  # the run has other processes than these tasks
        raise ValueError(
            f"WORLD_SIZE is {world_size}, but srun has started {task.world_size} tasks and RANK is not set; "
            "unset WORLD_SIZE, or set RANK in each task"
        )
    if rank == "0" and task.rank != 0:
        warnings.warn(
            f"dance: RANK is 0 in task {task.rank} of srun. If the batch script has exported it, all tasks "
            "have the same rank and will never meet; unset RANK",
            stacklevel=2,
        )
    variables = {
        "RANK": rank,
        "WORLD_SIZE": world_size,
        "LOCAL_RANK": str(task.local_rank),
        "MASTER_ADDR": os.environ.get("MASTER_ADDR") or _find_first_machine(task),
        "MASTER_PORT": str(_choose_port()),
    }
    if "LOCAL_WORLD_SIZE" not in os.environ:
        variables["LOCAL_WORLD_SIZE"] = str(len(task.machine_ranks))
        variables["GROUP_RANK"] = str(task.machine)
        variables["GROUP_WORLD_SIZE"] = str(task.num_machines)
    for name, value in variables.items():
        os.environ.setdefault(name, value)


def count_idle_tasks() -> int:
    """Returns how many other tasks the job has room for, if no launcher has started this process."""
    if _has_launcher():
        return 0
    num_tasks = int(os.environ.get("SLURM_NTASKS", "1"))
    num_machines = int(os.environ.get("SLURM_NNODES", "1"))
    return max(num_tasks, num_machines) - 1


def warn_of_unknown_machines() -> None:
    """Warns if srun spans machines; call it if no variable tells which ranks share one."""
    task = read_task()
    if task is not None and task.num_machines > 1:
        warnings.warn(
            f"dance: the program's ranks are not the {task.world_size} tasks of srun, so it is unknown which "
            "of them share a machine; set LOCAL_WORLD_SIZE to the number of ranks on each",
            stacklevel=1,  # the same place for all callers, so that it is shown once
        )


def _has_launcher() -> bool:
    return os.environ.get("WORLD_SIZE") == "1" or "RANK" in os.environ or read_task() is not None


def _is_interactive() -> bool:
    """Returns whether the command was typed in the shell of `srun --pty bash`, which only task 0 has."""
    if "SLURM_PTY_PORT" not in os.environ or os.environ.get("SLURM_TASK_PID") == str(os.getpgrp()):
        return False
    try:  # steps that are started from that shell inherit the variable, but not the terminal
        os.close(os.open("/dev/tty", os.O_RDONLY))
    except OSError:
        return False
    return True


def _parse_task_counts(text: str) -> list[int]:
    """Returns the number of tasks on each machine: [4, 4, 1] for "4(x2),1"."""
    counts = []
    for count, repeats in re.findall(r"(\d+)(?:\(x(\d+)\))?", text):
        counts += [int(count)] * int(repeats or 1)
    return counts


def _find_first_machine(task: Task) -> str:
    """Returns the host of rank 0: gpu09 for the list "gpu[09-12,15],cpu1"."""
    if task.num_machines == 1:
        return "127.0.0.1"
    hosts = os.environ.get("SLURM_STEP_NODELIST")
    if not hosts or (task.machine == 0) != (0 in task.machine_ranks):
        raise ValueError("srun does not tell which machine runs task 0; set MASTER_ADDR to its name")
    first_of_each_range = re.sub(r"\[(\d+)[^\]]*\]", r"\1", hosts)
    return first_of_each_range.split(",")[0]


def _choose_port() -> int:
    """Returns a port that is the same in all tasks, and differs between steps that run side by side."""
    job = int(os.environ.get("SLURM_JOB_ID", "0"))
    step = int(os.environ.get("SLURM_STEP_ID", "0"))
    return _FIRST_PORT + (job * _PORTS_PER_JOB + step) % _NUM_PORTS
