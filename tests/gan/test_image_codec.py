"""The cosine codec against its oracle, and the choices of the layer around it."""

import hashlib
import math
import os
import subprocess
import sys
import zlib
from contextlib import suppress

import image_oracle
import numpy as np
import pytest
import torch
from grains import small_grains

import dance
from dance.bench.images import draw_images
from dance.codecs import _native
from dance.codecs.images import ImageBudget
from dance.gan.attached.coding.columns import ColumnCodec, Leaf
from dance.gan.attached.coding.cosine import CosineCodec, Rounding
from dance.gan.attached.coding.encoder import Encoder, encode_messages
from dance.gan.attached.coding.forms import decode_to
from dance.gan.attached.coding.headers import Encoding
from dance.gan.attached.coding.images import view_as_volumes

SHAPES = [
    (1, 1, 1, 1),
    (2, 3, 16, 24),
    (3, 1, 28, 27),
    (1, 11, 9, 14),
    (1, 2, 10, 13, 15),
    (300, 1, 2, 3),
    (2, 9, 10, 3),
]
PHOTOS = draw_images()[:4, :, :64, :64].contiguous()


def noise(*shape):
    return torch.randn(*shape, generator=torch.Generator().manual_seed(0))


def rms(tensor):
    return float(tensor.double().square().mean().sqrt())


def list_codecs(images):
    channels = view_as_volumes(images).shape[1]
    for step in (0.004, 0.3, 4.0):
        plain = Rounding([step * (1 + channel) for channel in range(channels)], [0.25] * channels)
        yield CosineCodec(plain._replace(seed=2**32 - 5, is_stochastic=True))
        yield CosineCodec(plain._replace(is_tilted=True))
    yield CosineCodec(plain._replace(lows=[-1.0] * channels, highs=[0.5] * channels))


@pytest.mark.parametrize("shape", SHAPES, ids=str)
def test_codes_and_values_are_those_of_the_documented_format(shape):
    images = noise(shape)
    values = view_as_volumes(images).double().numpy()
    slack = 30 * 2**-24  # of about so many roundings in float32, relative to the largest term
    for codec in list_codecs(images):
        encoding = codec.encode(images)
        codes, expected = image_oracle.decode(encoding.data, values.shape)
        exact = image_oracle.transform(values, codec.rounding)
        assert np.abs(codes - exact).max() <= 0.5 + slack * np.abs(exact).max()
        decoded = decode_to(encoding, images.device)
        largest = np.abs(codes).max() * max(codec.rounding.steps) + 1
        assert np.abs(view_as_volumes(decoded).numpy() - expected).max() <= slack * largest
        assert codec.rounding.lows or torch.equal(codec.round(images), decoded)


@pytest.mark.parametrize("dtype", [torch.float32, torch.float16, torch.bfloat16, torch.float64], ids=str)
def test_dtype_strides_and_threads_do_not_change_the_bytes(dtype):
    images = noise(40, 3, 29, 35).to(dtype)
    codec = next(list_codecs(images))
    expected = codec.encode(images.float())
    views = (
        images.to(memory_format=torch.channels_last),
        images.mT.contiguous().mT,
        images.repeat(1, 1, 2, 2)[..., :29, :35],
    )
    with _native.num_threads(3), small_grains():
        for view in views:
            encoding = codec.encode(view)
            assert encoding.data == expected.data
            assert torch.equal(decode_to(encoding, view.device), decode_to(expected, view.device).to(dtype))


def digest():
    total = hashlib.sha256()
    for images in (noise(shape).to(dtype) for shape in SHAPES for dtype in (torch.float32, torch.float16)):
        for codec in [*list_codecs(images), ColumnCodec("image", dance.codec("int4"), 0)]:
            encoding = codec.encode(images)
            rounded = (
                codec.round(images) if isinstance(codec, CosineCodec) else decode_to(encoding, images.device)
            )
            total.update(encoding.data + rounded.numpy().tobytes())
    return total.hexdigest()


@pytest.mark.processes
def test_the_plainest_cpu_target_gives_the_same_bits(tmp_path):
    environment = os.environ | {"DANCE_CPU": "baseline", "PYTHONPATH": os.pathsep.join(sys.path)}
    program = f"import runpy; print(runpy.run_path({__file__!r})['digest']())"
    output = subprocess.check_output([sys.executable, "-c", program], cwd=tmp_path, env=environment)
    assert output.decode().strip() == digest()


def test_stochastic_rounding_keeps_detail_far_below_its_step():
    """A rounding has a deviation of at most half a step, and the mean of 4,096 a 64th of that."""
    faint = 0.05 * noise(1, 1, 8, 8)
    rounded = CosineCodec(Rounding([1.0], [0.0], is_stochastic=True)).round(faint.expand(4096, 1, 8, 8))
    assert rms(rounded.mean(0) - faint) < 0.5 / 64


@pytest.mark.parametrize("value", [math.nan, math.inf, -math.inf, 1e5, -2e8, 3e38])
def test_values_beyond_the_codes_are_refused(value):
    images = noise(1, 1, 9, 9)
    images[0, 0, 3, 4] = value
    assert CosineCodec(Rounding([1.0], [0.0])).encode(images) is None


def test_damaged_bytes_are_refused_and_forged_ones_do_no_harm():
    images = noise(2, 2, 9, 12)
    header, data = CosineCodec(Rounding([0.5] * 2, [0.0] * 2)).encode(images)
    for index in range(len(data)):
        flipped = data[:index] + bytes([data[index] ^ 1 << index % 8]) + data[index + 1 :]
        for damaged in (flipped, data[:index]):
            with pytest.raises(dance.FrameError):
                decode_to(Encoding(header, damaged), images.device)
            checksum = _native.crc32c(damaged[:-4]).to_bytes(4, "little")
            with suppress(dance.FrameError):
                decode_to(Encoding(header, damaged[:-4] + checksum), images.device)
    with pytest.raises(ValueError, match="length"):
        decode_to(
            Encoding(header | {"form": "deflate"}, b"\0" + zlib.compress(bytes(1 << 24))), images.device
        )


def send(images, kind, codec, is_named=False):
    """Returns the encoding under "auto", or in a codec that the script has named, and the plain packet."""
    packets = dance.codec(codec)
    leaf = Leaf(images, kind, packets if is_named else ImageBudget(packets=packets, bits=0.0), 0)
    [[encoding]] = encode_messages({Encoder(1, {}): [leaf]}, step=0)
    return encoding, ColumnCodec(kind, packets, 0).encode(images)


IMAGES = {
    "photos": PHOTOS,
    "huge": 1e25 * PHOTOS,
    "tiny": 1e-25 * PHOTOS,
    "units": (PHOTOS + 3) * torch.tensor([1e-3, 1.0, 1e4]).view(3, 1, 1),
    "volume": PHOTOS[None],
    "bfloat16": PHOTOS.bfloat16(),
    "noise": noise(4, 3, 16, 16),
    "two values": 0.3 * (PHOTOS > 0),
    "constant channel": PHOTOS * torch.tensor([1, 0, 1]).view(3, 1, 1) + 0.5,
    "zeros": 0 * PHOTOS,
}


@pytest.mark.parametrize("name", IMAGES)
@pytest.mark.parametrize(
    ("kind", "codec"), [("image", "int4"), ("feedback", "eden:bits=2"), ("input", "int8")]
)
def test_without_matching_neither_bytes_nor_error_exceed_those_of_the_packet(name, kind, codec):
    images = IMAGES[name]
    encoding, packet = send(images, kind, codec)
    decoded = decode_to(encoding, images.device)
    error, packet_error = (
        rms(each.double() - images) for each in (decoded, decode_to(packet, images.device))
    )
    assert len(encoding.data) <= len(packet.data)
    assert error <= packet_error
    assert encoding.header["error"] == pytest.approx(error, rel=0.01, abs=0)
    assert kind == "feedback" or images.min() <= decoded.min() <= decoded.max() <= images.max()
    assert encoding.header["form"] == "cosine" or name not in ("photos", "tiny", "units", "volume")
    assert send(images, kind, codec, is_named=True)[0].data == packet.data


@pytest.mark.parametrize(
    ("kind", "codec"), [("image", "int8"), ("feedback", "eden:bits=4"), ("input", "fp16")]
)
def test_a_fast_link_gets_packets(kind, codec):
    encoding, packet = send(PHOTOS, kind, codec)
    assert encoding.data == packet.data


def test_masks_stay_exact_in_fewer_bytes():
    labels = (3 * PHOTOS).round()
    for mask in (
        labels,
        labels.long(),
        labels[:, 0].long(),
        labels > 0,
        100 * labels,
        torch.cat([PHOTOS, labels], 1),
    ):
        encoding, packet = send(mask, "input", "int8")
        assert torch.equal(decode_to(encoding, mask.device), mask)
        assert len(encoding.data) < 0.6 * len(packet.data)
