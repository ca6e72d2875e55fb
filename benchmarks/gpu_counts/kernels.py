"""Counts of the dense codecs' CUDA kernels, from their PTX on the interpreter of tests/ptx.

It needs the source tree and a build with nvcc. Instructions are those of PTX that the lanes execute;
registers are those of the machine code.
"""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from collections.abc import Callable
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np

from benchmarks.gpu_counts.count import Count

if TYPE_CHECKING:
    from ptx.gpu import GpuArray

ROOT = Path(__file__).parents[2]
NUMEL = 1 << 16
LANES = 32
SECTOR_NBYTES = 32
# A codec, the type of its arrays, and a pattern for the mangled names of its kernels.
SUBJECTS = (
    ("int8", "float32", "ShapeINS_3IntILj8ELb0EEELj256E"),
    ("int8:block=32", "bfloat16", "ShapeINS_3IntILj8ELb0EEELj32E"),
    ("fp8", "bfloat16", "ShapeINS_3Fp8INS_9MiniFloatILj4E.*Lj256E"),
    ("eden:bits=1", "float32", "EdenILj1E"),
)


@dataclass(frozen=True)
class Cost:
    """What one call costs. Instructions and bytes of global memory are per element."""

    launches: int
    instructions: float
    nbytes: float


class Counter:
    """Makes the interpreter the GPU of this process, which must not have imported dance yet."""

    def __init__(self) -> None:
        from ptx import build, gpu

        self._core, ptx = build.core()
        self._device = gpu.start(self._core, ptx)
        self._rng = np.random.default_rng(0)

    def draw_normal(self, dtype: str, numel: int = NUMEL) -> GpuArray:
        """Returns Gaussian float32 or bfloat16 values on the device."""
        from ptx import gpu

        values = self._rng.standard_normal(numel, np.float32)
        if dtype == "bfloat16":
            values = (values.view(np.uint32) >> 16).astype(np.uint16)
        memory = gpu.allocate(values.nbytes).view(values.dtype)
        memory[:] = values
        return gpu.GpuArray(memory, dtype)

    def count(self, call: Callable[[], object], numel: int = NUMEL) -> Cost:
        """Runs a call on ``numel`` elements, and returns its cost."""
        self._device.take_counts()
        call()
        instructions, sectors, _, launches = self._device.take_counts()
        return Cost(launches, LANES * instructions / numel, SECTOR_NBYTES * sectors / numel)

    def count_registers(self, pattern: str) -> int:
        """Returns the most registers of any kernel whose mangled name contains ``pattern``."""
        from ptx import build

        listing = build.run(build.cuobjdump(), "-res-usage", self._core)
        kernels = re.findall(r"Function (\S+):\s+REG:(\d+)", listing)
        return max(int(registers) for name, registers in kernels if re.search(pattern, name))


def measure_in_process(module: str) -> list[Count]:
    """Runs a module that uses a `Counter` in a new process, and returns what it gave to `print_counts`."""
    paths = [str(ROOT / "tests"), os.environ.get("PYTHONPATH", str(ROOT))]
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(paths)}
    command = [sys.executable, "-m", module]
    process = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, check=False)
    if process.returncode != 0:
        raise RuntimeError(f"{module} failed:\n{process.stderr}")
    return [Count(**fields) for fields in json.loads(process.stdout)]


def print_counts(counts: list[Count]) -> None:
    """Prints counts for `measure_in_process`."""
    print(json.dumps([asdict(count) for count in counts]))


def measure() -> list[Count]:
    """Returns the instructions, launches and registers of the recommended codecs."""
    return measure_in_process("benchmarks.gpu_counts.kernels")


def _count_codec(counter: Counter, codec: str, dtype: str, pattern: str) -> list[Count]:
    import dance

    x = counter.draw_normal(dtype)
    out = counter.draw_normal(dtype)
    residual = counter.draw_normal("float32")
    packet = dance.encode(x, codec)
    shares = [packet, dance.encode(x, "none"), packet, packet]  # as rank 1 of 4 holds them
    codings = {
        "encode": partial(dance.encode, x, codec, nonfinite="zero"),
        "encode with feedback": partial(dance.encode_feedback, x, residual, codec, nonfinite="zero"),
        "decode": partial(dance.decode, packet, out=out),
    }
    sums = {
        "sum of a reduce-scatter": partial(dance.reduce, shares, out=out),
        "sum of a two-shot all-reduce": partial(dance.reduce, shares, codec=codec, nonfinite="zero"),
    }
    subject = f"{codec}, {dtype}"
    counts = []
    for operation, call in (codings | sums).items():
        cost = counter.count(call)
        counts.append(Count(subject, f"{operation}: instructions per element", cost.instructions))
        if operation in sums:
            counts.append(Count(subject, f"{operation}: launches", cost.launches))
    counts.append(Count(subject, "most registers of a kernel", counter.count_registers(pattern)))
    return counts


def _main() -> None:
    counter = Counter()
    counts = []
    for codec, dtype, pattern in SUBJECTS:
        counts += _count_codec(counter, codec, dtype, pattern)
    print_counts(counts)


if __name__ == "__main__":
    _main()
