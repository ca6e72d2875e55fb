"""Ranks whose shards differ in size still make the same choices, on a link whose rate changes."""

import random

import pytest
import torch

from dance.bandwidth.reading import Reading
from dance.codecs.speed import CodecSpeed
from dance.local_sgd.choice import list_candidates
from dance.local_sgd.limits import Limits
from dance.local_sgd.message import Cost
from dance.local_sgd.tuner import Tuner

SHARD_NUMELS = (200_000, 20_000)
LATENCY_S = 0.02


def run_tuners(seed, delay):
    rng = random.Random(seed)
    torch.manual_seed(seed)
    step_s = 10 ** rng.uniform(-2.5, -1)
    usual_byte_s = 10 ** rng.uniform(-7.5, -5.5)
    now_s = 0.0

    def make_tuner():
        speed = CodecSpeed(encode_s=1e-9, decode_s=1e-9)
        sizes = [sum(SHARD_NUMELS) // 2]
        return Tuner(sizes, 2, list_candidates("auto"), delay, Limits(), lambda: now_s, lambda _: speed)

    tuners = [make_tuner(), make_tuner()]
    for _ in range(30):
        choice = tuners[0].choice
        assert tuners[1].choice == choice
        for tuner in tuners * choice.every:
            tuner.start_step_timer()
            now_s += step_s
            tuner.count_step()
        wants_row = tuners[0].wants_row()
        assert tuners[1].wants_row() == wants_row
        if wants_row:
            rows = torch.stack([tuner.make_row(torch.randn(64)) for tuner in tuners])
            for tuner in tuners:
                tuner.merge_rows(rows, tuner.steps, is_sharded=True)
        byte_s = usual_byte_s * rng.uniform(0.5, 2)
        for tuner, numel in zip(tuners, SHARD_NUMELS, strict=True):
            nbytes = choice.codec.packet_nbytes(numel)
            wire_s = nbytes * byte_s
            cost = Cost(seconds=LATENCY_S + wire_s, wire_s=wire_s, bytes_sent=nbytes)
            link = Reading(rate_mbps=8e-6 / byte_s, latency_s=0.0)
            tuner.measure_message(choice.codec, numel, cost, link)


@pytest.mark.parametrize("delay", [0, None])
def test_uneven_shards_choose_alike(delay):
    for seed in range(10):
        run_tuners(seed, delay)
