"""The number of usable CPU cores, and a temporary thread count for torch."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from importlib import import_module


def count_usable_cores() -> int:
    """Returns the number of cores that this process may run on."""
    if hasattr(os, "sched_getaffinity"):
        return len(os.sched_getaffinity(0))
    return os.cpu_count() or 1


@contextmanager
def use_torch_threads(count: int) -> Iterator[None]:
    """Lets torch compute with ``count`` threads within the block."""
    torch = import_module("torch")
    previous_count = torch.get_num_threads()
    torch.set_num_threads(count)
    try:
        yield
    finally:
        torch.set_num_threads(previous_count)
