"""Searches seeded schedules of faults for broken invariants of a run; exits with 1 if it finds one."""

from __future__ import annotations

import argparse
import sys
import time
from collections import Counter
from typing import get_args

from rich.progress import track

from .oracle import Exemption, Invariant
from .schedule import Replica
from .simulation import simulate

_MAX_SEEDS_SHOWN = 8


def search(seeds: range, replica: Replica) -> bool:
    """Prints the first failure in full, and then a summary; returns whether all invariants have held."""
    failed_seeds: dict[Invariant, list[int]] = {invariant: [] for invariant in Invariant}
    exemptions: Counter[tuple[Invariant, Exemption]] = Counter()
    num_faults = 0
    start_s = time.process_time()
    for seed in track(seeds, "schedules", refresh_per_second=1):
        outcome = simulate(seed, replica)
        exemptions.update(outcome.exemptions)
        num_faults += outcome.num_faults
        if outcome.violations:
            is_first = not any(failed_seeds.values())
            print(outcome if is_first else outcome.verdict, flush=True)
        for invariant in outcome.violations:
            failed_seeds[invariant].append(seed)
    print(
        f"{len(seeds):,} schedules with {num_faults:,} faults in {time.process_time() - start_s:.0f} s of CPU"
    )
    print("failed:")
    for invariant, failures in failed_seeds.items():
        examples = f"; seeds {failures[:_MAX_SEEDS_SHOWN]}" if failures else ""
        print(f"{len(failures):6}  {invariant.value}{examples}")
    print("exempt:")
    for (invariant, exemption), count in exemptions.most_common():
        print(f"{count:6}  {invariant.value}: {exemption.value}")
    return not any(failed_seeds.values())


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.membership", description=__doc__)
    parser.add_argument("--schedules", type=int, default=10_000, help="how many to run (default: 10000)")
    parser.add_argument("--first", type=int, default=0, metavar="SEED", help="the first seed (default: 0)")
    parser.add_argument(
        "--replay", type=int, nargs="+", metavar="SEED", help="print the traces of these seeds"
    )
    parser.add_argument(
        "--replica", choices=get_args(Replica), default="longest", help="what repairs the model of a node"
    )
    arguments = parser.parse_args()
    if arguments.replay:
        outcomes = [simulate(seed, arguments.replica) for seed in arguments.replay]
        print(*outcomes, sep="\n\n")
        return int(any(outcome.violations for outcome in outcomes))
    if arguments.schedules < 1:
        parser.error(f"expected --schedules of at least 1, got {arguments.schedules}")
    return int(not search(range(arguments.first, arguments.first + arguments.schedules), arguments.replica))


if __name__ == "__main__":
    sys.exit(main())
