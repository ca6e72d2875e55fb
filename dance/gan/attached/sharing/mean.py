"""Averages the sites' discriminators through the G-Node, so that one round mixes any number of them.

All sites keep the same vector of shared weights. With a codec C, a round is:

    site:    change = C(weights - shared);  weights -= change
    G-Node:  mean = C(the weighted mean of the changes)
    site:    shared += mean;  weights += mean

What the first codec leaves out stays in the site's weights, and is sent later. A change travels with a call
of the generator, and the mean with the reply, so no site waits for another. Late changes join the next mean.
The summaries of BatchNorm travel along, and in every fifth round the second moments of the optimizers.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import TypedDict

import torch
from torch import Tensor

from dance.codecs import Codec, Uncompressed
from dance.codecs.coding import decode, encode
from dance.codecs.packet import Packet, derive_seed
from dance.errors import PeerError
from dance.gan.attached.base import weights
from dance.gan.attached.base.model_set import ModelSet
from dance.gan.attached.base.role import MAIN_RANK
from dance.gan.attached.base.rules import MEAN_CODEC, MOMENT_ROUNDS, Method
from dance.gan.attached.links.weight_packets import (
    PaddedLayout,
    pack_bytes,
    pack_packet,
    unpack_bytes,
    unpack_packet,
)
from dance.gan.attached.sharing import second_moments
from dance.gan.attached.sharing.site_norms import NormSummary, SiteNorms, average_summaries

_MAX_ROUNDS_APART = 10  # weights that have drifted for longer are too far apart for a coarse codec
_MAX_HELD_CHANGES = 8  # per site


@dataclass(frozen=True)
class WeightChange:
    """A site's contribution to the round that was due at ``step``."""

    step: int
    steps_per_batch: float  # above 1 at a slow site, whose change counts that many times
    data: Tensor  # the bytes of a packet
    moments: Tensor | None = None  # packed second moments
    norms: NormSummary | None = None


@dataclass(frozen=True)
class Mean:
    """The result of a round."""

    data: Tensor  # the bytes of a packet
    moments: Tensor | None
    norms: NormSummary | None


class MeanState(TypedDict):
    """The saved state of `MeanSite`."""

    shared: Tensor
    step: int | None
    batches: int


class MeanSite:
    """The part of one site, which sends its change in ``codec``."""

    def __init__(self, models: ModelSet, norms: SiteNorms, site: int, codec: Codec, every: int) -> None:
        self.shared = weights.flatten(models.trained_parameters())
        self._models = models
        self._norms = norms
        self._site = site
        self._codec = codec
        self._every = every  # the longest interval that the method may have
        self._layout = PaddedLayout(models.trained_parameters())
        self._last_step: int | None = None  # of the last change; None before the first batch
        self._batches = 0  # since then
        self._expects_equal_weights = False
        self._unsent_change: WeightChange | None = None
        self._last_packet: Packet | None = None
        self._delivered_packet: Packet | None = None
        self._means: list[Packet] = []
        self._moments: Tensor | None = None
        self._summaries: list[NormSummary] = []

    def start_batch(self, step: int, method: Method, *, has_peers: bool) -> None:
        """Encodes this site's change, if ``method`` has a round at ``step``."""
        if self._expects_equal_weights:  # but the script may have loaded others since `attach`
            self._expects_equal_weights = False
            if weights.compute_change(self._models.trained_parameters(), self.shared).any():
                self._send_next_exactly()
        if self._last_step is None:
            self._last_step = step
        due_step = step - step % method.every
        is_far = self._batches > _MAX_ROUNDS_APART * self._every
        if has_peers and method.sharing == "mean" and due_step > self._last_step:
            change = weights.compute_change(self._models.trained_parameters(), self.shared)
            seed = derive_seed(0, step=step, sender=self._site, key="discriminator", phase="change")
            codec = Uncompressed() if is_far else self._codec
            self._last_packet = encode(self._layout.pad(change), codec, seed=seed, nonfinite="zero")
            steps_per_batch = 1.0 if is_far else (step - self._last_step) / self._batches
            moments = None
            if method.moments and due_step % (MOMENT_ROUNDS * method.every) == 0:
                moments = _pack_codes(second_moments.pack_moments(self._models))
            data = pack_packet(self._last_packet)
            self._unsent_change = WeightChange(
                due_step, steps_per_batch, data, moments, self._norms.summarize()
            )
            self._last_step = step
            self._batches = 0
        self._batches += 1

    def take_change(self) -> WeightChange | None:
        """Returns the change for the next call of the generator, if there is one."""
        change = self._unsent_change
        self._unsent_change = None
        return change

    def receive(self, means: Iterable[Mean]) -> None:
        """Keeps the ``means`` of a reply until the script has finished its batch."""
        for mean in means:
            self._means.append(unpack_packet(mean.data, self._layout.numel, MAIN_RANK))
            if mean.moments is not None:
                self._moments = _unpack_codes(mean.moments, len(self.shared), MAIN_RANK)
            if mean.norms is not None:
                self._summaries.append(mean.norms)

    def confirm_change(self) -> None:
        """Notes that the G-Node has the last change."""
        self._delivered_packet = self._last_packet

    def finish_round(self) -> None:
        """Replaces the delivered change in the weights by the means that have arrived."""
        if not self._means and self._delivered_packet is None:
            return
        parameters = self._models.trained_parameters()
        change = weights.compute_change(parameters, self.shared)
        if self._delivered_packet is not None:
            change -= self._layout.decode(self._delivered_packet, change.device)
        for packet in self._means:
            self.shared += self._layout.decode(packet, change.device)
        weights.assign(parameters, self.shared + change)
        if self._moments is not None:
            second_moments.adopt_moments(self._models, self._moments)
        self._delivered_packet = None
        self._means = []
        self._moments = None
        while self._summaries:
            self._norms.update(self._summaries.pop(0))

    def end_epoch(self) -> None:
        """Finishes the round. A change that no call has taken along stays in the weights."""
        self.finish_round()
        self._unsent_change = None

    def drop_round(self) -> None:
        """Forgets the round that a change of the group has interrupted, and the steps of an absence."""
        self.end_epoch()
        self._last_step = None

    def start_from_weights(self) -> None:
        """Takes the weights, which must be equal at all sites, as the shared ones."""
        self.shared = weights.flatten(self._models.trained_parameters())
        self._batches = 0
        self._expects_equal_weights = True

    def forget_shared(self) -> None:
        """Makes the next round an exact mean of the whole weights. All sites call it together."""
        self.shared.zero_()
        self._send_next_exactly()

    def _send_next_exactly(self) -> None:
        self._last_step = None
        self._batches = _MAX_ROUNDS_APART * self._every

    def state_dict(self) -> MeanState:
        return {"shared": self.shared.clone(), "step": self._last_step, "batches": self._batches}

    def load_state_dict(self, state: MeanState | None) -> None:
        """Resumes from ``state``. Without one, the weights may be far from the shared ones."""
        if state is None:
            self._send_next_exactly()
            return
        self._expects_equal_weights = False
        self.shared.copy_(state["shared"])
        self._last_step = state["step"]
        self._batches = state["batches"]


@dataclass(frozen=True)
class _HeldChange:
    site: int
    step: int
    steps_per_batch: float
    packet: Packet
    moments: Tensor | None
    norms: NormSummary | None


class MeanHub:
    """The G-Node's part. It has nothing to save: the last replies of an epoch deliver all means."""

    def __init__(self, discriminators: ModelSet, *, main_has_data: bool, extra_steps: int) -> None:
        self._max_steps_per_batch = 1 + extra_steps
        self._main_has_data = main_has_data
        self._numel = PaddedLayout(discriminators.trained_parameters()).numel
        self._num_weights = sum(parameter.numel() for parameter in discriminators.trained_parameters())
        self._changes: list[_HeldChange] = []
        self._outboxes: dict[int, list[Mean]] = {}
        self._last_step = -1
        self.has_seen_summaries = False
        """Whether a site has sent a summary of BatchNorm, which shows that it uses offsets."""

    def restart(self, nodes: Iterable[int]) -> None:
        self._outboxes = {node: [] for node in nodes if node != MAIN_RANK or self._main_has_data}
        self._changes = []

    def add(self, site: int, change: WeightChange) -> None:
        """Holds ``change`` until its round. Raises PeerError if it is invalid."""
        num_held = sum(held.site == site for held in self._changes)
        if num_held >= _MAX_HELD_CHANGES or not math.isfinite(change.steps_per_batch):
            raise PeerError(f"node {site} sent an invalid message: an unexpected change of its discriminator")
        packet = unpack_packet(change.data, self._numel, site)
        moments = None if change.moments is None else _unpack_codes(change.moments, self._num_weights, site)
        steps_per_batch = min(max(1.0, change.steps_per_batch), self._max_steps_per_batch)
        self._changes.append(_HeldChange(site, change.step, steps_per_batch, packet, moments, change.norms))

    def average(self, step: int, site_weights: Mapping[int, float]) -> None:
        """Puts a mean into all outboxes, if a new round is due at ``step``."""
        changes = [change for change in self._changes if change.step <= step]
        if not changes or max(change.step for change in changes) == self._last_step:
            return
        self._last_step = max(change.step for change in changes)
        self._changes = [change for change in self._changes if change.step > step]
        # The shares must add up to 1, because a stretched mean makes the training unstable.
        changes.sort(key=lambda change: change.site)
        votes = [site_weights.get(change.site, 0.0) * change.steps_per_batch for change in changes]
        mean = torch.zeros(self._numel, dtype=torch.float32, device="cpu")
        for change, vote in zip(changes, votes, strict=True):
            if vote:
                decode(change.packet, out=mean, add=True, weight=vote / sum(votes))
        seed = derive_seed(0, step=step, sender=MAIN_RANK, key="discriminator", phase="mean")
        data = pack_packet(encode(mean, self._choose_codec(changes), seed=seed, nonfinite="zero"))
        moments = _pack_codes(self._average_moments(changes))
        summaries = [
            (change.site, site_weights.get(change.site, 0.0), change.norms)
            for change in changes
            if change.norms is not None
        ]
        norms = average_summaries(summaries)
        self.has_seen_summaries |= norms is not None
        for outbox in self._outboxes.values():
            outbox.append(Mean(data, moments, norms))

    def _average_moments(self, changes: Sequence[_HeldChange]) -> Tensor | None:
        """Returns None unless half of the sites have sent theirs, so that a few late ones replace nothing."""
        site_moments = [change.moments for change in changes if change.moments is not None]
        if 2 * len(site_moments) < len(self._outboxes):
            return None
        return second_moments.average_moments(site_moments)

    def _choose_codec(self, changes: Sequence[_HeldChange]) -> Codec:
        """Returns the finest codec of the changes, unless that is too coarse."""
        codecs = [MEAN_CODEC, *(change.packet.codec for change in changes)]
        return max(codecs, key=lambda codec: codec.packet_nbytes(self._numel))

    def take_means(self, site: int) -> list[Mean]:
        """Returns the means for the next reply to ``site``."""
        means = self._outboxes[site]
        self._outboxes[site] = []
        return means


def _pack_codes(codes: Tensor | None) -> Tensor | None:
    return None if codes is None else pack_bytes(codes.numpy().tobytes())


def _unpack_codes(data: Tensor, numel: int, sender: int) -> Tensor:
    """Returns the ``numel`` second moments in ``data``. Raises PeerError if it has others."""
    try:
        codes = torch.from_numpy(unpack_bytes(data, numel))
    except ValueError as error:
        raise PeerError(f"node {sender} sent invalid second moments: {error}") from error
    second_moments.check_moments(codes, numel, sender)
    return codes
