"""Python kernels for torch's ``c10d`` operators, which every call of torch.distributed passes.

They are registered below autograd and tensor subclasses and above the backends, so they see the calls of
DDP's C++ reducer, of functional collectives and of any group. Newer versions only append arguments.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from types import FrameType
from typing import Any

import torch
import torch.distributed as dist

from dance.codecs import DTYPES
from dance.distributed.connections import watch_connections
from dance.distributed.request import MIN_BYTES
from dance.distributed.torch_internals import intercept_batches
from dance.integrations.any_program import collectives as c
from dance.integrations.any_program.messages import BATCHES, Message, end_batch, start_batch
from dance.integrations.any_program.routes import drain, left_before, route_of
from dance.integrations.any_program.rules import Rules
from dance.integrations.any_program.traffic import Counter
from dance.integrations.any_program.work import Pending

Current = Callable[[], tuple[Rules, Counter]]
_TORCH: Any = torch  # its library and compiler have no annotations
_KEY = torch._C.DispatchKey.BackendSelect
_FLOATS = frozenset(getattr(torch, name) for name in DTYPES)
_WRAPPERS = ("torch", "typing_extensions", "warnings")  # packages between a caller and an operator

# For each operator the position of its group, which follows its input; and its call, given the world size and
# its arguments.
_COLLECTIVES: dict[str, tuple[int, Callable[[int, Sequence[Any]], c.Call | None]]] = {
    "allreduce_": (1, lambda n, a: c.Call("all_reduce", a[0], op=a[2]) if len(a[0]) == 1 else None),
    "allreduce_coalesced_": (1, lambda n, a: c.Call("all_reduce", a[0], op=a[2])),
    "reduce_scatter_": (2, lambda n, a: c.reduce_scatter(n, a[0], a[1], a[3])),
    "_reduce_scatter_base_": (2, lambda n, a: c.reduce_scatter(n, [a[0]], [a[1]], a[3])),
    "reduce_scatter_tensor_coalesced_": (2, lambda n, a: c.reduce_scatter(n, a[0], a[1], a[3])),
    "broadcast_": (1, lambda n, a: c.broadcast(n, a[0], a[2])),
    "allgather_": (2, lambda n, a: c.all_gather(n, a[0], a[1]) if len(a[1]) == 1 else None),
    "_allgather_base_": (2, lambda n, a: c.all_gather(n, [a[0]], [a[1]])),
    "allgather_coalesced_": (2, lambda n, a: c.all_gather(n, [*zip(*a[0], strict=False)], a[1])),
    "allgather_into_tensor_coalesced_": (2, lambda n, a: c.all_gather(n, a[0], a[1])),
    "alltoall_": (2, lambda n, a: c.all_to_all(n, a[0], a[1])),
    "alltoall_base_": (2, lambda n, a: c.all_to_all_single(n, a[0], a[1], a[3], a[4])),
}
# What else than its size decides whether a collective is compressed, and how many bytes it sends.
_DETAILS: dict[str, Callable[[Sequence[Any]], int]] = {
    "broadcast_": lambda a: a[2],  # the source
    "alltoall_base_": lambda a: bool(a[3] or a[4]),  # whether it has split sizes
}
_MESSAGES = ("send", "recv_", "recv_any_source_")


def reads_operations() -> bool:
    """Returns whether a kernel can tell a sum from other reductions; torch 2.6 hides that from Python."""
    with suppress(RuntimeError):
        return hasattr(torch.classes.c10d.ReduceOp(), "op")
    return False


def install(current: Current) -> ExitStack:
    """Registers the kernels, which ask ``current`` for the rules; closing the result removes them."""
    undo, library = ExitStack(), _TORCH.library.Library("c10d", "IMPL")
    undo.callback(library._destroy)
    for name in (*_COLLECTIVES, *_MESSAGES, "barrier"):
        kernel = _barrier if name == "barrier" else _kernel(name, current)
        library.impl(name, _TORCH.compiler.disable(kernel), _KEY.name, with_keyset=True)
    for restore in intercept_batches(start_batch, end_batch):
        undo.callback(restore)
    return undo


def _barrier(keys: Any, *args: Any) -> Any:
    """As in gloo, a barrier also waits for the earlier asynchronous calls of its group."""
    drain(dist.ProcessGroup.unbox(args[1]))
    return torch.ops.c10d.barrier.default.redispatch(keys.remove(_KEY), *args)


def _kernel(name: str, current: Current) -> Callable[..., Any]:
    operator = getattr(torch.ops.c10d, name).default
    place, make = _COLLECTIVES.get(name, (1, None))
    may_compress = "reduce" not in name or reads_operations()
    detail = _DETAILS.get(name)
    has_tensors, sizes_differ = len(operator._schema.returns) == 2, name.startswith("alltoall")

    def kernel(keys: Any, *args: Any) -> Any:
        keys, given = keys.remove(_KEY), args[place - 1]
        tensors = given if type(given) is list else [given]
        if tensors and type(tensors[0]) is list:
            tensors = [each for some in tensors for each in some]
        num_bytes = _float_nbytes(tensors) if may_compress else -1
        if make is not None and num_bytes < MIN_BYTES:  # what is not compressed needs BBR, too
            watch_connections(dist.ProcessGroup.unbox(args[place]))
        is_candidate = num_bytes >= MIN_BYTES or (sizes_differ and num_bytes >= 0 and tensors[0].dim() > 0)
        if is_candidate and (caller := _foreign_caller()) is not None:
            started = compressed(keys, args, tensors[0], num_bytes)
            if isinstance(started, Pending):
                started = started.for_operator(caller)
            if started is not None:
                return (args[0], started) if has_tensors else started
        return operator.redispatch(keys, *args)

    def compressed(keys: Any, args: Sequence[Any], x: torch.Tensor, num_bytes: int) -> Any:
        group, (rules, counter) = dist.ProcessGroup.unbox(args[place]), current()
        signature = rules, name, num_bytes, x.is_cpu, detail and detail(args)
        if (left := left_before(group, signature)) is not None:
            counter.add(*left)
            return None
        if (route := route_of(group, x.device)) is None:
            return None
        if make is not None:  # in a batch of NCCL the payloads would be decoded before they are sent
            call = None if group in BATCHES else make(group.size(), args)
            return call and c.start(call, signature, group, route, rules, counter)
        if len(args[0]) > 1 or not x.is_contiguous():
            return None
        peer = None if name == "recv_any_source_" else args[2]
        message = Message(
            x, peer, args[-1], lambda data, tag: operator.redispatch(keys, [data], *args[1:-1], tag)
        )
        return (message.send if name == "send" else message.receive)(group, route, rules, counter)

    return kernel


def _float_nbytes(tensors: Sequence[torch.Tensor]) -> int:
    """Returns the bytes of ``tensors``; -1 if there are none, or no codec takes them."""
    num_bytes = 0
    for each in tensors:
        if each.dtype not in _FLOATS or each.layout is not torch.strided:
            return -1
        num_bytes += each.nbytes
    return num_bytes if tensors else -1


def _foreign_caller() -> str | None:
    """Returns the module that has called the operator; None if dance itself has asked torch for the call.

    dance's collectives, hooks and training methods call torch where they have decided not to compress.
    """
    frame: FrameType | None = sys._getframe(2)
    caller = None
    while frame is not None:
        module = frame.f_globals.get("__name__", "")
        if caller is None and not module.startswith("torch._dynamo"):
            caller = module
        if (package := module.partition(".")[0]) not in _WRAPPERS:
            return None if package == "dance" else caller
        frame = frame.f_back
    return caller or ""
