"""Averages the networks of all ranks in the data parallel layout.

`SharedState` has a flat copy of the weights, which is equal at all ranks after a round of averaging. In a
round each rank adds the scaled change of its networks to that copy, `LocalSGD` averages the copies in
compressed form, and the result is written back into the networks. Scaling the changes lets ranks count
unequally. Statistics are floating-point buffers, such as those of BatchNorm; they are averaged likewise.
"""

from __future__ import annotations

import os
import time
import warnings
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import partial

import torch
import torch.distributed as dist
from torch import Tensor, nn

import dance.distributed as dd
from dance.distributed.bypass import bypass
from dance.distributed.members import Members
from dance.distributed.pcie import are_finite
from dance.gan.attached import trees, weights
from dance.gan.attached.arguments import Options
from dance.gan.attached.codecs import MODEL
from dance.gan.attached.model_set import ModelSet
from dance.gan.attached.network import destroy_group, get_rank, new_gloo_group
from dance.gan.attached.shared_state import SharedState
from dance.local_sgd import LocalSGD

# `LocalSGD.sync` warns if compression has left a part of the change unsent. Here the next round sends it.
RESIDUAL_WARNING = "local_sgd: after sync"


class Averager:
    """Moves weights between ``models``, their shared copy and the other ranks.

    The constructor gives all ranks the same networks. With ``members``, which tracks the live ranks of a
    fault-tolerant run, `LocalSGD` forms its own process groups; otherwise the group is fixed.
    """

    def __init__(self, models: ModelSet, members: Members | None, options: Options) -> None:
        self.models = models
        self.rank = get_rank(members)
        self.has_fixed_group = members is None
        self.wait_s = 0.0
        self._statistics_locations = _find_statistics(models)

        parameters = models.trained_parameters()
        statistics = self.get_statistics()
        averaged_ids = {id(tensor) for tensor in parameters + statistics}
        constants = [tensor for tensor in models.tensors() if id(tensor) not in averaged_ids]
        world_size = dist.get_world_size() if self.has_fixed_group else _read_world_size()
        # With extra steps, which fast ranks take while they wait, the ranks also share their speeds (paces).
        self.shared_state = SharedState(
            parameters, statistics, constants, world_size, has_paces=options.extra_steps > 0
        )

        self._group = new_gloo_group() if self.has_fixed_group else None
        self._make_local_sgd = partial(
            LocalSGD,
            self.shared_state,
            every=1,
            codec=options.codecs.fixed_codecs.get(MODEL, "auto"),
            group=self._group,
            members=members,
            hierarchical=False,
        )
        self.local_sgd = self._make_local_sgd()  # copies the shared state of rank 0 to all ranks
        self.write_to_networks()
        self.shared_state.copy_constants_to(constants)
        # The codec and the ranks of the last round, which can still be read after the group is closed.
        self.codec_name = str(self.local_sgd.codec)
        self.nodes = self.local_sgd.nodes

    def get_statistics(self) -> list[Tensor]:
        """Returns the averaged buffers. They are looked up every time, because a layer may replace them."""
        return [getattr(layer, name) for layer, name in self._statistics_locations]

    def include_weights(self, is_included: bool) -> None:
        """Sets whether the next rounds send the weights. `LocalSGD` skips a frozen parameter."""
        self.shared_state.weights.requires_grad_(is_included)

    def compute_weight_change(self) -> Tensor:
        """Returns the weights of the networks minus their shared copy."""
        return weights.compute_change(self.models.trained_parameters(), self.shared_state.weights.data)

    def add_local_change(self, scale: float) -> Tensor:
        """Adds ``scale`` times the change of the networks to the shared copy, unless it is not finite.

        Returns:
            The unscaled change of the weights, or zeros if it was dropped.
        """
        weight_change = self.compute_weight_change()
        statistics_change = weights.compute_change(self.get_statistics(), self.shared_state.statistics)
        if not are_finite([weight_change, statistics_change]):
            weights.reset_after_nan(self.models, self.rank)  # warns, and resets optimizers and NaN buffers
            weight_change.zero_()
            statistics_change.zero_()
        self.shared_state.weights.data.add_(weight_change, alpha=scale)
        self.shared_state.statistics.add_(statistics_change, alpha=scale)
        return weight_change

    def average(self) -> None:
        """Replaces the shared state by its mean over the ranks. All ranks call it."""
        with self.record_round(), warnings.catch_warnings():
            warnings.filterwarnings("ignore", RESIDUAL_WARNING)
            self.local_sgd.sync()

    @contextmanager
    def record_round(self) -> Iterator[None]:
        """Times a block that waits for the end of a round, and then records the round's codec and ranks."""
        start_s = time.monotonic()
        yield
        self.wait_s += time.monotonic() - start_s
        if self.local_sgd.codec == "auto":
            decisions = dd.policy(self._group, feedback=True).log  # the codecs that "auto" has chosen
            if decisions:
                self.codec_name = decisions[-1].codec
        self.nodes = self.local_sgd.nodes

    def write_to_networks(self) -> None:
        """Overwrites the weights and statistics of the networks with their shared copy."""
        weights.assign(self.models.trained_parameters(), self.shared_state.weights.data)
        weights.assign(self.get_statistics(), self.shared_state.statistics)

    def adopt_newest_networks(self, step: int) -> None:
        """Gives all ranks of a fixed group the networks of the rank with the latest ``step``."""
        steps = torch.zeros(len(self.nodes), dtype=torch.int64, device="cpu")
        steps[self.rank] = step
        dist.all_reduce(steps, group=self._group)
        if steps.min() == steps.max():
            return
        self.broadcast_networks(int(steps.argmax()))
        self.shared_state.weights.data.copy_(weights.flatten(self.models.trained_parameters()))
        self.shared_state.statistics.copy_(weights.flatten(self.get_statistics()))
        self.local_sgd = self._make_local_sgd()  # its state belonged to the old weights

    def broadcast_networks(self, source_rank: int) -> None:
        """Copies all parameters and buffers of ``source_rank`` exactly to all ranks of a fixed group."""
        for tensor in self.models.tensors():
            host_tensor = tensor.detach().cpu().contiguous()
            with bypass():  # `compress_all` must not compress this collective
                dist.broadcast(host_tensor, source_rank, self._group)
            tensor.data.copy_(host_tensor)

    def load_states(self, shared_state: Mapping[str, Tensor], local_sgd_state: Mapping[str, object]) -> None:
        """Loads the state dicts of `shared_state` and `local_sgd`."""
        # The saved run may differ in ``extra_steps``, which adds a buffer.
        self.shared_state.load_state_dict(shared_state, strict=False)
        if self.shared_state.weights.is_cpu:  # a build without the CUDA kernels refuses residuals on a GPU
            local_sgd_state = trees.map_tensors(Tensor.cpu, local_sgd_state)
        self.local_sgd.load_state_dict(local_sgd_state)

    def close(self) -> None:
        self.local_sgd.close()
        destroy_group(self._group)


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
