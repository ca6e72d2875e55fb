"""The options of a benchmark, and the cases that they name."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path
from typing import Literal

import dance
from dance.codecs import CODECS, Codec
from dance.codecs.base import DTYPES
from dance.lowrank.settings import LowRankCodec, is_low_rank

SUMS = ("reduce", "reduce_scatter")
OPERATIONS = ("encode", "encode_feedback", "encode_difference", "decode", "decode_add", *SUMS, "mix")
STEP = "step"  # the only operation of "lowrank"
_UNITS = {"Ki": 1 << 10, "Mi": 1 << 20, "Gi": 1 << 30}
# Codecs that have no default for an option: on Gaussian data this sends about 1 % of the elements.
_EXAMPLES = {"threshold": "threshold:value=2.5758"}
# The elements of a site's batch of 8 images, and roughly those of one slice of its discriminator.
_AC_GAN_NUMELS = {"dcgan": (8 * 28 * 28, 9400), "stylegan": (8 * 3 * 256 * 256, 1408 * 1024)}


@dataclass(frozen=True, kw_only=True)
class BenchConfig:
    """The flags of `dance bench`."""

    codec: tuple[str, ...] = ()
    """Codecs, for example int8 sign:block=64 topk:ratio=0.01; none given: every codec with its defaults.
    lowrank needs torch, and has one operation: a whole step on a square matrix."""
    operation: tuple[str, ...] = OPERATIONS
    """Operations: encode, encode_feedback, encode_difference, decode, decode_add, reduce (the sum of three
    packets and an uncompressed one, encoded again; GB/s are those of one array), reduce_scatter (the same sum
    into an array), and mix (of no codec)."""
    numel: tuple[str, ...] = ("64Ki", "1Mi", "16Mi")
    """Sizes in elements; 64Ki, 1Mi and plain numbers are understood."""
    data: tuple[Path, ...] = ()
    """Files with your own tensors, as for `dance codecs`, instead of Gaussian values. Their floats are cut or
    repeated to each size."""
    threads: int = 1
    """CPU threads."""
    device: Literal["cpu", "cuda"] = "cpu"
    """Where to measure; cuda needs a GPU and torch."""
    dtype: Literal["float32", "float16", "bfloat16"] = "float32"
    """Type of the input; residuals and references are always float32."""
    repetitions: int = 9
    """Rounds over all cases; the median of a case counts."""
    peers: bool = False
    """Also measure other installed libraries, in the same rounds (needs the source tree)."""
    json: bool = False
    """Print JSON instead of a table."""
    llama: bool = False
    """Time only a step of lowrank on the shapes of a Llama of 1.24 billion weights; it needs --device cuda.
    A GPU gets that step after the codecs, unless you name codecs, operations or sizes."""
    ac_gan: tuple[Literal["dcgan", "stylegan"], ...] = ()
    """Time only the kernels of a step of the pipelined AC-GAN, at the sizes of these networks: int4 for
    images, eden:bits=2 for feedback, and eden:bits=3 and mix for gossip."""
    images: bool = False
    """Time only the codecs of a GAN's images, from tensors to bytes and back; it needs torch. They follow
    the other codecs with --ac-gan, or if you name no codecs, operations or sizes."""

    def __post_init__(self) -> None:
        """Takes one value or several, and also codecs and numbers in place of their texts."""
        for name, convert in (("codec", str), ("operation", str), ("numel", str), ("data", Path)):
            value = getattr(self, name)
            values = value if isinstance(value, Iterable) and not isinstance(value, str) else [value]
            object.__setattr__(self, name, tuple(map(convert, values)))

    @property
    def names_cases(self) -> bool:
        return bool(self.codec) or self.operation != OPERATIONS or self.numel != BenchConfig.numel

    @property
    def includes_llama(self) -> bool:
        return self.llama or (self.device == "cuda" and not (self.names_cases or self.ac_gan or self.images))

    @property
    def includes_images(self) -> bool:
        return self.images or (not self.names_cases and not self.llama and find_spec("torch") is not None)


@dataclass(frozen=True, kw_only=True)
class Case:
    """A codec (as text; "-" for mix), an operation and a number of elements."""

    codec: str
    operation: str
    numel: int


def cases(config: BenchConfig) -> list[Case]:
    """Returns the cases of a config in order; raises ValueError for unknown names and wrong numbers."""
    for operation in config.operation:
        if operation not in OPERATIONS:
            raise ValueError(
                f"bench: --operation: unknown operation {operation!r}; choose from {', '.join(OPERATIONS)}"
            )
    for name, choices in (("device", ("cpu", "cuda")), ("dtype", DTYPES)):
        if getattr(config, name) not in choices:
            raise ValueError(
                f"bench: --{name}: expected {' or '.join(choices)}, got {getattr(config, name)!r}"
            )
    for name in ("threads", "repetitions"):
        if getattr(config, name) < 1:
            raise ValueError(f"bench: --{name}: expected at least 1, got {getattr(config, name)}")
    if config.llama and config.device != "cuda":
        raise ValueError(f"bench: --llama: expected a GPU, got --device {config.device}; pass --device cuda")
    if config.images and (config.names_cases or config.llama or config.ac_gan or config.peers or config.data):
        raise ValueError(
            "bench: --images chooses its own cases; leave out --codec, --operation, --numel, --llama, "
            "--data, --ac-gan and --peers. `python -m benchmarks.images.speed` compares JPEG and zfp"
        )
    if not config.ac_gan:
        return _list_codec_cases(config)
    if config.names_cases or config.llama:
        raise ValueError(
            f"bench: --ac-gan {' '.join(config.ac_gan)} chooses its own cases; "
            "leave out --codec, --operation, --numel and --llama"
        )
    return [case for network in config.ac_gan for case in _list_ac_gan_cases(network)]


def _list_ac_gan_cases(network: str) -> list[Case]:
    batch_numel, slice_numel = _AC_GAN_NUMELS[network]
    return [
        Case(codec="int4:block=256", operation="encode", numel=batch_numel),
        Case(codec="int4:block=256", operation="decode", numel=batch_numel),
        Case(codec="eden:bits=2", operation="encode", numel=batch_numel),
        Case(codec="eden:bits=2", operation="decode", numel=batch_numel),
        Case(codec="eden:bits=3", operation="encode_difference", numel=slice_numel),
        Case(codec="eden:bits=3", operation="decode_add", numel=slice_numel),
        Case(codec="-", operation="mix", numel=slice_numel),
    ]


def _list_codec_cases(config: BenchConfig) -> list[Case]:
    codec_texts = list(config.codec)
    if not codec_texts:
        codec_texts = list(default_codecs())
        if config.device == "cpu":
            codec_texts.append("lossless")
        if config.operation == OPERATIONS and find_spec("torch") is not None:
            codec_texts.append("lowrank:bits=0.25")
    codecs = [str(codec_of(text)) for text in codec_texts if not is_low_rank(text)]
    low_rank_codecs = [str(LowRankCodec.parse(text)) for text in codec_texts if is_low_rank(text)]
    codec_operations = [operation for operation in config.operation if operation != "mix"]
    all_cases = []
    for numel in map(elements, config.numel):
        for codec in codecs:
            all_cases += [Case(codec=codec, operation=name, numel=numel) for name in codec_operations]
        all_cases += [Case(codec=codec, operation=STEP, numel=numel) for codec in low_rank_codecs]
        if "mix" in config.operation:
            all_cases.append(Case(codec="-", operation="mix", numel=numel))
    if not all_cases:
        raise ValueError("bench: nothing to measure; name at least one size, operation and codec")
    return all_cases


def default_codecs() -> tuple[str, ...]:
    """Returns every codec but `lossless` with its defaults, as text."""
    return tuple(_EXAMPLES.get(kind.name, kind.name) for kind in CODECS)


def codec_of(text: str, command: str = "bench") -> Codec:
    """Returns the codec that --codec of ``command`` names."""
    try:
        return dance.codec(text)
    except ValueError as error:
        raise ValueError(f"{command}: --codec: {error}") from None


def elements(text: str, command: str = "bench") -> int:
    """Returns a number of elements from --numel of ``command``: "4096", "64Ki", "16Mi"."""
    digits = text
    factor = 1
    for unit, size in _UNITS.items():
        if text.endswith(unit):
            digits = text.removesuffix(unit)
            factor = size
    if not digits.isdecimal() or not 0 < int(digits) * factor <= _UNITS["Gi"]:
        raise ValueError(
            f"{command}: --numel: expected 1 to 1Gi elements, for example 4096, 64Ki or 16Mi, got {text!r}"
        )
    return int(digits) * factor


def sized(numel: int) -> str:
    """Returns a number of elements as text, 16777216 as "16Mi"."""
    for unit, size in reversed(_UNITS.items()):
        if numel % size == 0:
            return f"{numel // size}{unit}"
    return str(numel)
