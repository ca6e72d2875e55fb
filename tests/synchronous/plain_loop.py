"""A training script whose faults are its arguments, and central training as its oracle."""

from __future__ import annotations

import logging
import os
import signal
import threading
import time
from collections import Counter
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field
from pathlib import Path

import faults
import torch
import torch.distributed as dist
from processes import wait_for
from torch import nn

import dance.synchronous
from benchmarks.faults.phases import set_trap
from dance.distributed.members import Members
from dance.elastic import Checkpoints
from dance.synchronous.pipe import Pipe

ALL = (0, 1, 2)
LAG_STEPS = 6  # that the others take while a node has the fault "lag"


@dataclass(frozen=True, kw_only=True)
class Script:
    """The run ends after ``total`` steps, or two steps after each of ``groups`` has taken one, in order."""

    groups: tuple[tuple[int, ...], ...] = ()
    total: int = 10**6
    nodes: tuple[int, ...] = ALL
    codec: str = "none"
    dtype: torch.dtype = torch.float32
    optimizer: str = "AdamW"
    has_scaler: bool = False
    accumulates: int = 1
    habit: str = ""  # or "masks", "discards"
    step_s: float = 0.05
    timeout_s: float = 10.0
    min_ranks: int = 1
    wait_s: float = 600.0
    folder: Path | None = None
    # The rest usually differs between processes.
    phase: str = ""  # of its fault: one of `PHASES`, or "computing"
    at_step: int = 0
    fault: str = "kill"  # or "pause", "report", "wait", "sleep", "lag", "drift", "rate"
    burst_s: float = 0.0  # added to each burst of a catch-up


@dataclass
class Course:
    """The nodes of each step so far. A node that joins copies it."""

    total: int
    history: list[tuple[int, ...]] = field(default_factory=list)
    num_groups: int = 0

    def record(self, nodes, groups):
        self.history.append(nodes)
        if groups[self.num_groups : self.num_groups + 1] == (nodes,):
            self.num_groups += 1
            if self.num_groups == len(groups):
                self.total = len(self.history) + 2

    def state_dict(self):
        return {"history": list(self.history), "num_groups": self.num_groups, "total": self.total}

    def load_state_dict(self, state):
        vars(self).update(state, history=list(state["history"]))


@dataclass(frozen=True)
class Result:
    weights: bytes
    history: list[tuple[int, ...]]
    computed: list[int]  # the steps whose batch this process has computed
    stats: dict
    scale: float
    log: list[tuple[str, tuple]]

    def find(self, words):
        """Returns the arguments of the lines of the log that have ``words``."""
        return [args for message, args in self.log if words in message]


class Learner:
    def __init__(self, script, seed):
        torch.manual_seed(seed)
        self.script = script
        self.model = nn.Sequential(nn.Linear(48, 64), nn.Tanh(), nn.Linear(64, 48)).to(script.dtype)
        if script.habit == "masks":
            self.model[0].weight.register_hook(torch.triu)
        params = self.model.parameters()
        if script.optimizer == "SGD":
            self.optimizer = torch.optim.SGD(params, 0.05, momentum=0.5)
        else:  # Adam's step is continuous in the gradient only with such an epsilon
            self.optimizer = torch.optim.AdamW(params, 1e-2, eps=1e-2, fused=script.optimizer == "fused")
        self.scheduler = torch.optim.lr_scheduler.ExponentialLR(self.optimizer, 0.99)
        self.scaler = torch.amp.GradScaler("cpu", 64.0, growth_interval=3, enabled=script.has_scaler)

    def compute(self, step, nodes, before_backward=lambda: None):
        if self.script.habit == "discards":
            self.model(torch.ones(48)).sum().backward()
            self.model.zero_grad()
        seeds = [torch.Generator().manual_seed(10 * step + node) for node in nodes]
        rows = torch.cat([torch.randn(8, 48, generator=seed) for seed in seeds]).to(self.script.dtype)
        loss = (self.model(rows) - rows).square().sum(1).mean()
        overflows = self.script.has_scaler and step % 4 == 3 and 0 in nodes
        before_backward()
        self.scaler.scale(loss * (torch.inf if overflows else 1.0)).backward()

    def update(self, step):
        if (step + 1) % self.script.accumulates:
            return
        self.scaler.unscale_(self.optimizer)
        nn.utils.clip_grad_norm_(self.model.parameters(), 11.0)  # about half of the steps
        self.scaler.step(self.optimizer)
        self.scaler.update()
        self.scheduler.step()
        self.optimizer.zero_grad()

    def read_weights(self):
        return nn.utils.parameters_to_vector(self.model.parameters()).detach().float()


def train(port, node, say, hear):
    script = hear()
    learner = Learner(script, seed=node)
    store = dist.TCPStore("127.0.0.1", port, is_master=False, wait_for_workers=False)
    members = Members(store, node, script.nodes, timeout_s=script.timeout_s, joins=node not in script.nodes)
    course = Course(script.total)
    parts = {"scheduler": learner.scheduler, "scaler": learner.scaler, "course": course}
    log = record_log()
    computed = []
    run = None  # a new node catches up within attach
    strike_if_due = prepare_fault(
        script, learner, lambda: (run.step if run else 0) >= script.at_step, say, hear, store
    )
    try:
        run = dance.synchronous.attach(
            learner.model,
            learner.optimizer,
            members=members,
            codec=script.codec,
            min_nodes=script.min_ranks,
            wait_s=script.wait_s,
            save=None if script.folder is None else lambda step: saved.save(step),
        )
        run.register(**parts)
        if script.folder is not None:
            saved = Checkpoints(
                script.folder, model=learner.model, optimizer=learner.optimizer, run=run, **parts
            )
            saved.resume()
            course.total = script.total
        while run.begin_step(course.total):
            computed.append(run.step)
            time.sleep(script.step_s)
            with run.no_sync() if (run.step + 1) % script.accumulates else nullcontext():
                learner.compute(run.step, [node], before_backward=strike_if_due)
            learner.update(run.step)
            run.end_step()
            course.record(run.worker.last_nodes, script.groups)
            store.add("computed batches", 1)
    except (dance.errors.PeerError, ValueError) as error:
        say(error)
        return
    if script.folder is not None:
        saved.save(run.step)
    weights = learner.read_weights().numpy().tobytes()
    result = Result(weights, course.history, computed, run.stats(), learner.scaler.get_scale(), log)
    run.close()
    say(result)


def record_log():
    log = []
    handler = logging.StreamHandler()
    handler.addFilter(lambda record: log.append((record.msg, record.args)) or True)
    logging.getLogger("dance").addHandler(handler)
    logging.getLogger("dance.synchronous").setLevel(logging.DEBUG)
    return log


def prepare_fault(script, learner, is_time, say, hear, store=None):
    """Lets the script's fault strike once. Returns the function to call in the phase "computing".

    The fault "lag" needs the ``store`` in which `train` counts the batches of all nodes.
    """
    has_struck = threading.Event()

    def is_due():
        return is_time() and not has_struck.is_set()

    def strike():
        if script.fault == "drift":
            learner.model[0].weight.data.add_(0.1)
        elif script.fault == "rate":
            learner.optimizer.param_groups[0]["lr"] /= 2
        elif script.fault == "sleep":
            time.sleep(3 * script.timeout_s)
        elif script.fault == "lag":
            awaited = store.add("computed batches", 0) + LAG_STEPS * len(script.nodes)
            wait_for(lambda: store.add("computed batches", 0) >= awaited)
        has_struck.set()
        if script.fault == "kill" and script.phase == "within the round":
            time.sleep(1.0)  # the first peer completes the round meanwhile
        say("struck")
        if script.fault == "wait":
            hear()
        elif script.fault in ("kill", "pause"):
            os.kill(os.getpid(), signal.SIGKILL if script.fault == "kill" else signal.SIGSTOP)

    if script.burst_s:
        receive = Pipe._receive_burst
        Pipe._receive_burst = lambda pipe: time.sleep(script.burst_s) or receive(pipe)
    if script.phase not in ("", "computing"):
        set_trap(script.phase, is_due, strike)
    return lambda: script.phase == "computing" and is_due() and strike()


@contextmanager
def running(scripts, function=train):
    """Starts a node for each of ``scripts``, by node."""
    with faults.nodes(function) as nodes:
        for node, script in scripts.items():
            start(nodes, node, script)
        yield nodes


def start(nodes, node, script):
    nodes.start(node)
    nodes.tell(script, node)


def check(script, results):
    """Checks equal bits, that no batch was computed twice, and without compression the weights."""
    first = results[0]
    for result in results:
        assert isinstance(result, Result), result
        assert (result.weights, result.history, result.scale) == (first.weights, first.history, first.scale)
        assert result.computed == sorted(set(result.computed))
        assert result.stats["steps_by_node"] == Counter(node for nodes in first.history for node in nodes)
    weights = torch.frombuffer(bytearray(first.weights), dtype=torch.float32)
    assert weights.isfinite().all()
    if script.codec != "none" or script.dtype != torch.float32 or script.accumulates > 1:
        return
    central = Learner(script, seed=0)
    for step, nodes in enumerate(first.history):
        central.compute(step, nodes)
        central.update(step)
    # Gradients below 1 round by 1e-7, and a step multiplies that by at most lr / eps = 1. The batch of one
    # node more or less moves a step by about 1e-3.
    torch.testing.assert_close(weights, central.read_weights(), rtol=0, atol=5e-7 * len(first.history))
