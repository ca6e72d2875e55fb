"""Two levels: the bytes that cross between two sites, and the speed over a slow link between them.

    python -m benchmarks.collectives.hierarchy bytes     2 sites of 8 ranks on this machine, by TCP's counters
    python -m benchmarks.collectives.hierarchy speed     2 sites of 2 ranks, 100 Mbit/s between them; as root
    torchrun --nproc-per-node 2 -m benchmarks.collectives.hierarchy --check    results on GPUs, if any

The ranks of a site are forked from one process that has imported torch, and get the variables of torchrun.
"""

from __future__ import annotations

import multiprocessing
import os
import socket
import struct
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any, Literal

import torch
import torch.distributed as dist
import tyro
from torch.distributed.device_mesh import init_device_mesh
from torch.nn.parallel import DistributedDataParallel

import dance
import dance.distributed as dd
from benchmarks.testbed.ranks import end_on_sigterm
from benchmarks.testbed.trial import LOOPBACK, bed_of
from dance.distributed.groups.model_tensors import digest
from dance.local_sgd import LocalSGD

MODULE = "benchmarks.collectives.hierarchy"
_SIDE = 1024
_NUMEL = _SIDE * _SIDE
_BYTES_RECEIVED = 128  # its offset in Linux's struct tcp_info
Step = Callable[[], torch.Tensor]  # returns what must be equal at all ranks


@dataclass(frozen=True, kw_only=True)
class Config:
    """What is measured."""

    what: tyro.conf.Positional[Literal["bytes", "speed"]] = "bytes"
    """Bytes between the sites, or the time of all_reduce."""
    size: int | None = None
    """Ranks in each site; by default 8 for bytes and 2 for speed."""
    link: str = "100mbit"
    """Between the sites, for speed."""
    bits: int = 22
    """For speed: the tensor has 2^bits elements."""
    rounds: int = 5
    """For speed; each times every call once."""
    check: bool = False
    """Under torchrun: compare the collectives in two levels with torch's, and exit with 1 if they differ."""


def all_reduce(numel: int = _NUMEL, **options: Any) -> Step:
    """Returns a call of dance, or without ``options`` of torch, which adds up the last call's sums again."""
    x, call = torch.randn(numel), dd.all_reduce if options else dist.all_reduce

    def step() -> torch.Tensor:
        call(x, **options)  # type: ignore[operator]
        return x

    return step


def training(way: str, codec: str, size: int, *, hierarchical: bool) -> Step:
    """Returns a step of a model of 2^20 parameters."""
    from torch.distributed.fsdp import fully_shard

    mesh = init_device_mesh("cpu", (2, size), mesh_dim_names=("between", "within"))
    torch.manual_seed(0)
    layer = model = torch.nn.Linear(_SIDE, _SIDE, bias=False)
    local = None
    if way == "DDP":
        model = DistributedDataParallel(layer)
        dance.ddp.attach(model, codec, hierarchical=hierarchical)
    elif way == "HSDP":
        dance.fsdp.attach(fully_shard(layer, mesh=mesh), codec, hierarchical=hierarchical)
    else:
        if way.endswith("DDP"):
            model = DistributedDataParallel(layer, process_group=mesh.get_group("within"))
        elif way.endswith("FSDP2"):
            fully_shard(layer, mesh=mesh["within"])
        group = None if way == "LocalSGD" else mesh.get_group("between")
        local = LocalSGD(model, every=1, codec=codec, group=group, hierarchical=hierarchical)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    torch.manual_seed(1 + dist.get_rank())

    def step() -> torch.Tensor:
        optimizer.zero_grad()
        model(torch.randn(2, _SIDE)).square().mean().backward()
        optimizer.step()
        if local is not None:
            local.step()
        weight: Any = layer.weight.detach()
        return weight.full_tensor() if hasattr(weight, "full_tensor") else weight  # type: ignore[no-any-return]

    return step


def received(size: int) -> int:
    """Returns the bytes that site 0 has so far received from site 1, as the kernel counts them."""
    own = []
    for name in os.listdir("/proc/self/fd"):
        if not Path("/proc/self/fd", name).is_socket():
            continue
        with suppress(OSError), socket.fromfd(int(name), socket.AF_INET, socket.SOCK_STREAM) as each:
            counts = each.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _BYTES_RECEIVED + 8)
            own.append(
                (each.getsockname(), each.getpeername(), *struct.unpack_from("Q", counts, _BYTES_RECEIVED))
            )
    every: list[Any] = [None] * (2 * size)
    dist.all_gather_object(every, own)
    far = {(there, here) for some in every[size:] for here, there, _ in some}
    # A connection may have several descriptors.
    return sum({(a, b): count for some in every[:size] for a, b, count in some if (a, b) in far}.values())


def is_equal(x: torch.Tensor) -> bool:
    """Returns whether ``x`` has the same bits at all ranks."""
    digests = [None] * dist.get_world_size()
    dist.all_gather_object(digests, digest(x))
    return len({*digests}) == 1


def measure_bytes(config: Config, size: int, say: Callable[[str], None]) -> None:
    def cost(step: Step) -> str:
        step()  # connects
        counts = []
        for each in (lambda: None, step):
            before = received(size)
            result = each()
            dist.barrier()
            counts.append(received(size) - before)
        assert result is not None
        return f"{(counts[1] - counts[0]) / _NUMEL:.3f}" + ("" if is_equal(result) else ", RANKS DIFFER")

    say(f"Bytes an element into one of two sites of {size} ranks; all end with equal bits unless noted.\n")
    say("| | one level | two levels |\n|---|--:|--:|")
    say(f"| torch's all_reduce | {cost(all_reduce())} | |")
    makers = {
        f"all_reduce, {codec}": partial(all_reduce, codec=codec)
        for codec in ("none", "int8", "int4", "topk:ratio=0.01")
    }
    ways = "DDP", "HSDP", "LocalSGD", "LocalSGD over DDP", "LocalSGD over FSDP2"
    for way, codec in [*((way, "int8") for way in ways), ("DDP", "powersgd:rank=4")]:
        makers[f"{way}, {codec}"] = partial(training, way, codec, size)
    for name, make in makers.items():
        say(f"| {name} | {cost(make(hierarchical=False))} | {cost(make(hierarchical=True))} |")


def measure_speed(config: Config, size: int, say: Callable[[str], None]) -> None:
    base = "none, two levels"
    make = partial(all_reduce, 1 << config.bits)
    steps = {
        "torch": make(),
        base: make(codec="none"),
        "int8, one level": make(codec="int8", hierarchical=False),
    }
    steps |= {f"{codec}, two levels": make(codec=codec) for codec in ("int8", "int4", "auto")}
    names = [*steps]
    seconds = torch.zeros(1 + config.rounds, len(names))  # the first round connects
    for number, row in enumerate(seconds):
        for k in ((number + k) % len(names) for k in range(len(names))):
            dist.barrier()
            start_s = time.perf_counter()
            steps[names[k]]()
            row[k] = time.perf_counter() - start_s
    dist.all_reduce(seconds, dist.ReduceOp.MAX)
    say(f"all_reduce of 2^{config.bits} float32, two sites of {size} ranks, {config.link}; medians.\n")
    say(f"| | seconds | speed, in times that of {base} |\n|---|--:|--:|")
    for name, column in zip(names, seconds[1:].T, strict=True):
        ratios = seconds[1:, names.index(base)] / column
        say(f"| {name} | {median(column.tolist()):.3f} | {median(ratios.tolist()):.2f} |")


def check(device: torch.device) -> int:
    """Returns 1 unless the collectives agree with torch's for every division of the ranks into two sites."""
    rank, world = dist.get_rank(), dist.get_world_size()
    rows = torch.randn(world, world << 16, generator=torch.Generator().manual_seed(0)).to(device)
    wrong = 0
    for cut in range(world):
        sites = [each for each in ([*range(cut)], [*range(cut, world)]) if each]
        total, copy, part, whole = (
            rows[rank].clone(),
            rows[rank].clone(),
            rows.new_empty(1 << 16),
            rows.clone(),
        )
        works = [
            dd.all_reduce(total, group=sites, async_op=True),
            dd.broadcast(copy, world - 1, sites, async_op=True, codec="int8"),
            dd.reduce_scatter_tensor(part, rows[rank], group=sites, async_op=True),
            dd.all_gather_into_tensor(whole.zero_(), rows[rank], sites, async_op=True, codec="int8"),
        ]
        exact = rows.sum(0), rows[-1], rows.sum(0).chunk(world)[rank], rows
        for work, found, expected in zip(works, (total, copy, part, whole), exact, strict=True):
            assert work is not None
            work.wait()
            error = float((found - expected).norm() / expected.norm())
            wrong |= not error < 0.02  # int8 loses 0.007
            print(f"rank {rank} on {device}, sites {sites}, {work.stats().collective}: error {error:.4f}")
    return wrong


def at_rank(config: Config, size: int, site: int, index: int) -> None:
    rank = site * size + index
    variables = {"RANK": rank, "WORLD_SIZE": 2 * size, "LOCAL_RANK": index, "LOCAL_WORLD_SIZE": size}
    os.environ |= {name: str(value) for name, value in variables.items()}
    torch.set_num_threads(1)
    torch.manual_seed(rank)
    dist.init_process_group("gloo", timeout=timedelta(seconds=120))
    measure = measure_bytes if config.what == "bytes" else measure_speed
    measure(config, size, lambda text: print(text, flush=True) if rank == 0 else None)
    dist.barrier()
    dist.destroy_process_group()


def at_site(config: Config, site: int) -> int:
    """Forks the ranks of a site, which end with this process."""
    if config.what == "bytes":
        import torch._dynamo  # noqa: F401  # once, not in each rank

    size = config.size or (8 if config.what == "bytes" else 2)
    fork = multiprocessing.get_context("fork")
    ranks = [
        fork.Process(target=at_rank, args=(config, size, site, index), daemon=True) for index in range(size)
    ]
    for each in ranks:
        each.start()
    for each in ranks:
        each.join()
    return int(any(each.exitcode for each in ranks))


def main() -> int:
    config = tyro.cli(Config, prog=f"python -m {MODULE}", description=__doc__)
    if config.check:
        device = torch.device("cpu")
        if torch.cuda.is_available():
            torch.cuda.set_device(device := torch.device("cuda", int(os.environ["LOCAL_RANK"])))
        dist.init_process_group("gloo" if device.type == "cpu" else "nccl")
        wrong = check(device)
        dist.destroy_process_group()
        return wrong
    end_on_sigterm()
    if "GROUP_RANK" in os.environ:
        return at_site(config, int(os.environ["GROUP_RANK"]))
    with bed_of(LOOPBACK if config.what == "bytes" else config.link, 2) as bed, ExitStack() as stack:
        shared = {
            "MASTER_ADDR": bed.address(0),
            "MASTER_PORT": str(bed.port),
            "GLOO_SOCKET_IFNAME": bed.device,
        }
        shared |= {"OMP_NUM_THREADS": "1", "TORCH_CPP_LOG_LEVEL": "ERROR"}
        sites = []
        for site in range(2):
            command = bed.command(site, [sys.executable, "-m", MODULE, *sys.argv[1:]])
            sites.append(subprocess.Popen(command, env={**os.environ, **shared, "GROUP_RANK": str(site)}))
            stack.callback(sites[-1].terminate)
        return max(abs(each.wait()) for each in sites)


if __name__ == "__main__":
    sys.exit(main())
