"""Intact bytes in an encoding of a later version ask for an upgrade, and are not called damaged."""

from __future__ import annotations

import struct
from pathlib import Path

import numpy as np
import pytest
import torch

import dance
from dance.codecs import _native
from dance.patches import Follower, PatchError, Publisher, apply, diff

UNKNOWN = 99
UPGRADE = r"^(?!.*damaged).*upgrade dance"


@pytest.mark.parametrize("has_base", [False, True])
def test_a_patch_with_an_unknown_kind_of_plane(has_base: bool) -> None:
    old = np.random.default_rng(0).integers(256, size=500, dtype=np.uint8)
    patch = diff({"w": old} if has_base else {}, {"w": np.zeros_like(old)})
    payloads = patch.entries["w"].payloads
    data = payloads[0].read()
    assert data.tolist() == [11, 1, 0]  # a plain chunk with a constant plane
    data[1] = UNKNOWN
    payloads[0] = payloads[0]._replace(checksum=_native.crc32c(data))
    tensors = {"w": old.copy()}
    with pytest.raises(PatchError, match=UPGRADE):
        apply(tensors, patch.to_bytes())
    np.testing.assert_array_equal(tensors["w"], old)


def test_a_follower_of_a_later_format(tmp_path: Path) -> None:
    Publisher({"w": torch.ones(8)}, tmp_path).publish()
    (path,) = tmp_path.glob("*.full")
    path.write_bytes(path.read_bytes().replace(b"DNCP\x01", b"DNCP\x02"))
    with pytest.raises(PatchError, match=UPGRADE):
        Follower({"w": torch.zeros(8)}, tmp_path).update()


@pytest.mark.parametrize("offset", [4, 5, 6, 7, 65], ids=["version", "codec", "dtype", "flags", "plane"])
def test_a_packet_with_an_unknown_field(offset: int) -> None:
    data = bytearray(dance.encode(np.zeros(8, np.float32), "lossless").to_bytes())
    data[offset] = UNKNOWN
    with pytest.raises(dance.FrameError, match="checksum"):
        dance.Packet.from_bytes(bytes(data))
    struct.pack_into("<I", data, 56, _native.crc32c(bytes(data[64:])))
    struct.pack_into("<I", data, 60, _native.crc32c(bytes(data[:60])))
    with pytest.raises(dance.FrameError, match=UPGRADE):
        dance.Packet.from_bytes(bytes(data))
