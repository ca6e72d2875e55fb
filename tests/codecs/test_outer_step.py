"""The fused passes of local SGD have the bits of the separate operations, which have oracles of their own."""

from __future__ import annotations

import pytest
import torch
from grains import small_grains

import dance
from dance.codecs import _native
from dance.codecs.dense import DENSE
from dance.codecs.outer_step import encode_update, outer_step

CODECS = [text for kind in DENSE for text in kind.examples] + ["int8:block=4096"]
SIZES = [(1,), (3, 509, 1, 1023), (20_000, 7, 4096)]  # of tensors, which blocks and pieces straddle


def arrays(sizes):
    start, flat, residual = torch.randn(3, sum(sizes), generator=torch.Generator().manual_seed(0))
    return start, [torch.cat([part[:1], part])[1:] for part in flat.split(sizes)], residual  # not aligned


@pytest.mark.parametrize("codec", CODECS)
def test_both_passes_equal_the_separate_operations(codec: str) -> None:
    for sizes in SIZES:
        start, weights, residual = arrays(sizes)
        update, left = start - torch.cat(weights), residual.clone()
        expected = [dance.encode(update, codec, seed=1), dance.encode_feedback(update, left, codec, seed=2)]
        after = start - dance.reduce(expected, mean=True) * 1.5 * 0.7
        packets = [dance.encode(start, codec) for _ in expected]
        with _native.num_threads(3), small_grains():
            assert encode_update(start, weights, None, 1, packets[0]) == -1
            assert encode_update(start, weights, residual, 2, packets[1]) == -1
            outer_step(packets, (0.5, 1.5, 0.7), start, weights)
        assert [each.to_bytes() for each in packets] == [each.to_bytes() for each in expected]
        assert torch.equal(residual, left)
        assert torch.equal(start, after)
        assert torch.equal(torch.cat(weights), after)


def test_the_first_nonfinite_element_is_named() -> None:
    start, weights, residual = arrays(SIZES[2])
    weights[1][2] = weights[2][9] = torch.inf
    assert encode_update(start, weights, residual, 0, dance.encode(start, "int8")) == 20_002


@pytest.mark.parametrize(
    ("codec", "numel", "kept"), [("topk:ratio=0.1", 1536, 4), ("int8", 999, 4), ("int8", 1536, 3)]
)
def test_arrays_that_do_not_fit_are_refused(codec: str, numel: int, kept: int) -> None:
    start, weights, _ = arrays(SIZES[1])
    packet = dance.encode(start[:numel], codec)
    with pytest.raises(ValueError, match="outer step: expected"):
        encode_update(start, weights[:kept], None, 0, packet)
    with pytest.raises(ValueError, match="outer step: expected"):
        outer_step([packet], (1.0, 1.0, 1.0), start, weights[:kept])
