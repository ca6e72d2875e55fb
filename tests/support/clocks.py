"""A clock for modules of dance, on which time passes only when a test says so."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from types import ModuleType, SimpleNamespace
from unittest.mock import patch


@contextmanager
def stopped_clock(*modules: ModuleType) -> Iterator[SimpleNamespace]:
    """Yields a clock whose ``now_s`` is `time.monotonic()` in ``modules``. Whole seconds keep sums exact."""
    clock = SimpleNamespace(**vars(time), now_s=float(round(time.monotonic())))
    clock.monotonic = lambda: clock.now_s
    with ExitStack() as patches:
        for module in modules:
            patches.enter_context(patch.object(module, "time", clock))
        yield clock
