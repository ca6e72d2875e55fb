"""The data parallel layout: every site trains a whole GAN, and `LocalSGD` averages them.

`LocalSGD` sees a stand-in for the networks, to which each site adds its weighted progress. The stand-in's
buffers also carry a row for each rank, with its place in the epoch. So all that ranks must agree on arrives
with the round, or not at all, and a returning site gets it with the weights.
"""

from __future__ import annotations

import os
import time
import warnings
from collections.abc import Mapping
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.optim import Optimizer

import dance.distributed as dd
from dance.distributed.members import Members
from dance.gan.attached import weights
from dance.gan.attached.advice import RemoteBytes, SkewMeter, compare_layouts, compare_noise, noise_digest
from dance.gan.attached.codecs import MODEL, Codecs
from dance.gan.attached.network import release
from dance.gan.attached.role import MAIN, Progress, Role, Side
from dance.local_sgd import LocalSGD

_DIGIT = 4096  # a number is two float32 digits, which a mean over the ranks leaves recognizable


class Row(NamedTuple):
    """What a rank tells the others in a round; ``nbytes`` is its estimate for the other layout."""

    epoch: int
    step: int
    until: int
    done: int
    nbytes: int
    weight: float
    noise: int = 0


class Worker(Role):
    """A rank of the data parallel layout; one without data follows the others and has weight 0."""

    def __init__(
        self, g: Side, d: Side, progress: Progress, members: Members | None, *, codecs: Codecs, every: int
    ) -> None:
        super().__init__(g + d, progress)
        self._g_optimizers, self._every = g.optimizers, every
        self._node = dist.get_rank() if members is None else members.node
        self._buffers = [
            (module, name)
            for module in dict.fromkeys(each for root in self.own.modules for each in root.modules())
            for name, each in module.named_buffers(recurse=False)
            if each.is_floating_point() and each.isfinite().all()
        ]
        averaged = {id(each) for each in (*self.own.trained(), *self._statistics())}
        constants = [each for each in self.own.tensors() if id(each) not in averaged]
        self._shared = self._stand_in(constants, dist.get_world_size() if members is None else _world_size())
        self._group = dist.new_group(backend="gloo") if members is None else None
        options: dict[str, Any] = {"group": self._group, "members": members, "hierarchical": False}
        self._local = LocalSGD(self._shared, every=1, codec=codecs.fixed.get(MODEL, "auto"), **options)
        self._assign()
        for index, each in enumerate(constants):
            each.data.copy_(self._shared.get_buffer(f"constant_{index}"))
        self._codec = str(self._local.codec)  # the last one in use
        self._weight, self._factor, self._wait_s = 0.0, 1.0, 0.0
        self._until = self._since = self._step = 0  # the last one is the sites' step at the last round
        self._was_done = self._has_warned = False
        self._lone: int | None = None  # the only rank with data, whose weights are then copied exactly
        self._skew = SkewMeter(self._shared.sketches, self._node)
        self._remote: RemoteBytes | None = RemoteBytes(g, d, codecs)  # until the layouts are compared
        if self._local.round:
            self._join()

    def _stand_in(self, constants: list[Tensor], world: int) -> Any:
        shared = nn.Module()
        shared.weights = vector = nn.Parameter(weights.flattened(self.own.trained()))
        shared.register_buffer("statistics", weights.flattened(self._statistics()))
        shared.register_buffer("rows", vector.new_zeros(world, 1 + len(Row._fields), 2))
        shared.register_buffer("sketches", vector.new_zeros(world, SkewMeter.WIDTH))
        for index, each in enumerate(constants):  # `LocalSGD` copies these from rank 0, once
            shared.register_buffer(f"constant_{index}", each.detach().cpu(), persistent=False)
        return shared

    def _statistics(self) -> list[Tensor]:
        return [getattr(module, name) for module, name in self._buffers]

    def _assign(self) -> None:
        weights.assign(self.own.trained(), self._shared.weights.data)
        weights.assign(self._statistics(), self._shared.statistics)

    def _join(self) -> None:
        """Takes part in the round that the others wait in, and learns from it where they are."""
        self.has_joined, self._skew.rounds = True, SkewMeter.ROUNDS.stop
        self._shared.sketches.zero_()
        rows = self._average(None).values()
        self._assign()
        is_over = all(each.done for each in rows)
        self.run_epoch = max(each.epoch for each in rows) + is_over
        self._until = 0 if is_over else max(each.until for each in rows)

    def begin(self, length: int, weight: float) -> int | None:
        progress, start = self.progress, self._shared.weights
        if progress.epoch < self.run_epoch:
            return None
        self._weight, self._was_done = weight, False
        self._since = -1  # `is_over` is called once before the first batch
        if self._until > progress.step:  # it has joined a running epoch
            return self._until
        if not self._local.round and weights.learned(self.own.trained(), start.data).any():
            raise ValueError("attach: the weights have changed before the first batch; load them earlier")
        start.requires_grad_(False)  # so that this round sends the rows alone
        until = progress.step + length
        rows = self._average(Row(progress.epoch, progress.step, until, False, 0, weight, noise_digest()))
        places = sorted({(each.epoch, each.step) for each in rows.values()})
        if len(places) > 1 and self._group is not None:
            raise ValueError(
                f"attach: the ranks are at different epochs and steps, {places}; call gan.batches at all "
                "ranks, and resume all of them from states of the same epoch"
            )
        sites = [node for node, each in rows.items() if each.weight]
        if self._node == MAIN and not progress.epoch:
            compare_noise({node: rows[node].noise for node in sites})
        self._lone = sites[0] if len(sites) == 1 and self._group is not None else None
        start.requires_grad_(self._lone is None)
        self._until = max(each.until for each in rows.values())
        return self._until

    def leave(self) -> bool:
        self._was_done = False
        return self.is_over(True)

    def is_over(self, done: bool) -> bool:
        progress, before, sent = self.progress, self._step, self._local.bytes_sent
        self._since += 1
        if progress.epoch < self.run_epoch:
            return True
        if not (self._since >= self._every or not self._weight or (done and not self._was_done)):
            return False
        if self._lone is None:
            self._add_progress()
        nbytes = 0 if self._remote is None else self._remote.nbytes // max(1, self._since)
        rows = self._average(Row(progress.epoch, progress.step, self._until, done, nbytes, self._weight))
        is_over, sites = all(each.done for each in rows.values()), [k for k in rows if rows[k].weight]
        if self._lone is None:
            self._assign()
            self._skew.measure(sites)
        elif is_over:
            for each in self.own.tensors():
                dist.broadcast(copy := each.detach().cpu().contiguous(), self._lone, self._group)
                each.data.copy_(copy)
        for _ in range(0 if self._weight else self._step - before):
            for optimizer in self._g_optimizers:
                optimizer.step()  # without gradients only its hooks run, such as a moving average
        if self._remote is not None and self._step > before:
            other = self._remote.close(len(sites)) + max(each.nbytes for each in rows.values())
            if self._node == MAIN and self._lone is None:
                used = 2 * (self._local.bytes_sent - sent) / (self._step - before)
                compare_layouts("data-parallel", used, other)
            self._remote = None
        self._was_done, self._since, self._until = done, 0, 0 if is_over else self._until
        return is_over

    def _add_progress(self) -> None:
        vectors = self._shared.weights.data, self._shared.statistics
        changes = [*map(weights.learned, (self.own.trained(), self._statistics()), vectors)]
        if not weights.is_sound(self.own, self._node, *changes):
            changes = [*map(torch.zeros_like, changes)]
        for vector, change in zip(vectors, changes, strict=True):
            vector.add_(change, alpha=self._factor)
        self._skew.note(changes[0])

    def _average(self, row: Row | None) -> dict[int, Row]:
        """Runs a round with this rank's ``row``, and returns the rows of all ranks that gave one."""
        table = self._shared.rows.zero_()
        if row is not None:
            digits = [divmod(each, _DIGIT) for each in (1, *row)]
            table[self._node] = torch.tensor(digits, dtype=table.dtype, device="cpu")
        start_s = time.monotonic()
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", "local_sgd: after sync")  # residuals follow in the next round
            self._local.sync()
        self._wait_s += time.monotonic() - start_s
        if self._local.codec == "auto" and (log := dd.policy(self._group, feedback=True).log):
            self._codec = log[-1].codec
        rows = {}
        for node, mean in enumerate(table.double()):
            if mean[0, 1]:  # the mean has divided the 1, and all else, by the number of ranks
                *counts, weight, noise = (
                    round(high) * _DIGIT + low for high, low in (mean / mean[0, 1])[1:].tolist()
                )
                rows[node] = Row._make([*map(round, counts), weight, round(noise)])
        if total := sum(each.weight for each in rows.values()):
            self._factor = len(self._local.nodes) * self._weight / total
            self.progress.step = self._step = max(each.step for each in rows.values() if each.weight)
        return rows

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
            self._shared.load_state_dict(state["shared"])
            self._local.load_state_dict(state["local"])
            self._skew.rounds = state["rounds"]

    def stats(self) -> dict[str, Any]:
        local = self._local
        stats = {"bytes_sent": local.bytes_sent, "raw_bytes": local.raw_bytes, "wait_s": self._wait_s}
        return {**stats, "codecs": {MODEL: self._codec}, "nodes": local.nodes, "skew": self._skew.value}

    def close(self, *, failed: bool) -> None:
        if self._remote is not None:
            self._remote.close(0)
        self._local.close()
        release(self._group)


def _world_size() -> int:
    if "WORLD_SIZE" not in os.environ:
        raise ValueError("attach: this layout needs the number of nodes in the variable WORLD_SIZE")
    return int(os.environ["WORLD_SIZE"])
