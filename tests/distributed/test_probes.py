"""The timing of a message between two processes, by a receiver that sees its start late."""

from __future__ import annotations

import time

import pytest
import torch.distributed as dist
from processes import run_ranks

from dance.distributed.exchange.endpoint import Endpoint
from dance.distributed.exchange.probes import DelayFilter, Prober, Stopwatch, Timing

MESSAGE_S = 0.4
NUM_PROMPT = 8


class LateEndpoint(Endpoint):
    """Returns from its second wait, which is that for the first probe, only after the message has ended."""

    num_waits = 0

    def finish(self, transfer):
        super().finish(transfer)
        self.num_waits += 1
        if self.num_waits == 3 * NUM_PROMPT + 2:
            time.sleep(1.5 * MESSAGE_S)


def time_messages(rank):
    if rank == 0:
        stopwatch = Stopwatch(LateEndpoint(dist.group.WORLD, 1), num_nodes=2)
        for _ in range(NUM_PROMPT + 1):
            stopwatch.measure()
        dist.barrier()
        return stopwatch.timings[-1].seconds
    endpoint = Endpoint(dist.group.WORLD, 0)
    prober = Prober(endpoint)
    for seconds in [0.0] * NUM_PROMPT + [MESSAGE_S]:
        while (probe := prober.make_probe(4096, capacity=4096)) is None:
            time.sleep(0.001)
        endpoint.finish(prober.send(probe))
        time.sleep(seconds)  # stands for the message on a slow link
        endpoint.finish(prober.send(probe))
    dist.barrier()
    return None


@pytest.mark.processes
def test_a_late_receiver_times_no_message_too_short():
    seconds, _ = run_ranks(time_messages, 2)
    assert seconds > MESSAGE_S  # a busy machine only lengthens it


@pytest.mark.parametrize(
    ("timings", "expected_ms"),
    [
        ([(4000, 1), (4000, 9)], 1),  # a delay
        ([(4000, 1), (2000, 9)], 0.5),
        ([(2000, 0.2), (50_000, 100), (2000, 4)], 4),  # a larger message has shown a slower link
        ([(1000, 0.01), (4000, 9)], 9),  # the first may have passed in a burst
        ([(4000, 1), (4000, 60)], 60),  # too long for a delay
        ([(4000, 1), (4000, 60), (4000, 9)], 9),
        ([(4000, 1), (4000, 40), (4000, 40), (4000, 9), (4000, 40)], 1),  # stalls of a busy machine
        ([(4000, 1), *[(4000, 40)] * 3], 40),  # too many in a row
        ([(4000, 1), *[(4000, 9)] * 13], 9),  # too often for a delay
    ],
)
def test_only_delays_of_the_scheduler_are_taken_off(timings, expected_ms):
    delay_filter = DelayFilter()
    for num_bytes, milliseconds in timings:
        corrected = delay_filter.correct(Timing(num_bytes, milliseconds / 1e3))
    assert corrected.seconds == pytest.approx(expected_ms / 1e3)
