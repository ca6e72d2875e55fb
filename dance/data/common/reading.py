"""Functions that all readers share: errors that name the file, threads, a progress bar, a memory check."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from importlib import import_module
from pathlib import Path
from typing import Any

from dance import errors
from dance.base.memory import read_memory_limit
from dance.base.threads import count_usable_cores
from dance.errors import DanceError, PictureError, UnavailableError

# An image of the largest size takes a GB while it is decoded.
_MAX_THREADS = 4
_PREFETCH_PER_THREAD = 4
# Bytes per pixel and channel: a value is kept as float32, and as uint8 while it is read.
_BYTES_PER_VALUE = 5


def import_optional(module: str, purpose: str) -> Any:
    """Imports an optional module. Raises UnavailableError that names its purpose and how to install it."""
    try:
        return import_module(module)
    except ImportError as error:
        raise UnavailableError(errors.remedy(purpose, ImportError(name=module))) from error


@contextmanager
def reading(path: Path | str, remedy: str = "save it again, or get it again") -> Iterator[None]:
    """Turns any error of a reader into a DanceError with the path and the remedy."""
    try:
        yield
    except (DanceError, ImportError):
        raise
    except MemoryError as error:
        raise DanceError(
            f"{path}: too large for this machine's memory; save the images with numpy.save, whose files are "
            "read piece by piece"
        ) from error
    except Exception as error:  # readers may raise any exception for a damaged file
        if isinstance(error, OSError) and error.strerror:
            raise DanceError(f"{path}: cannot be read ({error.strerror})") from error
        raise DanceError(f"{path}: damaged file ({str(error) or type(error).__name__}); {remedy}") from error


def map_in_threads[Item, Result](
    function: Callable[[Item], Result], items: Iterable[Item]
) -> Iterator[Result]:
    """Yields ``function(item)`` in order, computed by threads: pillow decodes and resizes without the GIL.

    Ctrl-C ends it at once, because items that have not begun are dropped.
    """
    threads = min(_MAX_THREADS, count_usable_cores())
    pool = ThreadPoolExecutor(threads, thread_name_prefix="dance-pictures")
    futures: deque[Future[Result]] = deque()
    try:
        for item in items:
            futures.append(pool.submit(function, item))
            if len(futures) > _PREFETCH_PER_THREAD * threads:
                yield futures.popleft().result()
        while futures:
            yield futures.popleft().result()
    finally:
        pool.shutdown(wait=False, cancel_futures=True)


def thin_out[Item](items: Sequence[Item], count: int) -> list[Item]:
    """Returns up to ``count`` items at even intervals."""
    count = min(count, len(items))
    return [items[row * len(items) // count] for row in range(count)]


def check_memory(shape: Sequence[int], name: str) -> None:
    """Raises PictureError where images (n, channels, height, width) need more memory than there is."""
    nbytes = _BYTES_PER_VALUE * math.prod(shape)
    limit = read_memory_limit()
    if nbytes > limit:
        count, _, height, width = shape
        raise PictureError(
            f"{name}: {count:,} images of {width} x {height} need {nbytes / 1e9:,.1f} GB of memory, and this "
            f"machine has {limit / 1e9:,.1f}; make them smaller with --image-size, take fewer, or "
            "keep your DataLoader with dance.gan.attach (docs/ac_gan.md)"
        )
