"""Measures the skew on the real samples that a discriminator gets.

Sectors and drift correction make the updates of sites differ persistently even if their data are equal, so
`SkewMeter` would raise false alarms. Here the skew is the variance between the means of the sites, relative
to the variance within a site, along a few random directions.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

import torch
from torch import Tensor, nn
from torch.nn import functional

from dance.distributed.pcie import upload_tensor
from dance.gan.attached import trees
from dance.gan.attached.model_set import ModelSet

_DIRECTIONS = 32
_SENT_ROUND = 4
_MIN_SAMPLES = 50  # with n samples, equal data have a skew of 1 / n


class DataSkewMeter:
    """Has the interface of `SkewMeter`, and uses its ``table`` in one round."""

    MAX_SKEW = 0.12  # the images of benchmarks.own_gan have 0.37 by class, and up to 0.03 if shuffled

    def __init__(self, table: Tensor, rank: int, generators: ModelSet, discriminators: ModelSet) -> None:
        self.rounds = 0
        self.skew: float | None = None
        self._table = table
        self._rank = rank
        self._generators = generators.modules
        self._discriminator = discriminators.modules[0]
        self._fakes: list[Tensor] = []
        self._projections: list[Tensor] = []
        self._signs: Tensor | None = None
        self._hook = nn.modules.module.register_module_forward_hook(self._record_call)

    def _record_call(self, module: nn.Module, args: object, output: object) -> None:
        """Notes the outputs of generators, and projects the other inputs of the discriminator."""
        if torch.compiler.is_compiling():
            return
        with suppress(ValueError):  # the values have an unknown type, or no tensor
            if module in self._generators:
                self._fakes = [fake.detach() for fake in trees.list_tensors(output)]
            elif module is self._discriminator:
                batch = max(trees.list_tensors(args), key=torch.numel)
                if self._may_be_real(batch):
                    self._project(batch.detach().flatten(1).float())

    def _may_be_real(self, batch: Tensor) -> bool:
        if batch.grad_fn is not None or batch.dim() < 2 or batch.is_complex():
            return False
        try:
            return batch.data_ptr() not in [fake.data_ptr() for fake in self._fakes]
        except RuntimeError:  # sparse tensors and those of `torch.func` have no address
            return False

    def _project(self, rows: Tensor) -> None:
        rows = functional.pad(rows, (0, -rows.shape[1] % _DIRECTIONS))
        if self._signs is None or len(self._signs) != rows.shape[1]:
            generator = torch.Generator("cpu").manual_seed(0)
            signs = torch.randn(rows.shape[1], generator=generator, device="cpu").sign()
            self._signs = upload_tensor(signs, rows.device)
        self._projections.append((rows * self._signs).unflatten(1, (-1, _DIRECTIONS)).sum(1))

    def stop(self) -> None:
        """Ends the measurement."""
        self.rounds = _SENT_ROUND + 1
        self._hook.remove()
        self._fakes = []
        self._projections = []

    def write_sketch(self, change: Tensor) -> None:
        """Enters a marker of 1, this site's means and its variances, if this is the round for it."""
        if self.rounds != _SENT_ROUND:
            return
        self._table.zero_()
        if sum(map(len, self._projections)) >= _MIN_SAMPLES:
            variances, means = torch.var_mean(torch.cat(self._projections), dim=0)
            row = torch.cat([means.new_ones(1), means, variances]).cpu()
            if row.isfinite().all():
                self._table[self._rank, : len(row)] = row

    def measure(self, sites: Sequence[int]) -> float | None:
        """Counts a round, and returns the skew after the one that has carried the means."""
        if self.rounds < _SENT_ROUND:
            self.rounds += 1
            return None
        is_due = self.rounds == _SENT_ROUND
        self.stop()
        if not is_due:
            return None
        rows = self._table[[site for site in sites if self._table[site, 0] > 0]]
        if len(rows) >= 2:
            means, variances = (rows[:, 1 : 1 + 2 * _DIRECTIONS] / rows[:, :1]).chunk(2, dim=1)
            self.skew = float((means.var(0) / variances.mean(0)).nanmean())
        return self.skew
