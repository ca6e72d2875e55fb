"""Counts what the main operations cost an element; costs.json has the most that each may.

Usage: PYTHONPATH=tests python -m ptx.costs > tests/ptx/costs.json. For each operation: instructions of
lanes, sectors of 32 bytes moved from and to global memory, cycles lost to bank conflicts in shared memory.
Budgets must hold for nvcc 12.8 and 13: keep the larger count.
"""

from __future__ import annotations

import json
from collections.abc import Callable

import numpy as np
from ptx import build, gpu

NUMEL = 1 << 16
CODECS = ("int8", "int4", "sign", "eden:bits=4", "topk:ratio=0.01")


def operations(codec: str) -> dict[str, Callable[[], object]]:
    import dance

    rng = np.random.default_rng(1)

    def normal() -> gpu.GpuArray:
        raw = gpu.allocate(4 * NUMEL).view(np.float32)
        raw[:] = rng.standard_normal(NUMEL, np.float32)
        return gpu.GpuArray(raw, "float32")

    x, residual, out = normal(), normal(), normal()
    packets = [dance.encode(normal(), codec, seed=seed) for seed in range(4)]
    found = {
        "encode": lambda: dance.encode(x, codec, nonfinite="zero"),
        "encode with feedback": lambda: dance.encode_feedback(x, residual, codec, nonfinite="zero"),
        "decode": lambda: dance.decode(packets[0], out=out),
        "decode and add": lambda: dance.decode(packets[0], out=out, add=True),
        "reduce 4 packets to one": lambda: dance.reduce(packets, codec=codec, nonfinite="zero"),
    }
    return found if dance.codec(codec).fixed_size and "topk" not in codec else dict([*found.items()][:2])


def main() -> None:
    device = gpu.start(*build.core())
    lines = []
    for codec in CODECS:
        for name, call in operations(codec).items():
            device.take_counts()
            call()
            instructions, sectors, conflicts, _ = device.take_counts()
            each = [round(count / NUMEL, 3) for count in (32 * instructions, sectors, conflicts)]
            lines.append(f"{json.dumps(f'{codec} {name}')}: {json.dumps(each)}")
    print("{\n  " + ",\n  ".join(lines) + "\n}")


if __name__ == "__main__":
    main()
