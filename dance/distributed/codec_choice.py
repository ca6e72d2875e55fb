"""Groups the inputs of a call by codec, and decides whether compressing them is possible and worthwhile.

A bundle's codec may be a policy, which is then asked for each call. A request ``allows_direct`` if torch's
own collective may send it uncompressed.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from dance.codecs import Codec, Uncompressed
from dance.codecs import codec as to_codec
from dance.distributed.buffers import EXACT
from dance.distributed.group import GroupState
from dance.distributed.request import FLOATS, Bundle, CodecLike, Request, is_policy, join_bundles

if TYPE_CHECKING:
    from dance.distributed.policies import Choice
    from dance.distributed.policies import RepeatedChoice as RepeatedChoice

_DEFAULT_CODEC = to_codec("int8")


def choose_codecs(
    request: Request, state: GroupState, num_shares: int
) -> tuple[list[Bundle], str, list[Choice]]:
    """Joins the inputs that have the same codec into bundles, and asks policies for theirs.

    Also returns why the call goes uncompressed although a codec or a policy was given, or "", and what
    policies chose. They are asked only if the call can be compressed, and they assume that this rank sends
    1 / ``num_shares`` of its input.
    """
    by_codec: dict[Codec, list[Bundle]] = {}
    with_policy: list[Bundle] = []
    for bundle in request.inputs:
        codec = _resolve_codec(bundle, request, state)
        assert codec is not None
        if hasattr(codec, "choose"):
            with_policy.append(join_bundles([bundle], codec))
        else:
            by_codec.setdefault(to_codec(codec), []).append(bundle)

    compressed: list[Bundle] = []
    for codec, bundles in by_codec.items():
        if not isinstance(codec, Uncompressed):
            request.check_codec(codec)  # raises if it does not suit the dtype or the error feedback
            compressed += bundles
    reason = _explain_uncompressed(request, compressed, with_policy, state)
    # A call that goes uncompressed anyway may have any operation, unless it is a reduce-scatter.
    needs_sum = not reason or request.collective == "reduce_scatter"
    if compressed and needs_sum and not request.compressible:
        raise ValueError(
            f"{request.collective}: only SUM and AVG can be compressed, got {request.op}; pass codec='none'"
        )
    if reason and with_policy:
        by_codec.setdefault(EXACT, []).extend(with_policy)

    joined = [join_bundles(bundles, codec) for codec, bundles in by_codec.items()]
    if reason or not with_policy:
        return joined, reason, []
    from dance.distributed import policies  # here, so that calls without a policy do not load them

    return policies.ask(request, state, joined, with_policy, num_shares)


def asks_policy(request: Request, state: GroupState) -> bool:
    """Returns whether the only input of ``request`` names a policy, and is worth compressing."""
    [bundle] = request.inputs
    return is_policy(bundle.codec) and not _explain_uncompressed(request, [], [bundle], state)


def plan_repeated_choice(request: Request, state: GroupState) -> RepeatedChoice | None:
    """Returns what chooses for repetitions of a request that `asks_policy`, if its policy allows that."""
    from dance.distributed import policies  # here, so that calls without a policy do not load them

    codec = request.inputs[0].codec
    policy = policies.get_auto(state, feedback=False) if isinstance(codec, str) else codec
    return policies.plan_repeated_choice(policy, request, state)


def _resolve_codec(bundle: Bundle, request: Request, state: GroupState) -> CodecLike:
    """Returns the codec or policy of ``bundle``, with the default and "auto" filled in.

    The feedback and a per-layer policy may have a rule for each tensor name. The tensors of a bundle are
    encoded together, so the name of the first one decides.
    """
    feedback = request.feedback
    codec = bundle.codec
    if codec is None:
        codec = _DEFAULT_CODEC if feedback is None else feedback.codec_of(bundle.keys[0])
    if not is_policy(codec):
        return codec
    from dance.distributed import policies  # here, so that calls without a policy do not load them

    return policies.resolve(codec, bundle.keys[0] or "", state, feedback=feedback is not None)


def _explain_uncompressed(
    request: Request, compressed: Sequence[Bundle], with_policy: Sequence[Bundle], state: GroupState
) -> str:
    """Returns why the bundles go uncompressed whatever their codecs are, or an empty string."""
    bundles = [*compressed, *with_policy]
    if not bundles or not request.allows_direct:
        return ""
    if state.world == 1:
        return "one rank"
    if state.is_of_members:
        return "members"
    if not request.compressible and not compressed:  # with a named codec that is an error instead
        return "op"
    if request.first_tensor.dtype not in FLOATS:
        return "dtype"
    num_bytes = sum([bundle.numel for bundle in bundles]) * request.first_tensor.element_size()
    return "under min_bytes" if num_bytes < request.min_bytes else ""
