"""`Adaptive`: the policy that chooses the codecs of a GAN under ``codec="auto"``."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from typing import Any

from dance.codecs import Codec, Like
from dance.codecs.images import ImageBudget
from dance.gan.attached.base.codecs import GOSSIP_CODEC, LIMITS, MODEL, count_bits
from dance.gan.attached.links.controller import WINDOW_STEPS
from dance.policy.base import Policy, Send

_IMAGE_KINDS = ("input", "image", "feedback")
_FIRST_BITS = 3.0
_MAX_BITS = 20.0
_BUCKET_BITS = 8 << 14
_HOLD_WINDOWS = 26
_LATER_HOLD_WINDOWS = 205
_MAX_LOG_ENTRIES = 1000


class _Bits:
    """The bits per value of one kind of tensor on one link. They fall at once, and rise gradually.

    Short messages pass a token bucket at once, so a slow link may look fast until longer ones overload it.
    After an overload they keep its bits for a while, and then grow by only a tenth at a time.
    """

    def __init__(self) -> None:
        self._bits = 0.0
        self._window = -1
        self._last_mbps = 0.0
        self._held_bits: float | None = None
        self._held_windows = 0

    def follow(self, send: Send, free_bits: float) -> float:
        """Returns the bits for ``send``, which may take ``free_bits`` if the estimate is right."""
        if send.round // WINDOW_STEPS != self._window:
            self._window = send.round // WINDOW_STEPS
            self._renew(free_bits, send.rate_mbps, send.numel)
        return round(min(self._bits, free_bits), 2)

    def _renew(self, free_bits: float, mbps: float, numel: int) -> None:
        sent_bits = max(self._bits, 1.0)  # the coarsest images may exceed a budget
        most_bits = max(2 * self._bits, _FIRST_BITS)
        if self._held_bits is not None and sent_bits * numel < _BUCKET_BITS:
            most_bits = self._held_bits if self._held_windows else 1.1 * sent_bits
        self._held_windows = max(self._held_windows - 1, 0)
        if 2 * mbps < self._last_mbps and 2 * free_bits < self._bits:
            windows = _HOLD_WINDOWS if self._held_bits is None else _LATER_HOLD_WINDOWS
            self._held_windows = self._held_windows or windows
            self._held_bits = free_bits
        self._last_mbps = mbps
        self._bits = min(free_bits, most_bits, _MAX_BITS)


class Adaptive(Policy):
    """The policy behind ``codec="auto"`` in `attach`: the finest safe codec that fits the send's budget.

    The bits fall at once when the estimated rate does, and at most double in five steps. Images take them in
    the codec of images. To change the rule in part, derive from it.

    Example:
        >>> class Thrifty(dance.gan.Adaptive):
        ...     def choose(self, send):
        ...         return "sign" if send.kind == "feedback" else super().choose(send)
    """

    def __init__(self) -> None:
        self._bits: dict[tuple[str, str], _Bits] = defaultdict(_Bits)  # by kind and target

    def choose(self, send: Send) -> Like:
        del self.log[:-_MAX_LOG_ENTRIES]  # the bits of images change all the time
        if send.kind == "discriminator" and send.budget_s is None:
            return GOSSIP_CODEC  # slices follow the link by their interval
        limits = LIMITS.get(send.kind, LIMITS[MODEL])
        codec: Codec = limits.safe
        bits = 0.0
        if send.budget_s is not None and send.rate_mbps and send.numel:
            free_bits = 1e6 * send.rate_mbps * send.budget_s / send.numel
            bits = self._bits[send.kind, send.target].follow(send, free_bits)
            codec = next((codec for codec in limits.ladder if count_bits(codec) <= bits), limits.safe)
            if limits.congested is not None and 2 * free_bits < count_bits(limits.congested):
                codec = limits.congested
        return ImageBudget(packets=codec, bits=bits) if send.kind in _IMAGE_KINDS else codec

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Does nothing, since a resumed run measures its links anew."""
