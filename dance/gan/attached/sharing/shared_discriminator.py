"""Shares the discriminator of a model parallel site as the method says, and gives it to sites that join."""

from __future__ import annotations

from collections.abc import Sequence

from dance.distributed.recovery import Roster
from dance.gan.attached.base.arguments import Options
from dance.gan.attached.base.model_set import ModelSet
from dance.gan.attached.base.role import MAIN_RANK
from dance.gan.attached.base.rules import AVERAGE_EVERY, MEAN_CODEC, Method, may_average, resolve_method
from dance.gan.attached.links.peer_links import Links
from dance.gan.attached.sharing.donation import Donation, copy_tensors
from dance.gan.attached.sharing.gossip import KIND, DiscriminatorGossip, GossipState
from dance.gan.attached.sharing.mean import Mean, MeanSite, MeanState, WeightChange
from dance.gan.attached.sharing.site_norms import SiteNorms
from dance.gan.noise.sectors import Sectors


class SharedDiscriminator:
    """The gossip and the mean of one site. Its script's first batch shows which of them is needed."""

    def __init__(self, models: ModelSet, links: Links, options: Options, sectors: Sectors) -> None:
        self._models = models
        self._links = links
        self._mean_codec = links.codecs.fixed_codecs.get(KIND, MEAN_CODEC)
        self._choice = options.choice
        self._sectors = sectors
        self._has_peers = False
        self._has_donor = False
        self.norms = SiteNorms(models, options.choice, sectors)
        self.gossip = DiscriminatorGossip(models, links, options.method)
        self.mean: MeanSite | None = None
        if may_average(options.choice):
            self.mean = MeanSite(
                models, self.norms, links.node, self._mean_codec, options.every or AVERAGE_EVERY
            )

    @property
    def method(self) -> Method:
        has_offsets = self.norms.offsets.has_offsets(self._models.modules)
        return resolve_method(self._choice, self._sectors, has_offsets=has_offsets)

    @property
    def needs_saved_weights(self) -> bool:
        """Whether no peer has had a discriminator for this returning site, or none that suits its data."""
        return self._sectors.is_used and not (self.method.sharing == "mean" and self._has_donor)

    def restart(
        self, roster: Roster, sites: Sequence[int], first_step: int, donation: Donation
    ) -> Sequence[int]:
        """Continues with the ``sites`` of a new group at ``first_step``; returns the neighbours on the ring.

        New sites copy the first site that is up to date, or at the start of a run the first one.
        """
        self._has_peers = len(sites) > 1
        current_sites = [site for site in sites if site not in roster.joined]
        new_sites = [site for site in sites if site in roster.joined]
        self._has_donor = bool(current_sites)
        donor = current_sites[0] if current_sites else sites[0]
        tensors = self._models.tensors()
        if self.mean is not None:
            self.mean.drop_round()
            if len(current_sites) > 1:  # the last mean may not have reached all of them
                copy_tensors([self.mean.shared], roster, donor, current_sites)
                tensors.append(self.mean.shared)
        donation.copy(tensors, roster, donor, new_sites)
        self.norms.copy_layout(roster, donor, sites)
        if self.mean is not None and len(current_sites) <= 1:
            self.mean.start_from_weights()
        return self.gossip.restart(roster, sites, first_step)

    def forget_peers(self) -> None:
        """Assumes nothing more about the other sites' weights. All sites call it between two epochs."""
        self.gossip.forget_copies()
        self.norms.reset()
        if self.mean is not None:
            self.mean.forget_shared()

    def step(self, step: int) -> None:
        """Finishes the last mean and starts the next one, if one is due before the batch of ``step``."""
        method = self.method
        self.norms.start_batch(step, method, has_peers=len(self._sectors.weights) > 1)
        if self.mean is not None:
            self.mean.finish_round()
            self.mean.start_batch(step, method, has_peers=self._has_peers)

    def take_change(self) -> WeightChange | None:
        return None if self.mean is None else self.mean.take_change()

    def confirm_change(self) -> None:
        if self.mean is not None:
            self.mean.confirm_change()
            self._links.record_codec(KIND, self._mean_codec, {MAIN_RANK} - {self._links.node})

    def receive_means(self, means: Sequence[Mean]) -> None:
        if self.mean is not None:
            self.mean.receive(means)

    def end_epoch(self) -> None:
        self.gossip.finish_round()
        if self.mean is not None:
            self.mean.end_epoch()

    def load_states(self, gossip: GossipState | None, mean: MeanState | None) -> None:
        """Resumes from these states, or without them from the weights that were just loaded."""
        self.gossip.load_state_dict(gossip)
        if self.mean is not None:
            self.mean.load_state_dict(mean)
