"""`Encoder`: codes the images on one link. All other tensors go to `columns`, for all links at once."""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace

from torch import Tensor

from dance.codecs import Codec
from dance.codecs.packet import derive_seed
from dance.gan.attached.base.codecs import LIMITS, Codecs, count_bits
from dance.gan.attached.coding.choosers import (
    Contest,
    MatchedFeedback,
    MatchedSamples,
    encode_source,
    measure_errors,
)
from dance.gan.attached.coding.columns import ColumnCodec, Leaf, encode_all
from dance.gan.attached.coding.deflate import deflate
from dance.gan.attached.coding.headers import Encoding
from dance.gan.attached.coding.images import Shape, has_image_shape, is_source_image
from dance.gan.attached.coding.matching import Allowance
from dance.gan.attached.coding.torch_columns import is_compressible

_ERROR_MESSAGES = 16  # one in so many is decoded by its sender, for the statistics


@dataclass
class _Stream:
    """The image at one place of repeated messages."""

    contest: Contest = field(default_factory=Contest)
    feedback: MatchedFeedback = field(default_factory=MatchedFeedback)
    num_unmeasured: int = 0
    measured_bits: float = 0.0


class Encoder:
    """``own_allowances`` are those that this rank gives, and ``peer_allowances`` those that it has got."""

    def __init__(self, peer: int, codecs: Codecs, own_allowances: Mapping[Shape, Allowance]) -> None:
        self.bits = 0.0
        """That matched images may take for each value."""
        self._peer = peer
        self._codecs = codecs
        self._own_allowances = own_allowances
        self._peer_allowances: Mapping[Shape, Allowance] = {}
        self._samples: dict[Shape, MatchedSamples] = {}
        self._streams: dict[tuple[str, int], _Stream] = defaultdict(_Stream)  # by kind and place

    @property
    def matched_shapes(self) -> Mapping[Shape, Allowance]:
        return self._peer_allowances or self._own_allowances

    def allow(self, peer_allowances: Mapping[Shape, Allowance]) -> None:
        self._peer_allowances = peer_allowances
        self._samples = {shape: self._samples.get(shape, MatchedSamples()) for shape in peer_allowances}

    def encode_images(self, leaves: Sequence[Leaf], step: int) -> list[Encoding | None]:
        """Returns None for the tensors that are no images, or whose codec the script has named."""
        encodings: list[Encoding | None] = []
        counts = Counter[str]()
        for tensor, kind, codec, seed in leaves:
            if codec is None or kind in self._codecs.fixed_codecs or not _is_image(tensor, kind, codec):
                encodings.append(None)
                continue
            stream = self._streams[kind, counts[kind]]
            counts[kind] += 1
            encoding = self._encode(tensor.detach(), ColumnCodec(kind, codec, seed), stream, step)
            _note_error(encoding, tensor.detach(), stream)
            encodings.append(encoding)
        return encodings

    def _encode(self, images: Tensor, packets: ColumnCodec, stream: _Stream, step: int) -> Encoding:
        allowances = self._own_allowances if packets.kind == "feedback" else self._peer_allowances
        if packets.kind != "input" and images.shape[1:] in allowances:
            return self._encode_matched(images, packets, stream, step)
        if count_bits(packets.codec) >= count_bits(LIMITS[packets.kind].fine):  # the link is fast
            encoding = packets.encode(images)
            return deflate(encoding) if encoding.header["form"] == "int8" else encoding
        if packets.kind == "input":
            return encode_source(images, packets)
        return stream.contest.encode(images, packets)

    def _encode_matched(self, images: Tensor, packets: ColumnCodec, stream: _Stream, step: int) -> Encoding:
        """A link that affords fine packets gets those, since they take a fraction of the CPU time."""
        bits = self.bits
        fine_packets = replace(packets, codec=max(packets.codec, LIMITS[packets.kind].fine, key=count_bits))
        is_fast = bits >= count_bits(LIMITS[packets.kind].fine)
        if packets.kind == "feedback":
            if is_fast:
                return fine_packets.encode(images)
            return stream.feedback.encode(images, packets, bits) or packets.encode(images)
        shape = images.shape[1:]
        allowance = self._peer_allowances[shape]
        seed = derive_seed(0, step=step, sender=self._peer, key=str(tuple(shape)), phase="image")
        if is_fast and not allowance.has_max_error:
            return replace(fine_packets, seed=seed).encode(images)
        encoding = self._samples[shape].encode(images, allowance, bits, seed)
        if encoding is not None:
            return encoding
        return encode_all([Leaf(images, packets.kind, None, 0)])[0]


def encode_messages(leaves_by_encoder: Mapping[Encoder, Sequence[Leaf]], step: int) -> list[list[Encoding]]:
    """Returns the tensors of each message, whose headers have their kinds."""
    images = [encoder.encode_images(leaves, step) for encoder, leaves in leaves_by_encoder.items()]
    pairs = [
        [*zip(*message, strict=True)] for message in zip(leaves_by_encoder.values(), images, strict=True)
    ]
    others = iter(encode_all([leaf for message in pairs for leaf, image in message if image is None]))
    return [[_add_kind(image or next(others), leaf.kind) for leaf, image in message] for message in pairs]


def _add_kind(encoding: Encoding, kind: str) -> Encoding:
    if kind:
        encoding.header["kind"] = kind
    return encoding


def _is_image(tensor: Tensor, kind: str, codec: Codec) -> bool:
    if not is_compressible(tensor, codec):
        return False
    if kind == "input":
        return is_source_image(tensor)
    return tensor.is_floating_point() and has_image_shape(tensor.shape)


def _note_error(encoding: Encoding, images: Tensor, stream: _Stream) -> None:
    """Adds the error to the header now and then, and whenever the bits have changed by a quarter."""
    bits = 8 * len(encoding.data) / images.numel()
    stream.num_unmeasured += 1
    if stream.num_unmeasured < _ERROR_MESSAGES and math.isclose(bits, stream.measured_bits, rel_tol=0.25):
        return
    stream.num_unmeasured = 0
    stream.measured_bits = bits
    errors = measure_errors(encoding, images) if images.is_floating_point() else [0.0]
    error = math.hypot(*errors) / math.sqrt(len(errors))
    encoding.header["error"] = float(f"{error:.3g}") if math.isfinite(error) else 0.0  # NaN travels exactly
