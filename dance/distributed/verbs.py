"""The public functions. Each collective checks its shapes, and passes one `Request` to `execution.run`.

``options`` are the first fields of `Request`, in its order, which all collectives share.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any

import torch
import torch.distributed as dist

from dance.bandwidth import LinkMeter
from dance.codecs.feedback import ErrorFeedback
from dance.distributed.all_reduce import AllReduce
from dance.distributed.buffers import EncodeBuffer
from dance.distributed.device import DeviceCall, torch_all_gather, torch_reduce_scatter
from dance.distributed.execution import run, sum_at_once
from dance.distributed.group import group_and_state
from dance.distributed.request import (
    Bundle,
    CodecLike,
    Request,
    check_op,
    check_tensors,
    one_bundle,
    policy_of,
)
from dance.distributed.spread import SendPlan, Spread
from dance.distributed.wire_call import WireCall
from dance.distributed.work import Work
from dance.policy import Policy

ReduceOp = dist.ReduceOp
_SUM = ReduceOp.SUM
MIN_BYTES = 65536
_PROBES = 3  # of each size
_PROBE_NUMELS = (1 << 14, 1 << 18)  # 64 KiB and 1 MiB: two sizes separate latency from rate
Buffers = Sequence[EncodeBuffer]


def all_reduce(
    tensor: torch.Tensor,
    op: Any = ReduceOp.SUM,
    group: dist.ProcessGroup | None = None,
    async_op: bool = False,
    *,
    codec: CodecLike = None,
    feedback: ErrorFeedback | None = None,
    key: str | None = None,
    min_bytes: int = MIN_BYTES,
    seed: int | None = None,
    nonfinite: str = "raise",
) -> Work | None:
    """Reduces ``tensor`` over all ranks in place; all ranks end with identical bits.

    Args:
        tensor: A float32, float16 or bfloat16 tensor with any strides, on the CPU or a GPU.
        op: SUM or AVG; the average is taken after decoding. Other ops and dtypes need the codec "none" or a
            policy, and are sent uncompressed.
        group: The process group; None is the default group.
        async_op: Return a `Work` instead of waiting.
        codec: A codec, its string, a policy or "auto". None: the codec of ``feedback``, or int8.
        feedback: Keeps the residual, in units of the sum.
        key: Name of the residual. Give each tensor its own; calls without a key share one.
        min_bytes: Smaller tensors are sent uncompressed; `CallStats.reason` says why a call was.
        seed: Seed of the run, from which stochastic codecs derive theirs. None: 0.
        nonfinite: "raise", or "zero" to only set `CallStats.nonfinite`. Either way, blocks with NaN or
            infinity count as zeros.

    Returns:
        A `Work` if ``async_op`` is set, otherwise None.

    Raises:
        NonFiniteError: On all ranks after the call, if any rank's input is not finite.
        PeerError: Ranks made different calls, or a peer did not answer.
        FrameError: A packet was corrupt.

    Example:
        >>> import dance.distributed as dd
        >>> dd.all_reduce(grad, dist.ReduceOp.AVG, codec="int8")
    """
    usual = min_bytes is MIN_BYTES and seed is None and nonfinite == "raise" and feedback is None
    if usual and codec == "none" and op is _SUM and not async_op and sum_at_once(tensor, group):
        return None
    check_tensors("all_reduce", tensor)
    return all_reduce_bundles(
        [one_bundle(tensor, codec, key)], op, group, async_op, feedback, min_bytes, seed, nonfinite
    )


def all_reduce_coalesced(
    tensors: Sequence[torch.Tensor],
    op: Any = ReduceOp.SUM,
    group: dist.ProcessGroup | None = None,
    async_op: bool = False,
    *,
    codec: CodecLike | Sequence[CodecLike] = None,
    feedback: ErrorFeedback | None = None,
    keys: Sequence[str] | None = None,
    min_bytes: int = MIN_BYTES,
    seed: int | None = None,
    nonfinite: str = "raise",
) -> Work | None:
    """Reduces several tensors in the same messages. Options, result and errors are those of `all_reduce`.

    Tensors with the same codec are encoded as one vector, so blocks and selections span them. Tensors that
    are adjacent in memory, as in a DDP bucket, are not copied.

    Args:
        tensors: Tensors of one dtype, reduced in place.
        codec: One codec for all tensors, or a list with one for each.
        keys: A distinct residual name for each tensor; required with ``feedback``. Later calls may group the
            tensors differently.
        min_bytes: Applies to the total size.

    Example:
        >>> dd.all_reduce_coalesced([weight.grad, bias.grad], codec=["int8", "bf16"])
    """
    codecs: list[CodecLike] = list(codec) if isinstance(codec, (list, tuple)) else [codec] * len(tensors)
    if not tensors or len(codecs) != len(tensors):
        raise ValueError(
            f"all_reduce_coalesced: expected a codec for each tensor, got {len(tensors)} and {len(codecs)}"
        )
    if feedback is not None and (keys is None or len(set(keys)) != len(tensors)):
        raise ValueError("all_reduce_coalesced: feedback needs keys, a different one for each tensor")
    check_tensors("all_reduce_coalesced", *tensors)
    names = [None] * len(tensors) if keys is None else keys
    bundles = [one_bundle(*each) for each in zip(tensors, codecs, names, strict=True)]
    return all_reduce_bundles(bundles, op, group, async_op, feedback, min_bytes, seed, nonfinite)


def all_reduce_bundles(
    bundles: Sequence[Bundle],
    op: Any = ReduceOp.SUM,
    *options: Any,
    two_hops: bool = False,
    window_nbytes: int | None = None,
) -> Work | None:
    """Reduces the tensors of ``bundles`` in place; ``two_hops`` is that of `AllReduce`.

    With ``window_nbytes`` the call takes little memory: see `AllReduce` and `Request.scattered`.
    """
    algorithm = partial(AllReduce, two_hops=two_hops, window_nbytes=window_nbytes)
    check_op("all_reduce", op)
    plain = ReduceOp.SUM if op == ReduceOp.AVG else op  # gloo has no AVG
    return run(
        Request(
            *options,
            collective="all_reduce",
            inputs=bundles,
            op=op,
            direct=lambda own, x, out, async_op: dist.all_reduce(x, plain, group=own, async_op=async_op),
            two_hops=two_hops,
            scattered=window_nbytes is not None,
            on_host=lambda call, buffers, out: algorithm(call, buffers).run(),
            on_device=lambda call, buffers, out: call.all_reduce(buffers),
        )
    )


def reduce_scatter_tensor(
    output: torch.Tensor,
    input: torch.Tensor,
    op: Any = ReduceOp.SUM,
    group: dist.ProcessGroup | None = None,
    async_op: bool = False,
    *,
    codec: CodecLike = None,
    feedback: ErrorFeedback | None = None,
    key: str | None = None,
    min_bytes: int = MIN_BYTES,
    seed: int | None = None,
    nonfinite: str = "raise",
) -> Work | None:
    """Reduces a tensor and scatters equal shards. Options, result and errors are those of `all_reduce`.

    Args:
        output: Receives this rank's shard.
        input: World size times the elements of ``output``. ``feedback`` keeps a residual for all of it.

    Example:
        >>> dd.reduce_scatter_tensor(shard, grad, codec="int8")
    """
    check_tensors("reduce_scatter_tensor", output, input)
    check_op("reduce_scatter_tensor", op)
    world = group_and_state(group)[1].world
    if output.numel() * world != input.numel():
        raise ValueError(
            f"reduce_scatter_tensor: expected {world} times {output.numel()} elements to reduce, "
            f"got {input.numel()}"
        )
    plain = ReduceOp.SUM if op == ReduceOp.AVG else op
    options = group, async_op, feedback, min_bytes, seed, nonfinite
    return run(
        Request(
            *options,
            collective="reduce_scatter",
            inputs=[one_bundle(input, codec, key)],
            outputs=[output],
            op=op,
            direct=lambda own, x, out, later: torch_reduce_scatter(out, x, plain, group=own, async_op=later),
            on_host=lambda call, buffers, out: AllReduce(call, buffers, out).run(),
            on_device=lambda call, buffers, out: call.reduce_scatter(buffers[0], out),
        )
    )


def all_gather_into_tensor(
    output: torch.Tensor | None = None,
    input: torch.Tensor | None = None,
    group: dist.ProcessGroup | None = None,
    async_op: bool = False,
    *,
    output_tensor: torch.Tensor | None = None,
    input_tensor: torch.Tensor | None = None,
    codec: CodecLike = None,
    feedback: ErrorFeedback | None = None,
    key: str | None = None,
    min_bytes: int = MIN_BYTES,
    seed: int | None = None,
    nonfinite: str = "raise",
) -> Work | None:
    """Concatenates the inputs of all ranks. Options, result and errors are those of `all_reduce`.

    Args:
        output: Receives the decoded inputs in rank order, including this rank's. Alias: ``output_tensor``.
        input: This rank's tensor. Alias: ``input_tensor``.

    Example:
        >>> dd.all_gather_into_tensor(weights, shard, codec="int8")
    """
    name = "all_gather_into_tensor"
    output = _either(name, output=output, output_tensor=output_tensor)
    input = _either(name, input=input, input_tensor=input_tensor)
    check_tensors(name, output, input)
    world = group_and_state(group)[1].world
    if output.numel() != world * input.numel():
        raise ValueError(
            f"{name}: expected an output of {world} times {input.numel()} elements, got {output.numel()}"
        )
    bundle = one_bundle(input, codec, key)
    return _all_gather([output], bundle, group, async_op, feedback, min_bytes, seed, nonfinite)


def _either(caller: str, **names: torch.Tensor | None) -> torch.Tensor:
    """Returns the argument that was passed under one of its two names."""
    given = [each for each in names.values() if each is not None]
    if len(given) != 1:
        how = "both names" if given else "neither"
        raise TypeError(f"{caller}: expected either {' or '.join(names)}, got {how}")
    return given[0]


def all_gather(
    tensor_list: Sequence[torch.Tensor],
    tensor: torch.Tensor,
    group: dist.ProcessGroup | None = None,
    async_op: bool = False,
    *,
    codec: CodecLike = None,
    feedback: ErrorFeedback | None = None,
    key: str | None = None,
    min_bytes: int = MIN_BYTES,
    seed: int | None = None,
    nonfinite: str = "raise",
) -> Work | None:
    """Gathers a tensor from each rank. Options, result and errors are those of `all_reduce`.

    Args:
        tensor_list: One output per rank, each the size of ``tensor``.
        tensor: This rank's tensor.

    Example:
        >>> dd.all_gather([torch.empty_like(x) for _ in range(world)], x, codec="int8")
    """
    check_tensors("all_gather", tensor, *tensor_list)
    world, sizes = group_and_state(group)[1].world, [each.numel() for each in tensor_list]
    if sizes != [tensor.numel()] * world:
        raise ValueError(
            f"all_gather: expected {world} tensors of {tensor.numel()} elements for the results, "
            f"got {len(sizes)} of {sizes}"
        )
    bundle = one_bundle(tensor, codec, key)
    return _all_gather(tensor_list, bundle, group, async_op, feedback, min_bytes, seed, nonfinite)


def _all_gather(outputs: Sequence[torch.Tensor], bundle: Bundle, *options: Any) -> Work | None:
    numel = bundle.numel

    def on_host(call: WireCall, buffers: Buffers, out: torch.Tensor) -> None:
        places = [out[rank * numel : (rank + 1) * numel] for rank in range(call.world)]
        peers = {rank: places[rank] for rank in call.peers}
        plan = SendPlan(span=(0, numel), targets=call.peers)
        Spread(call=call, buffer=buffers[0], plans=[plan], places=peers, own=places[call.rank]).run()

    return run(
        Request(
            *options,
            collective="all_gather",
            inputs=[bundle],
            outputs=outputs,
            direct=lambda own, x, out, async_op: torch_all_gather(out, x, group=own, async_op=async_op),
            on_host=on_host,
            on_device=lambda call, buffers, out: call.all_gather(buffers[0], out),
        )
    )


def broadcast(
    tensor: torch.Tensor,
    src: int | None = None,
    group: dist.ProcessGroup | None = None,
    async_op: bool = False,
    group_src: int | None = None,
    *,
    codec: CodecLike = None,
    feedback: ErrorFeedback | None = None,
    key: str | None = None,
    min_bytes: int = MIN_BYTES,
    seed: int | None = None,
    nonfinite: str = "raise",
) -> Work | None:
    """Sends a tensor from one rank to all. Options, result and errors are those of `all_reduce`.

    Args:
        tensor: Overwritten with the decoded tensor on every rank, including the source.
        src: Global rank of the source.
        group_src: Its rank in ``group``, instead of ``src``.

    Example:
        >>> dd.broadcast(weights, src=0, codec="bf16")
    """
    check_tensors("broadcast", tensor)
    of, state = group_and_state(group)
    if (src is None) == (group_src is None):
        raise ValueError(f"broadcast: expected either src or group_src, got {src} and {group_src}")
    name, given, ranks = "group_src", group_src, list(range(state.world))
    if src is not None:
        name, given, ranks = "src", src, dist.get_process_group_ranks(of)
    if given not in ranks:
        raise ValueError(f"broadcast: expected as {name} one of the ranks {ranks}, got {given!r}")
    root = ranks.index(given)

    def on_host(call: WireCall, buffers: Buffers, out: torch.Tensor) -> None:
        if call.rank != root:
            Spread(call=call, buffer=buffers[0], plans=[], places={root: out}).run()
            return
        plan = SendPlan(span=(0, out.numel()), targets=call.peers)
        Spread(call=call, buffer=buffers[0], plans=[plan], places={}, own=out).run()

    options = group, async_op, feedback, min_bytes, seed, nonfinite
    return run(
        Request(
            *options,
            collective="broadcast",
            inputs=[one_bundle(tensor, codec, key)],
            source=root,
            num_targets=None if state.rank == root else 0,
            direct=lambda own, x, out, later: dist.broadcast(x, group=own, group_src=root, async_op=later),
            on_host=on_host,
            on_device=lambda call, buffers, out: call.broadcast(buffers[0], root),
        )
    )


def all_to_all_single(
    output: torch.Tensor,
    input: torch.Tensor,
    output_split_sizes: Sequence[int] | None = None,
    input_split_sizes: Sequence[int] | None = None,
    group: dist.ProcessGroup | None = None,
    async_op: bool = False,
    *,
    codec: CodecLike = None,
    min_bytes: int = MIN_BYTES,
    seed: int | None = None,
    nonfinite: str = "raise",
) -> Work | None:
    """Sends part r of ``input`` to rank r. Options, result and errors are those of `all_reduce`.

    Args:
        output: Receives one part from each rank. This rank's own part is not compressed.
        input: Split along dimension 0.
        output_split_sizes: Rows from each rank; None for equal parts.
        input_split_sizes: Rows for each rank. If one rank passes split sizes, all must, and ``min_bytes`` is
            ignored.

    Raises:
        ValueError: A policy is combined with split sizes; ranks could choose different codecs.

    Example:
        >>> dd.all_to_all_single(received, tokens, codec="fp8")
    """
    check_tensors("all_to_all_single", output, input)
    state = group_and_state(group)[1]
    # Equal parts are an empty list, as in torch.
    input_sizes = [] if input_split_sizes is None else list(input_split_sizes)
    output_sizes = [] if output_split_sizes is None else list(output_split_sizes)
    if input_sizes or output_sizes:
        min_bytes = 0
        if policy_of(codec, state, feedback=False) is not None:
            raise ValueError(
                "all_to_all_single: with split sizes ranks would ask a policy about inputs of different "
                f"sizes; pass a codec such as 'int8' or 'none', got {codec!r}"
            )
    given = _splits("input", input, input_sizes, state.world)
    taken = _splits("output", output, output_sizes, state.world)

    def direct(own: dist.ProcessGroup, x: torch.Tensor, out: torch.Tensor, async_op: bool) -> Any:
        to, of = ([stop - start for start, stop in spans] for spans in (taken, given))
        return dist.all_to_all_single(out, x, to, of, group=own, async_op=async_op)

    def copy_own(buffer: EncodeBuffer, out: torch.Tensor) -> None:
        out[slice(*taken[state.rank])].copy_(buffer.values[slice(*given[state.rank])])

    def on_host(call: WireCall, buffers: Buffers, out: torch.Tensor) -> None:
        plans = [SendPlan(span=given[rank], targets=[rank]) for rank in call.peers]
        places = {rank: out[slice(*taken[rank])] for rank in call.peers}
        Spread(call=call, buffer=buffers[0], plans=plans, places=places, encode_first=True).run()
        copy_own(buffers[0], out)

    def on_device(call: DeviceCall, buffers: Buffers, out: torch.Tensor) -> None:
        places = {rank: out[slice(*span)] for rank, span in enumerate(taken)}
        call.all_to_all(buffers[0], given, places)
        copy_own(buffers[0], out)

    options = group, async_op, None, min_bytes, seed, nonfinite
    return run(
        Request(
            *options,
            collective="all_to_all",
            inputs=[one_bundle(input, codec, None)],
            outputs=[output],
            direct=direct,
            on_host=on_host,
            on_device=on_device,
        )
    )


def _splits(name: str, tensor: torch.Tensor, sizes: list[int], world: int) -> list[tuple[int, int]]:
    """Returns the span of elements of each rank's part."""
    rows = tensor.shape[0] if tensor.dim() else 1
    if not sizes:
        if rows % world:
            raise ValueError(
                f"all_to_all_single: {rows} rows of the {name} make no {world} equal parts; "
                f"pass {name}_split_sizes"
            )
        sizes = [rows // world] * world
    if len(sizes) != world or sum(sizes) != rows or min(sizes) < 0:
        raise ValueError(
            f"all_to_all_single: expected {name}_split_sizes for {world} ranks that sum up to {rows}, "
            f"got {sizes}"
        )
    row = tensor.numel() // rows if rows else 0
    ends = [row * sum(sizes[: rank + 1]) for rank in range(world)]
    return [(end - row * size, end) for end, size in zip(ends, sizes, strict=True)]


def neighbor_exchange(
    tensor_list: Sequence[torch.Tensor],
    tensor: torch.Tensor,
    neighbors: Sequence[int],
    *,
    sources: Sequence[int] | None = None,
    codec: CodecLike = None,
    group: dist.ProcessGroup | None = None,
    async_op: bool = False,
    feedback: ErrorFeedback | None = None,
    key: str | None = None,
    seed: int | None = None,
    nonfinite: str = "raise",
) -> Work | None:
    """Sends a tensor to selected ranks. Options, result and errors are those of `all_reduce`.

    All ranks of the group call it, even those without neighbors. Small tensors are compressed too.

    Args:
        tensor_list: One output per source, each the size of ``tensor``.
        tensor: The tensor to send.
        neighbors: Group ranks to send to.
        sources: Group ranks that send to this one; by default ``neighbors``.

    Example:
        >>> dd.neighbor_exchange([received], x, [(rank + 1) % world], sources=[(rank - 1) % world])
    """
    check_tensors("neighbor_exchange", tensor, *tensor_list)
    state = group_and_state(group)[1]
    given = list(neighbors) if sources is None else list(sources)
    for rank in (*neighbors, *given):
        if not 0 <= rank < state.world or rank == state.rank:
            raise ValueError(
                f"neighbor_exchange: expected other ranks of the group's {state.world}, got {rank} "
                f"at rank {state.rank}"
            )
    if len(set(given)) != len(given) or len(set(neighbors)) != len(neighbors):
        raise ValueError("neighbor_exchange: expected each neighbor once; send more in one tensor")
    numel = tensor.numel()
    if len(tensor_list) != len(given) or any(each.numel() != numel for each in tensor_list):
        raise ValueError(
            f"neighbor_exchange: expected {len(given)} tensors of {numel} elements for the results"
        )

    def places(out: torch.Tensor) -> dict[int, torch.Tensor]:
        return {rank: out[k * numel : (k + 1) * numel] for k, rank in enumerate(given)}

    def on_host(call: WireCall, buffers: Buffers, out: torch.Tensor) -> None:
        plans = [SendPlan(span=(0, numel), targets=list(neighbors))] if neighbors else []
        Spread(call=call, buffer=buffers[0], plans=plans, places=places(out), empty_headers=False).run()

    options = group, async_op, feedback, 0, seed, nonfinite
    return run(
        Request(
            *options,
            collective="neighbor_exchange",
            inputs=[one_bundle(tensor, codec, key)],
            outputs=list(tensor_list) or [tensor.new_empty(0)],
            num_targets=len(neighbors),
            direct=None,
            on_host=on_host,
            on_device=lambda call, buffers, out: call.neighbors(buffers[0], neighbors, places(out)),
        )
    )


def stats(group: dist.ProcessGroup | None = None) -> dict[str, Any]:
    """Returns running totals of this rank in ``group``: calls, compressed, direct, failed, nonfinite,
    bytes_sent, bytes_received, raw_bytes, seconds, encode_s, decode_s, check_s, wire_s, agreements,
    under_min_bytes, by_reason, by_codec, by_collective.
    """
    return group_and_state(group)[1].totals.read()


def policy(group: dist.ProcessGroup | None = None, *, feedback: bool = False) -> Policy:
    """Returns the policy behind ``codec="auto"`` in ``group``, for calls without or with feedback.

    Its `explain` says what it would choose for a `Send` and why, its log what it chose. `state_dict` and
    `load_state_dict` carry it over to a resumed run, at all ranks alike.
    """
    found: Policy = policy_of("auto", group_and_state(group)[1], feedback=feedback)
    return found


def links(group: dist.ProcessGroup | None = None) -> dict[int, LinkMeter]:
    """Returns the meters of the links to this rank by the group rank of the sender; do not change them.

    Compressed collectives record the bytes and durations of payloads. A link over which nothing has arrived
    yet is missing. Raises ValueError in a group without gloo, whose messages are not measured.
    """
    state = group_and_state(group)[1]
    meters = dict(state.wire.links)
    return {source: meter for (source, target), meter in sorted(meters.items()) if target == state.rank}


def probe(group: dist.ProcessGroup | None = None) -> None:
    """Measures the link from the previous rank of the ring, before there is anything to send.

    All ranks call it together. Each sends the next one 64 KiB and 1 MiB in turn, three times, uncompressed,
    and the receiver measures every payload. `links` has the result, and `stats` counts the messages as
    neighbor_exchange. A small all-reduce then finds the slowest link, which ``codec="auto"`` assumes until it
    has measured a call.
    """
    of, state = group_and_state(group)
    if state.world == 1:
        return
    following, previous = (state.rank + 1) % state.world, (state.rank - 1) % state.world
    for _ in range(_PROBES):
        for numel in _PROBE_NUMELS:
            received, sent = (torch.zeros(numel, dtype=torch.float32, device="cpu") for _ in range(2))
            neighbor_exchange([received], sent, [following], sources=[previous], codec="none", group=of)
    estimate = state.wire.links[previous, state.rank].estimate()
    link = (0.0, 0.0) if estimate is None else (1.0 / estimate.rate_mbps, estimate.latency_s)
    slowest = torch.tensor(link, dtype=torch.float64, device="cpu")  # seconds per 10^6 bits, and latency
    dist.all_reduce(slowest, dist.ReduceOp.MAX, group=of)
    seconds, latency_s = slowest.tolist()
    for feedback in (False, True):
        auto = policy_of("auto", state, feedback=feedback)
        if seconds > 0.0 and auto.link_estimate() is None:
            auto.believe(rate_mbps=1.0 / seconds, latency_s=latency_s)
