"""Prints counts of GPU work: PCIe bytes, host waits, launches and instructions. They are not timings.

    python -m benchmarks.gpu_counts [PART...]

It needs no GPU. Training runs on the simulated device of the tests, which needs a C++ compiler and a build of
torch without CUDA. The parts `kernels` and `lossless` interpret the compiled kernels, which needs nvcc.
"""

from __future__ import annotations

import argparse
from importlib import import_module

import simulated_gpu

PARTS = ("collectives", "lowrank", "llama", "local_sgd", "gans", "kernels", "lossless")


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("parts", nargs="*", metavar="PART", help=f"of {', '.join(PARTS)}; by default all")
    parts = parser.parse_args().parts or PARTS
    for part in parts:
        if part not in PARTS:
            parser.error(f"there is no part {part!r}; choose from {', '.join(PARTS)}")
    if reason := simulated_gpu.missing():
        parser.error(f"cannot simulate a GPU: {reason}; on a real one run `make gpu-check`")
    print("| | count | value |")
    print("|---|---|--:|")
    for part in parts:
        for count in import_module(f"benchmarks.gpu_counts.{part}").measure():
            print(f"| {count.subject} | {count.quantity} | {round(count.value, 2):,g} |", flush=True)


if __name__ == "__main__":
    main()
