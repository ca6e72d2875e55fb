"""Keeps this machine's speed out of simulated worlds."""

import pytest
from policy_world import SPEEDS

from dance.codecs.speed import CodecSpeed


@pytest.fixture
def simulated_speeds(monkeypatch):
    """Codec speeds measured at the start are wrong by 30 % and by 20 %."""

    def measure(codec, **_):
        encode_s, decode_s = SPEEDS[codec.name]
        return CodecSpeed(encode_s=1.3 * encode_s, decode_s=0.8 * decode_s)

    monkeypatch.setattr("dance.codecs.speed.measure_speed", measure)
