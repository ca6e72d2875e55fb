"""`Encoder`: codes the images on one link. All other tensors go to `columns`, for all links at once."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import chain

from torch import Tensor

from dance.codecs import Codec
from dance.codecs.images import ImageBudget
from dance.codecs.packet import derive_seed
from dance.gan.attached.base.codecs import LIMITS
from dance.gan.attached.coding.columns import ColumnCodec, Leaf, encode_all
from dance.gan.attached.coding.forms import deflate
from dance.gan.attached.coding.headers import Encoding
from dance.gan.attached.coding.image_coders import ImageStream, MatchedSamples, encode_source
from dance.gan.attached.coding.images import Shape, has_image_shape, is_source_image
from dance.gan.attached.coding.matching import Allowance
from dance.gan.attached.coding.torch_columns import is_compressible


class Encoder:
    """``own_allowances`` are those that this rank gives, and ``peer_allowances`` those that it has got."""

    def __init__(self, peer: int, own_allowances: Mapping[Shape, Allowance]) -> None:
        self._peer = peer
        self._own_allowances = own_allowances
        self._peer_allowances: Mapping[Shape, Allowance] = {}
        self._samples: dict[Shape, MatchedSamples] = {}
        self._streams: dict[tuple[str, int], ImageStream] = defaultdict(ImageStream)  # by kind and place

    @property
    def matched_shapes(self) -> Mapping[Shape, Allowance]:
        return self._peer_allowances or self._own_allowances

    def allow(self, peer_allowances: Mapping[Shape, Allowance]) -> None:
        self._peer_allowances = peer_allowances
        self._samples = {shape: self._samples.get(shape, MatchedSamples()) for shape in peer_allowances}

    def encode_images(self, leaves: Sequence[Leaf], step: int) -> list[Encoding | Leaf]:
        """Encodes the images that have an `ImageBudget`, and returns the other leaves with packet codecs."""
        results: list[Encoding | Leaf] = []
        counts = Counter[str]()
        for leaf in leaves:
            tensor, kind, budget, seed = leaf
            if not isinstance(budget, ImageBudget):
                results.append(leaf)
            elif not _is_image(tensor, kind, budget.packets):
                results.append(leaf._replace(codec=budget.packets))
            else:
                stream = self._streams[kind, counts[kind]]
                counts[kind] += 1
                packets = ColumnCodec(kind, budget.packets, seed)
                encoding = self._encode(tensor.detach(), packets, budget.bits, stream, step)
                stream.note_error(encoding, tensor.detach())
                results.append(encoding)
        return results

    def _encode(
        self, images: Tensor, packets: ColumnCodec, bits: float, stream: ImageStream, step: int
    ) -> Encoding:
        """A link that affords fine packets gets those, since they take a fraction of the CPU time."""
        is_fast = packets.codec == LIMITS[packets.kind].fine
        shape = images.shape[1:]
        if packets.kind == "image" and shape in self._peer_allowances:
            allowance = self._peer_allowances[shape]
            seed = derive_seed(0, step=step, sender=self._peer, key=str(tuple(shape)), phase="image")
            if is_fast and not allowance.has_max_error:
                return replace(packets, seed=seed).encode(images)
            encoding = self._samples[shape].encode(images, allowance, bits, seed)
            return encoding or encode_all([Leaf(images, packets.kind, None, 0)])[0]
        if is_fast:
            encoding = packets.encode(images)
            return deflate(encoding) if encoding.header["form"] == "int8" else encoding
        if packets.kind == "input":
            return encode_source(images, packets)
        if packets.kind == "feedback" and shape in self._own_allowances:
            return stream.encode_matched_feedback(images, packets, bits) or packets.encode(images)
        return stream.encode_unmatched(images, packets)


def encode_messages(leaves_by_encoder: Mapping[Encoder, Sequence[Leaf]], step: int) -> list[list[Encoding]]:
    """Returns the tensors of each message, whose headers have their kinds."""
    messages = [encoder.encode_images(leaves, step) for encoder, leaves in leaves_by_encoder.items()]
    others = iter(encode_all([item for message in messages for item in message if isinstance(item, Leaf)]))
    results = [[next(others) if isinstance(item, Leaf) else item for item in message] for message in messages]
    for encoding, leaf in zip(chain(*results), chain(*leaves_by_encoder.values()), strict=True):
        if leaf.kind:
            encoding.header["kind"] = leaf.kind
    return results


def _is_image(tensor: Tensor, kind: str, codec: Codec) -> bool:
    if not is_compressible(tensor, codec):
        return False
    if kind == "input":
        return is_source_image(tensor)
    return tensor.is_floating_point() and has_image_shape(tensor.shape)
