"""Python kernels for torch's ``c10d`` operators, which every call of torch.distributed passes.

They are registered below autograd and tensor subclasses and above the backends, so they see the calls of
DDP's C++ reducer, of functional collectives and of any group.

A `Scope` has the current rules and the counter of their traffic. Without one, or within `bypass`, calls go
straight to torch.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from functools import cache
from itertools import chain
from typing import Any

import torch
import torch.distributed as dist

from dance.distributed.devices.streams import is_capturing
from dance.distributed.engine.bypass import bypass, is_bypassed
from dance.distributed.engine.request import FLOATS, MIN_BYTES
from dance.distributed.groups import torch_internals
from dance.distributed.groups.connections import watch_connections
from dance.errors import UnavailableError
from dance.integrations.any_program import messages, nccl_messages, tags
from dance.integrations.any_program.agreement import note_new_group
from dance.integrations.any_program.background import list_running_collectives, wait_for_all
from dance.integrations.any_program.calls import Call, read_call
from dance.integrations.any_program.collective_work import extend_barrier, wait_for_collectives
from dance.integrations.any_program.collectives import start_collective
from dance.integrations.any_program.routes import Route, find_route
from dance.integrations.any_program.rules import Rules
from dance.integrations.any_program.scopes import Scope, get_current_scope
from dance.integrations.any_program.traffic import Reason
from dance.integrations.any_program.work import Pending, make_holder, release_last_holder

_Args = Sequence[Any]  # of an operator, as its schema lists them
_KeySet = torch._C.DispatchKeySet
_KEY = torch._C.DispatchKey.BackendSelect
_SUM_OPS = {op.value: op for op in (dist.ReduceOp.SUM, dist.ReduceOp.AVG)}


def can_read_reduce_op() -> bool:
    """Returns whether a kernel can tell a sum from other reductions; torch 2.6 hides that from Python."""
    with suppress(RuntimeError):
        return hasattr(torch.classes.c10d.ReduceOp(), "op")
    return False


@cache
def register_kernels() -> torch.library.Library:
    """Registers the kernels once. They last as long as the result, which the cache keeps.

    They must never be removed: torch's dispatcher takes no lock, so a thread that is just making a call would
    run a freed kernel.
    """
    library = torch.library.Library("c10d", "IMPL")  # type: ignore[no-untyped-call]
    for kernel_class in (_CollectiveKernel, _MessageKernel, _RootedKernel, _BarrierKernel):
        for name in kernel_class.operator_names:
            kernel = kernel_class(name)
            library.impl(name, kernel.dispatch, _KEY.name, with_keyset=True)  # type: ignore[no-untyped-call]
    return library


@cache
def install_hooks() -> None:
    """Hooks into torch once. The hooks stay, because a compressed call may outlive its rules.

    They track the batches in which NCCL defers its calls, tell the peers in a new group whether this rank has
    rules, and finish a group's compressed calls before its shutdown.
    """
    torch_internals.intercept_batches(nccl_messages.start_batch, nccl_messages.end_batch)
    torch_internals.after_new_group(note_new_group)
    torch_internals.before_shutdown(lambda group: wait_for_all(list_running_collectives(group)))


class _Kernel:
    """The kernel of one operator."""

    operator_names: tuple[str, ...] = ()

    def __init__(self, name: str) -> None:
        self._name = name
        self._operator = getattr(torch.ops.c10d, name).default
        schema = self._operator._schema
        self._positions = {argument.name: position for position, argument in enumerate(schema.arguments)}
        self._group_position = self._positions["process_group"]
        self._returns_tensors = len(schema.returns) == 2  # its first argument, beside the handle
        self._hides_operation = "reduce_op" in self._positions and not can_read_reduce_op()

    @torch_internals.hide_from_compiler
    def dispatch(self, keys: _KeySet, *args: Any) -> object:
        """Handles one call of the operator: compresses it, or passes it on to torch's backend."""
        keys = keys.remove(_KEY)
        if is_bypassed():
            return self._operator.redispatch(keys, *args)
        release_last_holder()  # the previous call's handle has reached the program by now
        outcome = self.intercept(keys, args)
        if outcome is None:
            return self._operator.redispatch(keys, *args)
        if isinstance(outcome, Pending):
            has_future = not isinstance(self, _MessageKernel)
            outcome = make_holder(outcome, has_future=has_future).boxed()
        return (args[0], outcome) if self._returns_tensors else outcome

    def intercept(self, keys: _KeySet, args: _Args) -> Pending | torch.ScriptObject | None:
        """Starts the call and returns its handle; or returns None, which leaves it to torch."""
        raise NotImplementedError

    def _read_group(self, args: _Args) -> dist.ProcessGroup:
        return dist.ProcessGroup.unbox(args[self._group_position])

    def _read(self, args: _Args, name: str, default: object = None) -> Any:
        """Returns an argument. An operator may lack it, and torch leaves out trailing defaults."""
        position = self._positions.get(name, len(args))
        return args[position] if position < len(args) else default

    def _is_async(self, args: _Args) -> bool:
        """Returns whether the program has passed ``async_op``; True if the operator does not tell."""
        name = "async_op" if "async_op" in self._positions else "asyncOp"  # before torch 2.8
        return bool(self._read(args, name, True))


class _ScopedKernel(_Kernel):
    """A kernel that acts only while rules apply, and counts the calls that it leaves to torch."""

    def intercept(self, keys: _KeySet, args: _Args) -> Pending | torch.ScriptObject | None:
        scope = get_current_scope()  # read once, because another thread may close it during the call
        if scope is None:
            return None
        with bypass():
            outcome = self.start(keys, args, self._read_group(args), scope)
        if isinstance(outcome, Reason):
            scope.counter.add_reason(outcome)
            return None
        return outcome

    def start(
        self, keys: _KeySet, args: _Args, group: dist.ProcessGroup, scope: Scope
    ) -> Pending | torch.ScriptObject | Reason | None:
        """Returns the handle of the call, or leaves it to torch: with a reason to count, or with None."""
        raise NotImplementedError


class _CollectiveKernel(_ScopedKernel):
    """Compresses reductions, gathers, broadcast and all-to-all."""

    operator_names = (
        "allreduce_",
        "allreduce_coalesced_",
        "reduce_scatter_",
        "_reduce_scatter_base_",
        "reduce_scatter_tensor_coalesced_",
        "broadcast_",
        "allgather_",
        "_allgather_base_",
        "allgather_coalesced_",
        "allgather_into_tensor_coalesced_",
        "alltoall_",
        "alltoall_base_",
    )

    def start(
        self, keys: _KeySet, args: _Args, group: dist.ProcessGroup, scope: Scope
    ) -> Pending | Reason | None:
        """Starts the collective compressed, unless a check leaves it to torch; cheap checks come first."""
        watch_connections(group)  # tunes the group's TCP sockets, also for uncompressed calls
        inputs = _flatten(args[self._group_position - 1])  # in all schemas they precede the group
        if not _are_dense_floats(inputs):
            return Reason.DTYPE
        nbytes = sum([tensor.nbytes for tensor in inputs])
        if nbytes < MIN_BYTES and not self._name.startswith("alltoall"):  # there, peers may send more
            return Reason.SMALL
        if self._hides_operation:
            return Reason.OLD_TORCH
        if is_capturing(inputs[0].device):
            return Reason.CUDA_GRAPH
        route = find_route(group, inputs[0].device)
        if isinstance(route, Reason):
            return route
        rules, counter = scope
        has_split_sizes = bool(
            self._read(args, "input_split_sizes") or self._read(args, "output_split_sizes")
        )
        signature = (  # calls that agree in these get the same decision
            rules,
            self._name,
            nbytes,
            inputs[0].is_cpu,
            self._read(args, "root_rank"),
            has_split_sizes,
        )
        decision = route.uncompressed_calls.get(signature)
        if decision is not None:
            counter.add_uncompressed(decision.kind, decision.raw_bytes, decision.reason)
            return None
        if group in nccl_messages.OPEN_BATCHES:  # the payloads would be decoded before they are sent
            return Reason.NCCL_BATCH
        call = self._parse_call(args, group.size())
        if isinstance(call, Reason):
            return call
        return start_collective(call, signature, group, route, rules, counter)

    def _parse_call(self, args: _Args, world: int) -> Call | Reason:
        """Returns the tensors and the options in ``args``, or why such a call cannot be compressed."""
        call = read_call(self._name, args, world)
        if call is None or not call.is_uniform():  # the tensors must have one dtype and device
            return Reason.ARGUMENTS
        if call.kind == "sums":
            call.op = _SUM_OPS.get(self._read(args, "reduce_op").op())
            if call.op is None:
                return Reason.OPERATION
        call.is_async = self._is_async(args)
        timeout_ms = self._read(args, "timeout", -1)
        if timeout_ms > 0:
            call.timeout_s = timeout_ms / 1e3
        return call


class _MessageKernel(_ScopedKernel):
    """Compresses send and receive."""

    operator_names = ("send", "recv_", "recv_any_source_")

    def start(
        self, keys: _KeySet, args: _Args, group: dist.ProcessGroup, scope: Scope
    ) -> Pending | torch.ScriptObject | Reason | None:
        """Starts a send or a receive of floats, compressed if the rules and its size allow that.

        With a rule for pairs even an uncompressed one gets another tag, so that a peer without rules never
        takes a packet for data.
        """
        tensors, *group_and_peer, tag = args
        if not _are_dense_floats(tensors):  # not counted, since dance's own packets travel as bytes
            return None
        tensor = tensors[0]
        peer = None
        if self._name != "recv_any_source_":
            _, peer = group_and_peer
        is_valid_peer = peer is None or 0 <= peer < group.size()
        if len(tensors) > 1 or not tensor.is_contiguous() or not is_valid_peer:
            return Reason.ARGUMENTS
        route = find_route(group, tensor.device)
        if isinstance(route, Reason):
            return route
        if tensor.is_cuda and route.is_over_gloo(tensor.device):  # gloo sends no CUDA tensors
            return Reason.BACKEND
        route.check_peer(group, peer)  # raises if the peer is known to run without rules
        rules, counter = scope
        if rules.codecs["pairs"] is not None:  # also if it is small: the receiver's tensor may be larger
            tag ^= tags.PROGRAM_BITS

        def post(data: torch.Tensor) -> torch.ScriptObject:
            """Calls torch's own operator with ``data`` in place of the program's tensor."""
            boxed_work: torch.ScriptObject = self._operator.redispatch(keys, [data], *group_and_peer, tag)
            return boxed_work

        if tensor.nbytes < MIN_BYTES:
            counter.add_reason(Reason.SMALL)
            return post(tensor)
        outcome = self._compress(messages.Message(tensor.data, peer, group, counter, post), route, rules)
        if isinstance(outcome, Reason):
            counter.add_uncompressed("pairs", tensor.nbytes if self._name == "send" else 0, outcome)
            return post(tensor)
        return outcome

    def _compress(
        self, message: messages.Message, route: Route, rules: Rules
    ) -> Pending | torch.ScriptObject | Reason:
        """Starts ``message`` with the route's codec, over NCCL or gloo; or returns why there is none."""
        codec = route.choose_for_message(message.group, rules, message.peer, message.tensor.device)
        if isinstance(codec, Reason):
            return codec
        if is_capturing(message.tensor.device):  # the peer, which may not capture, expects a packet
            raise UnavailableError(
                f"compress_all: a send or receive with the codec {codec} cannot be captured in a CUDA graph; "
                "call it outside of torch.cuda.graph, or leave the rule for pairs at lossless"
            )
        if message.tensor.is_cuda:
            if self._name == "send":
                return nccl_messages.send(message, codec)
            return nccl_messages.receive(message, codec)
        if self._name == "send":
            return messages.send(message, codec, route, rules)
        return messages.receive(message, codec)


class _RootedKernel(_ScopedKernel):
    """Only counts reduce, gather and scatter, which dance does not compress."""

    operator_names = ("reduce_", "gather_", "scatter_")

    def start(self, keys: _KeySet, args: _Args, group: dist.ProcessGroup, scope: Scope) -> Reason:
        return Reason.ROOTED


class _BarrierKernel(_Kernel):
    """As in gloo, a barrier also waits for the earlier asynchronous calls of its group, even after `undo`."""

    operator_names = ("barrier",)

    def intercept(self, keys: _KeySet, args: _Args) -> Pending | None:
        """Waits for running compressed calls, or adds them to the handle of an asynchronous barrier."""
        group = self._read_group(args)
        collectives = list_running_collectives(group)
        if collectives and self._is_async(args):
            barrier = dist.Work.unbox(self._operator.redispatch(keys, *args))
            return extend_barrier(group, barrier, collectives)
        if collectives:
            wait_for_collectives(group, collectives)
        return None


def _flatten(argument: torch.Tensor | list[Any]) -> list[torch.Tensor]:
    """Returns the tensors of an argument that is a tensor, a list, or a list of lists."""
    if not isinstance(argument, list):
        return [argument]
    if argument and isinstance(argument[0], list):
        return list(chain.from_iterable(argument))
    return argument


def _are_dense_floats(tensors: Sequence[torch.Tensor]) -> bool:
    """Returns whether there are tensors, and all are dense and of a dtype that the codecs accept."""
    for tensor in tensors:
        if tensor.dtype not in FLOATS or tensor.layout is not torch.strided:
            return False
    return bool(tensors)
