"""Averages the parameters that no optimizer has, if training changes them, as it does a VQGAN's codebook.

Each has a shared copy on the CPU, which `LocalSGD` sends uncompressed, and only if it has changed. Most are
frozen and may be large, so a site only compares their norms.

A parameter moves if it changes during an epoch. Until it has moved at some rank, every rank keeps the value
that its script has written. And a rank at which alone it moves, as a moving average does under
``gan.is_main``, keeps its value and passes it on undiluted.
"""

from __future__ import annotations

import logging
import math
from dataclasses import dataclass

import torch
from torch import Tensor, nn

from dance.distributed.model_tensors import digest
from dance.gan.attached.base.model_set import ModelSet

_LOG = logging.getLogger("dance.gan")


@dataclass(kw_only=True)
class _Entry:
    layer: nn.Module
    name: str
    index: int  # in the tables
    shared: Tensor
    shared_digest: int | None = None  # None: the parameter must be overwritten
    norm: float = 0.0  # of the parameter, when ``shared`` last took its change
    resting_norm: float = 0.0  # the same, or at the beginning of the epoch if that was later
    is_moving: bool = False  # at this rank, in the present round
    is_only_mover: bool = False  # whether it has moved only at this rank, in the last round in which it did

    @property
    def parameter(self) -> Tensor:
        """It is looked up every time, because a layer may replace it."""
        parameter: Tensor = getattr(self.layer, self.name)
        return parameter.detach()

    @property
    def has_shared_shape(self) -> bool:
        return self.parameter.shape == self.shared.shape


class UntrainedParameters(nn.Module):
    """A part of the shared state. It is not saved, because the networks are.

    Attributes:
        movers: For each parameter, 1 if it moves at this rank; after a round, the share of such ranks.
        has_moved: For each parameter, whether it has ever moved at any rank.
    """

    movers: Tensor
    has_moved: Tensor

    def __init__(self, models: ModelSet) -> None:
        super().__init__()
        self._entries: list[_Entry] = []
        self._has_logged_mean = False
        known_ids = {id(parameter) for parameter in models.trained_parameters()}
        for layer in models.layers():
            for name, parameter in layer.named_parameters(recurse=False):
                if id(parameter) not in known_ids and _can_average(parameter):
                    known_ids.add(id(parameter))
                    shared = parameter.detach().to("cpu", copy=True, memory_format=torch.contiguous_format)
                    index = len(self._entries)
                    self.register_buffer(f"copy_{index}", shared)
                    self._entries.append(_Entry(layer=layer, name=name, index=index, shared=shared))
        if self._entries:
            for table in ("movers", "has_moved"):
                self.register_buffer(
                    table, torch.zeros(len(self._entries), dtype=torch.float32, device="cpu")
                )

    def list_originals(self) -> list[Tensor]:
        return [getattr(entry.layer, entry.name) for entry in self._entries]

    def begin_epoch(self) -> None:
        """Notes that what the script has written so far is no move."""
        for entry, norm in zip(self._entries, _compute_norms(self._entries), strict=True):
            entry.resting_norm = norm

    def add_local_change(self, scale: float, num_ranks: int) -> None:
        """Adds ``scale`` times the finite change of each parameter to its shared copy.

        The only mover adds ``num_ranks`` times its change, so that the mean is its value.
        """
        for entry, norm in zip(self._entries, _compute_norms(self._entries), strict=True):
            entry.is_moving = norm != entry.resting_norm and entry.has_shared_shape
            self.movers[entry.index] = float(entry.is_moving)
            if entry.is_moving:
                self.has_moved[entry.index] = 1.0
            if entry.is_moving or (norm != entry.norm and entry.has_shared_shape):
                change = entry.parameter.to(entry.shared) - entry.shared
                factor = num_ranks if entry.is_moving and entry.is_only_mover else scale
                entry.shared.add_(change.nan_to_num_(0.0, 0.0, 0.0), alpha=factor)
                entry.shared_digest = None
            entry.norm = norm
            entry.resting_norm = norm

    def write_to_networks(self, num_ranks: int) -> None:
        """Gives the parameters that have moved the result of a round of ``num_ranks`` ranks."""
        outdated = []
        for entry in self._entries:
            if self.has_moved[entry.index] > 0:
                self.has_moved[entry.index] = 1.0
                self._count_movers(entry, round(num_ranks * float(self.movers[entry.index])))
                if not entry.is_only_mover or not math.isfinite(entry.norm):
                    outdated.append(entry)
        self._write(outdated)

    def write_all_to_networks(self) -> None:
        """Gives all parameters their shared values, with which a rank begins."""
        self._write(self._entries)

    def read_networks(self) -> None:
        """Makes the shared copies follow networks that were loaded."""
        for entry in self._entries:
            entry.shared.copy_(entry.parameter)
        self.write_all_to_networks()

    def _count_movers(self, entry: _Entry, num_movers: int) -> None:
        """Notes whether this rank was the only one of the round's ``num_movers``."""
        if num_movers == 0:
            return
        is_only_mover = entry.is_moving and num_movers == 1
        if is_only_mover and not entry.is_only_mover:
            entry.resting_norm = math.nan  # the others have got only a share, so the next round sends again
        entry.is_only_mover = is_only_mover
        if num_movers > 1 and not self._has_logged_mean:
            self._has_logged_mean = True
            _LOG.warning(
                "dance.gan: training changes %s.%s at several sites without an optimizer, so such parameters "
                'are averaged. That suits a codebook; to keep each site\'s own, pass without=["untrained"]',
                type(entry.layer).__name__,
                entry.name,
            )

    def _write(self, entries: list[_Entry]) -> None:
        written = []
        for entry in entries:
            shared_digest = digest(entry.shared)
            if shared_digest != entry.shared_digest and entry.has_shared_shape:
                entry.parameter.data.copy_(entry.shared)
                entry.shared_digest = shared_digest
                written.append(entry)
        for entry, norm in zip(written, _compute_norms(written), strict=True):
            entry.norm = norm
            entry.resting_norm = norm


def _can_average(parameter: Tensor) -> bool:
    return parameter.is_floating_point() and bool(parameter.isfinite().all())


def _compute_norms(entries: list[_Entry]) -> list[float]:
    """Returns the norms of the parameters, for which the host waits only once."""
    norms = []
    for entry in entries:
        dtype = torch.promote_types(entry.parameter.dtype, torch.float32)
        norm = torch.linalg.vector_norm(entry.parameter, dtype=dtype).float()
        norms.append(norm.to(entries[0].parameter.device))
    return torch.stack(norms).tolist() if norms else []
