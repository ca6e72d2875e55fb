"""The arrays of a message, in which csrc/lowrank/layout.h gives each tile its places."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial

import torch

from dance.codecs import _native
from dance.distributed.devices.streams import upload
from dance.lowrank.products import BatchedProducts
from dance.lowrank.tiles import TileState

Sources = dict[str, _native.LowRankSource]  # by parameter name
_VERDICT_FIELDS = 5  # Verdict in csrc/lowrank/message.h


@dataclass(frozen=True, kw_only=True)
class LatePart:
    """What outlasts the step of a message. A second all-reduce adds up ``factors``.

    The errors of that all-reduce get their memory only when it starts, after the step's peak.

    Attributes:
        bases: Those of the late directions, as 8-bit integers.
        local_factors, prompt_factors, reports: The message's own.
        make_passes: Takes the address of the errors as ``late_errors``.
        held: The other arrays that the passes still use.
    """

    layout: _native.LowRankLayout
    factors: torch.Tensor
    bases: torch.Tensor
    local_factors: torch.Tensor
    prompt_factors: torch.Tensor
    reports: torch.Tensor
    make_passes: Callable[..., _native.LowRankPasses]
    held: Sequence[torch.Tensor]

    def batch_products(self, passes: _native.LowRankPasses) -> BatchedProducts:
        arrays = self.bases.float(), self.local_factors, self.prompt_factors
        return BatchedProducts(self.layout, passes, *arrays)


@dataclass(frozen=True, kw_only=True)
class Message:
    """One step of some buckets. The all-reduce adds up ``factors`` and ``reports``, and leaves ``errors``.

    Attributes:
        grads: The flat gradients of each bucket.
        passes: The core's passes over these arrays; on a GPU they run in the stream that allocated them.
        products: What multiplies the matrices. On the CPU the core does, within its passes over rows.
        held: The other arrays whose addresses the passes have.
        late: None if the step waits for all directions. Otherwise ``factors`` has only the prompt ones.
    """

    grads: Sequence[torch.Tensor]
    factors: torch.Tensor
    local_factors: torch.Tensor
    bases: torch.Tensor
    errors: torch.Tensor
    reports: torch.Tensor
    verdicts: torch.Tensor  # by tile
    passes: _native.LowRankPasses
    products: _native.LowRankPasses | BatchedProducts
    held: Sequence[torch.Tensor]
    late: LatePart | None


class Plan:
    """The ``layout`` of a message in even or in odd steps. It keeps the arrays of its sources alive."""

    def __init__(
        self,
        sources: Sources,
        residuals: list[torch.Tensor],
        states: list[TileState],
        *,
        parity: int,
        world: int,
    ) -> None:
        self.layout = _native.LowRankLayout([*sources.values()], parity=parity, count_bits=world.bit_length())
        self.names = list(sources)
        self.residuals = residuals
        self._states = states
        self._world = world
        table = torch.frombuffer(self.layout.copy_table(), dtype=torch.int64)
        self._table = upload(table, residuals[0].device)

    def allocate(self, grads: Sequence[torch.Tensor], *, weight: float, seed: int) -> Message:
        """Returns the memory for one step of the flat ``grads``, which enter the sum times ``weight``."""
        layout = self.layout
        device = self._table.device
        addresses = torch.tensor([bucket.data_ptr() for bucket in grads], dtype=torch.int64, device="cpu")
        addresses = upload(addresses, device)
        factors = torch.empty(layout.factor_numel - layout.late_numel, dtype=torch.float32, device=device)
        local_factors = factors.new_empty(layout.factor_numel)
        errors = torch.zeros_like(factors)
        bases = factors.new_empty(layout.basis_numel)
        reports = factors.new_empty(layout.report_numel)
        scales = factors.new_empty(layout.num_positions)
        row_peaks = torch.empty_like(scales)
        verdicts = factors.new_empty(layout.num_tiles, _VERDICT_FIELDS)
        late_arrays = self._allocate_late_arrays(factors)
        make_passes = partial(
            _native.LowRankPasses,
            num_tiles=layout.num_tiles,
            numel=layout.numel,
            count_bits=self._world.bit_length(),
            seed=seed % (1 << 32),
            weight=weight,
            share=1.0 / self._world,
            tiles=self._table.data_ptr(),
            grads=addresses.data_ptr(),
            verdicts=verdicts.data_ptr(),
            reports=reports.data_ptr(),
            scales=scales.data_ptr(),
            row_peaks=row_peaks.data_ptr(),
            bases=bases.data_ptr(),
            local_factors=local_factors.data_ptr(),
            mean_factors=factors.data_ptr(),
            errors=errors.data_ptr(),
            **{name: array.data_ptr() for name, array in late_arrays.items()},
            device=factors.get_device(),
            stream=torch.cuda.current_stream(device).cuda_stream if factors.is_cuda else 0,
        )
        passes = make_passes()
        arrays = bases, local_factors, factors
        products = BatchedProducts(layout, passes, *arrays) if factors.is_cuda else passes
        late = None
        if late_arrays:
            late = LatePart(
                layout=layout,
                factors=late_arrays["late_factors"],
                bases=late_arrays["late_bases"],
                local_factors=local_factors,
                prompt_factors=factors,
                reports=reports,
                make_passes=make_passes,
                held=(self._table, verdicts, late_arrays["late_scales"]),
            )
        return Message(
            grads=grads,
            factors=factors,
            local_factors=local_factors,
            bases=bases,
            errors=errors,
            reports=reports,
            verdicts=verdicts,
            passes=passes,
            products=products,
            held=(self._table, addresses, scales, row_peaks),
            late=late,
        )

    def _allocate_late_arrays(self, like: torch.Tensor) -> dict[str, torch.Tensor]:
        """Returns the arrays of the late directions by their names in the core; none without any."""
        layout = self.layout
        if layout.late_numel == 0:
            return {}
        factors = like.new_empty(layout.late_numel)
        return {
            "late_factors": factors,
            "late_errors": factors,  # a valid address, which the step's own passes never read
            "late_scales": like.new_empty(layout.num_positions),
            "late_bases": like.new_empty(layout.basis_numel, dtype=torch.int8),
        }
