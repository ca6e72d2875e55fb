"""What a method gets at each of its processes, and the settings that all methods have."""

from __future__ import annotations

import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from copy import deepcopy
from dataclasses import dataclass, fields
from typing import ClassVar

from torch import Tensor, nn

from benchmarks.paper.gans import Gan
from benchmarks.paper.images import Images
from benchmarks.paper.runs import Workload

WHOLE_STEP_FACTOR = 1.28  # with the styled generator a step takes 126 ms of a core, and without it 98
_DECAY = 0.98  # per step


class Average:
    """The moving average of a generator's weights and buffers. Another thread may copy it."""

    def __init__(self, generator: nn.Module) -> None:
        self.steps = 0
        self._generator = generator
        self._state = deepcopy(generator.state_dict())
        self._lock = threading.Lock()

    def update(self, steps: int = 1) -> None:
        """Counts the present weights for so many steps. The initial ones do not count."""
        with self._lock:
            self.steps += steps
            weight = (1 - _DECAY**steps) / (1 - _DECAY**self.steps)
            for name, tensor in self._generator.state_dict().items():
                if tensor.is_floating_point():
                    self._state[name].lerp_(tensor, weight)

    def copy_state(self) -> dict[str, Tensor]:
        with self._lock:
            return deepcopy(self._state)


@dataclass(frozen=True, kw_only=True)
class Node:
    rank: int
    sites: range
    """Their ranks."""
    images: Images | None
    task: Workload
    nets: Gan
    step_s: float
    """As in `Run.step_times_s`; 0 without pauses."""
    average: Average
    """The ranks that update it have the method's result."""
    start_clock: Callable[[], None]
    """All ranks call it once they are connected."""

    def draw_batches(self) -> Iterator[Images]:
        assert self.images is not None
        while True:
            yield self.task.draw_batch(self.images)

    def step_both_networks(self, real: Images) -> None:
        with stretch(WHOLE_STEP_FACTOR * self.step_s):
            self.nets.step(real)


@contextmanager
def stretch(seconds: float) -> Iterator[None]:
    """Pauses after a block until it has taken ``seconds``."""
    end_s = time.monotonic() + seconds
    yield
    if (pause_s := end_s - time.monotonic()) > 0:
        time.sleep(pause_s)


@dataclass(frozen=True, kw_only=True)
class Method(ABC):
    has_hub: ClassVar[bool] = True

    learning_rate: float
    augments: bool = False

    @abstractmethod
    def train(self, node: Node) -> None:
        """Trains without end, in a default group of all nodes."""

    def __str__(self) -> str:
        changed = [field.name for field in fields(self) if getattr(self, field.name) != field.default]
        settings = ", ".join(f"{name}={getattr(self, name)!r}" for name in changed)
        return f"{type(self).__name__}({settings})"
