"""The bytes of main memory that this process uses, and that it may use. An unknown use counts as 0."""

from __future__ import annotations

import math
import mmap
import resource
from contextlib import suppress
from pathlib import Path

_CONTAINER_LIMIT = Path("/sys/fs/cgroup/memory.max")  # it has "max" if there is none


def read_memory_limit() -> float:
    """Returns the least of the machine's, the container's and the process's own limit."""
    limits = [float(resource.getrlimit(resource.RLIMIT_AS)[0])]
    with suppress(ValueError, OSError):
        limits.append(1024.0 * _read_field("/proc/meminfo", "MemTotal:"))
    with suppress(ValueError, OSError):
        limits.append(float(_CONTAINER_LIMIT.read_text()))
    return min((limit for limit in limits if limit > 0), default=math.inf)


def read_free_memory() -> int:
    """Returns what the machine, and the container if there is one, can still give."""
    limits = [1 << 60]
    with suppress(ValueError, OSError):
        limits.append(1024 * _read_field("/proc/meminfo", "MemAvailable:"))
        limits.append(int(_CONTAINER_LIMIT.read_text()) - _read_field("/sys/fs/cgroup/memory.stat", "anon"))
    return min(limits)


def read_used_memory() -> int:
    with suppress(OSError):
        return mmap.PAGESIZE * int(Path("/proc/self/statm").read_text().split()[1])
    return 0


def read_peak_memory() -> int:
    with suppress(ValueError, OSError):
        return 1024 * _read_field("/proc/self/status", "VmHWM:")
    return 0


def _read_field(path: str, name: str) -> int:
    words = Path(path).read_text().split()
    return int(words[words.index(name) + 1])
