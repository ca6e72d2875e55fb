"""The traffic and the training time of a node, which its checkpoints keep."""

from __future__ import annotations

import time
from collections.abc import Mapping
from dataclasses import astuple
from typing import Any

import torch

from dance.distributed.exchange import Count


class Usage:
    """``counts`` are by kind of message. The clock runs from each `start` to the next `halt`."""

    def __init__(self) -> None:
        self.counts: dict[str, Count] = {}
        self._earlier_s = 0.0
        self._start_s: float | None = None

    @property
    def seconds(self) -> float:
        return self._earlier_s + (0.0 if self._start_s is None else time.perf_counter() - self._start_s)

    @seconds.setter
    def seconds(self, seconds: float) -> None:
        self._earlier_s = seconds

    def start(self) -> None:
        self.halt()
        self._start_s = time.perf_counter()

    def halt(self) -> None:
        self._earlier_s = self.seconds
        self._start_s = None

    def add(self, kind: str, count: Count) -> None:
        self.counts.setdefault(kind, Count()).add(count)

    def state_dict(self) -> dict[str, Any]:
        """Returns tensors, because `attach` takes plain numbers for settings of the script."""
        counts = {kind: torch.tensor(astuple(count)) for kind, count in self.counts.items()}
        return {"seconds": torch.tensor([self.seconds], dtype=torch.float64), "counts": counts}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self.seconds = float(state["seconds"])
        self.counts = {
            kind: Count(**dict(zip(vars(Count()), values.tolist(), strict=True)))
            for kind, values in state["counts"].items()
        }
