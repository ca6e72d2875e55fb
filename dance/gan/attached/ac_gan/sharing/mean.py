"""Averages the discriminators through the G-Node, and lets their BatchNorm see the batches of all sites.

With BatchNorm and plain noise only both together train as one process does; gossip does not. All sites keep
the same vector of shared weights. With a codec C, a round is:

    site:    change = C(weights - shared), in its report
    G-Node:  mean = C(the weighted mean of the changes), with the next delivery
    site:    shared += mean;  weights += mean - change

What the first codec leaves out stays in the site's weights, and so does a change whose mean never arrives.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor

from dance.batch_norm import AllSitesNorm
from dance.codecs import Uncompressed
from dance.codecs.coding import decode, encode
from dance.codecs.packet import Packet, derive_seed
from dance.distributed.devices.pcie import are_finite
from dance.errors import PeerError
from dance.gan.attached.ac_gan.protocol import Summary
from dance.gan.attached.ac_gan.sharing.base import Sharing
from dance.gan.attached.base import weights
from dance.gan.attached.base.codecs import GOSSIP_CODEC
from dance.gan.attached.base.model_set import ModelSet
from dance.gan.attached.base.role import MAIN_RANK
from dance.gan.attached.base.rules import Options
from dance.gan.attached.links.peer_links import Links
from dance.gan.attached.links.wire import unpack_packet


class Mean:
    """The part of one site. Its BatchNorm is plain, except between `start_batch` and `pause`."""

    def __init__(self, models: ModelSet, options: Options, links: Links, sharing: Sharing) -> None:
        self.norm = AllSitesNorm([])
        if options.method.batch_norm == "all-sites":
            self.norm = models.make_all_sites_norm(has_replicas=options.has_replicas)
        self.norm.set_active(False)
        self._models = models
        self._links = links
        self._sharing = sharing
        self._first_layout = self.norm.shared_state()
        self._shared: Tensor | None = None  # until a first round has averaged the whole weights exactly
        self._change: Tensor | None = None  # whose mean is on its way
        self._arrived: Summary | None = None
        self._is_in_batch = False

    def forget_shared(self) -> None:
        """All sites call it together, when their weights may have parted."""
        self._shared = None
        self._arrived = None

    def begin_epoch(self) -> None:
        """Drops the open round, and the layout of the statistics, which a new site would not know."""
        self._change = None
        self._arrived = None
        self.norm.load_shared_state(self._first_layout)

    def start_batch(self, *, is_active: bool) -> None:
        self.finish_round()
        self._is_in_batch = is_active
        self.norm.set_active(is_active)

    def pause(self) -> None:
        self.finish_round()
        self.norm.set_active(False)

    def summarize(self, step: int) -> Summary | None:
        """Begins a round, unless one is open."""
        self.finish_round()
        if self._change is not None:
            return None
        parameters = self._models.trained_parameters()
        if self._shared is not None and not are_finite(parameters):
            weights.reset_after_nan(self._models, self._links.node)
            self._assign(self._shared)
        if self._shared is None:
            packet = encode(weights.flatten(parameters), Uncompressed(), nonfinite="zero")
        else:
            hubs = list({MAIN_RANK} - {self._links.node})
            codec = self._links.choose_codec("discriminator", len(self._shared), hubs, is_awaited=False)
            seed = derive_seed(0, step=step, sender=self._links.node, key="discriminator", phase="change")
            packet = encode(weights.compute_change(parameters, self._shared), codec, seed=seed)
        self._change = decode(packet)
        return Summary(self._links.pack(packet, [MAIN_RANK]), self.norm.summarize())

    def receive(self, mean: Summary) -> None:
        """Keeps ``mean`` until the script has ended its batch."""
        self._arrived = mean

    def finish_round(self) -> None:
        if self._is_in_batch:
            self.norm.end_step()
            self._is_in_batch = False
        if self._arrived is None or self._change is None:
            return
        mean = decode(unpack_packet(self._arrived.weights, len(self._change), MAIN_RANK))
        mean = torch.as_tensor(mean, device=self._change.device)
        self._assign(weights.flatten(self._models.trained_parameters()) + (mean - self._change))
        self._shared = mean if self._shared is None else self._shared + mean
        _check_statistics(self._arrived, self.norm.numel, MAIN_RANK)
        self.norm.update(self._arrived.statistics)
        self._arrived = None
        self._change = None

    def _assign(self, vector: Tensor) -> None:
        """No codec's error may reach frozen weights."""
        for parameter, part in weights.pair_with_parts(self._models.trained_parameters(), vector):
            if self._sharing.is_trained(parameter):
                weights.assign([parameter], part)

    def state_dict(self) -> dict[str, Any]:
        return {"shared": self._shared, "norms": self.norm.state_dict() if self.norm.layers else None}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        if (shared := state["shared"]) is not None:
            self._shared = shared.to(weights.flatten(self._models.trained_parameters()[:1]).device)
        if self.norm.layers and state["norms"] is not None:
            self.norm.load_state_dict(state["norms"])


def average(
    summaries: Mapping[int, Summary], site_weights: Mapping[int, float], numel: int, step: int
) -> tuple[Packet, Tensor]:
    """At the G-Node: returns the mean weights, in the finest codec of ``summaries``, and statistics."""
    total_weight = sum(site_weights[site] for site in summaries)
    mean = torch.zeros(numel, dtype=torch.float32, device="cpu")
    statistics = torch.zeros(summaries[min(summaries)].statistics.numel(), dtype=torch.float64, device="cpu")
    codecs = [GOSSIP_CODEC]  # the mean has no residual, and so is never coarser
    for site, summary in summaries.items():
        packet = unpack_packet(summary.weights, numel, site)
        _check_statistics(summary, len(statistics), site)
        decode(packet, out=mean, add=True, weight=site_weights[site] / total_weight)
        statistics.add_(summary.statistics.cpu(), alpha=site_weights[site] / total_weight)
        codecs.append(packet.codec)
    codec = max(codecs, key=lambda codec: codec.packet_nbytes(numel))
    seed = derive_seed(0, step=step, sender=MAIN_RANK, key="discriminator", phase="mean")
    return encode(mean, codec, seed=seed, nonfinite="zero"), statistics.float()


def _check_statistics(summary: Summary, numel: int, sender: int) -> None:
    if summary.statistics.dtype != torch.float32 or summary.statistics.shape != (numel,):
        raise PeerError(f"node {sender} sent an invalid message: expected {numel} statistics of BatchNorm")
