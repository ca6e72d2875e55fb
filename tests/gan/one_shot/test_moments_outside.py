"""What leaves a private run besides its sums: the same, whatever the images are."""

from __future__ import annotations

import os
import time
from collections.abc import Sequence
from functools import partial
from pathlib import Path

import numpy as np
import pytest
import torch

from dance.data import ImageData
from dance.errors import DanceError
from dance.gan import RunConfig
from dance.gan.builtin.data.node_data import NodeData
from dance.gan.builtin.output import folder as run_folder
from dance.gan.builtin.run import train
from dance.gan.one_shot.post import Post
from dance.gan.one_shot.private import method as moments
from dance.gan.one_shot.private.node import Node
from dance.gan.one_shot.private.noise import Draw
from dance.gan.one_shot.private.stages import PrivacyParams

pytestmark = [pytest.mark.usefixtures("one_thread"), pytest.mark.slow]
CLASSES, NODES = 2, 3


def images(count: int, seed: int) -> tuple[torch.Tensor, torch.Tensor]:
    """Images of two classes, one darker than the other."""
    drawn = torch.Generator().manual_seed(seed)
    labels = torch.arange(count) % CLASSES
    return torch.rand(count, 1, 6, 6, generator=drawn) - labels.view(-1, 1, 1, 1), labels


def given(form: str, place: Path, counts: Sequence[int], seed: int) -> ImageData | None:
    """Private images, as folders of nodes or as arrays with a public test part."""
    if form == "arrays":
        own, labels = images(sum(counts), seed)
        public, public_labels = images(120, 9)
        return ImageData(
            name="mine",
            images=own,
            labels=labels,
            test_images=public,
            test_labels=public_labels,
            num_classes=CLASSES,
        )
    for number, count in enumerate(counts, start=1):
        own, labels = images(count, seed + number)
        folder = place / f"node-{number}"
        folder.mkdir(parents=True, exist_ok=True)
        values = ((own[:, 0] + 1) * 127).byte().numpy()
        np.savez(folder / "images.npz", images=values, labels=labels.numpy())
    return None


@pytest.mark.released
@pytest.mark.parametrize("form", ["folders", "arrays"])
def test_only_the_sums_depend_on_private_images(
    form: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    """With the sums of other images, every message, file and printed line is that of another run."""
    public = NodeData(**dict(zip(("images", "labels"), images(3000, 5), strict=True)))
    sent = []
    send = Post.send

    def recorded(post, source, target, topic, packets, **metadata):
        for kind, packet in packets.items():
            sent.append((kind, source, target, topic, metadata, bytes(packet.to_bytes())))
        send(post, source, target, topic, packets, **metadata)

    def node(data: NodeData, terms: PrivacyParams, draw: Draw) -> Node:
        Node(data, terms, draw)  # which may refuse images
        return Node(public, terms, draw)

    def no_scores(*_: object, **__: object) -> None:
        raise DanceError("a network would have to be trained")

    monkeypatch.setattr(Post, "send", recorded)
    monkeypatch.setattr(moments, "Node", node)
    monkeypatch.setattr(run_folder, "Classifier", no_scores)
    monkeypatch.setattr(os, "urandom", bytes)  # for the name of the run
    monkeypatch.setattr(time, "perf_counter", lambda: 0.0)
    found = []
    for counts, seed in (((40, 60, 80), 0), ((41, 900, 16), 1)):
        noise = torch.Generator().manual_seed(0)
        monkeypatch.setattr(
            moments, "from_system", partial(torch.randn, generator=noise, dtype=torch.float64)
        )
        place, out = tmp_path / "photos", tmp_path / "run"
        data = given(form, place, counts, seed)
        config = RunConfig(
            epsilon=10.0,
            data=str(place),
            partition="folders" if data is None else "iid",
            d_nodes=NODES,
            simulate=True,
            public_test=True,
            out=str(out),
        )
        train(config, data=data)
        files = {str(path.relative_to(out)): path.read_bytes() for path in out.rglob("*") if path.is_file()}
        shown = capsys.readouterr().out.splitlines()
        found.append((dict(files), list(sent), shown))
        sent.clear()
        out.rename(tmp_path / f"run-{seed}")
    (files, messages, printed), (other_files, other_messages, other_printed) = found
    assert {kind for kind, *_ in messages} >= {"sum", "answer"}
    assert messages == other_messages
    assert files.keys() == other_files.keys()
    assert [name for name in files if files[name] != other_files[name]] == []
    assert printed == other_printed
