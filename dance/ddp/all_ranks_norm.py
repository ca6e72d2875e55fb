"""The option ``batch_norm="all-ranks"``: runs the rounds of `AllSitesNorm` beside the buckets of a step."""

from __future__ import annotations

import logging
import weakref
from typing import Literal, get_args

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from dance.batch_norm import AllSitesNorm, NormState
from dance.batch_norm.finding import refuse_scripted_norms
from dance.ddp.algorithm import UNCOMPRESSED
from dance.ddp.overlap import submit_bucket
from dance.distributed import Work
from dance.distributed.engine.request import Bundle, Request

type BatchNormSetting = Literal["local", "all-nodes", "all-ranks"]

_LOG = logging.getLogger("dance.ddp")
_EVERY = 10  # steps between two rounds
_FIRST_ROUNDS = 4  # follow each other at once, because the ranks must first learn of the calls


class AllRanksNorm:
    """The BatchNorm layers of a DDP module. With the setting "local" it does nothing."""

    def __init__(self, setting: BatchNormSetting) -> None:
        if setting not in get_args(BatchNormSetting.__value__):
            raise ValueError(
                "CompressionState: expected batch_norm 'local' or 'all-ranks', also spelled 'all-nodes', "
                f"got {setting!r}"
            )
        self.setting: BatchNormSetting = "local" if setting == "local" else "all-ranks"  # as it is stored
        self._norm: AllSitesNorm | None = None
        self._loaded: NormState | None = None  # before there is a module
        self._round: tuple[torch.Tensor, Work] | None = None

    def bind(self, ddp: DistributedDataParallel) -> None:
        """Takes over the layers of ``ddp`` for as long as that exists."""
        world = dist.get_world_size(ddp.process_group)
        if self.setting == "local" or world == 1:
            return
        state = self.state_dict()
        self.close()
        refuse_scripted_norms(ddp.modules())
        self._norm = AllSitesNorm([ddp.module])
        self._round = None
        weakref.finalize(ddp, self._norm.remove)
        self.load_state_dict(state)
        if dist.get_rank(ddp.process_group) == 0:
            _LOG.warning(
                f"dance.ddp: {len(self._norm.layers)} BatchNorm layers see the batches of all {world} ranks, "
                f"by offsets that travel every {_EVERY} steps; GradScaler.scale is wrapped to read its scale"
            )

    def close(self) -> None:
        """Gives the layers their own forward pass again."""
        if self._norm is not None:
            self._norm.remove()

    def start_round(self, step: int, group: dist.ProcessGroup | None, device: torch.device) -> None:
        """Sends the summary ahead of the first bucket, if that is due."""
        is_due = step < _FIRST_ROUNDS or step % _EVERY == 0
        if self._norm is None or not self._norm.layers or not is_due:
            return
        summary = self._norm.summarize().div_(dist.get_world_size(group)).to(device)
        request = Request(
            collective="all_reduce",
            inputs=[Bundle(UNCOMPRESSED, [summary], (None,), (summary.shape,))],
            op=dist.ReduceOp.SUM,
            async_op=True,
            allows_direct=False,  # so that it travels together with the buckets between distant ranks
        )
        self._round = summary, submit_bucket(request, group, sites=None)

    def end_step(self) -> Work | None:
        """Applies the round of this step, if it has one, and returns its collective."""
        if self._norm is not None:
            self._norm.end_step()
        if self._norm is None or self._round is None:
            return None
        mean, work = self._round
        self._round = None
        work.wait()
        self._norm.update(mean)
        return work

    def state_dict(self) -> NormState | None:
        return self._loaded if self._norm is None else self._norm.state_dict()

    def load_state_dict(self, state: NormState | None = None) -> None:
        """Loads this rank's offsets. Without a state the ranks learn them in their next rounds."""
        self._loaded = None
        if state is None or self.setting == "local":
            return
        if self._norm is None:
            self._loaded = state
        else:
            self._norm.load_state_dict(state)
