"""`CheckpointRanks`: the ranks that torch.distributed.checkpoint sees in the default group.

It divides the tensors among those ranks. An absent one, or one that saves elsewhere, would leave a gap.
"""

from __future__ import annotations

import inspect
import os
import socket
import threading
import traceback
from types import FrameType

import torch.distributed as dist

from dance.distributed.members.board import Board
from dance.distributed.members.operations import Operations, is_called_by

_PACKAGE = "torch.distributed.checkpoint"
_SAVE = "_save_state_dict"
_LOADS = ("_load_state_dict", "_all_gather_keys")  # torch 2.6 compares the keys before it loads


class CheckpointRanks:
    """Ranks that save into one folder do so together. Each rank loads alone, as it holds the whole model."""

    def __init__(self, board: Board) -> None:
        self._board = board
        self._alone = Operations(board, [board.presence.placement.rank])
        self._savers = self._alone

    def find(self, *, per_host: bool) -> Operations | None:
        """Returns None outside of a save or load. With ``per_host`` each host writes a whole checkpoint."""
        frame = _find_frame()
        if frame is None:
            return None
        arguments = frame.f_locals
        if arguments.get("no_dist") or arguments.get("process_group") not in (None, dist.group.WORLD):
            return None
        if frame.f_code.co_name in _LOADS or threading.current_thread() is not threading.main_thread():
            return self._alone
        if is_called_by(f"{_PACKAGE}.utils.__init__"):  # a save first asks for its rank there
            place = str(getattr(arguments.get("storage_writer"), "checkpoint_id", ""))
            if per_host:
                place = f"{socket.gethostname()}:{os.path.realpath(place)}"
            self._meet_savers(place.encode())
        return self._savers

    def _meet_savers(self, place: bytes) -> None:
        placement = self._board.presence.placement
        places = self._board.exchange("dcp.save", range(placement.world_size), place)
        ranks = sorted(rank for rank, other_place in places.items() if other_place == place)
        self._savers = Operations(self._board, ranks) if placement.rank in ranks else self._alone


def _find_frame() -> FrameType | None:
    for frame, _ in traceback.walk_stack(inspect.currentframe()):
        if frame.f_code.co_name in (_SAVE, *_LOADS) and frame.f_globals.get("__package__") == _PACKAGE:
            return frame
    return None
