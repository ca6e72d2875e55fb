"""A sampling profiler of CPU time, which the benchmark installs in each process of a run.

It is loaded as `sitecustomize`, and so imports nothing but the standard library.
"""

from __future__ import annotations

import atexit
import json
import os
import signal
import time
from collections import defaultdict
from pathlib import Path
from types import FrameType

FOLDER_VARIABLE = "FIT_PROFILES"
PARTS = ("generator", "discriminators", "optimizers", "codecs", "gossip", "protocol", "images and files")
_INTERVAL_S = 0.02
# The first part with one of its texts in a stack's "file:function" lines gets the time.
_RULES = {
    "": ("<frozen importlib", "__init__.py:attach", "progress.py:__exit__", ":_scales", "gan.py:close"),
    "images and files": ("fitting/site.py", "utils/data/", "/saving/", "progress.py:_save"),
    "optimizers": ("muon.py", "optim/adam.py", ":_update_average"),
    "generator": ("styled/generator.py:forward", ":_backpropagate"),
    "gossip": ("/gossip",),
    "codecs": ("attached/coding/",),
    "discriminators": ("gan/styled/", "_tensor.py:backward"),
    "protocol": ("",),
}


def classify(frame: FrameType | None) -> str:
    """Returns the part of a step to which a stack belongs, or "" for none."""
    places = []
    while frame is not None:
        places.append(f"{frame.f_code.co_filename}:{frame.f_code.co_name}")
        frame = frame.f_back
    stack = "\n".join(places)
    if "training.py:train" not in stack:
        return ""
    return next(part for part, texts in _RULES.items() if any(text in stack for text in texts))


class Sampler:
    """Other threads count as protocol: they are gloo's, and those of the heartbeats."""

    def __init__(self) -> None:
        self.seconds: dict[str, float] = defaultdict(float)

    def start(self) -> None:
        self.seconds.clear()
        self._thread_s = time.thread_time()
        self._process_s = time.process_time()
        signal.signal(signal.SIGPROF, self._sample)
        signal.siginterrupt(signal.SIGPROF, False)
        signal.setitimer(signal.ITIMER_PROF, _INTERVAL_S, _INTERVAL_S)

    def _sample(self, _: int, frame: FrameType | None) -> None:
        thread_s = time.thread_time() - self._thread_s
        process_s = time.process_time() - self._process_s
        self._thread_s += thread_s
        self._process_s += process_s
        if part := classify(frame):
            self.seconds[part] += thread_s
            self.seconds["protocol"] += process_s - thread_s

    def save(self) -> None:
        signal.setitimer(signal.ITIMER_PROF, 0)
        Path(os.environ[FOLDER_VARIABLE], f"{os.getpid()}.json").write_text(json.dumps(self.seconds))


if __name__ == "sitecustomize" and "RANK" in os.environ:
    _sampler = Sampler()
    _sampler.start()
    os.register_at_fork(after_in_child=_sampler.start)
    atexit.register(_sampler.save)
