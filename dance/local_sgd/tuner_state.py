"""The stored form of a `Tuner`, which chooses the settings for ``every="auto"``. All values are JSON."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TypedDict

from dance.codecs import codec as to_codec
from dance.local_sgd.choice import Choice


class TunerState(TypedDict, total=False):
    """The result of `Tuner.state_dict`."""

    steps: int
    sent: int  # bytes
    _computed_s: float  # the time of all steps, without messages
    _rounds: int  # since the latest row
    _gap: int  # rounds between rows
    _rows: int  # how often rows were merged
    _spread: float  # the divergence between the ranks' updates
    _byte_s: float  # the link's seconds per byte
    _step_s: float  # median of the latest steps, without messages
    _pace_s: float  # mean of the latest steps, with messages
    _mean_s: float  # mean of all steps, without messages
    last: int | None  # the last step of the run
    limits: list[object]  # the arguments that a choice depends on
    work_s: list[float]  # seconds per element around the codec: at this rank, and at the slowest
    passed: list[float]  # the step of the latest merged rows, and the seconds until then
    latest: list[float]  # of the latest message: bytes per phase, latency, seconds per byte
    passed_s: float  # since the beginning of the run
    calls_s: list[float]  # the latest latencies
    speeds: list[list[str | float]]  # per codec: its string, and its seconds to encode and to decode
    choice: list[str | int]  # the latest choice
    used: list[str | int]  # the choice in use, which `TunedRounds` adds


def save_choice(choice: Choice) -> list[str | int]:
    """Returns the codec, the interval and the delay of ``choice`` as JSON."""
    return [str(choice.codec), choice.every, choice.delay]


def load_choice(values: Sequence[str | int]) -> Choice:
    """Reverses `save_choice`."""
    codec_name, every, delay = values
    return Choice(codec=to_codec(str(codec_name)), every=int(every), delay=int(delay))
