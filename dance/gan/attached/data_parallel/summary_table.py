"""Carries the summary of `AllSitesNorm` in the rounds of the data parallel layout.

The summary changes its length, but `LocalSGD` needs tensors of fixed shapes, and sends those that have
changed. So the table has buffers of growing sizes, and a round fills as many as it needs. Each begins with
the number of the round, which makes it change at every rank.

Ranks that have missed a round, or have resumed from different ones, differ in the summary's layout. A digest
of that layout shows it to all, and they start a new one. Meanwhile they keep their offsets.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterator

import torch
from torch import Tensor, nn

from dance.batch_norm import AllSitesNorm

_DIGEST_BYTES = 4
_DIGEST_TOLERANCE = 1e-3  # above the rounding of a mean of bytes, and below 1 / ranks
_FIRST_NUMEL = 64
_GROWTH = 1.25  # so a round sends at most a quarter more than it needs


class SummaryTable(nn.Module):
    """A part of the shared state, for the layers of ``norm``. It is not saved."""

    def __init__(self, norm: AllSitesNorm) -> None:
        super().__init__()
        self._norm = norm
        self._first_layout = norm.shared_state()
        self._capacity = 0
        needed = _DIGEST_BYTES + norm.usual_max_numel if norm.layers else 0
        while self._capacity < needed:
            numel = max(_FIRST_NUMEL, round(self._capacity * (_GROWTH - 1)))
            part = torch.zeros(1 + numel, dtype=torch.float32, device="cpu")
            self.register_buffer(f"part_{self._capacity}", part)
            self._capacity += numel

    def write(self, round_number: int, scale: float) -> None:
        """Enters this rank's summary, times the ``scale`` that turns the mean into a weighted one."""
        if _DIGEST_BYTES + self._norm.numel > self._capacity:
            raise ValueError(
                "attach: the script calls its BatchNorm layers at too many places to share their statistics; "
                'pass batch_norm="local", or method="synchronous"'
            )
        values = torch.cat([self._compute_digest(), scale * self._norm.summarize()])
        for start, part in self._list_parts():
            piece = values[start : start + len(part) - 1]
            part.zero_()
            part[0] = round_number + 1
            part[1 : 1 + len(piece)] = piece

    def read(self) -> None:
        """Gives the layers the mean of the round that has just ended."""
        values = torch.cat([part[1:] for _, part in self._list_parts()])
        if (values[:_DIGEST_BYTES] - self._compute_digest()).abs().max() > _DIGEST_TOLERANCE:
            self._norm.load_shared_state(self._first_layout)
        else:
            self._norm.update(values[_DIGEST_BYTES : _DIGEST_BYTES + self._norm.numel])

    def _list_parts(self) -> Iterator[tuple[int, Tensor]]:
        """Yields the buffers that the present summary needs, each with its start in the summary."""
        start = 0
        for part in self.buffers():
            if start < _DIGEST_BYTES + self._norm.numel:
                yield start, part
            start += len(part) - 1

    def _compute_digest(self) -> Tensor:
        layout = self._norm.shared_state()
        digest = zlib.crc32(repr([layout["keys"], layout["rounds"], layout["has_table"]]).encode())
        digest = zlib.crc32(layout["pairs"].numpy().tobytes(), digest)
        return torch.tensor(list(digest.to_bytes(_DIGEST_BYTES, "little")), dtype=torch.float32, device="cpu")
