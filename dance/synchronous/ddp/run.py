"""`ElasticRun`, the result of `dance.attach` for a model with members, and of `dance.synchronous.attach`."""

from __future__ import annotations

import logging
import math
import operator
import os
import sys
import traceback
from collections.abc import Generator, Iterable, Iterator, Mapping, MutableMapping, Sequence, Sized
from contextlib import AbstractContextManager, closing
from functools import partial
from typing import Any, cast

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils.data import DataLoader

from dance.base.transcript import announce
from dance.codecs import Like
from dance.distributed.members import Members
from dance.lowrank.look_ahead import Length, LookAhead
from dance.lowrank.settings import LowRankCodec, may_be_late
from dance.state.optimizer_states import Stateful
from dance.synchronous.compression import parse_codec
from dance.synchronous.ddp.enumeration import enumerate_epoch
from dance.synchronous.ddp.models import check_arguments, find_models
from dance.synchronous.ddp.reader import QueueReader, count_batches
from dance.synchronous.ddp.sized import SizedGenerator, SizedIterable
from dance.synchronous.ddp.worker import Worker
from dance.synchronous.loop import Quorum
from dance.synchronous.migration import convert_run

_LOG = logging.getLogger("dance")
_VERSION = 1


def join_run(
    model: nn.Module,
    optimizers: Sequence[Optimizer],
    members: Members,
    codec: Like,
    look_ahead: Length | None,
    quorum: Quorum,
    *,
    equal_buffers: bool = True,
    as_one: bool = False,
) -> ElasticRun:
    """Checks the arguments of any `attach` with members, joins the run, and says what it does."""
    check_arguments(model, optimizers, members)
    settings = parse_codec(codec)
    if look_ahead is None:
        look_ahead = "auto" if isinstance(settings, LowRankCodec) else 0
    models = find_models(model, optimizers, as_one=as_one)
    worker = Worker(
        models, optimizers, members, settings, LookAhead(look_ahead), quorum, equal_buffers=equal_buffers
    )
    worker.join()
    if not members.machine.is_delegate:
        return ElasticRun(worker)
    numel = sum(param.numel() for param in model.parameters() if param.requires_grad)
    line = (
        f"node {members.node} sends the gradients of {numel:,} parameters to nodes {list(worker.nodes)} in "
        f"every step, with codec {settings}"
    )
    if members.machine.size > 1:
        line += f", as one mean of its {members.machine.size} ranks"
    elif os.environ.get("LOCAL_WORLD_SIZE", "1") != "1" and os.environ.get("GROUP_WORLD_SIZE", "1") != "1":
        line += "; with Members.per_machine() each machine would send only once"
    if may_be_late(settings):
        line += "; on a slow link most of each gradient arrives one step late"
    if look_ahead != 0:
        line += "; optimizer.step() now keeps the weights a few updates ahead, if it has momentum"
    announce(_LOG, line)
    return ElasticRun(worker)


class _SharedValues:
    """Gives a dictionary of the script the interface of a scheduler."""

    def __init__(self, values: MutableMapping[str, object]) -> None:
        self._values = values

    def state_dict(self) -> dict[str, object]:
        return dict(self._values)

    def load_state_dict(self, state: Mapping[str, object]) -> None:
        self._values.clear()
        self._values.update(state)


class ElasticRun:
    """One rank of a run that survives lost machines. All ranks make the same calls, except where noted.

    When ``backward()`` returns, the gradients are the mean over the machines that are present.

    The ranks of a machine add up their gradients exactly, and its first rank sends one compressed copy. If
    one of them dies, the whole machine is lost. The others repeat the all-reduce with the gradients that they
    have, so no batch is computed twice, and only that machine's residual is lost. A returning machine, or a
    new one, copies the state and replays the steps that it has missed while the others train. They wait for
    the whole state instead if those steps outgrow both the state and 256 MiB (4 MiB with late directions), or
    if a message takes as long as a step. All weights are sent too if the processors round differently, or if
    the script changes gradients other than by scaling them. Meanwhile one peer holds a further copy of the
    state on the CPU.

    The nodes compare their weights every ten steps. One that differs takes the state of the others. It leaves
    with ValueError the third time in a row, and at once if its script steps differently. A node that is alive
    but sends no gradient is awaited for 30 minutes, and left out 450 seconds later.

    To train in stages, number their epochs in a row, and pass the optimizers of all stages to ``attach``.
    Between stages you can change the loader, unfreeze layers and register a new scheduler. A returning
    machine passes over the loops that have ended, and runs the code between them.

    These are the limits:

    - Gradients leave after the backward pass, and only their late directions overlap with computing.
    - Buffers that change are averaged without compression: in every step under `dance.attach`, and in every
      tenth under `dance.synchronous.attach`.
    - The DDP wrapper sends nothing itself. With ``gradient_as_bucket_view=True``, remove it to save its
      buckets. The automatic rate rises only as far as the free GPU memory allows.
    - With several GradScalers, the residuals are off by a factor of two after a change of scale, until they
      are sent.
    - If a machine never returns, torchrun waits five minutes for it at the end.

    Attributes:
        members: The nodes of the run. ``members.node`` is this machine.
    """

    def __init__(self, worker: Worker) -> None:
        self.members = worker.members
        self.worker = worker
        self._epoch: int | None = None  # that `epochs` has yielded
        self._last_stop = 0  # of the script's earlier loops over epochs
        self._last_total = 0  # of those over steps
        self._has_warned = False

    @property
    def step(self) -> int:
        """The number of the run's steps before the present one, equal at all ranks.

        Set it before the loop, to continue from a checkpoint of plain DDP.
        """
        return self.worker.state.step

    @step.setter
    def step(self, step: int) -> None:
        if self.worker.has_started or step < 0:
            raise ValueError(f"attach: set run.step before the loop, and to at least 0; got {step!r}")
        self.worker.state.step = operator.index(step)

    @property
    def steps_done(self) -> int:
        """The steps that a checkpoint would have now. One counts once its gradients are averaged."""
        return self.worker.steps_done

    @property
    def nodes(self) -> tuple[int, ...]:
        """The nodes that train now."""
        return self.worker.nodes

    @property
    def weight(self) -> float | None:
        """This rank's share in the mean; set it before ``backward()``, such as to the tokens of the step.

        With None it is the number of examples from `batches`, and 1 in the other loops.
        """
        return self.worker.weight

    @weight.setter
    def weight(self, weight: float | None) -> None:
        if weight is not None and not 0.0 < weight < math.inf:
            raise ValueError(
                f"attach: expected a finite weight above 0, got {weight!r}; or call skip_batch()"
            )
        self.worker.weight = None if weight is None else float(weight)

    def register(self, **objects: object) -> None:
        """Names further state that a returning machine copies. Call it before a loop, or between two.

        Args:
            **objects: Schedulers, a GradScaler, a moving average, or a dict of values such as the best loss.
        """
        if self._epoch is not None or self.worker.is_in_step:
            raise ValueError("attach: call register before the loop")
        for name, target in objects.items():
            if isinstance(target, dict):
                target = _SharedValues(target)
            if not isinstance(target, Stateful):
                raise ValueError(
                    f"attach: expected {name} to be a dict or to have state_dict and load_state_dict, got a "
                    f"{type(target).__name__}; put plain values into a dict"
                )
            self.worker.state.objects[name] = target

    def epochs(self, start: int, stop: int | None = None) -> Iterator[int]:
        """Yields the run's epochs, like ``range``. They jump at a machine that returns.

        A loaded checkpoint may start them later. At their end all ranks have equal weights and buffers.
        A further stage counts on: ``run.epochs(3, 5)`` follows ``run.epochs(3)``.
        """
        worker = self.worker
        division = worker.division
        if stop is None:
            start, stop = 0, start
        if start < min(stop, self._last_stop):
            raise ValueError(
                f"attach: each epoch of a run passes only once, and earlier loops have had those below "
                f"{self._last_stop}, got run.epochs({start}, {stop}). Number the epochs of all stages in a "
                f"row, as in run.epochs({self._last_stop}, {self._last_stop + stop - start})"
            )
        self._last_stop = max(self._last_stop, stop)
        worker.end_accumulation()
        if division.epoch < start:
            division.go_to_epoch(start)
        if not worker.has_started:
            worker.meet()
        while division.epoch < stop or not self._end_stage(stop):
            self._epoch = division.epoch
            try:
                yield division.epoch
            finally:
                last_epoch = self._epoch
                self._epoch = None
            worker.end_accumulation()
            if division.epoch == last_epoch:
                division.go_to_epoch(last_epoch + 1)
        worker.report_pace()

    def _end_stage(self, stop: int) -> bool:
        """Equalizes the tensors, unless the others are elsewhere. Returns whether ``stop`` is reached."""
        worker = self.worker
        division = worker.division
        division.ending_stage = stop
        worker.meet(total=0)  # a machine that returns takes the others' value
        while division.ending_stage == stop and not worker.equalize(self.step):
            worker.meet(total=0)
        division.ending_stage = None
        return division.epoch >= stop

    def enumerate[Batch](self, loader: Iterable[Batch], start: int = 0) -> SizedIterable[tuple[int, Batch]]:
        """Like ``enumerate``, for the training data of this rank. Loop over it once in each pass of `epochs`.

        The batches of an absent machine are left out, so an epoch always has the same steps. A machine that
        returns continues at the index of the others. Outside of `epochs`, each loop is the run's next epoch.

        A plain DataLoader skips to that index without loading the earlier examples. Any other iterable is
        read up to it, while the other machines wait. So put progress bars outside, as in
        ``tqdm(run.enumerate(loader))``. A wrapper that reads ahead must be inside, because taking the next
        batch ends a step. All ranks need the same accumulation, and must agree on a ``continue``.

        Only the index is restored, so the order must follow from the epoch, as with a DistributedSampler. Do
        not also restore the position of a stateful loader. A resume after a ``break`` continues that epoch;
        to shorten every epoch, pass ``itertools.islice(loader, count)``.

        Args:
            loader: Any iterable. As under DDP, all ranks need equally many batches.
            start: The index of the epoch's first batch.

        Returns:
            The pairs of index and batch, with the length of ``loader`` if that has one.

        Raises:
            ValueError: The epoch has had its loop, or ranks are at different batches.

        Example:
            >>> for epoch in run.epochs(90):
            ...     loader.sampler.set_epoch(epoch)
            ...     for index, batch in run.enumerate(loader):
            ...         train(batch)
        """
        return SizedIterable(partial(self._enumerate, loader, start), partial(len, cast(Sized, loader)))

    def _enumerate[Batch](self, loader: Iterable[Batch], start: int) -> Iterator[tuple[int, Batch]]:
        worker = self.worker
        worker.end_accumulation()
        if worker.is_in_step or self._epoch not in (None, worker.division.epoch):
            raise ValueError(
                "attach: run.enumerate reads one epoch of the training data; loop over it once in each pass "
                "of run.epochs, and not within run.steps. Join several loaders with itertools.chain, and "
                "read validation data with a plain loop"
            )
        if self._epoch is not None:
            yield from enumerate_epoch(worker, loader, start)
            return
        if worker.division.epoch > self._last_stop and worker.machine.is_delegate and not self._has_warned:
            self._has_warned = True
            _LOG.warning(
                "dance: the run is in epoch %d, so that many loops over run.enumerate stay empty. If the "
                "script leaves out finished epochs itself, loop over run.epochs(start, stop)",
                worker.division.epoch,
            )
        for _ in self.epochs(self._last_stop, self._last_stop + 1):
            yield from enumerate_epoch(worker, loader, start)

    def batches(self, loader: Iterable[Any]) -> SizedGenerator[Any]:
        """Yields this rank's batches of the present epoch. Call it once in each pass of `epochs`.

        The machines that are present divide the examples that nobody has read yet, and all end together. Each
        may have its own batch size, and accumulate as many batches as it likes.

        The loader is rebuilt: its workers do not persist, and the epoch seeds its order. A subclass with its
        own ``__iter__``, and a custom sampler that gives each rank different examples, need `enumerate`. The
        last step of an epoch has smaller batches, and repeats examples if it must complete an accumulation.
        Step schedulers once per epoch, since the number of steps varies. After a ``continue`` the rank gets
        another batch.

        Args:
            loader: A DataLoader over the whole dataset, with or without a DistributedSampler.

        Returns:
            The batches. Their length is that of an epoch in which all ranks are present, and read alike.

        Raises:
            ValueError: The loader reads a stream, the machines have different data, or no optimizer steps.
        """
        return SizedGenerator(self._read_loader(loader), partial(self._count_batches, loader))

    def _count_batches(self, loader: Iterable[Any]) -> int:
        return count_batches(loader, dist.get_world_size() if dist.is_initialized() else len(self.nodes))

    def _read_loader(self, loader: Iterable[Any]) -> Generator[Any]:
        worker = self.worker
        epoch = self._epoch
        if epoch != worker.division.epoch:
            raise ValueError(
                "attach: run.batches divides one epoch of the training data; call it once in each pass of "
                "`for epoch in run.epochs(count)`, and read validation data with its own loader"
            )
        assert epoch is not None
        reader = QueueReader(loader, worker.machine, self.members.node)
        if type(loader).__iter__ is not DataLoader.__iter__:
            raise ValueError(
                f"attach: run.batches would not call {type(loader).__name__}.__iter__; pass a plain "
                "DataLoader, or loop over run.enumerate(loader), which reads a loader as it is"
            )
        with closing(reader):
            while not worker.division.is_over(reader.source):
                worker.meet()
                if worker.division.epoch != epoch:  # the others have gone on while this machine was away
                    return
                yield from self._read_step(reader)
        worker.division.go_to_epoch(epoch + 1)

    def _read_step(self, reader: QueueReader) -> Iterator[Any]:
        worker = self.worker
        try:
            worker.open_step(reader)
            while not worker.has_used_gradients:
                if reader.has_read_epoch:
                    raise ValueError(
                        "attach: a whole epoch of run.batches has passed without a backward pass outside of "
                        "no_sync() and an optimizer step; use it only for training, and accumulate less"
                    )
                yield reader.read()
        finally:
            worker.end_step()

    def steps(self, total: int) -> Iterator[int]:
        """Yields the run's steps below ``total``, for a script that chooses its own data.

        They jump at a machine that returns. At their end all ranks have equal weights and buffers.

        Raises:
            PeerError: Fewer than ``min_nodes`` nodes are left, and no other has come in time.
            RunEndedError: The others have ended the run while this node was away.
            ValueError: The nodes differ in their settings, or in the optimizer steps that they take.
        """
        worker = self.worker
        if 0 < total <= min(self._last_total, self.step):
            raise ValueError(
                f"attach: run.steps({total}) would be empty, since each step of a run passes only once. Give "
                "a further stage the total of all stages so far"
            )
        self._last_total = total
        while worker.begin_step(total):
            try:
                yield self.step
                worker.catch_skipped_step()
            finally:
                worker.end_step()

    def begin_step(self, total: int) -> bool:
        """Begins `step` if that is below ``total``, for a loop whose total may change; `end_step` ends it.

        Returns:
            Whether a step has begun. If not, all ranks have equal weights and buffers.
        """
        return self.worker.begin_step(total)

    def end_step(self) -> None:
        """Ends the step of `begin_step`. It sends nothing."""
        self.worker.end_step()

    def no_sync(self) -> AbstractContextManager[None]:
        """Returns a context in which backward passes only accumulate. A DDP module's own works too."""
        return self.worker.watch.no_sync()

    def skip_batch(self, model: nn.Module | None = None) -> None:
        """Takes the place of ``backward()`` at a rank that has no loss, as after running out of memory.

        The gradients are then the mean of the others, so go on to clip and step as usual.

        Compute the loss in a function, so that its activations can be freed. Under `steps`, a plain
        ``continue`` would cost a copy of the state from another machine. Write this instead:

            try:
                compute_loss(batch).backward()
            except torch.OutOfMemoryError:
                run.skip_batch()
            optimizer.step()

        Args:
            model: The one whose pass is left out, if the models have separate passes.
        """
        error = sys.exc_info()[1]
        if isinstance(error, torch.cuda.OutOfMemoryError):  # its frames hold the activations
            traceback.clear_frames(error.__traceback__)
        self.worker.skip_batch(model)

    def mean[Metric: (float, Tensor)](self, value: Metric, weight: float = 1.0) -> Metric:
        """Returns the mean of a number or a small tensor over the ranks that are present.

        Args:
            value: Such as a validation loss.
            weight: Such as the number of its examples.
        """
        if not 0.0 <= weight < math.inf:
            raise ValueError(f"attach: expected a finite weight of at least 0, got {weight!r}")
        if not isinstance(value, Tensor):
            return float(
                self.worker.collectives.mean(torch.tensor(value, dtype=torch.float64, device="cpu"), weight)
            )
        dtype = value.dtype if value.is_floating_point() else torch.float64
        return self.worker.collectives.mean(value, weight).to(value.device, dtype)

    def stats(self) -> dict[str, Any]:
        """Returns the counters of this machine. It sends nothing.

        Returns:
            ``steps`` and ``nodes``. The first rank of a machine also has ``steps_by_node`` (in how many of
            the run's steps each has taken part), ``rounds``, ``bytes_sent``, ``raw_bytes`` (the same without
            compression), ``codec``, with "lowrank" ``bits``, ``compute_s``, ``wait_s``, ``speedup``,
            ``progress``, and the keys that describe the links in `dance.distributed.stats`.
        """
        return self.worker.stats()

    def state_dict(self) -> dict[str, Any]:
        """Returns the step, the place in the data and the unsent gradients, to be saved with the model.

        The first rank of any machine may call it alone. A step counts once its gradients are averaged;
        under `enumerate`, once the optimizer has stepped.
        """
        return {"version": _VERSION, "node": (self.worker.state_dict(),)}  # no library flattens a tuple

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Loads a `state_dict` of any machine, after the optimizer's state and before the loop.

        The run continues from the latest one that any machine has loaded, unless it is in progress.

        Raises:
            ValueError: The loop has begun, or the state is of something else.
        """
        if self.worker.has_started:
            raise ValueError("attach: load the state of the run before the loop")
        state = convert_run(state, self.members.node, self.worker.models)
        if state.get("version") != _VERSION or "node" not in state:
            raise ValueError(
                f"attach: expected the state of a run, of version {_VERSION}, got the keys {sorted(state)}"
            )
        self.worker.load_state_dict(state["node"][0])

    def rejoin(self, state: Mapping[str, Any]) -> None:
        """The name under which `dance.elastic.Checkpoints` calls `load_state_dict`."""
        self.load_state_dict(state)

    def close(self) -> None:
        """Removes the hooks, and leaves the run. The end of the script does so, too."""
        self.worker.report_pace()
        self.worker.close()
