"""`Receipts`: nodes tell each other that they have applied the last message of a round.

A fault can let a message arrive at some nodes only. Those must not leave before the others have a copy.
"""

from __future__ import annotations

import torch
import torch.distributed as dist

from dance.distributed.engine.bypass import bypass
from dance.distributed.engine.group import get_state
from dance.distributed.transports.direct import gather_at_once
from dance.distributed.transports.gloo.wire import RECEIVE_FRAMING_NBYTES, SEND_FRAMING_NBYTES


class Receipts:
    """One exchange, which runs in the background. A receipt holds the ``steps`` of its sender."""

    def __init__(self, group: dist.ProcessGroup, steps: int) -> None:
        receipt = torch.tensor([steps], dtype=torch.int64, device="cpu")
        self.bytes_sent = (group.size() - 1) * (receipt.nbytes + SEND_FRAMING_NBYTES + RECEIVE_FRAMING_NBYTES)
        self._steps_by_rank = receipt.new_empty(group.size())
        with bypass():
            self._work: dist.Work = gather_at_once(self._steps_by_rank, receipt, group)
        get_state(group).wire.watchdog.watch_collective(self._work)

    def wait(self) -> int:
        """Returns the latest step of any node. Raises RuntimeError if one is lost."""
        self._work.wait()
        return int(self._steps_by_rank.max())
