"""Speed of codecs on this device: a short benchmark, corrected by measurements of real calls."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import lru_cache
from typing import Any

import numpy as np

from dance.codecs import Codec, Uncompressed
from dance.codecs.arrays import Array
from dance.codecs.coding import decode, encode, encode_feedback

_NUMEL = 1 << 18  # 1 MB, in cache; codecs are slower from DRAM, which measurements of real calls correct
_REPEATS = 5
_MIN_REPEATS = 3  # on a busy machine a single call may have been descheduled
_PATIENCE_S = 5e-3  # slower codecs are measured _MIN_REPEATS times
_WEIGHT = 0.3  # of the latest call
_MAX_JUMP = 4.0  # limits the influence of a call that faulted pages or was descheduled


@dataclass(frozen=True, kw_only=True)
class CodecSpeed:
    """Seconds per element that a codec takes on this device."""

    encode_s: float
    decode_s: float


def measure_speed(
    codec: Codec, *, feedback: bool = False, device: str = "cpu", numel: int = _NUMEL
) -> CodecSpeed:
    """Times ``codec`` on Gaussian float32 data: the best of three to five calls each way, after a warm-up.

    Args:
        codec: The codec; `none` is not run, and takes no time.
        feedback: Time `encode_feedback` instead of `encode`.
        device: "cpu", or a GPU, which needs torch.
        numel: Elements per call.

    Returns:
        The seconds per element.
    """
    if isinstance(codec, Uncompressed):
        return CodecSpeed(encode_s=0.0, decode_s=0.0)
    x, total, residual, synchronize = _make_arrays(_sample_normal(numel), device)
    packet = encode(x, codec)

    def encode_once() -> None:
        if feedback:
            encode_feedback(x, residual, codec, out=packet)
        else:
            encode(x, codec, out=packet)

    def decode_once() -> None:
        decode(packet, out=total, add=True)

    return CodecSpeed(
        encode_s=_time_best_call(encode_once, synchronize) / numel,
        decode_s=_time_best_call(decode_once, synchronize) / numel,
    )


@lru_cache(maxsize=1)
def _sample_normal(numel: int) -> np.ndarray[Any, Any]:
    """Returns Gaussian data, cached because it takes longer to generate than to encode."""
    return np.random.default_rng(0).standard_normal(numel, dtype=np.float32)


def _make_arrays(values: np.ndarray[Any, Any], device: str) -> tuple[Array, Array, Array, Callable[[], None]]:
    """Returns data, two arrays of zeros, and a function that waits for the device."""
    if device == "cpu":
        return values, np.zeros_like(values), np.zeros_like(values), lambda: None
    import torch

    x = torch.from_numpy(values).to(device)
    return x, torch.zeros_like(x), torch.zeros_like(x), lambda: torch.cuda.synchronize(x.device)


def _time_best_call(call: Callable[[], None], synchronize: Callable[[], None]) -> float:
    """Returns the seconds of the fastest of a few calls, after a warm-up."""
    call()
    synchronize()
    durations_s = []
    for _ in range(_REPEATS):
        start_s = time.perf_counter()
        call()
        synchronize()
        durations_s.append(time.perf_counter() - start_s)
        if len(durations_s) >= _MIN_REPEATS and sum(durations_s) > _PATIENCE_S:
            break
    return min(durations_s)


class CodecSpeeds:
    """Speeds of the codecs in use on this device; a codec is measured when it is first needed."""

    def __init__(self) -> None:
        self._speeds: dict[tuple[Codec, bool, str], CodecSpeed] = {}

    def of(self, codec: Codec, *, feedback: bool = False, device: str = "cpu") -> CodecSpeed:
        """Returns the speed of ``codec``; the first call for it runs the benchmark."""
        key = (codec, feedback, device)
        speed = self._speeds.get(key)
        if speed is None:
            speed = measure_speed(codec, feedback=feedback, device=device)
            self._speeds[key] = speed
        return speed

    def observe(
        self, codec: Codec, speed: CodecSpeed, *, feedback: bool = False, device: str = "cpu"
    ) -> None:
        """Updates the speed of ``codec`` by that of a real call; 0 means not measured."""
        average = self.of(codec, feedback=feedback, device=device)
        self._speeds[codec, feedback, device] = CodecSpeed(
            encode_s=_update_average(average.encode_s, speed.encode_s),
            decode_s=_update_average(average.decode_s, speed.decode_s),
        )


def _update_average(average: float, latest: float) -> float:
    """Returns the exponential moving average after ``latest``; 0 stands for no measurement."""
    if latest <= 0.0 or average <= 0.0:
        return average
    clipped = min(max(latest, average / _MAX_JUMP), average * _MAX_JUMP)
    return average + _WEIGHT * (clipped - average)
