"""Memory and CPU time that the DDP hook and local SGD add to training a model of distilgpt2's shape.

    python -m benchmarks.local_sgd.large_models                                   about three minutes
    python -m benchmarks.local_sgd.large_models --scale 10 --dtype bfloat16 --no-trains --ways 'local SGD'
        needs 18 GB

Two gloo ranks, new processes for each way. Memory is the peak RSS above that of the way named as its base, in
bytes per parameter. Time is the CPU time that a round adds, in all threads and in the one that trains, over
that of the four passes which a round cannot avoid: subtract, encode with feedback, add two packets, copy.
"""

from __future__ import annotations

import statistics
import sys
import time
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from benchmarks.findings import RESULTS, findings, heading, say
from benchmarks.markdown import table, write_page
from benchmarks.outside import peak_nbytes, tcp_bytes
from benchmarks.testbed.ranks import Loopback, end_on_sigterm
from benchmarks.testbed.trial import Parent, at_rank, trial

if TYPE_CHECKING:
    import torch

MODULE = "benchmarks.local_sgd.large_models"
PLAIN, DDP = "plain training", "DDP"
_SPARSE = "topk:ratio=0.015625,values=sign"
HOOKS: dict[str, dict[str, Any]] = {
    "hook": {"codec": "int8"},
}
LOCAL: dict[str, dict[str, Any]] = {
    "local SGD": {"every": 1, "codec": "int8"},
    "local SGD, eden": {"every": 1, "codec": "eden:bits=1"},
    "local SGD, sparse": {"every": 1, "codec": _SPARSE},
    "local SGD, delay": {"every": 4, "delay": 1, "codec": "int8"},
    "local SGD, low memory": {"every": 1, "codec": "int8", "low_memory": True},
    "local SGD, low memory, delay": {"every": 4, "delay": 1, "codec": "int8", "low_memory": True},
}
_WARM_UP, _ROUNDS = 2, 3
_FLOOR_NUMEL = 1 << 26  # far more than caches hold


@dataclass(frozen=True, kw_only=True)
class Config:
    """What is measured."""

    ways: tuple[str, ...] = (*LOCAL, *HOOKS)
    """Rows of the table."""
    scale: float = 1.0
    """Multiplies vocabulary and layers; the weights are random."""
    dtype: str = "float32"
    """Of the weights."""
    trains: bool = True
    """Steps of AdamW on 16 tokens; otherwise a step adds a constant, which needs no memory."""
    out: Path = RESULTS / "large_models.json"
    """Where results go; the table is written beside it."""


def main() -> int:
    import tyro

    config = tyro.cli(Config, prog=f"python -m {MODULE}", description=__doc__)
    if unknown := {*config.ways} - {*LOCAL, *HOOKS}:
        raise SystemExit(f"{MODULE}: no way {unknown.pop()!r}; there are: {'; '.join([*LOCAL, *HOOKS])}")
    end_on_sigterm()
    work = {"scale": config.scale, "dtype": config.dtype, "trains": config.trains}
    with findings(MODULE, config.out) as found:
        for way in dict.fromkeys([*map(_base, config.ways), *config.ways]):
            say(way)
            with trial(MODULE, Loopback(2), {**work, "way": way}) as records:
                found.records += records
    columns = ("way", "base", "peak bytes per parameter", "round, s", "over four passes", "training thread")
    text = table((*columns, "start, kB"), rows(found.records), left=2)
    print(heading(found), text, sep="\n\n")
    size = f"{found.records[0]['numel']:,} parameters." if found.records else ""
    write_page(config.out, "Memory and CPU time with a large model", heading(found), size, text)
    return 0 if found.complete else 1


def _base(way: str) -> str:
    return DDP if way in HOOKS else PLAIN


def rows(records: list[dict[str, Any]]) -> list[list[str]]:
    peaks = {each["way"]: each["peak"] / each["numel"] for each in records}
    found = []
    for each in (each for each in records if each["way"] not in (PLAIN, DDP)):
        way, times = each["way"], ["", "", "", ""]
        if way in LOCAL:
            ratios = [f"{each[name] / each['floor_s']:.2f}" for name in ("all_s", "own_s")]
            times = [f"{each['all_s']:.3f}", *ratios, f"{each['start_nbytes'] / 1e3:.1f}"]
        found.append([way, _base(way), f"{peaks[way] - peaks[_base(way)]:.1f}", *times])
    return found


def model_of(scale: float, dtype: torch.dtype) -> torch.nn.Module:
    """Returns a stack with the tensors of distilgpt2, whose embedding is 47 % of the parameters."""
    import torch
    from torch import nn

    torch.manual_seed(0)
    layers: list[nn.Module] = [nn.Embedding(round(51281 * scale), 768, device="meta", dtype=dtype)]
    for _ in range(round(6 * scale)):
        for inputs, outputs in ((768, 3072), (3072, 768), (768, 1536), (1536, 768)):
            layers.append(nn.Linear(inputs, outputs, device="meta", dtype=dtype))
        layers.append(nn.LayerNorm(768, device="meta", dtype=dtype))
    model = nn.Sequential(*layers).to_empty(device="cpu")
    noise = 0.02 * torch.randn(1 << 20)
    for part in (part for each in model.parameters() for part in each.detach().view(-1).split(len(noise))):
        part.copy_(noise[: len(part)])
    return model


def floor_s(codec: str) -> float:
    """Returns the CPU seconds of the four passes, for one element."""
    import torch

    import dance

    weights, start, delta, residual = (torch.randn(1 << 20).repeat(_FLOOR_NUMEL >> 20) for _ in range(4))
    start += torch.randn(1 << 20).repeat(_FLOOR_NUMEL >> 20)
    packet, seconds = dance.encode(delta, codec), []
    for _ in range(_ROUNDS):
        start_s = time.process_time()
        dance.encode_feedback(torch.sub(start, weights, out=delta), residual, codec, out=packet)
        start.copy_(dance.reduce([packet, packet], mean=True, out=delta))
        seconds.append(time.process_time() - start_s)
    return statistics.median(seconds) / _FLOOR_NUMEL


def measure(work: dict[str, Any], parent: Parent) -> None:
    """At every rank."""
    import torch
    import torch.distributed as dist

    import dance

    way = work["way"]
    model = wrapped = model_of(work["scale"], getattr(torch, work["dtype"]))
    optimizer = torch.optim.AdamW(model.parameters(), 5e-5, fused=True)
    before = tcp_bytes()
    local = dance.local_sgd.LocalSGD(model, **LOCAL[way]) if way in LOCAL else None
    record = {
        "way": way,
        "numel": sum(p.numel() for p in model.parameters()),
        "start_nbytes": tcp_bytes() - before,
    }
    if way == DDP or way in HOOKS:
        wrapped = torch.nn.parallel.DistributedDataParallel(model)
    if way in HOOKS:
        dance.ddp.attach(wrapped, **HOOKS[way])
    torch.manual_seed(dist.get_rank())
    every, times = 1 if local is None else local.every, []
    for _ in range(_WARM_UP + _ROUNDS):
        others_s, own_s = time.process_time() - time.thread_time(), 0.0
        for _ in range(every):
            if work["trains"]:
                optimizer.zero_grad()
                wrapped(torch.randint(1000, (16,))).square().mean().backward()
                optimizer.step()
            else:
                torch._foreach_add_(
                    [each.detach() for each in model.parameters()], 1e-3 * (1 + dist.get_rank())
                )
            own_s -= time.thread_time()
            if local is not None:
                local.step()
            own_s += time.thread_time()
        times.append((own_s + time.process_time() - time.thread_time() - others_s, own_s))
    record["peak"] = peak_nbytes()
    record["all_s"], record["own_s"] = (
        statistics.median(each) for each in zip(*times[_WARM_UP:], strict=True)
    )
    if local is not None:
        local.sync()
        del local, optimizer, model, wrapped
        record["floor_s"] = floor_s(LOCAL[way]["codec"]) * record["numel"]
    parent.tell(record)
    dist.barrier()


if __name__ == "__main__":
    sys.exit(0 if at_rank(measure) else main())
