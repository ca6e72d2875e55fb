"""Training scripts as a user writes them, with tiny models, that report their progress to a `Run`."""

from __future__ import annotations

import faulthandler
import gc
import hashlib
import logging
import os
import signal
import time
import traceback
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Literal

import torch
import torch.distributed as dist
from torch import Tensor, nn

import dance.synchronous
from benchmarks.faults.phases import PHASES, set_trap
from dance.distributed.members import Members
from dance.elastic import Checkpoints
from dance.errors import RunEndedError
from dance.gan import attach
from dance.local_sgd import LocalSGD

Method = Literal[
    "local SGD", "model-parallel", "data-parallel", "lowrank", "synchronous GAN", "extra steps", "patience"
]
Kind = Literal["started", "attached", "step", "halted", "saved", "finished", "told", "warned", "failed"]
Say = Callable[[int, Sequence[int], "Report"], None]

SYNCHRONOUS_METHODS = ("lowrank", "synchronous GAN")
PIPELINED_METHODS = ("extra steps", "patience")  # node 1 is slow in these
HUB_METHODS = ("model-parallel", *PIPELINED_METHODS)
EPOCH_STEPS = 4  # an epoch of local SGD is one round
_WIDTH = 8
_ENDLESS = 10**9


@dataclass(frozen=True, kw_only=True)
class Script:
    """What all nodes of a run do. Empty files in ``folder`` tell them where to halt and to end."""

    method: Method
    folder: Path
    step_s: float
    timeout_s: float = 5.0

    def get_end_file(self, epoch: int) -> Path:
        """Returns the file that ends the run before ``epoch``."""
        return self.folder / f"end-{epoch}"

    def get_halt_file(self, node: int, epoch: int, batch: int) -> Path:
        """Returns the file that makes ``node`` freeze in that step, once."""
        return self.folder / f"halt-{node}-{epoch}-{batch}"

    def get_trap_file(self, node: int, phase: str) -> Path:
        """Returns the file that makes ``node`` freeze in that phase of a synchronous run, once."""
        return self.folder / f"trap-{node}-{phase}"

    def count_steps(self) -> int:
        """Returns the steps of the run, as far as its end is known."""
        epochs = [int(path.name.removeprefix("end-")) for path in self.folder.glob("end-*")]
        return EPOCH_STEPS * min(epochs, default=_ENDLESS)


@dataclass(frozen=True, kw_only=True)
class Report:
    """An event at a node. "saved" ends an epoch, "told" is a `RunEndedError`, and "warned" its log line."""

    kind: Kind
    node: int
    time_s: float
    epoch: int = 0
    step: int = 0
    nodes: tuple[int, ...] = ()
    digest: str = ""  # of the shared model; empty at a node that has none
    odometer: float = 0.0
    error: str = ""


class _Model(nn.Linear):
    """A layer with one more weight, which every step raises: it shows how much work the model holds."""

    def __init__(self) -> None:
        super().__init__(_WIDTH, _WIDTH)
        self.odometer = nn.Parameter(torch.zeros(1))

    def forward(self, inputs: Tensor) -> Tensor:
        return super().forward(inputs).tanh() + 0.0 * self.odometer

    def make_optimizer(self) -> torch.optim.SGD:
        def set_gradient(*_: object) -> None:
            if self.odometer.grad is not None:
                self.odometer.grad.fill_(-1.0)

        optimizer = torch.optim.SGD(self.parameters(), lr=0.01)
        optimizer.register_step_pre_hook(set_gradient)
        return optimizer


def train(address: str, port: int, node: int, nodes: Sequence[int], say: Say, script: Script) -> None:
    """Runs ``script`` at one node. Its log, and its stacks after SIGUSR1, go to the script's folder."""
    gc.freeze()  # a collection would copy every page of the fork server
    log = os.open(script.folder / f"node-{node}.log", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    os.dup2(log, 1)
    os.dup2(log, 2)
    faulthandler.enable()
    faulthandler.register(signal.SIGUSR1)
    os.environ["WORLD_SIZE"] = str(len(nodes))
    torch.set_num_threads(1)
    torch.manual_seed(node)
    trainer = _Trainer(script, node, say)

    def report_warning(record: logging.LogRecord) -> bool:
        if any(words in record.getMessage() for words in ("the last one has ended", "the run restarts")):
            trainer.report("warned")
        return True

    logging.getLogger("dance.members").addFilter(report_warning)
    try:
        store = dist.TCPStore(address, port, is_master=False, wait_for_workers=False)
        trainer.report("started")
        members = Members(store, node, nodes, timeout_s=script.timeout_s)
        if script.method in SYNCHRONOUS_METHODS:
            for phase in PHASES:
                set_trap(phase, partial(_remove, script.get_trap_file(node, phase)), trainer.halt)
        if script.method == "local SGD":
            trainer.train_local_sgd(members)
        elif script.method == "lowrank":
            trainer.train_low_rank(members)
        else:
            trainer.train_gan(members)
    except RunEndedError:
        trainer.report("told")
    except Exception as error:
        traceback.print_exc()
        trainer.report("failed", error=f"{type(error).__name__}: {error}")


class _Trainer:
    def __init__(self, script: Script, node: int, say: Say) -> None:
        self._script = script
        self._node = node
        self._say = say
        self._model = _Model()
        self._optimizer = self._model.make_optimizer()
        self._disk = script.folder / f"disk-{node}"

    def train_local_sgd(self, members: Members) -> None:
        model = self._model
        with closing(LocalSGD(model, every=EPOCH_STEPS, codec="int8", members=members)) as local:
            checkpoints = Checkpoints(self._disk, model=model, optimizer=self._optimizer, local=local)
            checkpoints.resume()
            self.report("attached")
            while not self._script.get_end_file(local.round).exists():
                self._begin_step(local.round, local.steps % EPOCH_STEPS, local.steps)
                _descend(self._optimizer, model(torch.randn(4, _WIDTH)) - 0.5)
                if local.step():
                    checkpoints.save(local.round)
                    self.report("saved", local.round, local.steps, local.nodes)
        self.report("finished", local.round, local.steps)

    def train_low_rank(self, members: Members) -> None:
        model = self._model
        with closing(dance.synchronous.attach(model, self._optimizer, members=members)) as run:
            checkpoints = Checkpoints(self._disk, model=model, optimizer=self._optimizer, run=run)
            checkpoints.resume()
            self.report("attached")
            was_alone = False
            while run.begin_step(self._script.count_steps()):
                self._begin_step(*divmod(run.step, EPOCH_STEPS), run.step)
                _descend(self._optimizer, model(torch.randn(4, _WIDTH)) - 0.5)
                run.end_step()
                is_dropped = len(run.nodes) == 1 and not was_alone  # it has ended this one step by itself
                was_alone = len(run.nodes) == 1
                if run.step % EPOCH_STEPS == 0 and not is_dropped:
                    checkpoints.save(run.step)
                    self.report("saved", run.step // EPOCH_STEPS, run.step, run.nodes)
        self.report("finished", run.step // EPOCH_STEPS, run.step)

    def train_gan(self, members: Members) -> None:
        name = self._script.method
        is_pipelined = name in PIPELINED_METHODS
        generator = self._model
        discriminator = nn.Linear(_WIDTH, 1)
        d_optimizer = torch.optim.SGD(discriminator.parameters(), lr=0.01)
        loader = list(torch.randn(EPOCH_STEPS, 4, _WIDTH))
        gan = attach(
            generator,
            discriminator,
            self._optimizer,
            d_optimizer,
            method="ac-gan" if is_pipelined else "synchronous" if name == "synchronous GAN" else "auto",
            layout="model-parallel" if name in HUB_METHODS else "data-parallel",
            pipeline=1 if is_pipelined else None,
            extra_steps=2 if name == "extra steps" else 0,
            patience_s=self._script.timeout_s / 2 if name == "patience" else None,
            members=members,
            checkpoints=self._disk,
        )
        with closing(gan):
            self.report("attached")
            while not self._script.get_end_file(gan.epoch).exists():
                for batch, (real, fake) in enumerate(gan.samples(loader, torch.randn_like)):
                    self._begin_step(gan.epoch, batch, gan.step)
                    if is_pipelined and self._node == 1:
                        time.sleep(self._script.step_s)
                    _descend(d_optimizer, torch.cat([discriminator(real) - 1, discriminator(fake.detach())]))
                    _descend(self._optimizer, discriminator(fake) - 1)
                # The sites of a pipeline may leave before the hub has applied their last feedback.
                is_unfinished = is_pipelined and self._script.get_end_file(gan.epoch).exists()
                # A late site that the others have overtaken has their step already, and saves nothing.
                has_saved = (self._disk / f"gan-step-{gan.step:08}").exists()
                if gan.has_data and has_saved and not is_unfinished:
                    self.report("saved", gan.epoch, gan.step, gan.stats()["nodes"])
        self.report("finished", gan.epoch, gan.step)

    def _begin_step(self, epoch: int, batch: int, step: int) -> None:
        self.report("step", epoch, step)
        if _remove(self._script.get_halt_file(self._node, epoch, batch)):
            self.halt(epoch, step)
        time.sleep(self._script.step_s)

    def halt(self, epoch: int = 0, step: int = 0) -> None:
        self.report("halted", epoch, step)
        signal.raise_signal(signal.SIGSTOP)

    def report(
        self, kind: Kind, epoch: int = 0, step: int = 0, nodes: Sequence[int] = (), error: str = ""
    ) -> None:
        digest = ""
        odometer = 0.0
        has_model = self._script.method not in HUB_METHODS or self._node == 0
        if has_model and kind in ("saved", "finished"):
            weights = nn.utils.parameters_to_vector(self._model.parameters()).detach()
            digest = hashlib.sha256(weights.numpy().tobytes()).hexdigest()[:12]
            odometer = self._model.odometer.item()
        report = Report(
            kind=kind,
            node=self._node,
            time_s=time.monotonic(),
            epoch=epoch,
            step=step,
            nodes=tuple(nodes),
            digest=digest,
            odometer=odometer,
            error=error,
        )
        if kind != "step":
            print(f"{report.time_s:.2f} {kind}: epoch {epoch}, step {step}, {nodes} {digest}", flush=True)
        self._say(epoch, nodes, report)


def _remove(path: Path) -> bool:
    """Returns whether the file was there."""
    with suppress(FileNotFoundError):
        path.unlink()
        return True
    return False


def _descend(optimizer: torch.optim.Optimizer, errors: Tensor) -> None:
    optimizer.zero_grad()
    errors.square().mean().backward()
    optimizer.step()
