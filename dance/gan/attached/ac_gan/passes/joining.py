"""`Joining`: whether the calls of several sites run as one pass, which decides what BatchNorm sees."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_leaves

from dance.batch_norm.conditions import are_plain_images
from dance.batch_norm.finding import is_batch_norm
from dance.gan.attached.base.model_set import State
from dance.gan.attached.base.role import Notices
from dance.gan.attached.base.rules import BatchNormSetting
from dance.gan.attached.coding.headers import refine_kind
from dance.gan.noise.labels import LabelCounts, count_labels, group_sites

_NO_LABELS = LabelCounts(calls=0, rows=0, counts={})
_ALIGN_CALLS = "pass tensors with a row for each sample, and derive other arguments from gan.step"
_FREE_BATCH_SIZE = "let the generator take any batch size, and return the batch first"


class Joining:
    def __init__(
        self, modules: Sequence[nn.Module], setting: BatchNormSetting, independent_samples: bool
    ) -> None:
        self._norms = [module for module in modules if is_batch_norm(module)]
        self._setting = setting
        self._notices = Notices()
        # By site, the labels in the tensors and in the numbers of the calls that BatchNorm has seen apart.
        self._row_labels: dict[int, LabelCounts] = {}
        self._call_labels: dict[int, LabelCounts] = {}
        self.has_batch_norm = bool(self._norms)
        self._is_declared = independent_samples and not self.has_batch_norm
        self.concatenates = self.has_batch_norm or independent_samples
        self.is_on = True
        self.has_succeeded = False
        self.is_pinned = False
        """Whether no rule parts the sites: the generator needs them all, or the run began without rules."""

    def decide(self, inputs_by_site: Sequence[Sequence[Tensor]], runs_alone: Callable[[], bool]) -> None:
        """Applies the rules of ``batch_norm`` to the training calls of several sites."""
        if not self.is_on or not self.has_batch_norm or self.is_pinned:
            return
        images = [x for inputs in inputs_by_site for x in inputs if refine_kind(x, "sample") == "image"]
        if self._setting == "local" and images:
            reason = 'because it takes images, and batch_norm is "local"'
        elif (
            self._setting == "auto"
            and images
            and not self.has_succeeded
            and self._is_translator(inputs_by_site)
        ):
            reason = (
                "because it takes only images, and trains on single ones or has no running statistics, as in "
                'pix2pix; batch_norm="all-nodes" joins the batches'
            )
        else:
            return
        if len(images[0]) > 1 or runs_alone():
            self.stop(reason)
        else:
            self.is_pinned = True

    def _is_translator(self, inputs_by_site: Sequence[Sequence[Tensor]]) -> bool:
        if any(isinstance(norm, nn.BatchNorm1d) for norm in self._norms):
            return False
        has_single_images = all(x.shape[:1] == (1,) for inputs in inputs_by_site for x in inputs)
        if not has_single_images and any(getattr(norm, "track_running_stats", True) for norm in self._norms):
            return False
        return any(map(are_plain_images, inputs_by_site))  # one site's image may be blank

    def record_success(self) -> None:
        self.has_succeeded = True
        self._say("joint", "sees the batches of all sites as one")

    def record_split(self) -> None:
        self._say(
            "split",
            f"sees some sites apart, since their arguments, image sizes or modes differ; {_ALIGN_CALLS}",
        )

    def check_classes(self, arguments_by_site: Mapping[int, object]) -> None:
        """Takes calls that BatchNorm sees apart. Raises ValueError if the sites have different classes."""
        if self._setting == "local" or not any(norm.training for norm in self._norms):
            return
        for site, arguments in arguments_by_site.items():
            leaves = tree_leaves(arguments)
            tensors = [leaf for leaf in leaves if isinstance(leaf, Tensor)]
            numbers = [torch.tensor([hash(leaf)], device="cpu") for leaf in leaves if isinstance(leaf, int)]
            self._row_labels[site] = count_labels(self._row_labels.get(site, _NO_LABELS), tensors)
            self._call_labels[site] = count_labels(self._call_labels.get(site, _NO_LABELS), numbers)
        groups = max(group_sites(self._row_labels), group_sites(self._call_labels), key=len)
        if len(groups) > 1:
            remedy = _ALIGN_CALLS if self.is_on else _FREE_BATCH_SIZE
            raise ValueError(
                f"attach: the sites {groups[0]} and {groups[1]} give the generator different classes, and "
                f"its BatchNorm sees their batches apart, so it would subtract the class; {remedy}, or pass "
                'method="synchronous"'
            )

    def record_failure(self, error: Exception) -> None:
        if isinstance(error, (MemoryError, torch.OutOfMemoryError)):  # which may pass
            self._say("memory", "sees the sites apart while memory is short; use smaller batches")
            return
        if self._is_declared and isinstance(error, FloatingPointError):  # of one site's inputs
            return
        self.stop(f"because a joint pass has failed with {error!r:.200}; {_FREE_BATCH_SIZE}")

    def stop(self, reason: str) -> None:
        self.is_on = False
        self._say("apart", f"sees one site's batch at a time, {reason}")

    def _say(self, topic: str, text: str) -> None:
        if self.has_batch_norm:
            self._notices.log_once(topic, f"the generator's BatchNorm {text}")

    def state_dict(self) -> State:
        """Returns the outcome of the joint passes, which round and draw differently from separate ones."""
        return {
            "joins_calls": self.is_on,
            "has_joined_calls": self.has_succeeded,
            "is_pinned": self.is_pinned,
        }

    def load_state_dict(self, state: State) -> None:
        self.is_on = state["joins_calls"]
        self.has_succeeded = state["has_joined_calls"]
        self.is_pinned = state["is_pinned"]
        if self._is_declared or (self.has_batch_norm and self._setting == "all-sites"):
            self.is_on = True
        elif not self.is_on:
            self.stop("as in the checkpoint")
