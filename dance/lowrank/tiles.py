"""`TileState`: what all ranks know about the tiles of a parameter."""

from __future__ import annotations

from dataclasses import dataclass

import torch

from dance.codecs import _native

_HISTORY_FIELDS = 4  # History in csrc/lowrank/message.h; all but the last are magnitudes


@dataclass(kw_only=True)
class TileState:
    """The state of one parameter's tiles; `TileRecord` in csrc/lowrank/message.h explains it.

    ``lifetimes`` becomes None after a step in which every row had a gradient. Reports then leave the rows
    out, so only embeddings and the like pay for them.
    """

    histories: torch.Tensor
    powers: torch.Tensor
    lifetimes: torch.Tensor | None
    factors: torch.Tensor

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
        )

    def copy_to(self, device: torch.device) -> TileState:
        def copy(tensor: torch.Tensor, dtype: torch.dtype = torch.float32) -> torch.Tensor:
            return tensor.to(device, dtype, copy=True).contiguous()

        return TileState(
            histories=copy(self.histories),
            powers=copy(self.powers),
            lifetimes=None if self.lifetimes is None else copy(self.lifetimes),
            factors=copy(self.factors, torch.int8),
        )

    def set_rank(self, rank: int) -> None:
        """Keeps the first ``rank`` directions, or adds empty ones."""
        if rank == len(self.factors):
            return
        kept_factors = self.factors[:rank]
        self.factors = kept_factors.new_zeros(rank, len(self.powers))
        self.factors[: len(kept_factors)] = kept_factors

    def rescale(self, factor: float) -> None:
        """Expects gradients that are ``factor`` times as large from now on."""
        self.histories[:, :-1] *= factor
