"""Each way of summing packets on the CPU gives the oracle's bits: in registers, from lists, and in slices."""

from __future__ import annotations

from functools import partial

import numpy as np
import pytest
import reference
import torch

import dance
from dance.codecs import _native
from dance.codecs.encoding import encode_addend
from dance.codecs.reducing import encode_weighted_sum
from dance.errors import NonFiniteError

NUMEL = 3 * 4096 + 77
LARGEST = np.finfo(np.float32).max
UNSCALED = ["none", "fp16", "bf16"]
SCALED = ["int8", "int4", "int2", "int16", "sign", "ternary", "qsgd:levels=255", "qsgd:levels=15"]
MINIFLOATS = ["fp8:format=e4m3", "fp8:format=e5m2"]
BLOCKED = [
    f"{codec}{',' if ':' in codec else ':'}block={block}"
    for codec in SCALED + MINIFLOATS
    for block in (32, 64, 96, 256, 2048)
]
DENSE = [*UNSCALED, *BLOCKED, "mxfp8:format=e4m3", "mxfp8:format=e5m2", "mxfp4", "eden:bits=3"]


def draw(seed, numel=NUMEL):
    """Magnitudes over thirty octaves within a block, with stretches of zeros of both signs."""
    rng = np.random.default_rng(seed)
    x = rng.standard_normal(numel) * 2.0 ** rng.integers(-25, 5, numel)
    x[1024:3072] *= 0.0
    return x.astype(np.float32)


def encode_both(codecs, arrays):
    pairs = list(enumerate(zip(codecs, arrays, strict=True)))
    ours = [dance.encode(x, codec, seed=seed) for seed, (codec, x) in pairs]
    oracles = [reference.encode(reference.codec(codec), x, seed=seed).packet for seed, (codec, x) in pairs]
    return ours, oracles


def assert_oracles_bits(codecs, arrays, into, mean=False):
    ours, oracles = encode_both(codecs, arrays)
    weight = float(np.float32(1 / len(ours))) if mean else 1.0
    assert dance.reduce(ours, mean=mean).tobytes() == reference.reduce(oracles, weight=weight).tobytes()
    expected, _ = reference.reduce_encode(reference.codec(into), oracles, weight=weight, seed=5)
    assert bytes(dance.reduce(ours, codec=into, mean=mean, seed=5).payload) == bytes(expected.payload)


@pytest.mark.parametrize("mean", [False, True])
@pytest.mark.parametrize("codec", DENSE)
def test_a_sum_with_uncompressed_shares(codec, mean):
    share = UNSCALED[DENSE.index(codec) % 3]
    codecs = [share, codec, codec] if mean else [codec, codec, share, codec, codec]
    assert_oracles_bits(codecs, [draw(seed) for seed in range(len(codecs))], codec, mean)


@pytest.mark.parametrize("codec", ["none", "bf16", "int8", "int4", "sign", "fp8", "mxfp4", "eden"])
def test_each_addition_saturates(codec):
    """The first two overflow, and the third brings their sum back into range."""
    arrays = [draw(seed) for seed in range(3)]
    for x, factor in zip(arrays, (0.7, 0.7, -0.7), strict=True):
        x[4096:5120] = factor * LARGEST
    assert_oracles_bits([codec] * 3, arrays, codec)


@pytest.mark.parametrize(
    "into", ["topk:ratio=0.01", "topk:ratio=0.2", "threshold:value=9.0", "dgc:ratio=0.01"]
)
@pytest.mark.parametrize("others", ["topk:ratio=0.01", "randk:ratio=0.02,values=int8", "none"])
@pytest.mark.parametrize("values", ["random", "cancelling", "tied", "huge"])
def test_sparse_sums(values, others, into):
    """A ratio of 0.2, and values that cancel, leave fewer nonzero sums than top-k sends."""
    x = draw(0)
    arrays = {
        "random": [x, draw(1), draw(2)],
        "cancelling": [x, 0 * x, -x],
        "tied": [np.sign(x), np.sign(draw(1)), np.roll(np.sign(x), 5000)],
        "huge": [np.sign(x) * LARGEST] * 3,
    }[values]
    assert_oracles_bits(["topk:ratio=0.01", others, "topk:ratio=0.01"], arrays, into)


@pytest.mark.medium
@pytest.mark.parametrize("threads", [1, 2])
@pytest.mark.parametrize(
    "into", ["topk:ratio=0.01", "randk:ratio=0.02", "threshold:value=9.0", "dgc:ratio=0.01"]
)
def test_a_sum_beyond_the_caches_is_selected_from_without_being_stored(into, threads):
    """Over 8 MiB the sum is computed in pieces. The last case fools the sample, and so needs two passes."""
    numel = 2**21 + 77
    x, y = draw(0, numel), draw(1, numel)
    x[-3] = y[-3] = LARGEST
    strata = np.arange(8192, dtype=np.uint64)
    sampled = strata * 256 + (strata * 0x9E3779B1 % 2**32 * 256 >> 32)  # as in csrc/cpu/select.cpp
    fooling = y.copy()
    fooling[sampled] = 1e6 + strata
    sparse = [dance.encode(x, "topk:ratio=0.01"), dance.encode(x, "randk:ratio=0.02,values=int8")]
    for own, place, has_residual in ((y, 0, True), (y, 2, False), (fooling, 1, False)):
        packets = [*sparse[:place], dance.encode(own, "none"), *sparse[place:]]
        total = dance.reduce(packets, mean=has_residual)
        residual, expected_residual = (np.roll(x, 9) if has_residual else None for _ in range(2))
        state = [expected_residual] if has_residual else []
        expected = (dance.encode_feedback if has_residual else dance.encode)(total, *state, into, seed=2)
        with _native.num_threads(threads):
            packet = dance.reduce(packets, codec=into, mean=has_residual, seed=2, residual=residual)
        assert packet.to_bytes() == expected.to_bytes()
        np.testing.assert_array_equal(residual, expected_residual)


@pytest.mark.parametrize("threads", [1, 2])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("codec", ["topk:ratio=0.02", "randk:ratio=0.02,values=int8"])
def test_adding_to_an_array_beyond_the_caches(codec, dtype, threads):
    """Over 4 MiB, sparse values are added in batches. A plain decode writes them one by one."""
    x, total = (torch.from_numpy(draw(seed, 2**21 + 77)) for seed in range(2))
    total = total.to(dtype)
    packet = dance.encode(x, codec, seed=1)
    expected = (total.float() + dance.decode(packet)).to(dtype)
    with _native.num_threads(threads):
        dance.decode(packet, out=total, add=True)
    assert torch.equal(total, expected)


@pytest.mark.parametrize("threads", [1, 2])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16])
def test_lossless_sums_are_those_of_torch(dtype, threads):
    arrays = [torch.from_numpy(draw(seed, 17 * 65536 + 5)).to(dtype) for seed in range(3)]
    expected = ((arrays[0].float() + arrays[1].float()) + arrays[2].float()).to(dtype)
    packets = [
        dance.encode(x, codec) for x, codec in zip(arrays, ["lossless", "none", "lossless"], strict=True)
    ]
    with _native.num_threads(threads):
        assert torch.equal(dance.reduce(packets).view(torch.uint8), expected.view(torch.uint8))
        assert (
            dance.reduce(packets, codec="lossless").to_bytes()
            == dance.encode(expected, "lossless").to_bytes()
        )


def test_a_lossless_sum_names_its_first_nan_and_may_replace_an_addend():
    x = torch.ones(3 * 65536)
    x[[70_000, 140_000]] = torch.nan
    packets = [dance.encode(x, "lossless"), dance.encode(torch.ones_like(x), "lossless")]
    with pytest.raises(NonFiniteError) as caught:
        dance.reduce(packets, codec="lossless")
    assert caught.value.index == 70_000
    total = dance.reduce(packets, codec="lossless", nonfinite="zero", out=packets[0])
    assert torch.equal(dance.decode(total), (x + 1).nan_to_num(0.0))


@pytest.mark.parametrize("threads", [1, 2])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("encode", [dance.encode_feedback, dance.encode_difference])
def test_lossless_with_a_state_and_adding_equals_none_in_every_slice(encode, dtype, threads):
    x, state, total = (torch.from_numpy(draw(seed, 17 * 65536 + 5)) for seed in range(3))
    x[[1_100_000, 1_110_000]] = torch.inf
    results = []
    for codec in ("none", "lossless"):
        new_state, new_total = state.clone(), total.to(dtype, copy=True)
        with _native.num_threads(threads):
            with pytest.raises(NonFiniteError) as caught:
                encode(x.to(dtype), new_state, codec)
            dance.decode(caught.value.packet, out=new_total, add=True, weight=0.3)
        assert caught.value.index == 1_100_000
        results.append((new_state, new_total, dance.decode(caught.value.packet)))
    assert all(map(torch.equal, *results))


@pytest.mark.parametrize("is_sum", [False, True])
@pytest.mark.parametrize("codec", ["fp16", "topk:ratio=0.0001,values=fp16", "randk:ratio=0.01,values=fp16"])
def test_the_kernel_reports_what_float16_rounds_to_infinity_and_clears_its_residual(codec, is_sum):
    x, residual = draw(0, NUMEL), draw(1, NUMEL)
    x[[7, 5000, 5001, NUMEL - 1]] = [np.nextafter(np.float32(65_520), 0), -65_520, LARGEST, 1e6]
    x[6000] = np.nan
    encoded, expected = reference.encode_feedback(reference.codec(codec), x, residual, seed=3)
    with np.errstate(over="ignore"):
        expected[np.isfinite(x) & np.isinf(x.astype(np.float16))] = 0
    packet = dance.encode(np.zeros_like(x), codec)
    encode = partial(encode_addend, x, residual, codec, seed=3, out=packet)
    if is_sum:
        addends = [dance.encode(x, "lossless")]
        encode = partial(encode_weighted_sum, addends, 1.0, codec, residual, 3, "raise", packet)
    with pytest.raises(NonFiniteError) as caught:
        encode(reports_overflow=True)
    assert caught.value.index == 5000
    assert packet.payload.tobytes() == encoded.payload
    np.testing.assert_array_equal(residual, expected)
