"""What a step of local SGD asks of a GPU, on two ranks, with ``every=5, delay=1, codec="eden:bits=1"``."""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from unittest import mock

import simulated_gpu
import simulated_nccl
import torch
import torch.distributed as dist
from pcie import count_copies
from processes import run_ranks
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from benchmarks.gpu_counts.count import Count
from dance.distributed.engine.group import get_group_and_state
from dance.distributed.engine.pieces import GPU_SPAN_NUMEL
from dance.local_sgd import LocalSGD

_GPU = torch.device("cuda", 0)
_EVERY = 5
_CODEC = "eden:bits=1"
_NUM_FROZEN = 291  # as in a Llama of 32 layers


def measure() -> list[Count]:
    return run_ranks(_measure_at_rank, 2)[0]


def _measure_at_rank(rank: int) -> list[Count]:
    simulated_gpu.start(simulated_gpu.build())
    nccl = simulated_nccl.new_group()
    counts = count_pcie_traffic()
    counts.append(Count("local SGD over NCCL, LoRA", "host waits per step", count_host_waits(nccl)))
    for backend, group in (("NCCL", nccl), ("gloo", None)):
        quantity = "GPU operations per step and billion parameters"
        counts.append(Count(f"local SGD over {backend}", quantity, estimate_operations(group)))
    return counts


def count_pcie_traffic() -> list[Count]:
    """Counts the copies of one round over gloo, for a model with frozen layers."""
    model = _make_model(5 << 18, _NUM_FROZEN)
    local = LocalSGD(model, every=_EVERY, delay=1, codec=_CODEC)
    _train(model, local, 2)
    bytes_before = local.bytes_sent
    with count_copies(_GPU) as copies:
        _train(model, local, _EVERY)
    network_nbytes = 2 * (local.bytes_sent - bytes_before)  # the peer sends as much
    subject = "local SGD over gloo"
    return [
        Count(subject, "PCIe bytes per network byte", sum(copies.sizes) / network_nbytes),
        Count(
            subject, "blocking copies per step in the training's stream", len(copies.blocking_sizes) / _EVERY
        ),
    ]


def count_host_waits(group: dist.ProcessGroup) -> float:
    """Returns the waits per step once messages repeat, for a model with frozen layers."""
    model = _make_model(1 << 14, _NUM_FROZEN)
    local = LocalSGD(model, every=_EVERY, delay=1, codec=_CODEC, group=group)
    _train(model, local, 2 * _EVERY, group)
    waits_before = simulated_gpu.host_waits()
    _train(model, local, _EVERY, group)
    return (simulated_gpu.host_waits() - waits_before) / _EVERY


def estimate_operations(group: dist.ProcessGroup | None) -> int:
    """Extrapolates from messages of one and two spans to a fifth of a billion parameters."""
    one_span = _count_step_operations(GPU_SPAN_NUMEL, group)
    two_spans = _count_step_operations(2 * GPU_SPAN_NUMEL, group)
    num_spans = math.ceil(1e9 / _EVERY / GPU_SPAN_NUMEL)
    return one_span + (num_spans - 1) * (two_spans - one_span)


def _count_step_operations(message_numel: int, group: dist.ProcessGroup | None) -> int:
    """Counts torch's operators and our kernels in a step. To save memory, the message is the whole model."""
    model = _make_model(message_numel, 0)
    local = LocalSGD(model, every=1, delay=1, codec=_CODEC, group=group)
    _train(model, local, 2, group)
    with _record_operations(group) as operations:
        local.step()
    return len(operations)


def _make_model(trained_numel: int, num_frozen: int) -> torch.nn.ParameterList:
    model = torch.nn.ParameterList([torch.zeros(trained_numel // 16, device=_GPU) for _ in range(16)])
    for _ in range(num_frozen):
        model.append(torch.nn.Parameter(torch.ones(8, 8, device=_GPU), requires_grad=False))
    return model


def _train(
    model: torch.nn.ParameterList, local: LocalSGD, steps: int, group: dist.ProcessGroup | None = None
) -> None:
    """Takes ``steps`` steps, and lets the group's thread finish the last message."""
    for _ in range(steps):
        model[0].data.add_(1e-3)
        local.step()
    get_group_and_state(group)[1].worker.drain()


class _OperatorLog(TorchDispatchMode):
    """Appends the operators of one thread that give a GPU work to ``names``."""

    def __init__(self, names: list[str]) -> None:
        super().__init__()
        self._names = names

    def __torch_dispatch__(self, op: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = op(*args, **kwargs or {})
        uses_gpu = any(getattr(value, "is_cuda", False) for value in tree_leaves((args, result)))
        if uses_gpu and op.namespace != "simulated" and not op.is_view and "empty" not in op.name():
            self._names.append(op.name())
        return result


@contextmanager
def _record_operations(group: dist.ProcessGroup | None) -> Iterator[list[str]]:
    """Records the operations of this thread and of the group's; with two ranks no other has any."""
    names: list[str] = []
    worker = get_group_and_state(group)[1].worker
    submit = worker.submit

    def submit_logged(task: Any) -> None:
        def run_logged() -> None:
            with _OperatorLog(names):
                task()

        submit(run_logged)

    with (
        mock.patch.object(worker, "submit", submit_logged),
        mock.patch.object(simulated_gpu, "_launch", wraps=simulated_gpu._launch) as launch,
        _OperatorLog(names),
    ):
        yield names
        worker.drain()
    names += [call.args[0] for call in launch.call_args_list]
