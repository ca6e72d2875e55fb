"""The time and error of an all-reduce over several links: dance's codecs, beside torch and hivemind.

    pip install hivemind==1.1.12 'numpy==2.2.*'    optional; with NumPy 2.4 hivemind averages nothing
    python -m benchmarks.collectives.all_reduce    about 3 minutes, as root, on an idle machine

Every round runs each method once, and a call lasts until the slowest rank has its result. Writes
benchmarks/results/collectives.json, and its table beside it.
"""

from __future__ import annotations

import sys
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist

import dance.distributed as dd
from benchmarks.collectives import tables
from benchmarks.collectives.hivemind_average import connect_hivemind
from benchmarks.collectives.timing import Call, compute_limit_s, time_calls
from benchmarks.findings import RESULTS, findings, say
from benchmarks.testbed.profiles import Profile
from benchmarks.testbed.ranks import end_on_sigterm
from benchmarks.testbed.trial import LOOPBACK, Parent, at_rank, bed_of, trial
from dance.bandwidth.link import parse_link
from dance.plan import plan

MODULE = "benchmarks.collectives.all_reduce"
FLOAT32 = "torch float32"
FLOAT16 = "torch float16"
HIVEMIND = "hivemind 8 bits"
_NUMEL = 1 << 20
_ROUNDS = {"10mbit": 3, "100mbit": 7, "1gbit": 21, "10gbit": 21, LOOPBACK: 21}
_AUTO_WARM_UP_CALLS = 8


@dataclass(frozen=True, kw_only=True)
class Config:
    """What is measured; the defaults are those of the published tables."""

    rates: tuple[str, ...] = tuple(_ROUNDS)
    """Links: loopback, or rates such as 1gbit."""
    ranks: tuple[int, ...] = (2,)
    """Group sizes."""
    codecs: tuple[str, ...] = ("auto", "int8", "int4", "sign", "topk:ratio=0.01")
    """dance's codecs."""
    quick: bool = False
    """Two rounds of an eighth of the elements: to see that everything runs."""
    out: Path | None = None
    """Where the JSON and its tables go; by default to benchmarks/results, and with --quick nowhere."""


def main() -> int:
    import tyro

    config = tyro.cli(Config, prog=f"python -m {MODULE}", description=__doc__)
    end_on_sigterm()
    path = config.out or (None if config.quick else RESULTS / "collectives.json")
    with findings(MODULE, path) as found:
        for ranks in config.ranks:
            for link in config.rates:
                say(f"{link}, {ranks} ranks")
                numel, rounds = _setting(link, config.quick)
                work = {"numel": numel, "rounds": rounds, "codecs": config.codecs, "link": link}
                try:
                    with bed_of(link, ranks) as bed, trial(MODULE, bed, work) as records:
                        for record in records:
                            found.records.append({"link": link, "ranks": ranks, **record})
                except (RuntimeError, TimeoutError) as error:
                    found.failures.append(f"{link}, {ranks} ranks: {error}")
                    say(found.failures[-1])
    tables.publish("collectives", found, path)
    return 0 if found.complete else 1


def _setting(link: str, quick: bool) -> tuple[int, int]:
    return (_NUMEL // 8, 2) if quick else (_NUMEL, _ROUNDS.get(link, 5))


def average_in_torch(x: torch.Tensor, dtype: torch.dtype) -> None:
    """Averages ``x`` as DDP's hooks do."""
    cast = x.to(dtype).div_(dist.get_world_size())
    dist.all_reduce(cast)
    x.copy_(cast)


def measure(work: dict[str, Any], parent: Parent) -> None:
    """At every rank: the rounds; tells a record for each method."""
    source = torch.randn(work["numel"], generator=torch.Generator().manual_seed(dist.get_rank()))
    x = source.clone().share_memory_()  # hivemind averages it in another process
    calls: dict[str, Call] = {
        FLOAT32: partial(average_in_torch, x, torch.float32),
        FLOAT16: partial(average_in_torch, x, torch.float16),
    }
    hivemind = None

    def reset() -> None:
        x.copy_(source)
        if hivemind is not None:
            hivemind.form_group()

    with ExitStack() as stack:
        if find_spec("hivemind") is not None:
            hivemind = stack.enter_context(connect_hivemind(x))
            calls[HIVEMIND] = hivemind
        for codec in work["codecs"]:
            calls[codec] = partial(dd.all_reduce, x, dist.ReduceOp.AVG, codec=codec)
        results = {}
        for name, call in calls.items():
            for _ in range(_AUTO_WARM_UP_CALLS if name == "auto" else 1):
                reset()
                call()
            results[name] = x.clone()
        timings = time_calls(calls, reset, work["rounds"], Profile())
    exact = results[FLOAT32]
    for name, timing in timings.items():
        error = float((results[name] - exact).norm() / exact.norm())
        limit_s = find_limit_s(name, len(x), work["link"])
        measured = {"seconds": timing.seconds, "limit_s": limit_s, "relative_error": error}
        parent.tell({"codec": name, "numel": len(x), **measured})


def find_limit_s(method: str, numel: int, link: str) -> float | None:
    """Returns the time of the bytes that ``method`` must send; None if those or the rate are not fixed."""
    if method == "auto" or link == LOOPBACK:
        return None
    world = dist.get_world_size()
    element_nbytes = {FLOAT32: 4, FLOAT16: 2, HIVEMIND: 1}
    if method in element_nbytes:
        num_bytes = 2 * (world - 1) / world * element_nbytes[method] * numel
    else:
        num_bytes = plan("all_reduce", method, numel, world).bytes_sent
    return compute_limit_s(num_bytes, Profile(up_mbps=parse_link(link).rate_mbps))


if __name__ == "__main__":
    sys.exit(0 if at_rank(measure) else main())
