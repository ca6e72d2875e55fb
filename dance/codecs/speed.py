"""Speed of codecs on this device: a short benchmark, corrected by measurements of real calls."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import lru_cache
from typing import Any

import numpy as np

from dance.codecs import Codec, Uncompressed
from dance.codecs.coding import decode, encode, encode_feedback

_NUMEL = 1 << 18  # 1 MB, in cache; codecs are slower from DRAM, which measurements of real calls correct
_REPEATS, _LEAST_REPEATS = 5, 3  # on a busy machine a single call may have been descheduled
_PATIENCE_S = 5e-3  # slower codecs are measured _LEAST_REPEATS times
_WEIGHT = 0.3  # of the latest call
_JUMP = 4.0  # limits the influence of a call that faulted pages or was descheduled


@dataclass(frozen=True, kw_only=True)
class CodecSpeed:
    """Seconds per element that a codec takes on this device."""

    encode_s: float
    decode_s: float


Speed = CodecSpeed  # its name in earlier versions


def measure_speed(
    codec: Codec, *, feedback: bool = False, device: str = "cpu", numel: int = _NUMEL
) -> CodecSpeed:
    """Times ``codec`` on Gaussian float32 data: the best of three to five calls each way, after a warm-up.

    ``feedback`` measures `encode_feedback`. ``device`` "cuda" needs torch. `none` is not run.
    """
    if isinstance(codec, Uncompressed):
        return CodecSpeed(encode_s=0.0, decode_s=0.0)
    x, total, residual, finish = _arrays(_normal(numel), device)
    packet = encode(x, codec)

    def encode_once() -> None:
        if feedback:
            encode_feedback(x, residual, codec, out=packet)
        else:
            encode(x, codec, out=packet)

    def decode_once() -> None:
        decode(packet, out=total, add=True)

    return CodecSpeed(
        encode_s=_best_s(encode_once, finish) / numel, decode_s=_best_s(decode_once, finish) / numel
    )


@lru_cache(maxsize=1)
def _normal(numel: int) -> np.ndarray[Any, Any]:
    """Returns Gaussian data, cached because it takes longer to generate than to encode."""
    return np.random.default_rng(0).standard_normal(numel, dtype=np.float32)


def _arrays(values: np.ndarray[Any, Any], device: str) -> tuple[Any, Any, Any, Callable[[], None]]:
    """Returns data, two arrays of zeros, and a function that waits for the device."""
    if device == "cpu":
        return values, np.zeros_like(values), np.zeros_like(values), lambda: None
    import torch

    x = torch.from_numpy(values).to(device)
    return x, torch.zeros_like(x), torch.zeros_like(x), lambda: torch.cuda.synchronize(x.device)


def _best_s(work: Callable[[], None], finish: Callable[[], None]) -> float:
    work()
    finish()
    best, spent = float("inf"), 0.0
    for number in range(_REPEATS):
        start = time.perf_counter()
        work()
        finish()
        took = time.perf_counter() - start
        best, spent = min(best, took), spent + took
        if spent > _PATIENCE_S and number + 1 >= _LEAST_REPEATS:
            break
    return best


class CodecSpeeds:
    """Speeds of the codecs in use on this device; a codec is measured when it is first needed."""

    def __init__(self) -> None:
        self._speeds: dict[tuple[Codec, bool, str], CodecSpeed] = {}

    def of(self, codec: Codec, *, feedback: bool = False, device: str = "cpu") -> CodecSpeed:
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
        now = self.of(codec, feedback=feedback, device=device)
        self._speeds[codec, feedback, device] = CodecSpeed(
            encode_s=_towards(now.encode_s, speed.encode_s), decode_s=_towards(now.decode_s, speed.decode_s)
        )


def _towards(now: float, latest: float) -> float:
    if latest <= 0.0 or now <= 0.0:
        return now
    return now + _WEIGHT * (min(max(latest, now / _JUMP), now * _JUMP) - now)
