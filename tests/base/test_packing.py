"""Views of tensors and arrays in packed states."""

from __future__ import annotations

import numpy as np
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


ARRAYS = {
    "big-endian": np.arange(6, dtype=">f4").reshape(2, 3),
    "big-endian without dimensions": np.array(7, ">i8"),
    "one element reversed": np.ones(1)[::-1],
    "one row reversed": np.arange(3).reshape(1, 3)[::-1],
    "field of one record": np.ones(1, "f4,u1")["f0"],
    "unsigned long long": np.arange(2, dtype=np.ulonglong),
    "empty": np.ones((0, 3), bool),
}


@pytest.mark.parametrize("name", ARRAYS)
def test_an_array_is_packed_by_value(name: str) -> None:
    array = ARRAYS[name]
    found = unpack(bytearray(pack(array)))
    assert (found.tolist(), found.shape, found.dtype.name) == (array.tolist(), array.shape, array.dtype.name)


def test_a_dtype_that_torch_lacks_is_named() -> None:
    with pytest.raises(ValueError, match=r"state\['x'\] has dtype"):
        pack({"x": np.ones(2, np.longdouble)})
