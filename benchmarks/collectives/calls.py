"""The time of each collective over loopback, as a multiple of the time of torch's own.

    python -m benchmarks.collectives.calls [--ranks 4] [--numel 1000 80000] [--only gather] [--cpu]

Loopback costs almost nothing, so this shows what dance adds to a call. Both calls alternate in the same
processes. A time is the median over the rounds of the slowest rank's seconds, and needs a quiet machine;
with --cpu it is the CPU time of all ranks. torch ignores strides, so it is always given contiguous tensors.
"""

from __future__ import annotations

import argparse
import statistics
import tempfile
import time
import warnings
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
import torch.multiprocessing

import dance
import dance.distributed as dd

_WARM_UP_ROUNDS = 3
_ROWS = 24  # of each tensor; it divides among up to four ranks
_COALESCED_SHARES = (1, 1, 20, 2)  # of these rows, in each tensor

Call = Callable[..., Any]


def make_calls(
    library: Any, numel: int, *, dtype: torch.dtype = torch.float32, is_strided: bool = False
) -> dict[str, Call]:
    """Returns the collectives of ``library``, dance.distributed or torch.distributed, with their tensors."""
    world = dist.get_world_size()

    def make(rows: int) -> torch.Tensor:
        x = torch.randn(rows, max(1, numel // _ROWS), dtype=dtype)
        return x.T.contiguous().T if is_strided and library is dd else x

    mean = dist.ReduceOp.AVG
    return {
        "all_reduce": partial(library.all_reduce, make(_ROWS), mean),
        "all_reduce_coalesced": partial(library.all_reduce_coalesced, [*map(make, _COALESCED_SHARES)], mean),
        "reduce_scatter": partial(library.reduce_scatter_tensor, make(_ROWS // world), make(_ROWS)),
        "all_gather": partial(library.all_gather_into_tensor, make(_ROWS * world), make(_ROWS)),
        "broadcast": partial(library.broadcast, make(_ROWS), 0),
        "all_to_all": partial(library.all_to_all_single, make(_ROWS), make(_ROWS)),
    }


def list_races(numel: int) -> Iterator[tuple[str, Call, Call]]:
    """Yields the title of each row, torch's call and dance's."""
    variants: dict[str, tuple[dict[str, Any], dict[str, Any]]] = {  # options of the tensors, and of the call
        "int8": ({}, {"codec": "int8"}),
        "int8, asynchronous": ({}, {"codec": "int8", "async_op": True}),
        "int8, strided": ({"is_strided": True}, {"codec": "int8"}),
        "int8, bfloat16": ({"dtype": torch.bfloat16}, {"codec": "int8"}),
        "lossless": ({}, {"codec": "lossless"}),
        "auto": ({}, {"codec": "auto"}),
    }
    for variant, (tensor_options, options) in variants.items():
        theirs, ours = (make_calls(library, numel, **tensor_options) for library in (dist, dd))
        for name in ours:
            plain = partial(theirs[name], async_op=options.get("async_op", False))
            yield f"{name}, {variant}", plain, partial(ours[name], **options)
    theirs, ours = (make_calls(library, numel) for library in (dist, dd))
    options = {"feedback": dance.ErrorFeedback("eden:bits=2"), "key": "x"}
    yield "all_reduce, eden with feedback", theirs["all_reduce"], partial(ours["all_reduce"], **options)


def compare(theirs: Call, ours: Call, rounds: int, *, counts_cpu: bool) -> float:
    """Returns the ratio of the median times."""
    clock = time.process_time if counts_cpu else time.perf_counter
    seconds = torch.empty(_WARM_UP_ROUNDS + rounds, 2, dtype=torch.float64)
    for times in seconds:
        for index, call in enumerate((theirs, ours)):
            dist.barrier()
            start_s = clock()
            if work := call():
                work.wait()
            times[index] = clock() - start_s
    dist.all_reduce(seconds, dist.ReduceOp.SUM if counts_cpu else dist.ReduceOp.MAX)
    their_s, our_s = seconds[_WARM_UP_ROUNDS:].median(dim=0).values.tolist()
    return float(our_s / their_s)


def run_rank(rank: int, folder: str, arguments: argparse.Namespace) -> None:
    warnings.simplefilter("ignore", FutureWarning)  # newer versions of torch prefer other names
    torch.set_num_threads(1)
    dist.init_process_group("gloo", f"file://{folder}/store", rank=rank, world_size=arguments.ranks)
    rows: dict[str, list[float]] = {}
    for numel in arguments.numel:
        rounds = max(5, min(arguments.rounds, arguments.rounds * 200_000 // numel))
        for title, theirs, ours in list_races(numel):
            if arguments.only in title:
                rows.setdefault(title, []).append(compare(theirs, ours, rounds, counts_cpu=arguments.cpu))
    dist.destroy_process_group()
    if rank == 0:
        print("| elements |", *(f"{numel:,} |" for numel in arguments.numel))
        print("|---|" + "--:|" * len(arguments.numel))
        for title in sorted(rows):
            print(f"| {title} |", *(f"{ratio:.2f} |" for ratio in rows[title]))
        ratios = [ratio for row in rows.values() for ratio in row]
        print(f"\nThe median is {statistics.median(ratios):.2f}, and the worst is {max(ratios):.2f}.")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--ranks", type=int, default=2, choices=(2, 3, 4))
    parser.add_argument("--numel", type=int, nargs="+", default=[2_400, 36_000, 300_000, 1_800_000])
    parser.add_argument("--rounds", type=int, default=60, help="fewer for large tensors")
    parser.add_argument("--only", default="", help="the rows whose titles contain this text")
    parser.add_argument("--cpu", action="store_true", help="compare CPU times")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        torch.multiprocessing.spawn(run_rank, (folder, arguments), arguments.ranks)  # type: ignore[attr-defined, no-untyped-call]


if __name__ == "__main__":
    main()
