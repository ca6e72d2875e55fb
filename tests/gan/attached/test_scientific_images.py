"""Scans with empty channels, backgrounds, outliers, missing values and extreme ranges in the image codec."""

import math

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch.nn.functional import interpolate

import dance
from dance.gan.attached.base.codecs import Tolerance
from dance.gan.attached.coding.columns import ColumnCodec
from dance.gan.attached.coding.cosine import CosineCodec, Rounding
from dance.gan.attached.coding.forms import decode_to
from dance.gan.attached.coding.image_coders import MatchedSamples, encode_source
from dance.gan.attached.coding.matching import Matcher

QUICK = settings(max_examples=25, derandomize=True, deadline=None)
SHAPE = (3, 32, 32)


def scans():
    coarse = torch.rand(4, 3, 4, 4, generator=torch.Generator().manual_seed(0))
    return interpolate(coarse, SHAPE[1:], mode="bicubic").add(1).div(3)


def packets(kind):
    return ColumnCodec(kind, dance.codecs.Int8(), 0)


def allow(batches):
    matcher, fake = Matcher(), scans()
    encoding = packets("image").encode(fake)
    encoding.header["kind"] = "image"
    for real in batches:
        matcher.record([fake], [encoding])
        matcher.adopt([fake])
        matcher.match(real, Tolerance())
        matcher.end_step()
    return matcher.allowances[SHAPE]


@QUICK
@given(st.floats(-3, 3), st.integers(0, 2), st.sampled_from([0, 1e-7]))
def test_a_constant_channel_keeps_the_steps_of_the_others(value, channel, jitter):
    real = scans()
    real[:, channel] = value * (1 + jitter * real[:, channel])
    allowance = allow([real])
    assert min(allowance.steps) >= min(allow([scans()]).steps)
    assert 8 * len(MatchedSamples().encode(scans(), allowance, 0, 0).data) < 2 * real.numel()


@QUICK
@given(st.integers(0, 7), st.floats(1e3, 1e30), st.sampled_from([-1, 1]))
def test_one_extreme_pixel_does_not_set_the_rounding_of_later_batches(batch, size, sign):
    batches = [scans() for _ in range(9)]
    batches[batch][0, :, 0, 0] = sign * size
    assert allow(batches) == allow([scans()])


@QUICK
@given(
    st.sampled_from([torch.float16, torch.bfloat16, torch.float32, torch.float64]),
    st.sampled_from([math.nan, math.inf, -math.inf, 0.0]),
    st.integers(1, 32),
    st.sampled_from([1.0, 65504.0]),
)
def test_rounding_neither_spreads_nor_makes_missing_values(dtype, missing, rows, top):
    real = (top * (2 * scans()).clamp(max=1)).to(dtype)
    real[0, 0, :rows, 5] = missing
    rounded = CosineCodec(Rounding([top / 10] * 3, [top / 2] * 3, is_stochastic=True)).round(real)
    is_finite = real.isfinite()
    torch.testing.assert_close(rounded[~is_finite], real[~is_finite], equal_nan=True)
    error = (rounded.double() - real)[is_finite].square().mean().sqrt()
    assert 0 < error < top / 20  # half a step


@pytest.mark.parametrize(("background", "side"), [(0, 20), (0, 4), (1, 20)])
def test_the_background_of_a_source_image_arrives_flat(background, side):
    source = scans()
    assert encode_source(source, packets("input")).header["form"] == "cosine"
    source[:, :, 3 : 3 + side, 3 : 3 + side] = background
    decoded = decode_to(encode_source(source, packets("input")), source.device)
    assert (decoded - source)[source == background].abs().max() < 1e-6


@pytest.mark.parametrize(("side", "every"), [(16, 3), (2, 3), (16, 99)])
def test_mostly_empty_images_keep_the_samples_compressed(side, every):
    batches = [scans() / 2000 for _ in range(80)]
    for batch in batches[::every]:
        batch[:, :, :side, :side] = 1
    encoding = MatchedSamples().encode(scans(), allow(batches), 0, 0)
    assert 8 * len(encoding.data) < 6 * scans().numel()


def test_a_region_of_fill_values_does_not_set_the_rounding():
    batches = [scans() for _ in range(2)]
    batches[0][:, :, :16] = -9999
    assert allow(batches) == allow([scans()])


@pytest.mark.parametrize("dtype", [torch.float32, torch.float16])
@pytest.mark.parametrize("channel_dimension", [1, 3])
def test_highlights_and_shadows_stay_exact_in_few_bytes(dtype, channel_dimension):
    plain = scans().movedim(1, channel_dimension).to(dtype)
    source = plain.clamp(0.375, 0.625)
    encoding = encode_source(source, packets("input"))
    assert len(encoding.data) < 1.5 * len(encode_source(plain, packets("input")).data)
    assert (decode_to(encoding, source.device) == source)[source != plain].all()
    with pytest.raises(ValueError, match="masks"):
        decode_to(encoding._replace(data=encoding.data[:20]), source.device)
