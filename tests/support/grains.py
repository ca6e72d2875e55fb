"""Lets small arrays reach the code that divides work among threads."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager

from dance import _core

_SMALL_GRAINS = 12  # the right shift of a grain, a thread's least share: 2^18 elements become 64


@contextmanager
def small_grains() -> Iterator[Callable[[], int]]:
    """Makes the core split even small arrays over all threads within the block.

    Yields a function that returns how many array parts threads have started since the block was entered.
    """
    initial_count = _core.num_begun_together()
    _core.set_grain_shift(_SMALL_GRAINS)
    try:
        yield lambda: _core.num_begun_together() - initial_count
    finally:
        _core.set_grain_shift(0)
