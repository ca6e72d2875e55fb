"""Averages the networks of all ranks in the data parallel layout.

`RoundTensors` has a flat copy of the weights, which is equal at all ranks after a round of averaging. In a
round each rank adds the scaled change of its networks to that copy, `LocalSGD` averages the copies in
compressed form, and the result is written back into the networks. Scaling the changes lets ranks count
unequally. Statistics are floating-point buffers, such as those of BatchNorm; they are averaged likewise.
"""

from __future__ import annotations

import os
import time
from collections.abc import Iterator, Mapping
from concurrent.futures import Future
from contextlib import AbstractContextManager, contextmanager, nullcontext

import torch
import torch.distributed as dist
from torch import Tensor, nn

from dance.batch_norm import AllSitesNorm
from dance.codecs import Codec
from dance.distributed.bypass import bypass
from dance.distributed.pcie import are_finite
from dance.distributed.recovery import Recovery
from dance.distributed.settings_check import gather_directly
from dance.gan.attached.base import weights
from dance.gan.attached.base.arguments import Options
from dance.gan.attached.base.codecs import MODEL
from dance.gan.attached.base.foreign_memory import make_writable
from dance.gan.attached.base.model_set import ModelSet
from dance.gan.attached.base.rules import may_use_offsets
from dance.gan.attached.cluster.groups import Cluster
from dance.gan.attached.data_parallel import round_threads
from dance.gan.attached.data_parallel.drift import DriftCorrection
from dance.gan.attached.data_parallel.migration import divide_snapshot
from dance.gan.attached.data_parallel.round_tensors import RoundTensors
from dance.gan.attached.data_parallel.untrained import UntrainedParameters
from dance.gan.common import trees
from dance.local_sgd import LocalSGD
from dance.policy import Auto

_AUTO_CODECS = ("int8", "int4:block=256", "eden:bits=3")  # with error feedback, more bits gain nothing
_FIRST_ROUND_S = 15.0  # assumed until a round has been timed


class _ClusterSGD(LocalSGD):
    """`LocalSGD` in the group that ``cluster`` has formed already."""

    def __init__(self, shared_state: RoundTensors, cluster: Cluster, codec: Codec | Auto) -> None:
        self._recovery = cluster.recovery
        members = None if cluster.recovery is None else cluster.recovery.members
        group = cluster.group.message_group if members is None else None
        super().__init__(shared_state, every=1, codec=codec, group=group, members=members, hierarchical=False)
        self._rounds.swaps.close()  # no optimizer steps the shared state
        self._frozen = shared_state.frozen
        self._record_round = self._rounds.after_round
        # Both happen within the round, since a returning rank may copy the weights just before or after it.
        self._rounds.before_average = self._remember_frozen
        self._rounds.after_round = self._restore_frozen

    def _remember_frozen(self) -> None:
        self._frozen.remember(self._rounds.shared.tensors)

    def _restore_frozen(self) -> None:
        self._frozen.restore(self._rounds.shared.tensors)
        if self._record_round is not None:
            self._record_round()

    def _enter(self, *args: object, **kwargs: object) -> Recovery:
        assert self._recovery is not None
        return self._recovery

    def finish_loading(self) -> None:
        """With members, takes the newest of the states that the ranks have loaded."""
        if self._replica is not None:
            self._replica.finish_loading()


class Averager:
    """Moves weights between ``models``, their shared copy and the other ranks.

    The constructor gives all ranks the same networks.
    """

    def __init__(self, models: ModelSet, cluster: Cluster, options: Options) -> None:
        self.models = models
        self.rank = cluster.node
        self.has_fixed_group = cluster.recovery is None
        self.wait_s = 0.0
        self._cluster = cluster
        self._codec: Codec | Auto = options.codecs.fixed_codecs.get(MODEL, Auto(_AUTO_CODECS))
        self._has_extra_steps = options.extra_steps > 0
        self._statistics_locations = _find_statistics(models)

        parameters = models.trained_parameters()
        statistics = self.get_statistics()
        untrained = UntrainedParameters(models if options.method.untrained else ModelSet([], []))
        self.norm = AllSitesNorm([])
        if may_use_offsets(options.choice):
            self.norm = models.make_all_sites_norm(has_replicas=options.choice.has_replicas)
        averaged = parameters + statistics + untrained.list_originals()
        for tensor in averaged:
            make_writable(tensor)
        averaged_ids = {id(tensor) for tensor in averaged}
        constants = [tensor for tensor in models.tensors() if id(tensor) not in averaged_ids]
        world_size = dist.get_world_size() if self.has_fixed_group else _read_world_size()
        # With extra steps, which fast ranks take while they wait, the ranks also share their speeds (paces).
        self.shared_state = RoundTensors(
            parameters,
            statistics,
            constants,
            world_size,
            has_paces=options.extra_steps > 0,
            norm=self.norm,
            untrained=untrained,
        )

        cluster.allow_heartbeat_delay(_FIRST_ROUND_S)
        self.local_sgd = _ClusterSGD(self.shared_state, cluster, self._codec)  # copies the state of rank 0
        self.shared_state.copy_constants_to(constants)
        # The codec and the ranks of the last round, which can still be read after the group is closed.
        self.codec_name = str(options.codecs.fixed_codecs.get(MODEL, "auto"))
        self.nodes = self.local_sgd.nodes
        untrained.write_all_to_networks()
        self.write_to_networks()

    def get_statistics(self) -> list[Tensor]:
        """Returns the averaged buffers. They are looked up every time, because a layer may replace them."""
        return [getattr(layer, name) for layer, name in self._statistics_locations]

    def include_weights(self, is_included: bool) -> None:
        """Sets whether the next rounds send the weights. `LocalSGD` skips a frozen parameter."""
        self.shared_state.parts.include(is_included)

    def compute_weight_change(self) -> Tensor:
        """Returns the weights of the networks minus their shared copy."""
        return weights.compute_change(self.models.trained_parameters(), self.shared_state.vector)

    def compute_change_scale(self, site_weights: Mapping[int, float]) -> float:
        """Returns this rank's share of the average, times the number of ranks, by which the mean divides.

        With extra steps each weight is divided by the site's pace, as in `LocalSGD`, so that fast sites do
        not count more.
        """
        if self.rank not in site_weights:  # the shares of the others add up to 1
            return 0.0
        num_ranks = len(self.nodes)
        if not self._has_extra_steps:
            return num_ranks * site_weights[self.rank] / sum(site_weights.values())
        paces = self.shared_state.paces
        shares = {site: weight / float(paces[site]) for site, weight in site_weights.items()}
        return num_ranks * shares[self.rank] / sum(shares.values())

    def add_local_change(self, scale: float, drift: DriftCorrection | None) -> Tensor:
        """Adds ``scale`` times the change of the networks to the shared copy, unless it is not finite.

        Returns:
            The unscaled change of the weights without corrections, or zeros if it was dropped.
        """
        weight_change = self.compute_weight_change()
        statistics_change = weights.compute_change(self.get_statistics(), self.shared_state.statistics)
        if not are_finite([weight_change, statistics_change]):
            weights.reset_after_nan(self.models, self.rank)  # warns, and resets optimizers and NaN buffers
            weight_change.zero_()
            statistics_change.zero_()
            if drift is not None:
                drift.reset()
        elif drift is not None:
            drift.begin_round(weight_change)
        self.shared_state.vector.add_(weight_change, alpha=scale)
        self.shared_state.statistics.add_(statistics_change, alpha=scale)
        self.shared_state.parts.include_moving(weight_change)
        self.shared_state.frozen.write_flags(self.models.trained_parameters(), weight_change)
        self.shared_state.untrained.add_local_change(scale, len(self.nodes))
        return weight_change

    def update_norms(self) -> None:
        """Gives BatchNorm the mean of the summaries, which also sets its running statistics."""
        self.shared_state.summaries.read()
        self.shared_state.statistics.copy_(weights.flatten(self.get_statistics()))

    def average(self) -> None:
        """Replaces the shared state by its mean over the ranks. All ranks call it."""
        if self._has_extra_steps:  # only a wait for a thread can be given up
            self.wait_for_round(self.start_round())
            return
        with self._record_round():
            self._sync()

    def start_round(self) -> Future[None]:
        """Starts to average in a thread."""
        return round_threads.run_in_thread(self._sync, self.shared_state.vector.device)

    def wait_for_round(self, future: Future[None]) -> None:
        """Blocks until the round of `start_round` has ended, and raises its error if it has failed."""
        with self._record_round():
            round_threads.wait_for_round(self._cluster, future)

    def outside_script(self) -> AbstractContextManager[None]:
        """Returns the context for the work between two batches."""
        return round_threads.outside_script(self._cluster) if self._has_extra_steps else nullcontext()

    def _sync(self) -> None:
        self.local_sgd.sync()
        self.join_pending_round()

    def join_pending_round(self) -> None:
        """Takes part, without a row, in the round of the peer whose state this rank has just copied."""
        while self._has_copied_pending_round():
            peer_rows = self.shared_state.rows.clone()
            self.shared_state.rows.zero_()
            self.shared_state.sketches.zero_()
            self.local_sgd.sync()
            if not self.shared_state.read_rows():  # that peer is gone
                self.shared_state.rows.copy_(peer_rows)

    def _has_copied_pending_round(self) -> bool:
        """Returns whether no round has ended in this group, and the table is that of a single peer."""
        recovery = self._cluster.recovery
        if recovery is None:
            return False
        roster = recovery.roster
        rounds = [roster.statuses[node]["round"] for node in roster.current or roster.statuses]
        if self.local_sgd.round != max(rounds, default=None):
            return False
        rows = self.shared_state.read_rows()
        return self.rank not in rows and len(rows) <= 1

    @contextmanager
    def _record_round(self) -> Iterator[None]:
        """Times a block that waits for the end of a round, and then records the round's codec and ranks."""
        start_s = time.monotonic()
        yield
        self.wait_s += time.monotonic() - start_s
        if isinstance(self._codec, Auto):
            self.codec_name = self.local_sgd.stats()["codec"]
        self.nodes = self.local_sgd.nodes

    def write_to_networks(self) -> None:
        """Overwrites the weights and statistics of the networks with their shared copy."""
        weights.assign(self.models.trained_parameters(), self.shared_state.vector)
        weights.assign(self.get_statistics(), self.shared_state.statistics)
        self.shared_state.untrained.write_to_networks(len(self.nodes))

    def adopt_newest_networks(self, step: int) -> None:
        """Gives all ranks of a fixed group the networks of the rank with the latest ``step``."""
        steps = gather_directly(self._cluster.group.message_group, torch.tensor([step], device="cpu"))
        if steps.min() == steps.max():
            return
        self.broadcast_networks(int(steps.argmax()))
        self.shared_state.vector.copy_(weights.flatten(self.models.trained_parameters()))
        self.shared_state.statistics.copy_(weights.flatten(self.get_statistics()))
        self.shared_state.untrained.read_networks()
        self.include_weights(True)
        self.local_sgd = _ClusterSGD(self.shared_state, self._cluster, self._codec)  # for the new weights

    def broadcast_networks(self, source_rank: int) -> None:
        """Copies all parameters and buffers of ``source_rank`` exactly to all ranks of a fixed group."""
        for tensor in self.models.tensors():
            if self.rank != source_rank:
                make_writable(tensor)
            host_tensor = tensor.detach().cpu().contiguous()
            with bypass():  # `compress_all` must not compress this collective
                dist.broadcast(host_tensor, source_rank, self._cluster.group.message_group)
            tensor.data.copy_(host_tensor)

    def load_states(self, shared_state: Mapping[str, Tensor], local_sgd_state: Mapping[str, object]) -> None:
        """Loads the states of `shared_state` and `local_sgd`, after that of the networks."""
        self.shared_state.load(shared_state)
        self.shared_state.untrained.read_networks()
        local_sgd_state = divide_snapshot(
            local_sgd_state, self.shared_state.parts.numels, self.local_sgd.state_dict
        )
        if self.shared_state.vector.is_cpu:  # a build without the CUDA kernels refuses residuals on a GPU
            local_sgd_state = trees.map_tensors(Tensor.cpu, local_sgd_state)
        self.local_sgd.load_state_dict(local_sgd_state)
        self.shared_state.rows.zero_()  # or a rank that copies them would take them for the run's progress


def _find_statistics(models: ModelSet) -> list[tuple[nn.Module, str]]:
    """Returns the layers and names of the buffers that can be averaged."""
    statistics = []
    for layer in models.layers():
        for name, buffer in layer.named_buffers(recurse=False):
            if buffer.is_floating_point() and buffer.isfinite().all():
                statistics.append((layer, name))
    return statistics


def _read_world_size() -> int:
    """Returns the number of ranks that the run was launched with, including those that are absent now."""
    if "WORLD_SIZE" not in os.environ:
        raise ValueError("attach: this layout needs the number of nodes in the variable WORLD_SIZE")
    return int(os.environ["WORLD_SIZE"])
