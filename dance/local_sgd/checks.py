"""Warnings about uses of `LocalSGD` that run without an error, but do not do what the user expects.

Some checks compare a sample of the model: a few thousand elements, always at the same positions.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from dance.distributed.model_tensors import digest
from dance.distributed.torch_internals import all_ddp_modules
from dance.local_sgd.shared_model import SharedModel
from dance.local_sgd.warning import warn

_MAX_FIRST_STEP = 0.5  # relative to the weights' norm: no optimizer moves that far in one step
_MAX_UNSENT = 0.1  # share of the learned change that may stay in the residuals without a warning


def find_ddp(modules: Iterable[object], parameters: Iterable[torch.Tensor]) -> DistributedDataParallel | None:
    """Returns the DDP among ``modules`` that reduces the gradients of ``parameters``, if there is one."""
    param_ids = {id(param) for param in parameters}
    for module in modules:
        if not isinstance(module, DistributedDataParallel) or "forward" in vars(module):
            continue  # a forward set on the instance bypasses DDP
        reduces_grads = getattr(module, "require_forward_param_sync", False)  # False after no_sync
        if reduces_grads and any(id(param) in param_ids for param in module.parameters()):
            return module
    return None


def check_ddp(
    ddp: DistributedDataParallel | None, group: dist.ProcessGroup | None, *, automatic: bool
) -> bool:
    """Warns, and returns True, if ``ddp`` sends what local SGD over ``group`` would save.

    It is called only if the ranks of ``ddp`` do not form a site. ``automatic`` stands for ``every="auto"``,
    with which other replicas raise ValueError.
    """
    if ddp is None:
        return False
    replicas = set(dist.get_process_group_ranks(ddp.process_group)) - {dist.get_rank()}
    if not replicas:
        return False
    if not replicas.isdisjoint(dist.get_process_group_ranks(group or dist.group.WORLD)):
        warn(
            "the model is wrapped in DistributedDataParallel over the same ranks, which still sends all "
            "gradients in every step, so nothing is saved; do not wrap it, or with a trainer call "
            "dance.integrations.attach(trainer, every=...) instead"
        )
        return True
    if automatic:
        raise ValueError(
            "local_sgd: with every='auto' each DDP replica would choose its own interval, and they would "
            "drift apart; make LocalSGD after wrapping the model, and leave hierarchical=True"
        )
    return False


def is_overwritten(start: torch.Tensor, weights: torch.Tensor) -> bool:
    """Returns whether samples show that the weights were replaced between constructor and first step."""
    if start.shape != weights.shape:
        return False
    distance = (weights - start).norm()
    max_distance = _MAX_FIRST_STEP * start.norm()
    return bool(max_distance > 0.0 and distance.isfinite() and distance > max_distance)


def check_unsent(applied_change: torch.Tensor, residuals: torch.Tensor) -> bool:
    """Warns, and returns True, if samples show that much of the learned change is still in the residuals."""
    share = float(residuals.norm() / (applied_change + residuals).norm())
    if share > _MAX_UNSENT:
        warn(
            f"after sync() the model lacks up to {min(share, 1.0):.0%} of what this rank has learned, which "
            "the codec has not sent yet. It follows if you train longer; to send it at once, at one byte per "
            "parameter, pass sync_codec='int8' where you pass the codec"
        )
    return share > _MAX_UNSENT


@dataclass
class Resumed:
    """The weights that a snapshot was saved with, and those that the model had when it was loaded.

    The model may be loaded before or after the snapshot, so the first step compares them.

    Attributes:
        saved, saved_sample: Digests by name, and a few elements, of the weights at the time of saving.
        found, found_sample: The same at the time of loading.
    """

    saved: Mapping[str, int]
    saved_sample: torch.Tensor
    found: Mapping[str, int]
    found_sample: torch.Tensor

    def check(self, loaded_weights: dict[str, torch.Tensor], sample: torch.Tensor) -> None:
        """Warns unless the model holds the weights that this rank has saved.

        ``loaded_weights`` are those that `load_state_dict` has loaded after the snapshot. The ones that match
        it are removed from that dictionary, since the ranks need not compare them. ``sample`` is of the
        present weights.
        """
        loaded_digests = {name: digest(weight) for name, weight in loaded_weights.items()}
        for name, loaded_digest in loaded_digests.items():
            if name not in self.saved or self.saved[name] == loaded_digest:
                del loaded_weights[name]
        digests = {**self.found, **loaded_digests}
        mismatched_names = [name for name in self.saved if digests[name] != self.saved[name]]
        if not mismatched_names:
            return
        if not loaded_digests and sample.shape == self.saved_sample.shape == self.found_sample.shape:
            distance_to_saved = (sample - self.saved_sample).norm()
            distance_to_initial = (sample - self.found_sample).norm()
            if 2.0 * distance_to_saved < distance_to_initial:
                return  # they were copied in without load_state_dict
        warn(
            f"{mismatched_names[0]!r} is not the weight that this rank's snapshot was saved with, so the run "
            "will differ from an uninterrupted one; save each rank's own model, or call sync() before saving "
            "one for all"
        )


@dataclass(kw_only=True)
class Checks:
    """Remembers which checks of one `LocalSGD` are done, so that each warns once.

    Attributes:
        automatic: Whether the ranks choose their interval.
        has_ddp: Whether a DDP module was found, and accepted as a site or warned about.
        has_stepped: Whether the checks of the first step are done.
        resume_check: The input of those checks after a snapshot was loaded.
        has_warned_of_unsent: Whether `sync` has warned about large residuals.
        has_warned_of_waiting: Whether `step` has warned that this rank mostly waits.
    """

    automatic: bool = False
    has_ddp: bool = False
    has_stepped: bool = False
    resume_check: Resumed | None = None
    has_warned_of_unsent: bool = False
    has_warned_of_waiting: bool = False

    def warn_about_ddp(self, modules: Iterable[object], shared: SharedModel) -> None:
        """Warns if one of ``modules`` is a DDP module that conflicts with local SGD."""
        if not self.has_ddp:
            ddp = find_ddp(modules, shared.model.trained.values())
            self.has_ddp = check_ddp(ddp, shared.placement.group, automatic=self.automatic)

    def inspect_first_step(self, shared: SharedModel, *, is_first_of_run: bool) -> None:
        """Runs the checks of the first step after the constructor, or after a snapshot was loaded.

        Overwritten weights are averaged uncompressed, unless an ordinary round moves all ranks to their
        mean with at least the precision of int8.
        """
        self.has_stepped = True
        resume_check = self.resume_check
        self.resume_check = None
        self.warn_about_ddp(all_ddp_modules(with_frozen=False), shared)
        model = shared.model
        if resume_check is not None:
            resume_check.check(model.loaded, model.sample())
        elif is_first_of_run and not model.loaded and not shared.is_exact():
            model.is_replaced |= is_overwritten(shared.initial_sample, model.sample())

    def warn_about_unsent(self, shared: SharedModel) -> None:
        """Warns if much of what this rank has learned is still in its residuals."""
        feedback = shared.options.feedback
        if self.has_warned_of_unsent or feedback is None or not feedback.has_any_residual(shared.tensors):
            return
        name = next(name for name in shared.tensors if feedback.residual(name) is not None)
        residuals, _velocities = shared.residuals(feedback, feedback.residual(name).device)
        applied_change = shared.initial_sample - shared.start.sample()
        self.has_warned_of_unsent = check_unsent(applied_change, residuals.sample())
