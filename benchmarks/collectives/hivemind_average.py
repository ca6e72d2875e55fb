"""hivemind's averaging at 8 bits, among the ranks of the default group."""

from __future__ import annotations

import os
import socket
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import TYPE_CHECKING

import torch
import torch.distributed as dist

if TYPE_CHECKING:
    from hivemind import DecentralizedAverager
    from hivemind.averaging.control import StepControl

_TIMEOUT_S = 60
_NUM_PARTS = 8  # several for each peer, so that its two phases overlap
_MATCHMAKING_S = 0.2  # a full group starts sooner


class HivemindAverage:
    """As in hivemind's optimizer, the group is formed in advance, and so costs a call no time."""

    def __init__(self, averager: DecentralizedAverager) -> None:
        self._averager = averager
        self._step: StepControl | None = None

    def form_group(self) -> None:
        if self._step is None:
            self._step = self._averager.step(timeout=_TIMEOUT_S, wait=False, require_trigger=True)
            time.sleep(2 * _MATCHMAKING_S)

    def __call__(self) -> None:
        assert self._step is not None
        self._step.allow_allreduce()
        self._step.result()
        self._step = None


@contextmanager
def connect_hivemind(x: torch.Tensor) -> Iterator[HivemindAverage]:
    """Yields a call that averages ``x`` in place."""
    import hivemind

    address = f"/ip4/{_find_own_host()}/tcp/0"
    start_dht = partial(hivemind.DHT, start=True, host_maddrs=[address], nat_port_map=False)
    first_peer = [""]
    if dist.get_rank() == 0:
        dht = start_dht()
        first_peer = [str(dht.get_visible_maddrs()[0])]
    dist.broadcast_object_list(first_peer)
    if dist.get_rank() > 0:
        dht = start_dht(initial_peers=first_peer)
    with ExitStack() as stack:
        stack.callback(dht.shutdown)
        averager = hivemind.DecentralizedAverager(
            [x],
            dht,
            start=True,
            prefix="benchmark",
            target_group_size=dist.get_world_size(),
            min_group_size=dist.get_world_size(),
            min_matchmaking_time=_MATCHMAKING_S,
            request_timeout=_MATCHMAKING_S / 2,
            compression=hivemind.compression.Uniform8BitQuantization(),
            part_size_bytes=x.numel() // _NUM_PARTS,
            allow_state_sharing=False,
        )
        stack.callback(averager.shutdown)
        average = HivemindAverage(averager)
        yield average
        average.form_group()
        average()  # a group that was formed must not be left waiting
        dist.barrier()


def _find_own_host() -> str:
    with socket.socket(type=socket.SOCK_DGRAM) as sock:
        sock.connect((os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"])))  # sends nothing
        return sock.getsockname()[0]
