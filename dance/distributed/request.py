"""`Request`, one call of a collective, and the choice of its codecs."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import KW_ONLY, dataclass
from itertools import chain
from operator import index
from typing import Any, TypeAlias

import torch
import torch.distributed as dist

from dance.codecs import DTYPES, Codec, Lossless, Uncompressed
from dance.codecs import codec as to_codec
from dance.codecs.feedback import ErrorFeedback
from dance.distributed.buffers import EncodeBuffer
from dance.distributed.device import DeviceCall
from dance.distributed.group import GroupState
from dance.distributed.wire_call import WireCall
from dance.distributed.work import CallStats
from dance.plan import plan
from dance.policy import Auto, Outcome, Send
from dance.policy.per_layer import for_tensor

# A string, a codec or a policy (`dance.policy`); "auto" is one Auto policy per group. None: the codec of the
# feedback, with its warm-up, or int8 without feedback.
CodecLike: TypeAlias = "str | Codec | Any | None"
NONE = Uncompressed()
_DEFAULT = to_codec("int8")


@dataclass
class Bundle:
    """Tensors that are encoded as one vector, and the ``keys`` and ``shapes`` of their residuals.

    ``codec`` is the caller's argument; in the bundles that `choose_codecs` returns it is a `Codec`. If a
    ``policy`` chose it for ``send``, the policy learns the bundle's ``share`` of the call's cost. A tensor
    may hold several arrays, back to back, each with a key and a shape.
    """

    codec: Any
    tensors: Sequence[torch.Tensor]
    keys: tuple[str | None, ...]
    shapes: tuple[torch.Size, ...]
    policy: Any = None
    send: Send | None = None
    share: float = 1.0

    @property
    def numel(self) -> int:
        return sum(tensor.numel() for tensor in self.tensors)

    @property
    def uncompressed(self) -> bool:
        return isinstance(self.codec, Uncompressed)

    def report(self, stats: CallStats) -> None:
        """Reports the measured cost to the policy, unless the call ran in another way than it chose."""
        if self.uncompressed == (stats.algorithm == "direct"):
            outcome = Outcome(
                seconds=self.share * stats.seconds,
                encode_s=self.share * stats.encode_s,
                decode_s=self.share * stats.decode_s,
                wire_bytes=round(self.share * stats.bytes_received),
                wire_s=None if stats.wire_s is None else self.share * stats.wire_s,
            )
            self.policy.observe(self.send, self.codec, outcome)


def one_bundle(tensor: torch.Tensor, codec: CodecLike, key: str | None) -> Bundle:
    """Returns the bundle of a single tensor."""
    return Bundle(codec, (tensor,), (key,), (tensor.shape,))


def join(bundles: Sequence[Bundle], codec: CodecLike) -> Bundle:
    """Returns the tensors of all bundles in one."""
    if len(bundles) == 1:  # keeps the tuples, by which `buffers` finds residuals again
        return Bundle(codec, bundles[0].tensors, bundles[0].keys, bundles[0].shapes)
    return Bundle(
        codec,
        list(chain.from_iterable(bundle.tensors for bundle in bundles)),
        tuple(chain.from_iterable(bundle.keys for bundle in bundles)),
        tuple(chain.from_iterable(bundle.shapes for bundle in bundles)),
    )


@dataclass
class Request:
    """One call of a collective: the caller's arguments, and three ways to execute it.

    ``direct(group, x, out, async_op)`` is torch's own collective (None: there is none, so that uncompressed
    data is sent in packets too); ``on_host`` sends packets over gloo, ``on_device`` payloads over NCCL.

    ``outputs`` None: the result replaces the inputs. ``op`` None: nothing is reduced. ``source``: the root of
    a broadcast. ``num_targets``: number of ranks that receive this rank's input, if the collective does not
    determine it. ``two_hops``: see `AllReduce`. ``scattered``: an all-reduce of CPU tensors reads and writes
    them in place, without a concatenated copy. In a two-level call ``between`` replaces the group's state,
    and this rank sends ``shares[0]`` of ``shares[1]`` parts of the input.
    """

    group: dist.ProcessGroup | None
    async_op: bool
    feedback: ErrorFeedback | None
    min_bytes: int
    seed: int | None
    nonfinite: str
    _: KW_ONLY
    collective: str
    inputs: Sequence[Bundle]
    direct: Callable[[dist.ProcessGroup, torch.Tensor, torch.Tensor, bool], Any] | None
    on_host: Callable[[WireCall, Sequence[EncodeBuffer], torch.Tensor], None]
    on_device: Callable[[DeviceCall, Sequence[EncodeBuffer], torch.Tensor], None]
    outputs: Sequence[torch.Tensor] | None = None
    op: Any = None
    source: int | None = None
    num_targets: int | None = None
    two_hops: bool = False
    scattered: bool = False
    between: GroupState | None = None
    shares: tuple[int, int] = (1, 1)

    def __post_init__(self) -> None:
        self.first = self.inputs[0].tensors[0]  # all tensors have its dtype and device
        self.mean = bool(self.op == dist.ReduceOp.AVG)
        self.divides = self.mean and self.between is None  # a two-level call divides by itself
        # Sums, and collectives that only move data; other reductions cannot be compressed.
        self.compressible = self.op is None or self.mean or bool(self.op == dist.ReduceOp.SUM)

    def check(self) -> None:
        """Raises ValueError for invalid arguments."""
        name, feedback, first = self.collective, self.feedback, self.first
        if self.nonfinite not in ("raise", "zero"):
            raise ValueError(f"{name}: expected nonfinite 'raise' or 'zero', got {self.nonfinite!r}")
        if feedback is not None and not isinstance(feedback, ErrorFeedback):
            raise ValueError(
                f"{name}: expected a dance.ErrorFeedback as feedback, got {type(feedback).__name__}"
            )
        if self.seed is not None and not (_is_count(self.seed) and self.seed < 1 << 64):
            raise ValueError(f"{name}: expected a seed in [0, 2^64), got {self.seed!r}")
        if not _is_count(self.min_bytes):
            raise ValueError(f"{name}: expected min_bytes as a number of at least 0, got {self.min_bytes!r}")
        for tensor in chain(*(bundle.tensors for bundle in self.inputs), self.outputs or ()):
            if tensor.dtype != first.dtype or tensor.device != first.device:
                raise ValueError(
                    f"{name}: expected tensors of one dtype and device, got {first.dtype} on {first.device} "
                    f"and {tensor.dtype} on {tensor.device}; convert them, or make a call for each"
                )
        if self.mean and not (first.is_floating_point() or first.is_complex()):
            raise ValueError(
                f"{name}: AVG needs a floating-point dtype, got {dtype_text(first)}; cast first, or pass "
                "op=ReduceOp.SUM"
            )
        if feedback is not None and not self.compressible:
            raise ValueError(f"{name}: feedback needs SUM or AVG, got {self.op}; pass feedback=None")

    def check_codec(self, codec: Codec) -> None:
        """Raises ValueError if ``codec`` cannot encode the tensors or cannot be used with the feedback."""
        if isinstance(codec, Uncompressed):
            return
        dtype = dtype_text(self.first)
        if isinstance(codec, Lossless) and self.op is not None:
            raise ValueError(
                f"{self.collective}: lossless is for broadcast and gathers; for exact sums pass 'none'"
            )
        if dtype not in DTYPES and not (isinstance(codec, Lossless) and self.direct):
            raise ValueError(
                f"{self.collective}: {codec} takes float32, float16 or bfloat16, got {dtype}; "
                "cast first or pass codec='none'"
            )
        if self.feedback is not None and not codec.bounded:
            raise ValueError(
                f"{self.collective}: the residuals of {codec} have no bound; pass another codec or no "
                "feedback"
            )


def choose_codecs(request: Request, state: GroupState) -> tuple[list[Bundle], str]:
    """Joins the inputs that have the same codec into bundles, and asks policies for theirs.

    Also returns why the call goes uncompressed although a codec or a policy was given, or "". A policy is
    only asked if it has a choice.
    """
    first, name, feedback = request.inputs[0], request.collective, request.feedback
    if len(request.inputs) == 1 and (first.uncompressed or first.codec == NONE.name):
        return [join(request.inputs, NONE)], ""
    named: dict[Codec, list[Bundle]] = {}
    asked: dict[int, tuple[Any, list[Bundle]]] = {}
    for bundle in request.inputs:
        given = bundle.codec
        if given is None:
            given = _DEFAULT if feedback is None else feedback.codec_of(bundle.keys[0])
        elif hasattr(given, "choose"):
            given, _ = for_tensor(given, bundle.keys[0] or "")
        policy = policy_of(given, state, feedback=feedback is not None)
        if policy is not None:
            asked.setdefault(id(policy), (policy, []))[1].append(bundle)
        else:
            named.setdefault(given if isinstance(given, Codec) else to_codec(given), []).append(bundle)
    compressed: list[Bundle] = []
    for codec, bundles in named.items():
        request.check_codec(codec)
        if not isinstance(codec, Uncompressed):
            compressed += bundles
    wanted = [*compressed, *chain.from_iterable(bundles for _, bundles in asked.values())]
    reason = ""
    if wanted and request.direct:
        reason = _reason_uncompressed(request, wanted, state.world, named=bool(compressed))
    if compressed and not request.compressible and (not reason or name == "reduce_scatter"):
        raise ValueError(f"{name}: only SUM and AVG can be compressed, got {request.op}; pass codec='none'")
    if reason:
        for _, bundles in asked.values():
            named.setdefault(NONE, []).extend(bundles)
        asked = {}
    chosen = [join(bundles, codec) for codec, bundles in named.items()]
    dtype, two_hops = dtype_text(request.first), request.two_hops
    for policy, bundles in asked.values():
        bundle = join(bundles, None)
        bundle.policy = policy
        bundle.send = Send(
            kind=name,
            target=bundle.keys[0] or "",
            round=state.agreement(policy).begin(),
            numel=-(-bundle.numel // request.shares[1]),
            world=state.world,
            dtype=dtype,
            feedback=feedback is not None,
            device=state.route(request.first.device)[0].type,
            two_hops=two_hops,
        )
        bundle.codec = policy.choose(bundle.send)
        request.check_codec(bundle.codec)
        chosen.append(bundle)
        if bundle.uncompressed and request.direct:
            reason = "policy"  # for all bundles: if large ones gain nothing, a second message won't pay
    if asked and len(chosen) > 1:
        sizes = []
        for bundle in chosen:
            codec = NONE if reason else bundle.codec
            cost = plan(name, codec, bundle.numel, state.world, dtype=dtype, two_hops=two_hops)
            sizes.append(cost.bytes_sent)
        for bundle, size in zip(chosen, sizes, strict=True):
            bundle.share = size / max(1, sum(sizes))
    return chosen, reason


def _reason_uncompressed(request: Request, wanted: Sequence[Bundle], world: int, *, named: bool) -> str:
    """Returns why ``wanted`` go uncompressed whatever their codecs are, or "". ``named``: the caller named a
    codec, so that another op than SUM and AVG is an error instead.
    """
    if world == 1:
        return "one rank"
    if not request.compressible and not named:
        return "op"
    if dtype_text(request.first) not in DTYPES:
        return "dtype"
    num_bytes = sum(bundle.numel for bundle in wanted) * request.first.element_size()
    return "under min_bytes" if num_bytes < request.min_bytes else ""


def policy_of(given: CodecLike, state: GroupState, *, feedback: bool) -> Any:
    """Returns the policy that ``given`` names or is; None for a codec."""
    if isinstance(given, str) and given.strip().partition(":")[0].lower() == "auto":
        if given.strip() != "auto":
            raise ValueError(
                f"codec {given!r}: did you mean 'auto'? It takes no options as a text; with options pass a "
                "policy such as codec=dance.policy.Auto(budget_s=0.05)"
            )
        policy = state.auto.get(feedback)
        if policy is None:
            policy = state.auto[feedback] = Auto()
        return policy
    return given if hasattr(given, "choose") else None


def check_tensors(caller: str, *tensors: Any) -> None:
    """Raises ValueError for anything but dense torch tensors with elements in memory."""
    for tensor in tensors:
        if not isinstance(tensor, torch.Tensor):
            kind = f"{type(tensor).__module__.partition('.')[0]}.{type(tensor).__name__}".removeprefix(
                "builtins."
            )
            remedy = {
                "numpy.ndarray": "; pass torch.from_numpy(x), which shares its memory",
                "list": "; make a call for each, or one all_reduce_coalesced",
            }.get(kind, "")
            raise ValueError(f"{caller}: expected a torch tensor, got {kind}{remedy}")
        if tensor.layout is not torch.strided:
            layout = str(tensor.layout).removeprefix("torch.")
            raise ValueError(
                f"{caller}: expected a dense tensor, got layout {layout}; pass tensor.to_dense()"
            )
        if tensor.is_meta:
            raise ValueError(
                f"{caller}: a tensor on the meta device has no elements to send; make it on the CPU or a GPU"
            )


def check_op(caller: str, op: Any) -> None:
    """Raises ValueError for anything but a reduction of torch, such as a codec passed in its place."""
    if not isinstance(op, (dist.ReduceOp, type(dist.ReduceOp.SUM))):
        codec = isinstance(op, (str, Codec)) or hasattr(op, "choose")
        remedy = f"; a codec is passed by name: codec={op!r}" if codec else ""
        raise ValueError(f"{caller}: expected an op such as ReduceOp.SUM, got {op!r}{remedy}")


def _is_count(value: Any) -> bool:
    try:
        return index(value) >= 0
    except TypeError:
        return False


def dtype_text(tensor: torch.Tensor) -> str:
    """Returns the dtype without "torch."."""
    return str(tensor.dtype).removeprefix("torch.")
