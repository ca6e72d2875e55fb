"""Operators `torch.ops.dance.*`, which torch.compile keeps in its graphs; this import registers them.

Payloads are uint8 tensors without a header, and codecs are strings, so pass codec, shape, dtype and seed
again to decode. An operator takes several microseconds longer than the plain function, such as
`dance.encode`: use those in eager code. A new shape triggers recompilation. Codecs whose packets vary in size
(threshold, dgc) raise ValueError, because a graph needs the size of a payload in advance.

Seeds are int64 here; a negative one means seed + 2^64. With nonfinite="raise" an encode on CUDA waits for its
kernel.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Sequence
from inspect import signature
from typing import Any

from dance.errors import needed_by

with needed_by(__name__):
    import torch
    from torch import Tensor
    from torch._library.custom_ops import CustomOpDef

from dance.codecs import Codec, codec, coding
from dance.codecs.arrays import kind_of
from dance.codecs.packet import Packet

# With nonfinite="raise" an encode waits for its kernel, which the capture of a CUDA graph forbids. Versions
# of torch without the tag capture it nevertheless (mode="reduce-overhead").
_ENCODE_OPTIONS: dict[str, Any] = {}
if hasattr(torch.Tag, "cudagraph_unsafe") and "tags" in signature(torch.library.custom_op).parameters:
    _ENCODE_OPTIONS["tags"] = (torch.Tag.cudagraph_unsafe,)

_DTYPES = (torch.float32, torch.float16, torch.bfloat16)
_NUM_SEEDS = 1 << 64
_ENCODE_SCHEMA = "int seed=0, str nonfinite='raise') -> Tensor"
_DECODE_SCHEMA = "int seed=0, float weight=1.0)"
_REDUCE_SCHEMA = "ScalarType dtype=float32, int[] seeds=[], bool mean=False"


def _parse_codec(text: str) -> Codec:
    """Returns the codec named by ``text``. Raises ValueError unless its payloads have a fixed size."""
    parsed_codec = codec(text)
    if not parsed_codec.fixed_size:
        raise ValueError(
            f"torch.ops.dance: the size of a {parsed_codec.name} packet is not known in advance; use topk "
            "or rice:bits=4, or dance.encode outside the compiled part"
        )
    return parsed_codec


def _find_dtype_index(dtype: torch.dtype) -> int:
    if dtype is torch.float64:  # converted to float32
        return 0
    if dtype not in _DTYPES:
        raise ValueError(f"torch.ops.dance: expected float32, float16 or bfloat16, got {dtype}; cast first")
    return _DTYPES.index(dtype)


def _take_payload(packet: Packet) -> Tensor:
    packet.check_finite()
    payload: Tensor = packet.payload
    return payload


def _make_packet(payload: Tensor, text: str, shape: Sequence[int], dtype: torch.dtype, seed: int) -> Packet:
    packet_codec = _parse_codec(text)
    numel = math.prod(shape)
    dtype_index = _find_dtype_index(dtype)
    kind = kind_of(payload, "payload")
    spec, _, _ = packet_codec.layout(numel, dtype_index)
    packet = Packet(packet_codec, tuple(shape), spec, kind, kind.payload(payload, "payload"), numel)
    packet.seed = seed % _NUM_SEEDS
    packet._dtype = dtype_index
    return packet


def _make_packets(
    payloads: Sequence[Tensor], text: str, shape: Sequence[int], dtype: torch.dtype, seeds: Sequence[int]
) -> list[Packet]:
    _require_first(payloads)
    if seeds and len(seeds) != len(payloads):
        raise ValueError(
            f"torch.ops.dance.reduce: expected {len(payloads)} seeds, one per payload, got {len(seeds)}"
        )
    if not seeds:
        seeds = [0] * len(payloads)
    return [
        _make_packet(payload, text, shape, dtype, seed) for payload, seed in zip(payloads, seeds, strict=True)
    ]


def _require_first(payloads: Sequence[Tensor]) -> Tensor:
    if not payloads:
        raise ValueError("torch.ops.dance.reduce: expected a list of at least one payload, got an empty one")
    return payloads[0]


def _fake_payload(like: Tensor, text: str, numel: int, dtype: torch.dtype) -> Tensor:
    _, payload_nbytes, _ = _parse_codec(text).layout(numel, _find_dtype_index(dtype))
    return like.new_empty(payload_nbytes, dtype=torch.uint8)


def _fake_encode(x: Tensor, *state_and_codec: Any, **_: Any) -> Tensor:
    return _fake_payload(x, state_and_codec[-1], int(x.numel()), x.dtype)


def _fake_decode(payload: Tensor, codec: str, shape: Any, *, dtype: Any = torch.float32, **_: Any) -> Tensor:
    _parse_codec(codec)
    return payload.new_empty(shape, dtype=_DTYPES[_find_dtype_index(dtype)])


def _fake_decode_add(payload: Tensor, out: Tensor, codec: str, **_: Any) -> None:
    _parse_codec(codec)


def _fake_reduce_encode(
    payloads: Any, codec: str, shape: Any, again: str, *_: Any, dtype: Any = torch.float32, **__: Any
) -> Tensor:
    _parse_codec(codec)
    return _fake_payload(_require_first(payloads), again, math.prod(shape), dtype)


def _register_operator(schema: str, fake: Callable[..., Any]) -> Callable[[Callable[..., Any]], CustomOpDef]:
    """Registers a function under its name, with the kernel ``fake`` for tracing."""

    def register(function: Callable[..., Any]) -> CustomOpDef:
        name = f"dance::{function.__name__}"
        mutated_args = re.findall(r"\(a!\)\?? (\w+)", schema)
        tags = _ENCODE_OPTIONS if "encode" in name else {}
        operator: CustomOpDef = torch.library.custom_op(
            name, function, mutates_args=mutated_args, schema=schema, **tags
        )
        operator.register_fake(fake)
        return operator

    return register


@_register_operator(f"(Tensor x, str codec, *, {_ENCODE_SCHEMA}", _fake_encode)
def encode(x: Tensor, codec: str, *, seed: int = 0, nonfinite: str = "raise") -> Tensor:
    """Returns the payload of `dance.encode`."""
    return _take_payload(coding.encode(x, _parse_codec(codec), seed=seed % _NUM_SEEDS, nonfinite=nonfinite))


@_register_operator(f"(Tensor x, Tensor(a!) residual, str codec, *, {_ENCODE_SCHEMA}", _fake_encode)
def encode_feedback(
    x: Tensor, residual: Tensor, codec: str, *, seed: int = 0, nonfinite: str = "raise"
) -> Tensor:
    """Returns the payload of `dance.encode_feedback`; updates ``residual`` in place."""
    return _take_payload(
        coding.encode_feedback(x, residual, _parse_codec(codec), seed=seed % _NUM_SEEDS, nonfinite=nonfinite)
    )


@_register_operator(f"(Tensor x, Tensor(a!) reference, str codec, *, {_ENCODE_SCHEMA}", _fake_encode)
def encode_difference(
    x: Tensor, reference: Tensor, codec: str, *, seed: int = 0, nonfinite: str = "raise"
) -> Tensor:
    """Returns the payload of `dance.encode_difference`; updates ``reference`` in place."""
    return _take_payload(
        coding.encode_difference(
            x, reference, _parse_codec(codec), seed=seed % _NUM_SEEDS, nonfinite=nonfinite
        )
    )


@_register_operator(
    f"(Tensor payload, str codec, SymInt[] shape, *, ScalarType dtype=float32, {_DECODE_SCHEMA} -> Tensor",
    _fake_decode,
)
def decode(
    payload: Tensor,
    codec: str,
    shape: Sequence[int],
    *,
    dtype: torch.dtype = torch.float32,
    seed: int = 0,
    weight: float = 1.0,
) -> Tensor:
    """Returns ``weight`` times the decoded array; ``shape`` and ``dtype`` are those of the encoded one."""
    decoded: Tensor = coding.decode(_make_packet(payload, codec, shape, dtype, seed), weight=weight)
    return decoded


@_register_operator(
    f"(Tensor payload, Tensor(a!) out, str codec, *, ScalarType? dtype=None, {_DECODE_SCHEMA} -> ()",
    _fake_decode_add,
)
def decode_add(
    payload: Tensor,
    out: Tensor,
    codec: str,
    *,
    dtype: torch.dtype | None = None,
    seed: int = 0,
    weight: float = 1.0,
) -> None:
    """Adds ``weight`` times the decoded array to ``out``; the encoded ``dtype`` defaults to out's."""
    dtype = out.dtype if dtype is None else dtype
    coding.decode(_make_packet(payload, codec, out.shape, dtype, seed), out=out, add=True, weight=weight)


@_register_operator(
    f"(Tensor[] payloads, str codec, SymInt[] shape, *, {_REDUCE_SCHEMA}) -> Tensor",
    lambda payloads, *others, **options: _fake_decode(_require_first(payloads), *others, **options),
)
def reduce(
    payloads: Sequence[Tensor],
    codec: str,
    shape: Sequence[int],
    *,
    dtype: torch.dtype = torch.float32,
    seeds: Sequence[int] = (),
    mean: bool = False,
) -> Tensor:
    """Returns the sum or mean of the decoded arrays; randk needs ``seeds``, one per payload."""
    total: Tensor = coding.reduce(_make_packets(payloads, codec, shape, dtype, seeds), mean=mean)
    return total


@_register_operator(
    "(Tensor[] payloads, str codec, SymInt[] shape, str again, Tensor(a!)? residual=None, *, "
    f"{_REDUCE_SCHEMA}, {_ENCODE_SCHEMA}",
    _fake_reduce_encode,
)
def reduce_encode(
    payloads: Sequence[Tensor],
    codec: str,
    shape: Sequence[int],
    again: str,
    residual: Tensor | None = None,
    *,
    dtype: torch.dtype = torch.float32,
    seeds: Sequence[int] = (),
    mean: bool = False,
    seed: int = 0,
    nonfinite: str = "raise",
) -> Tensor:
    """Returns the sum or mean, encoded with the codec ``again`` and ``seed``; updates ``residual`` in place.

    The other arguments are those of `reduce`.
    """
    packets = _make_packets(payloads, codec, shape, dtype, seeds)
    sum_packet = coding.reduce(
        packets,
        codec=_parse_codec(again),
        mean=mean,
        seed=seed % _NUM_SEEDS,
        nonfinite=nonfinite,
        residual=residual,
    )
    return _take_payload(sum_packet)


@_register_operator(
    "(Tensor(a!) x, Tensor neighbour_sum, Tensor reference, float step_size) -> ()", lambda *_: None
)
def mix(x: Tensor, neighbour_sum: Tensor, reference: Tensor, step_size: float) -> None:
    """Runs `dance.mix`: x += step_size * (neighbour_sum - reference), in place."""
    coding.mix(x, neighbour_sum, reference, step_size)
