"""`GroupMean`: a mean over a fixed process group, as under DDP and FSDP2, with its statistics and timing."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch.amp.grad_scaler import GradScaler

from dance.base import slurm
from dance.base.snapshot import HasRankState
from dance.distributed.devices.streams import Stopwatch
from dance.distributed.engine.totals import Totals
from dance.distributed.groups.meters import GroupLink
from dance.distributed.groups.settings_check import check_same, common_seed, describe_codec
from dance.distributed.work import Work
from dance.gradients.mean import GradientMean, MeanSnapshot
from dance.gradients.scalers import find_stepping_scaler, read_loss_scale
from dance.lowrank.look_ahead import Length, Optimizers, make_look_ahead
from dance.lowrank.peers import Peers, route_late_parts
from dance.lowrank.settings import LowRankCodec, may_be_late
from dance.pace.report import Pace, Team
from dance.step_hooks import observe_optimizers, stop_observing


class GroupMean(GradientMean, HasRankState):
    """`dance.ddp.CompressionState` describes the arguments."""

    def __init__(
        self,
        codec: Any,
        *,
        feedback: bool | None,
        min_bytes: int,
        seed: int,
        undo: bool,
        hierarchical: bool,
        optimizer: Optimizers | None,
        look_ahead: Length | None,
        report: bool,
    ) -> None:
        if isinstance(min_bytes, bool) or not isinstance(min_bytes, int) or min_bytes < 0:
            raise ValueError(f"attach: expected min_bytes to be a count, got {min_bytes!r}")
        super().__init__(
            codec,
            look_ahead=make_look_ahead(optimizer, look_ahead),
            pace=Pace(reports=report),
            feedback=feedback,
            undo=undo,
        )
        self.min_bytes = min_bytes
        self.seed = seed
        self.hierarchical = hierarchical
        self._scalers: weakref.WeakSet[GradScaler] = weakref.WeakSet()  # that have stepped the model
        self._totals = Totals()
        self._projected_nbytes = 0  # what factors have saved before their collectives
        if report:
            weakref.finalize(self, self.pace.end)  # also at exit

    def describe_codec(self) -> str:
        return describe_codec(str(self.codec) if isinstance(self.codec, LowRankCodec) else self.codec)

    def settings(self) -> dict[str, str]:
        """Returns the settings that must be equal at all ranks, as texts."""
        return {
            "codec": self.describe_codec(),
            "min_bytes": str(self.min_bytes),
            "hierarchical": str(self.hierarchical),
            "look_ahead": str(0 if self.look_ahead is None else self.look_ahead.length),
        }

    def agree(self, group: dist.ProcessGroup, device: torch.device, **more_settings: str) -> None:
        """Raises ValueError at all ranks if their settings differ. Over NCCL all take the seed of rank 0."""
        check_same("attach", self.settings() | more_settings, group, device)
        self.seed = common_seed(self.seed, group, device)

    def follow(self, model: torch.nn.Module, params: Mapping[str, torch.Tensor]) -> None:
        """Does `watch`, and starts the look-ahead and the search for a GradScaler."""
        observe_optimizers(self)
        self.watch(model, params, () if self.look_ahead is None else self.look_ahead.optimizers)
        if self.look_ahead is not None:
            self.look_ahead.bind(params)

    def notice_optimizer(self, optimizer: torch.optim.Optimizer) -> None:
        """Notes the GradScaler that steps the model. The steps that it has skipped have left no residuals."""
        scaler = find_stepping_scaler()
        if scaler is not None and scaler not in self._scalers and self.discards.list_names(optimizer):
            self.add_scaler(scaler)
            self.loss_scale = self.read_loss_scale()

    def add_scaler(self, scaler: GradScaler) -> None:
        """Follows ``scaler`` from the next pass on. Loaded residuals need that if it skips the first step."""
        self._scalers.add(scaler)

    def read_loss_scale(self) -> float | None:
        return read_loss_scale(self._scalers)

    def save(self) -> MeanSnapshot:
        """Saves the residuals in the scale of the next pass, before which a new process finds no scaler."""
        self.follow_loss_scale(self.read_loss_scale())
        return super().save()

    def close(self) -> None:
        super().close()
        stop_observing(self)
        self.pace.end()

    def make_peers(
        self, group: dist.ProcessGroup, device: torch.device, submit: Callable[..., Work]
    ) -> Peers:
        """Returns the channel to ``group``, in which ``submit(request, group=group)`` starts a call."""

        def make_channel(group: dist.ProcessGroup) -> Peers:
            return Peers(
                world=group.size(),
                submit=partial(submit, group=group),
                link=GroupLink(group),
                hierarchical=self.hierarchical,
                seed=self.seed,
                count=self.count_bytes,
            )

        return route_late_parts(make_channel, group, self.codec, device)

    # -------------------------------------------------------------------------------------------- statistics

    def begin_stall(self, device: torch.device, *, is_first: bool) -> Stopwatch | None:
        """Starts to time a trigger's call, of which the first begins a step; None if nothing needs that."""
        pace = self.pace
        if not pace.reports and not may_be_late(self.codec):
            return None
        if is_first:
            # The clock counts a step only when the next one begins, so this looks in the first two steps.
            # The collectives of the first find out which ranks share a machine.
            team = self._find_team() if pace.clock.totals.steps == 0 else pace.team
            rate = self.low_rank.rate
            worth = 1.0 if self.bits is None else rate.worth
            pace.observe(team, is_late=rate.follows_link and rate.wait < 1.0, worth=worth)
            pace.begin_step()
        return pace.clock.begin_stall(device)

    def _find_team(self) -> Team | None:
        size, member = self._count_members()
        if not member:
            return None
        is_speaker = slurm.get_local_rank(dist.get_rank(), dist.get_world_size()) == 0
        return Team(size=size, member=member, is_speaker=is_speaker)

    def _count_members(self) -> tuple[float, str]:
        """Returns how many train together, and what each of them is; no word for a single rank."""
        raise NotImplementedError

    def count(self, work: Work) -> None:
        """Notes a completed collective of whole gradients; may be called on any thread."""
        if not isinstance(self.codec, LowRankCodec):  # forgetting its step would drop all residuals
            self._nonfinite.add(work.stats())
        self.low_rank.rate.add_call(work.stats())
        self.count_bytes(work)

    def count_bytes(self, work: Work, raw_bytes: int | None = None) -> None:
        """Adds any completed collective to `stats`; one of factors has taken the place of ``raw_bytes``."""
        self._totals.add(work.stats(), failed=work.exception() is not None)
        if raw_bytes is not None:
            self._projected_nbytes += raw_bytes - work.stats().raw_bytes

    def stats(self) -> dict[str, Any]:
        """Returns the totals of this rank, as `dance.distributed.stats` does; under DDP also ``steps``.

        With "lowrank", ``bits`` is the present number of bits per parameter, and ``outliers`` counts the
        earlier steps whose gradient was too large to enter the residuals in full. With its option ``wait``,
        that entry is the present share of the directions that a step waits for. With ``report``,
        ``compute_s`` and ``wait_s`` are the seconds of all steps, and ``speedup`` is the examples per second
        relative to this machine alone. ``progress`` is ``speedup`` after the estimated price of "lowrank".
        """
        totals = self._totals.read()
        totals["raw_bytes"] += self._projected_nbytes
        if isinstance(self.codec, LowRankCodec):
            totals["outliers"] = self.low_rank.num_outliers
        return totals | self.read_figures()
