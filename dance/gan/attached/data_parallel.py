"""The data parallel layout: every site trains a whole GAN, and `LocalSGD` averages them.

`LocalSGD` sees a stand-in for the networks, to which each site adds its weighted progress. The stand-in's
buffers also carry a row for each rank, with its place in the epoch. So all that ranks must agree on arrives
with the round, or not at all, and a returning site gets it with the weights.

With ``extra_steps`` a thread averages the stand-in, while the networks themselves train on.
"""

from __future__ import annotations

import os
import threading
import time
import warnings
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from contextlib import nullcontext
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.optim import Optimizer

import dance.distributed as dd
from dance.distributed.bypass import bypass
from dance.distributed.members import Members
from dance.distributed.streams import use_stream
from dance.gan.attached import trees, weights
from dance.gan.attached.advice import (
    RemoteBytes,
    SkewMeter,
    compare_layouts,
    compare_noise,
    log_catch_up,
    noise_digest,
    warn_about_skew,
)
from dance.gan.attached.codecs import MODEL, Codecs
from dance.gan.attached.network import new_gloo_group, release
from dance.gan.attached.role import LOG, MAIN, Progress, Role, Side
from dance.local_sgd import LocalSGD

_DIGIT = 4096  # a number is two float32 digits, which a mean over the ranks leaves recognizable
_UNSENT = "local_sgd: after sync"  # a warning about residuals, which follow in the next round


class Row(NamedTuple):
    """What a rank tells the others in a round; ``nbytes`` is its estimate for the other layout."""

    epoch: int
    step: int
    until: int
    done: int
    nbytes: int
    weight: float
    note: int
    """The `noise_digest` in an epoch's first round, and in the others the milliseconds waited so far."""


@dataclass
class RoundInFlight:
    """A round that a thread runs, and the ``trained`` tensors and ``statistics`` as they were sent."""

    future: Future[None]
    trained: Tensor
    statistics: Tensor
    bytes_before: int
    extra_taken: int = 0


class SharedState(nn.Module):
    """The stand-in that `LocalSGD` averages. Weights and statistics stay on a GPU; the tables do not."""

    statistics: Tensor
    rows: Tensor
    """For each rank: its sector's weight as the sender knows it, a 1, and then the digits of its `Row`."""
    sketches: Tensor
    paces: Tensor
    """Only with ``extra_steps``: the batches that each rank takes for a counted one."""

    def __init__(
        self, parameters: list[Tensor], statistics: list[Tensor], constants: list[Tensor], world_size: int
    ) -> None:
        super().__init__()
        self.weights = nn.Parameter(weights.flatten(parameters))
        self.register_buffer("statistics", weights.flatten(statistics, self.weights.device))
        self.register_buffer(
            "rows", self.weights.new_zeros(world_size, 1 + len(Row._fields), 2, device="cpu")
        )
        self.register_buffer("sketches", self.weights.new_zeros(world_size, SkewMeter.WIDTH, device="cpu"))
        for index, constant in enumerate(constants):  # `LocalSGD` copies these from rank 0, once
            self.register_buffer(f"constant_{index}", constant.detach().cpu(), persistent=False)

    def write_row(self, rank: int, row: Row, sector_weights: Mapping[int, float]) -> None:
        digits = [divmod(number, _DIGIT) for number in (1, *row)]
        self.rows[rank] = torch.tensor(digits, dtype=self.rows.dtype, device="cpu")
        for site, weight in sector_weights.items():
            self.rows[site, 0, 0] = weight

    def read_rows(self) -> dict[int, Row]:
        """Returns the rows of all ranks that gave one in the last round."""
        rows = {}
        for rank, mean in enumerate(self.rows.double()):
            scale = mean[0, 1]  # the mean has divided the 1, and all else, by the number of ranks
            if scale:
                digits = (mean[1:] / scale).tolist()
                *counts, weight, note = [round(high) * _DIGIT + low for high, low in digits]
                rows[rank] = Row._make([*map(round, counts), weight, round(note)])
        return rows

    def read_sector_weights(self) -> dict[int, float]:
        """Returns the weights that the senders of the last round knew, including those of lost sites."""
        sector_weights = self.rows[:, 0, 0] / self.rows[:, 0, 1].sum()
        return dict(enumerate(sector_weights.tolist()))


class Worker(Role):
    """A rank of the data parallel layout; one without data follows the others and has weight 0."""

    def __init__(
        self,
        g: Side,
        d: Side,
        progress: Progress,
        members: Members | None,
        *,
        codecs: Codecs,
        every: int,
        extra_steps: int = 0,
    ) -> None:
        super().__init__(g + d, progress)
        self._generators = g
        self._every = every
        self._extra_steps = extra_steps
        self._in_flight: RoundInFlight | None = None
        self._extra_taken = 0
        self._pace = 1.0
        self.is_late = False
        self._node = dist.get_rank() if members is None else members.node
        self._buffers = _find_statistics(self.side)
        averaged_ids = {id(tensor) for tensor in self.side.trained() + self._statistics()}
        constants = [tensor for tensor in self.side.tensors() if id(tensor) not in averaged_ids]
        world_size = dist.get_world_size() if members is None else _world_size()
        self._shared = SharedState(self.side.trained(), self._statistics(), constants, world_size)
        if extra_steps:
            self._shared.register_buffer("paces", self._shared.rows.new_zeros(world_size))
        self._group = new_gloo_group() if members is None else None
        self._make_local = partial(
            LocalSGD,
            self._shared,
            every=1,
            codec=codecs.fixed.get(MODEL, "auto"),
            group=self._group,
            members=members,
            hierarchical=False,
        )
        self._local = self._make_local()
        self._has_begun = False
        self._assign()
        for index, constant in enumerate(constants):
            constant.data.copy_(self._shared.get_buffer(f"constant_{index}"))
        self._codec = str(self._local.codec)  # the last one in use
        self._nodes = self._local.nodes  # as of the last round; `stats` outlasts the group
        self._weight = 0.0
        self._factor = 1.0  # turns the mean over the ranks into the weighted mean over the sites
        self._wait_s = 0.0
        self._until = 0  # the step at which the current epoch ends at this site
        self._steps_since_round = 0
        self._step_of_round = 0
        self._was_done = False
        self._has_warned = False
        self._lone_site: int | None = None  # the only rank with data, whose weights are then copied exactly
        self._skew = SkewMeter(self._shared.sketches, self._node, self._shared.weights)
        self._remote: RemoteBytes | None = RemoteBytes(g, d, codecs)  # until the layouts are compared
        if self._local.round:
            self._join()

    def _statistics(self) -> list[Tensor]:
        return [getattr(module, name) for module, name in self._buffers]

    def _assign(self) -> None:
        weights.assign(self.side.trained(), self._shared.weights.data)
        weights.assign(self._statistics(), self._shared.statistics)

    def _join(self) -> None:
        """Takes part in the round that the others wait in, and learns from it where they are."""
        self.has_joined = True
        self._skew.rounds = SkewMeter.ROUNDS.stop  # the skew is measured only in a run's first rounds
        self._shared.sketches.zero_()
        rows = self._average(None).values()
        self.sectors.set_weights(self._shared.read_sector_weights())
        self._assign()
        is_over = all(row.done for row in rows)
        self.run_epoch = max(row.epoch for row in rows) + is_over
        self._until = 0 if is_over else max(row.until for row in rows)

    def begin(self, length: int, weight: float) -> int | None:
        progress = self.progress
        if progress.epoch < self.run_epoch:
            return None
        self._weight = weight
        self._was_done = False
        self._steps_since_round = -1  # `is_over` is called once before the first batch
        if self._until > progress.step:  # it has joined a running epoch
            return self._until
        if (
            not self._local.round
            and weights.compute_change(self.side.trained(), self._shared.weights.data).any()
        ):
            raise ValueError("attach: the weights have changed before the first batch; load them earlier")
        if self._group is not None and not self._has_begun:
            self._take_newest_networks()
        self._has_begun = True
        rows = self._exchange_rows(length)
        points = {rank: (row.epoch, row.step) for rank, row in rows.items()}
        if len(set(points.values())) > 1:
            self._catch_up(points)
        sites = [rank for rank, row in rows.items() if row.weight]
        if self._node == MAIN and not progress.epoch:
            compare_noise({site: rows[site].note for site in sites})
            if not weight:
                LOG.warning(
                    "dance.gan: rank 0 has no data, so a moving average that the loop updates stays "
                    "untrained here; give rank 0 data, or update it in g_optimizer.register_step_post_hook"
                )
        self._lone_site = sites[0] if len(sites) == 1 and self._group is not None else None
        self._shared.weights.requires_grad_(self._lone_site is None)
        self._until = progress.step + max(row.until - row.step for row in rows.values())
        return None if progress.epoch < self.run_epoch else self._until

    def _take_newest_networks(self) -> None:
        """Gives all ranks the newest networks that any has resumed. With members `LocalSGD` does that."""
        steps = torch.zeros(len(self._nodes), dtype=torch.int64, device="cpu")
        steps[self._node] = self.progress.step
        dist.all_reduce(steps, group=self._group)
        if steps.min() < steps.max():
            self._copy_networks(int(steps.argmax()))
            self._shared.weights.data.copy_(weights.flatten(self.side.trained()))
            self._shared.statistics.copy_(weights.flatten(self._statistics()))
            self._local = self._make_local()

    def _exchange_rows(self, length: int) -> dict[int, Row]:
        """Runs an epoch's first round, which sends the rows alone."""
        self._shared.weights.requires_grad_(False)
        step = self.progress.step
        row = Row(self.progress.epoch, step, step + length, False, 0, self._weight, noise_digest())
        rows = self._average(row)
        senders = round(len(self._nodes) * float(self._shared.rows[:, 0, 1].sum()))
        if len(rows) < senders:  # a rank has taken a peer's newer model, and that peer's row with it
            rows = self._average(row)
        return rows

    def _catch_up(self, points: Mapping[int, tuple[int, int]]) -> None:
        """Continues from the latest of the ranks' epochs and steps."""
        self.run_epoch, self.progress.step = max(points.values())
        self._step_of_round = self.progress.step
        self._skew.rounds = SkewMeter.ROUNDS.stop
        self._assign()
        if self._node == MAIN:
            log_catch_up(points)

    def leave(self) -> bool:
        self._was_done = False
        return self._advance(done=True, may_train_on=False)

    def is_over(self, done: bool) -> bool:
        has_peers = self._weight > 0 and self._lone_site is None
        return self._advance(
            done=done, may_train_on=self._extra_steps > 0 and has_peers and not self._was_done
        )

    def _advance(self, *, done: bool, may_train_on: bool) -> bool:
        flight = self._in_flight
        if flight is None:
            self._steps_since_round += 1
        elif may_train_on and not flight.future.done() and flight.extra_taken < self._extra_steps:
            self._begin_extra_step(flight)
            return False
        else:
            self._land(flight)
            may_train_on = False  # if the epoch is done, a last round leaves all with the same networks
        if self.progress.epoch < self.run_epoch:
            return True
        has_just_finished = done and not self._was_done
        if self._weight and self._steps_since_round < self._every and not has_just_finished:
            return False
        if may_train_on:
            self._in_flight = self._launch()
            self._begin_extra_step(self._in_flight)
            return False
        is_over = self._run_round(done)
        self._was_done = done
        self._steps_since_round = 0
        if is_over:
            self._until = 0
        return is_over

    def _run_round(self, done: bool) -> bool:
        """Averages the networks; returns whether all ranks are done with the epoch."""
        bytes_before = self._local.bytes_sent
        self._prepare_round(done)
        self._wait_for(self._sync)
        return self._end_round(bytes_before)

    def _launch(self) -> RoundInFlight:
        """Starts a round in a thread. It cannot end the epoch, because this rank is not done in it."""
        bytes_before = self._local.bytes_sent
        self._prepare_round(done=False)
        device = self._shared.weights.device
        trained = weights.flatten(self.side.trained(), device)
        statistics = weights.flatten(self._statistics(), device)
        warnings.filterwarnings("ignore", _UNSENT, module=__name__)  # a thread cannot catch warnings
        return RoundInFlight(_run_in_thread(self._local.sync, device), trained, statistics, bytes_before)

    def _begin_extra_step(self, flight: RoundInFlight) -> None:
        self.is_late = True
        flight.extra_taken += 1
        self._extra_taken += 1
        self.progress.step -= 1  # the loop counts every batch

    def _land(self, flight: RoundInFlight) -> None:
        """Ends the round in flight, and keeps what the networks have learned since it began."""
        self._in_flight = None
        self.is_late = False
        self._wait_for(flight.future.result)
        weight_change = weights.compute_change(self.side.trained(), flight.trained)
        statistics_change = weights.compute_change(self._statistics(), flight.statistics)
        self._end_round(flight.bytes_before)
        if weights.is_sound(self.side, self._node, weight_change, statistics_change):
            # Running statistics start from the mean: with their change added, a variance could be negative.
            weights.assign(self.side.trained(), self._shared.weights.data + weight_change)
        self._pace = 1.0 + flight.extra_taken / max(1, self._steps_since_round)
        self._steps_since_round = 0

    def _prepare_round(self, done: bool) -> None:
        progress = self.progress
        if self._lone_site is None:
            self._add_progress()
        nbytes = 0 if self._remote is None else self._remote.nbytes // max(1, self._steps_since_round)
        wait_ms = round(1000 * self._wait_s)
        self._write_row(Row(progress.epoch, progress.step, self._until, done, nbytes, self._weight, wait_ms))

    def _end_round(self, bytes_before: int) -> bool:
        step_before = self._step_of_round
        rows = self._read_rows()
        is_over = all(row.done for row in rows.values())
        sites = [rank for rank, row in rows.items() if row.weight]
        self.site_waits = {site: rows[site].note / 1000 for site in sites}
        if self._lone_site is None:
            self._assign()
            skew = self._skew.measure(sites)
            if skew is not None and self._node == min(sites) and not self.sectors.is_used:
                warn_about_skew(skew, self._generators)
        elif is_over:
            self._copy_networks(self._lone_site)
        steps = self._step_of_round - step_before
        if not self._weight:
            self._run_step_hooks(steps)
        if self._remote is not None and steps > 0:
            remote_nbytes = self._remote.close(len(sites)) + max(row.nbytes for row in rows.values())
            self._remote = None
            if self._node == MAIN and self._lone_site is None:
                step_nbytes = 2 * (self._local.bytes_sent - bytes_before) / steps
                compare_layouts("data-parallel", step_nbytes, remote_nbytes)
        return is_over

    def _copy_networks(self, source: int) -> None:
        for tensor in self.side.tensors():
            host_tensor = tensor.detach().cpu().contiguous()
            with bypass():
                dist.broadcast(host_tensor, source, self._group)
            tensor.data.copy_(host_tensor)

    def _run_step_hooks(self, steps: int) -> None:
        for _ in range(steps):
            for optimizer in self._generators.optimizers:
                optimizer.step()  # without gradients only its hooks run, such as a moving average

    def _add_progress(self) -> None:
        weight_change = weights.compute_change(self.side.trained(), self._shared.weights.data)
        statistics_change = weights.compute_change(self._statistics(), self._shared.statistics)
        if not weights.is_sound(self.side, self._node, weight_change, statistics_change):
            weight_change.zero_()
            statistics_change.zero_()
        self._shared.weights.data.add_(weight_change, alpha=self._factor)
        self._shared.statistics.add_(statistics_change, alpha=self._factor)
        self._skew.note(weight_change)

    def _average(self, row: Row | None) -> dict[int, Row]:
        """Runs a round with this rank's ``row``, and returns the rows of all ranks that gave one."""
        self._write_row(row)
        self._wait_for(self._sync)
        return self._read_rows()

    def _write_row(self, row: Row | None) -> None:
        self._shared.rows.zero_()
        if row is not None:
            self._shared.write_row(self._node, row, self.sectors.weights)
        if self._extra_steps:
            self._shared.paces.zero_()
            self._shared.paces[self._node] = self._pace

    def _sync(self) -> None:
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", _UNSENT)
            self._local.sync()

    def _wait_for(self, action: Callable[[], None]) -> None:
        start_s = time.monotonic()
        action()
        self._wait_s += time.monotonic() - start_s

    def _read_rows(self) -> dict[int, Row]:
        if self._local.codec == "auto":
            decisions = dd.policy(self._group, feedback=True).log
            if decisions:
                self._codec = decisions[-1].codec
        self._nodes = self._local.nodes
        rows = self._shared.read_rows()
        site_weights = {rank: rows[rank].weight for rank in rows if rows[rank].weight}
        if site_weights:
            self.sectors.set_weights(site_weights)
            self._factor = self._find_factor(site_weights)
            self._step_of_round = max(rows[site].step for site in site_weights)
            self.progress.step = self._step_of_round
        return rows

    def _find_factor(self, site_weights: Mapping[int, float]) -> float:
        """A site's change is divided by its pace, as in `LocalSGD`, so that fast sites do not count more."""
        if not self._extra_steps or self._node not in site_weights:
            return len(self._nodes) * self._weight / sum(site_weights.values())
        shares = {site: weight / float(self._shared.paces[site]) for site, weight in site_weights.items()}
        return len(self._nodes) * shares[self._node] / sum(shares.values())

    def notice(self, optimizer: Optimizer) -> None:
        if not self._has_warned:
            self._has_warned = True
            warnings.warn(
                f"attach: the parameters of a third optimizer ({type(optimizer).__name__}) stay at this "
                "site; to average them, pass attach lists of networks and of optimizers",
                stacklevel=4,
            )

    def state_dict(self) -> dict[str, Any]:
        state = {"shared": self._shared.state_dict(), "local": self._local.state_dict()}
        return {**super().state_dict(), **state, "rounds": self._skew.rounds}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        super().load_state_dict(state)
        if not self.has_joined:
            self._shared.load_state_dict(state["shared"], strict=False)  # with or without paces
            local_state = state["local"]
            if self._shared.weights.is_cpu:  # a build without the CUDA kernels refuses residuals on a GPU
                local_state = trees.mapped(Tensor.cpu, local_state)
            self._local.load_state_dict(local_state)
            self._skew.rounds = state["rounds"]

    def stats(self) -> dict[str, Any]:
        local = self._local
        stats = {"bytes_sent": local.bytes_sent, "raw_bytes": local.raw_bytes, "wait_s": self._wait_s}
        if self._extra_steps:
            stats["extra_steps"] = self._extra_taken
        return {**stats, "codecs": {MODEL: self._codec}, "nodes": self._nodes, "skew": self._skew.value}

    def close(self, *, failed: bool) -> None:
        if self._remote is not None:
            self._remote.close(0)
        self._local.close()
        release(self._group)


def _find_statistics(side: Side) -> list[tuple[nn.Module, str]]:
    """Returns the layers and names of the buffers that can be averaged."""
    statistics = []
    for layer in side.layers():
        for name, buffer in layer.named_buffers(recurse=False):
            if buffer.is_floating_point() and buffer.isfinite().all():
                statistics.append((layer, name))
    return statistics


def _run_in_thread(action: Callable[[], None], device: torch.device) -> Future[None]:
    """Runs ``action`` in the caller's stream of ``device``.

    Unlike the thread of an executor, this one does not keep a failed script from ending.
    """
    future: Future[None] = Future()
    in_stream = use_stream(torch.cuda.current_stream(device)) if device.type == "cuda" else nullcontext()

    def run() -> None:
        try:
            with in_stream:
                action()
        except BaseException as error:
            future.set_exception(error)
        else:
            future.set_result(None)

    threading.Thread(target=run, name="dance-gan-round", daemon=True).start()
    return future


def _world_size() -> int:
    if "WORLD_SIZE" not in os.environ:
        raise ValueError("attach: this layout needs the number of nodes in the variable WORLD_SIZE")
    return int(os.environ["WORLD_SIZE"])
