"""Groups the inputs of a call by codec, and decides whether compressing them is possible and worthwhile.

A bundle's codec may be a policy, which is then asked for each call. A request ``allows_direct`` if torch's
own collective may send it uncompressed.

A call that adds nothing up is a *copy*. Its default is "auto", which then chooses only among exact codecs.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

from dance.codecs import Codec, Lossless, Uncompressed
from dance.codecs import codec as to_codec
from dance.distributed.engine.buffers import EXACT
from dance.distributed.engine.group import GroupState
from dance.distributed.engine.request import (
    FLOATS,
    Bundle,
    CodecLike,
    Request,
    is_policy,
    join_bundles,
    make_bundle,
)

if TYPE_CHECKING:
    from dance.distributed.engine.policies import Choice
    from dance.distributed.engine.policies import RepeatedChoice as RepeatedChoice

_DEFAULT_SUM_CODEC = to_codec("int8")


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
    elif request.is_coalesced and not reason:
        by_codec, with_policy = _exempt_small_tensors(request, by_codec, with_policy)

    joined = [join_bundles(bundles, codec) for codec, bundles in by_codec.items()]
    choices: list[Choice] = []
    if with_policy and not reason:
        from dance.distributed.engine import policies  # calls without a policy do not load them

        joined, reason, choices = policies.ask(request, state, joined, with_policy, num_shares)
    if request.is_coalesced and not reason:
        joined = [part for bundle in joined for part in _separate_tensors(bundle)]
    return joined, reason, choices


def _exempt_small_tensors(
    request: Request, by_codec: Mapping[Codec, list[Bundle]], with_policy: Sequence[Bundle]
) -> tuple[dict[Codec, list[Bundle]], list[Bundle]]:
    """Returns the inputs by codec and those with a policy, after giving the small ones an exact codec."""
    kept: dict[Codec, list[Bundle]] = {}
    for codec, bundles in by_codec.items():
        for bundle in bundles:
            is_exempt = _is_small(bundle.numel, request) and not isinstance(codec, Lossless)
            kept.setdefault(EXACT if is_exempt else codec, []).append(bundle)
    kept_with_policy = []
    for bundle in with_policy:
        if _is_small(bundle.numel, request):
            kept.setdefault(EXACT, []).append(bundle)
        else:
            kept_with_policy.append(bundle)
    return kept, kept_with_policy


def _separate_tensors(bundle: Bundle) -> list[Bundle]:
    """Returns a bundle for each tensor that has elements, unless the codec is exact."""
    if isinstance(bundle.codec, (Uncompressed, Lossless)) or not bundle.numel:
        return [bundle]
    tensors_and_keys = zip(bundle.tensors, bundle.keys, strict=True)
    return [make_bundle(tensor, bundle.codec, key) for tensor, key in tensors_and_keys if tensor.numel()]


def list_policies(request: Request, state: GroupState) -> list[CodecLike]:
    """Returns the policies that `choose_codecs` may ask about ``request``."""
    codecs = [_resolve_codec(bundle, request, state) for bundle in request.inputs]
    is_uncompressed = _explain_uncompressed(request, [], request.inputs, state)
    return [] if is_uncompressed else [codec for codec in codecs if hasattr(codec, "choose")]


def plan_repeated_choice(policy: object, request: Request, state: GroupState) -> RepeatedChoice | None:
    """Returns what asks ``policy`` for repetitions of ``request``, if both allow that."""
    from dance.distributed.engine import policies  # calls without a policy do not load them

    is_simple = len(request.inputs) == 1 and request.feedback is None and not request.async_op
    is_fixed = request.inputs[0].codec is policy or not hasattr(request.inputs[0].codec, "choose")  # no rules
    return policies.plan_repeated_choice(policy, request, state) if is_simple and is_fixed else None


def _resolve_codec(bundle: Bundle, request: Request, state: GroupState) -> CodecLike:
    """Returns the codec or policy of ``bundle``, with the default and "auto" filled in.

    The feedback and a per-layer policy may have a rule for each tensor name. The tensors of a bundle are
    encoded together, so the name of the first one decides.
    """
    feedback = request.feedback
    codec = bundle.codec
    if codec is None and feedback is not None:
        codec = feedback.codec_of(bundle.keys[0])
    elif _is_default_copy(request):
        codec = "auto"
    elif codec is None:
        codec = _DEFAULT_SUM_CODEC
    if not is_policy(codec):
        return codec
    from dance.distributed.engine import policies  # calls without a policy do not load them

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
    numels = [bundle.numel for bundle in bundles]
    if _is_small(max(numels) if request.is_coalesced else sum(numels), request):
        return "under min_bytes"
    if _is_default_copy(request) and not state.may_be_slow(request.first_tensor.device):
        return "fast link"
    return ""


def _is_small(numel: int, request: Request) -> bool:
    return numel * request.first_tensor.element_size() < request.min_bytes


def _is_default_copy(request: Request) -> bool:
    return request.op is None and request.feedback is None and request.inputs[0].codec is None
