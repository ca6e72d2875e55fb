"""`make demo`: runs dcgan_sites.py at each site alone and at all sites, over links whose rate changes.

    python examples/demo.py

The method is AC-GAN with its pipeline. `attach` emulates the links without root, and has to measure them.
"""

from __future__ import annotations

import argparse
import json
import os
import runpy
import sys
from contextlib import redirect_stdout
from pathlib import Path
from typing import Any

import torch.distributed as dist

from dance.bandwidth import parse_trace
from dance.base.launch import launch

EXAMPLE = Path(__file__).with_name("dcgan_sites.py")
SITES = (0, 1, 2)
TRACE = "steps:2,40,0.4@5s"  # in Mbit/s
LINKS = f"{TRACE},10ms; 0: 1gbit"  # rank 0 is the hub


def run_example(*arguments: object) -> dict[str, Any]:
    """Runs dcgan_sites.py silently in this process, and returns its variables."""
    sys.argv = [str(EXAMPLE), *map(str, arguments)]
    with open(os.devnull, "w") as nowhere, redirect_stdout(nowhere):
        return runpy.run_path(str(EXAMPLE), run_name="__main__")


def run_rank(out: Path, epochs: int) -> None:
    """Trains together, and then alone."""
    dist.init_process_group("gloo")
    gan = run_example("--links", LINKS, "--epochs", epochs, "--out", out / "together.pt")["gan"]
    gan.close()
    (out / f"rank-{gan.rank}.json").write_text(json.dumps(gan.history))
    dist.destroy_process_group()
    os.environ["WORLD_SIZE"] = "1"  # makes the second run train alone
    run_example("--epochs", epochs, "--out", out / f"site-{gan.rank}.pt")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--epochs", type=int, default=42)
    parser.add_argument("--out", type=Path, default=Path("runs/demo"))
    options = parser.parse_args()
    if "RANK" in os.environ:
        return run_rank(options.out, options.epochs)
    options.out.mkdir(parents=True, exist_ok=True)
    print("Three sites with different digits train a DCGAN; then each site trains alone.")
    print(f"The links are emulated, in Mbit/s: {LINKS}")
    path = os.pathsep.join(filter(None, [str(EXAMPLE.parent), os.environ.get("PYTHONPATH")]))
    # `launch` runs this module once per rank, and returns True if Ctrl-C or a signal has ended them.
    if launch("demo", sys.argv[1:], num_processes=len(SITES), environment={"PYTHONPATH": path}):
        sys.exit(130)
    from demo_results import show  # here, so that the ranks do not load matplotlib

    # A run of no epochs only defines the example's data and networks.
    return show(options.out, run_example("--epochs", 0), parse_trace(TRACE))


if __name__ == "__main__":
    main()
