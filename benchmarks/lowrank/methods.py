"""The ways to train that the benchmarks of this package compare. A name may end in its method's option."""

from __future__ import annotations

import os
import socket
from collections.abc import Callable
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from unittest import mock

import torch
import torch.distributed as dist
from torch.distributed.algorithms.ddp_comm_hooks import powerSGD_hook
from torch.nn.parallel import DistributedDataParallel

import dance
from dance.distributed.connections import watch_connections
from dance.local_sgd import LocalSGD, OuterSGD

ALONE = "one rank"  # with the look-ahead
PLAIN = "one rank without the look-ahead"
DDP = "DDP"
POWERSGD = "PowerSGD rank"
DILOCO = "torchft DiLoCo every"
PAPER_DILOCO = "DiLoCo, momentum 0.9, every"  # both by dance's LocalSGD, in bfloat16
TUNED_DILOCO = "DiLoCo, momentum 0.5, every"
LOCAL_SGD = "dance local SGD delay"
LOW_RANK = "lowrank"  # the codec's options may follow
ATTACH = "dance.attach"
FAMILIES = (ATTACH, LOW_RANK, LOCAL_SGD, ALONE, DILOCO, POWERSGD, DDP)
OUTER_OPTIMIZERS = {
    TUNED_DILOCO: partial(OuterSGD, lr=0.8, momentum=0.5),
    PAPER_DILOCO: partial(OuterSGD, lr=0.7, momentum=0.9),
}

_ALL_FAMILIES = (PLAIN, *FAMILIES, *OUTER_OPTIMIZERS)  # the first that a name begins with counts
_LOCAL_SGD_PARTS = 5


@dataclass(frozen=True)
class Method:
    """``after_step`` returns the setting of the step, for a method that has any."""

    module: torch.nn.Module
    after_step: Callable[[], object] = lambda: None
    finish: Callable[[], object] = lambda: None
    read_report: Callable[[], dict[str, float]] = dict


def find_family(name: str) -> str:
    for family in _ALL_FAMILIES:
        if name.startswith(family):
            return family
    raise SystemExit(f"the method {name!r} is unknown; choose from: {', '.join(_ALL_FAMILIES)}")


def set_up(name: str, model: torch.nn.Module, optimizer: torch.optim.Optimizer, bucket_mb: float) -> Method:
    watch_connections(None)  # all methods get the same congestion control
    family = find_family(name)
    option = name.removeprefix(family)
    if family == PLAIN:
        return Method(model)
    if family in OUTER_OPTIMIZERS:
        local = LocalSGD(model, every=int(option), codec="bf16", outer_optimizer=OUTER_OPTIMIZERS[family])
        return Method(model, local.step)  # an outer step after an unfinished round would overshoot
    if family == LOCAL_SGD:
        delay = int(option)
        local = LocalSGD(model, every=_LOCAL_SGD_PARTS * delay, delay=delay, codec="eden:bits=1")
        return Method(model, local.step, local.sync)
    if family == DILOCO:
        return set_up_diloco(
            model, optimizer, int(option), rank=dist.get_rank(), min_ranks=dist.get_world_size()
        )
    if family == POWERSGD:
        return _set_up_powersgd(model, rank=int(option))
    ddp = _wrap(model, bucket_mb)
    if family == DDP:
        return Method(ddp)
    if family == ALONE:
        dance.ddp.attach(ddp, codec="none", optimizer=optimizer)
        return Method(ddp)
    state = (
        dance.attach(ddp, optimizer) if family == ATTACH else dance.ddp.attach(ddp, name, optimizer=optimizer)
    )

    def describe_step() -> str:
        figures = state.stats()
        return f"{figures['bits']:g} late" if figures.get("wait", 1.0) < 1.0 else f"{figures['bits']:g}"

    return Method(ddp, describe_step, state.close, state.pace.stats)


def _wrap(model: torch.nn.Module, bucket_mb: float) -> DistributedDataParallel:
    return DistributedDataParallel(
        model, bucket_cap_mb=bucket_mb, init_sync=False, forward_sync_buffers=False
    )


def _set_up_powersgd(model: torch.nn.Module, rank: int) -> Method:
    ddp = _wrap(model, bucket_mb=1000)  # with several buckets, PyTorch's hook can deadlock over gloo
    state = powerSGD_hook.PowerSGDState(None, rank, start_powerSGD_iter=2, min_compression_rate=1)
    state.iter = 2  # spares it the uncompressed steps at the start
    ddp.register_comm_hook(state, powerSGD_hook.powerSGD_hook)

    def forget_first_step() -> None:
        if state.iter == 3:  # DDP now reorders the bucket
            for memory in (state.error_dict, state.p_memory_dict, state.q_memory_dict):
                memory.clear()

    return Method(ddp, forget_first_step)


def set_up_diloco(
    model: torch.nn.Module,
    optimizer: torch.optim.Optimizer,
    every: int,
    *,
    rank: int,
    min_ranks: int,
    timeout: timedelta = dist.default_pg_timeout,
) -> Method:
    """Rank 0 hosts the lighthouse. torchft listens on all interfaces, so this runs only in a testbed."""
    from torchft import Manager, ProcessGroupGloo
    from torchft.coordination import LighthouseServer
    from torchft.local_sgd import DiLoCo

    host = os.environ["NODE_ADDR"]
    mock.patch.object(socket, "gethostname", return_value=host).start()  # by which it offers its state
    port = int(os.environ["MASTER_PORT"])
    lighthouse = LighthouseServer(f"{host}:{port}", min_replicas=min_ranks) if rank == 0 else None
    store = dist.TCPStore(host, port + 1, is_master=True, wait_for_workers=False)
    if dist.is_initialized():
        dist.barrier()
    manager = Manager(
        ProcessGroupGloo(timeout=timeout),
        load_state_dict=lambda state: model.load_state_dict(state),
        state_dict=lambda: model.state_dict(),
        min_replica_size=min_ranks,
        use_async_quorum=False,
        timeout=dist.default_pg_timeout,
        rank=0,
        world_size=1,
        store_addr=host,
        store_port=port + 1,
        lighthouse_addr=f"http://{os.environ['MASTER_ADDR']}:{port}",
        replica_id=f"replica_{rank}",
        hostname=host,
        init_sync=False,
    )
    trained = torch.nn.ParameterList(param for param in model.parameters() if param.requires_grad)
    # The paper's momentum needs many more rounds than these runs have, so the outer step is the plain mean.
    outer_optimizer = torch.optim.SGD(trained, lr=1.0)
    diloco = DiLoCo(
        manager, [trained], optimizer, outer_optimizer, every, pin_memory=False, use_bucketization=True
    )
    diloco.__enter__()
    servers = [lighthouse, store]  # they live as long as the method
    return Method(model, finish=lambda: len(servers))
