"""`ElasticLocalSGD`: the earlier name of `LocalSGD` with ``members``."""

from __future__ import annotations

from typing import Any, Literal

from dance.distributed.members import Members
from dance.distributed.model_tensors import Parameters
from dance.local_sgd import LocalSGD


class ElasticLocalSGD(LocalSGD):
    """``LocalSGD(parameters, members=members, ...)``: goes on while nodes are lost and return.

    Args:
        least: The number of nodes below which the others wait for more.
        wait_s: How long they wait for a new group; then PeerError is raised.
        options: Those of `LocalSGD`, but for ``group`` and ``low_memory``.
    """

    def __init__(
        self,
        parameters: Parameters,
        members: Members,
        *,
        every: int | Literal["auto"],
        least: int = 1,
        wait_s: float = 600.0,
        **options: Any,
    ) -> None:
        self._least, self._wait_s = least, wait_s
        super().__init__(parameters, every=every, members=members, **options)
