"""`TileState`: what all ranks know about the tiles of a parameter."""

from __future__ import annotations

from dataclasses import dataclass

import torch

from dance.codecs import _native

_HISTORY_FIELDS = 4  # History in csrc/lowrank/message.h; all but the last are magnitudes
_DEBT_FIELDS = 3  # Debt, likewise
_GAIN = 0
_VETO = 2


@dataclass(kw_only=True)
class TileState:
    """The state of one parameter's tiles; `TileRecord` in csrc/lowrank/message.h explains it.

    ``lifetimes`` becomes None after a step in which every row had a gradient. Reports then leave the rows
    out, so only embeddings and the like pay for them. The last three exist only while directions are late.
    """

    histories: torch.Tensor
    powers: torch.Tensor
    lifetimes: torch.Tensor | None
    factors: torch.Tensor
    debts: torch.Tensor | None = None
    debt_codes: torch.Tensor | None = None
    debt_scales: torch.Tensor | None = None

    @classmethod
    def create(cls, tiling: _native.LowRankTiling, device: torch.device) -> TileState:
        powers = torch.ones(tiling.num_positions, dtype=torch.float32, device=device)
        return cls(
            histories=powers.new_zeros(len(tiling), _HISTORY_FIELDS),
            powers=powers,
            lifetimes=torch.zeros_like(powers) if tiling.is_matrix else None,
            factors=powers.new_zeros(0, len(powers), dtype=torch.int8),
        )

    def fits(self, tiling: _native.LowRankTiling) -> bool:
        """Returns whether the kernels may use this state, which may come from a file, for ``tiling``."""
        by_position = (tiling.num_positions,)
        return (
            self.histories.shape == (len(tiling), _HISTORY_FIELDS)
            and self.powers.shape == by_position
            and (self.lifetimes is None or self.lifetimes.shape == by_position)
            and self.factors.shape[1:] == by_position
            and self._has_fitting_debts()
        )

    def _has_fitting_debts(self) -> bool:
        if self.debts is None or self.debt_codes is None or self.debt_scales is None:
            return self.debts is None and self.debt_codes is None and self.debt_scales is None
        return (
            self.debts.shape == (len(self.histories), _DEBT_FIELDS)
            and self.debt_codes.shape[1:] == self.powers.shape
            and self.debt_scales.shape == self.powers.shape
        )

    @property
    def debt_rank(self) -> int:
        """The late directions of a tile for which there is room."""
        return 0 if self.debt_codes is None else len(self.debt_codes)

    def to_dict(self) -> dict[str, torch.Tensor]:
        """Returns the fields, without those of debts if there are none."""
        fields = vars(self).items()
        return {name: value for name, value in fields if self.debt_rank or not name.startswith("debt")}

    def copy_to(self, device: torch.device) -> TileState:
        def copy(tensor: torch.Tensor, dtype: torch.dtype = torch.float32) -> torch.Tensor:
            return tensor.to(device, dtype, copy=True).contiguous()

        return TileState(
            histories=copy(self.histories),
            powers=copy(self.powers),
            lifetimes=None if self.lifetimes is None else copy(self.lifetimes),
            factors=copy(self.factors, torch.int8),
            debts=None if self.debts is None else copy(self.debts),
            debt_codes=None if self.debt_codes is None else copy(self.debt_codes, torch.int8),
            debt_scales=None if self.debt_scales is None else copy(self.debt_scales),
        )

    def set_rank(self, rank: int) -> None:
        """Keeps the first ``rank`` directions, or adds empty ones."""
        self.factors = _resize(self.factors, rank)

    def set_debt_rank(self, rank: int) -> None:
        """Does the same for the debts."""
        if rank == 0:
            self.debts = None
            self.debt_codes = None
            self.debt_scales = None
        elif self.debt_codes is None:
            self.debts = self.powers.new_zeros(len(self.histories), _DEBT_FIELDS)
            self.debt_codes = self.factors.new_zeros(rank, len(self.powers))
            self.debt_scales = torch.zeros_like(self.powers)
        else:
            self.debt_codes = _resize(self.debt_codes, rank)

    def veto_debts(self) -> None:
        """Makes all ranks drop the debts in the next step, even if only this one asks for it."""
        if self.debts is not None:
            self.debts[:, _VETO] = 1.0

    def rescale(self, factor: float) -> None:
        """Expects gradients that are ``factor`` times as large from now on."""
        self.histories[:, :-1] *= factor
        if self.debts is not None:
            self.debts[:, _GAIN] *= factor


def _resize(codes: torch.Tensor, rank: int) -> torch.Tensor:
    if rank == len(codes):
        return codes
    kept_codes = codes[:rank]
    new_codes = codes.new_zeros(rank, codes.shape[1])
    new_codes[: len(kept_codes)] = kept_codes
    return new_codes
