"""The number of usable CPU cores, and the thread count of torch.

The CPU quota is read here, because ``import dance`` needs it, and joblib would nearly double that import.
"""

import math
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from importlib import import_module
from pathlib import Path


def count_usable_cores() -> int:
    """Returns the number of cores that this process may run on, at most its container's CPU quota."""
    has_affinity = hasattr(os, "sched_getaffinity")
    num_cores = len(os.sched_getaffinity(0)) if has_affinity else os.cpu_count() or 1
    return min(num_cores, read_cpu_quota() or num_cores)


def read_cpu_quota(root: Path = Path("/")) -> int | None:
    """Returns the least quota of this process's control groups, rounded up to whole cores, or None."""
    quotas = []
    with suppress(OSError, ValueError):
        for line in (root / "proc/self/cgroup").read_text().splitlines():
            _, controllers, group = line.split(":", 2)
            if not controllers or "cpu" in controllers.split(","):
                # A container often sees its own group as the root, so all levels are tried.
                mount = root / "sys/fs/cgroup" / ("cpu" if controllers else "")
                path = Path(group.lstrip("/"))
                quotas += [_read_group_quota(mount / level) for level in (path, *path.parents)]
    return min(filter(None, quotas), default=None)


def _read_group_quota(folder: Path) -> int | None:
    """Reads the files of cgroup v2 or v1, in which "max" and -1 mean that there is no quota."""
    for names in (["cpu.max"], ["cpu.cfs_quota_us", "cpu.cfs_period_us"]):
        with suppress(OSError, ValueError):
            quota, period = " ".join((folder / name).read_text() for name in names).split()
            if int(quota) > 0:
                return math.ceil(int(quota) / int(period))
    return None


def limit_torch_threads() -> None:
    """Lowers torch's threads to a container's CPU quota, unless the user has set their number."""
    quota = read_cpu_quota()
    if quota is not None and os.environ.keys().isdisjoint(["OMP_NUM_THREADS", "MKL_NUM_THREADS"]):
        torch = import_module("torch")
        torch.set_num_threads(min(torch.get_num_threads(), quota))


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
