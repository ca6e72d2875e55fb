"""`ElasticLocalSGD`: the earlier name of `LocalSGD` with ``members``."""

from __future__ import annotations

from typing import Any, Literal

from dance.distributed.members import Members
from dance.distributed.model_tensors import Parameters
from dance.local_sgd import LocalSGD


class ElasticLocalSGD(LocalSGD):
    """``LocalSGD(parameters, members=members, ...)`` under its earlier name.

    Args:
        parameters: The model, or its parameters.
        members: The nodes of the run.
        every: The number of steps between two averages, or "auto".
        min_nodes: The number of nodes below which the others wait for more.
        wait_s: The seconds that they wait for a new group; then `step` raises PeerError.
        least: The earlier name of ``min_nodes``.
        **options: Those of `LocalSGD`, except ``group`` and ``low_memory``.

    Raises:
        ValueError: An option is invalid, or differs from that of the other nodes.

    Example::

        local = ElasticLocalSGD(model, Members.from_env(), every=20, min_nodes=2)
    """

    def __init__(
        self,
        parameters: Parameters,
        members: Members,
        *,
        every: int | Literal["auto"],
        min_nodes: int | None = None,
        wait_s: float = 600.0,
        least: int = 1,
        **options: Any,
    ) -> None:
        if min_nodes is None:
            min_nodes = least
        super().__init__(
            parameters, every=every, members=members, min_nodes=min_nodes, wait_s=wait_s, **options
        )
