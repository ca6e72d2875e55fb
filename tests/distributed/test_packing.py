"""Tensor views in packed states."""

from __future__ import annotations

import pytest
import torch

from dance.base.packing import pack, unpack

VIEWS = {
    "column of one row": torch.tensor([[1.0, 2.0, 3.0]])[:, 1],
    "expanded scalar": torch.tensor(2.0).expand(1),
    "conjugate": torch.tensor([1 + 2j, 3 - 4j]).conj(),
    "negated": torch.tensor([1 + 2j]).conj().imag,
}


@pytest.mark.parametrize("name", VIEWS)
def test_a_view_that_counts_as_contiguous_is_packed_by_value(name: str) -> None:
    view = VIEWS[name]
    assert view.is_contiguous()
    assert unpack(bytearray(pack(view))).tolist() == view.tolist()
