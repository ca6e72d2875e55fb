"""One run of a task under DDP, with a method for its gradients.

The learning rate is constant after a warm-up, and the held-out loss is that of a running average of the
weights. That takes the place of a decay, so every step could be the last, and a run can go on to a target.
"""

from __future__ import annotations

import copy
import time
from typing import Any

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

import dance
from benchmarks.ddp.tasks import Task
from benchmarks.outside import tcp_bytes

# A method is float32 without a hook, a codec of hivemind, or one of ours. These words may follow ours:
WITH_FEEDBACK = " with feedback"
WITHOUT_FEEDBACK = " without feedback"
WITH_OPTIMIZER = " with optimizer"  # for the look-ahead
FLOAT32 = "float32"
HIVEMIND = "hivemind BlockwiseQuantization"  # of its codecs of 8 bits, this has the least error on gradients
INT8 = "int8"
INT4 = "int4:rounding=stochastic"
RICE = "rice:error=0.5,rounding=stochastic"
COARSE_RICE = "rice:error=1,rounding=stochastic" + WITHOUT_FEEDBACK
INT4_AHEAD = INT4 + WITH_OPTIMIZER
RICE_AHEAD = "rice:error=0.5" + WITH_OPTIMIZER
LOW_RANK = "lowrank:bits=1" + WITH_OPTIMIZER
RACERS = (FLOAT32, HIVEMIND, INT8, INT4, RICE, COARSE_RICE, INT4_AHEAD, RICE_AHEAD, LOW_RANK)
METHODS = (
    *RACERS,
    "int2:rounding=stochastic",
    *(f"rice:error={error},rounding=stochastic{WITHOUT_FEEDBACK}" for error in (0.125, 0.25, 0.5)),
    "rice:error=0.125",  # the coarsest step of "auto"
    "rice:error=0.25",
)
SEEDS = (1, 2, 3)
_WARM_UP_STEPS = 20
_AVERAGED_SHARE = 0.1  # of the steps so far
_HELD_OUT_BATCH = 64


def attach(method: str, ddp: DistributedDataParallel, optimizer: torch.optim.Optimizer) -> None:
    if method.startswith("hivemind"):
        from benchmarks.ddp.hivemind_hook import attach_hivemind

        attach_hivemind(ddp, codec=method.split()[1])
    elif method != FLOAT32:
        options_by_words: dict[str, dict[str, Any]] = {
            "": {},
            WITH_FEEDBACK: {"feedback": True},
            WITHOUT_FEEDBACK: {"feedback": False},
            WITH_OPTIMIZER: {"optimizer": optimizer},
        }
        codec = method.split()[0]
        dance.ddp.attach(ddp, codec, **options_by_words[method.removeprefix(codec)])


class Run:
    """All ranks make one and call it alike. A seed fixes the first weights and the batches."""

    def __init__(self, task: Task, method: str, rate: float, seed: int) -> None:
        torch.set_flush_denormal(True)  # they would slow some runs
        self.steps = 0
        self.step_times_s: list[float] = []
        self._sent_nbytes = 0
        self._task = task
        self._rate = rate
        rank, world = dist.get_rank(), dist.get_world_size()
        self._rows = task.read_rows()
        order = torch.randperm(len(self._rows), generator=torch.Generator().manual_seed(0))
        held_out, training = order.tensor_split([task.num_held_out])
        self._held_out = self._rows[held_out[rank::world]]
        torch.manual_seed(seed)
        self._batches = training[torch.randperm(len(training))][rank::world].split(task.batch)
        model = task.make_model()
        self._average = copy.deepcopy(model).requires_grad_(False)
        self._ddp = DistributedDataParallel(model, init_sync=False)
        self._optimizer = task.make_optimizer(model.parameters(), lr=rate)
        attach(method, self._ddp, self._optimizer)

    def train(self, steps: int) -> None:
        weights = list(self._ddp.parameters())
        averages = list(self._average.parameters())
        dist.barrier()
        start_nbytes = tcp_bytes()
        for _ in range(steps):
            start_s = time.monotonic()
            rows = self._rows[self._batches[self.steps]]
            self.steps += 1
            self._optimizer.param_groups[0]["lr"] = self._rate * min(1.0, self.steps / _WARM_UP_STEPS)
            self._optimizer.zero_grad()
            self._ddp(rows).backward()
            self._optimizer.step()
            with torch.no_grad():
                torch._foreach_lerp_(averages, weights, 1 / (1 + _AVERAGED_SHARE * (self.steps - 1)))
            self.step_times_s.append(time.monotonic() - start_s)
        self._sent_nbytes += tcp_bytes() - start_nbytes

    def evaluate(self) -> float:
        """Returns the held-out loss."""
        loss = torch.stack([self._average(rows) for rows in self._held_out.split(_HELD_OUT_BATCH)]).mean()
        dist.all_reduce(loss)
        return float(loss) / dist.get_world_size()

    def count_bits(self) -> float:
        """Returns the bits that this rank has sent per weight and step, as Linux has counted them."""
        return 8 * self._sent_nbytes / self.steps / sum(param.numel() for param in self._average.parameters())
