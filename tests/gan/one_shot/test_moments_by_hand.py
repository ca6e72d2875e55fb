"""Private generators that travel as files: made alone, joined at the hub, refused if they do not fit."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import pytest
import torch
from PIL import Image

import dance
from dance.cli import main
from dance.data import load
from dance.errors import DanceError
from dance.gan import RunConfig, by_hand, load_generator
from dance.gan.builtin.output import trained
from dance.gan.one_shot import container
from dance.gan.one_shot.private.account import Account, set_limit

pytestmark = [pytest.mark.medium, pytest.mark.usefixtures("one_thread")]
NAMES = ("Aachen", "Berlin", "Coburg")
LEVELS = (0, 110, 220)


@pytest.fixture(scope="module")
def house(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Each node has two of three classes, which differ in brightness."""
    root, random = tmp_path_factory.mktemp("house"), np.random.default_rng(0)
    for number, name in enumerate(NAMES):
        labels = np.repeat([number, (number + 1) % 3], 1000)
        images = np.take(LEVELS, labels)[:, None, None] + random.integers(0, 30, (2000, 6, 8))
        # A picture of each class, so that all nodes number them alike.
        images = np.concatenate([images, np.take(LEVELS, range(3))[:, None, None] + np.zeros((3, 6, 8))])
        file = root / f"{name}.npz"
        np.savez(file, images=images.astype(np.uint8), labels=np.append(labels, range(3)))
        flags = [
            "--data",
            str(file),
            "--name",
            name,
            "--epsilon",
            "2",
            "--out",
            str(root / f"{name}.private"),
        ]
        # With the system's noise the single picture would now and then count as a class.
        with mock.patch("os.urandom", random.bytes):
            assert main(["by-hand", "private", *flags]) == 0
    return root


@pytest.fixture
def no_export(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(trained, "export", lambda *_: None)  # it takes a second


def test_joined_generators_draw_all_classes(house: Path, tmp_path: Path) -> None:
    files = [str(house / f"{name}.private") for name in NAMES]
    assert main(["by-hand", "join", *files, "--out", str(tmp_path / "run")]) == 0
    generator = load_generator(tmp_path / "run")
    for number, level in enumerate(LEVELS):
        drawn = generator.sample(300, classes=[number])
        # Uniform noise of 30 levels has a mean of 14.5; an eighth of the distance of classes may be lost.
        assert ((drawn.mean(0) + 1) * 127.5 - level - 14.5).abs().max() < 14
    assert (tmp_path / "run" / "generator.pt2").exists()
    assert Account(house / "Berlin.npz").total(1e-5) == pytest.approx(2)


def test_files_that_do_not_fit_are_refused(house: Path, tmp_path: Path) -> None:
    one = house / "Aachen.private"
    with pytest.raises(DanceError, match="no node has enough images of class"):
        by_hand.join([one], tmp_path / "run")
    np.savez(house / "small.npz", images=np.zeros((900, 5, 5), np.uint8), labels=np.arange(900) % 3)
    main(
        [
            "by-hand",
            "private",
            "--data",
            str(house / "small.npz"),
            "--name",
            "D",
            "--out",
            str(house / "small"),
        ]
    )
    with pytest.raises(DanceError, match=r"are 5 x 5 grey, in .* 8 x 6 grey"):
        by_hand.join([one, house / "small"], tmp_path / "run")
    damaged = tmp_path / "damaged"
    damaged.write_bytes(one.read_bytes()[:-1])
    with pytest.raises(DanceError, match="damaged or not complete"):
        by_hand.join([damaged], tmp_path / "run")


def test_a_private_generator_can_be_looked_at(house: Path, tmp_path: Path) -> None:
    text = by_hand.show(house / "Berlin.private", tmp_path / "drawn.png")
    assert text.startswith("private generator of Berlin: 8 x 6 grey\n  classes   1, 2\n")
    assert "epsilon 2, delta 1e-05 for each image" in text
    with Image.open(tmp_path / "drawn.png") as picture:
        pixels = np.asarray(picture)[18:]  # below the names of the columns
    # Columns of the two classes in turn, each of 56 pixels.
    for column in range(8):
        drawn = pixels[4:-4, 4 + 60 * column : 60 + 60 * column]
        assert abs(np.median(drawn) - LEVELS[1 + column % 2] - 14.5) < 14


def test_a_late_file_gives_the_generator_of_all(house: Path, tmp_path: Path, no_export: None) -> None:
    files = [house / f"{name}.private" for name in NAMES]
    by_hand.join(files, tmp_path / "once")
    assert by_hand.join(files[1:], tmp_path / "late").names == NAMES[1:]
    for _ in range(2):  # a copy of a file counts once
        assert by_hand.join(files[:1], tmp_path / "late").names == NAMES
    assert torch.equal(*(load_generator(tmp_path / run).sample(30) for run in ("once", "late")))
    assert not (tmp_path / "late" / "previous-1").exists()
    again = by_hand.private(load(house / "Coburg.npz"), "Aachen", tmp_path / "again", RunConfig(epsilon=2))
    with pytest.raises(DanceError, match=r"both the private generator of Aachen.*another --out"):
        by_hand.join([again], tmp_path / "late")
    assert len(Account(house / "Coburg.npz").runs()) == 2  # loaded images keep their ledger


def test_data_at_the_hub_is_evaluated_on_and_not_shown(house: Path, tmp_path: Path, no_export: None) -> None:
    files = [house / f"{name}.private" for name in NAMES]
    by_hand.join(files, tmp_path / "without")
    found = by_hand.join(files, tmp_path / "with", data=house / "Aachen.npz")
    summary = json.loads((tmp_path / "with" / "summary.json").read_text())
    assert found.evaluation is not None
    assert summary["fid"] == found.evaluation.fid
    assert any("marked as public" in text for text in summary["privacy_assumes"])
    pictures = [
        {p.name: p.read_bytes() for p in (tmp_path / run).rglob("*.png")} for run in ("with", "without")
    ]
    assert pictures[0] == pictures[1]


def scans(path: Path, white: int = 255, labels: tuple[int, ...] = (0, 1)) -> Path:
    images = np.random.default_rng(0).integers(white // 2, white, (200, 4, 4))
    np.savez(
        path, images=images.astype(np.uint8 if white == 255 else np.uint16), labels=np.resize(labels, 200)
    )
    return path


def test_value_ranges_are_kept_and_compared(tmp_path: Path, no_export: None) -> None:
    def made(name: str, white: int, span: tuple[int, int] | None) -> Path:
        config = RunConfig(epsilon=10, image_range=span)
        return by_hand.private(scans(tmp_path / f"{name}.npz", white), name, tmp_path / name, config)

    # A file must not tell whether any image has more than 8 bits.
    deep, flat = made("deep", 4095, (0, 4095)), made("flat", 255, (0, 4095))
    # As 0.2.0 wrote it: without a range, and with epsilon as it was given.
    old = container.read(made("old", 4095, (0, 4095)))
    about = {key: value for key, value in old.metadata.items() if "range" not in key and "image_" not in key}
    packets = [dance.Packet.from_bytes(packet) for packet in old.packets]
    container.write(old.path, "private", about | {"epsilon": 10, "name": "a"}, packets)
    by_hand.join([old.path, deep, flat], tmp_path / "run")
    assert load_generator(tmp_path / "run").value_range == (0, 4095)
    with pytest.raises(DanceError, match=r"of 8 bits.*from 0 to 4095.*same --image-range"):
        by_hand.join([made("plain", 255, None)], tmp_path / "run")
    with pytest.raises(DanceError, match="--image-range"):
        made("unsaid", 65535, None)


def test_with_declared_classes_a_file_does_not_tell_which_labels_occur(tmp_path: Path) -> None:
    said = []
    for labels in ((0, 2), (0, 2) * 99 + (0, 1)):
        config = RunConfig(epsilon=10, num_classes=4)
        file = by_hand.private(scans(tmp_path / "a.npz", labels=labels), "A", tmp_path / "a", config)
        said.append(container.read(file).metadata)
    assert said[0]["classes"] == said[1]["classes"] == ["0", "1", "2", "3"]
    assert said[0]["held"] == [0, 2]


@pytest.mark.parametrize(
    ("out", "settings"),
    [
        *((out, {}) for out in ("a.npz/file", ".", "x" * 250)),
        *(("file", {"epsilon": value}) for value in ("5", float("nan"), 1e-9)),
        ("file", {"delta": None}),
        ("file", {"image_channels": 2}),
        ("file", {"image_size": np.int64(4)}),
        ("file", {"num_classes": 1}),
        ("file", {"secure_sums": True}),
    ],
)
def test_what_cannot_work_spends_nothing(tmp_path: Path, out: str, settings: dict[str, Any]) -> None:
    with pytest.raises((DanceError, ValueError), match=r"--|another path"):
        by_hand.private(scans(tmp_path / "a.npz"), "A", tmp_path / out, RunConfig(**settings))
    assert [path.name for path in tmp_path.iterdir()] == ["a.npz"]


def test_paths_may_begin_with_a_tilde(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    set_limit(scans(tmp_path / "a.npz"), (5.0, 1e-5))
    config = RunConfig(epsilon=np.float32(5))  # type: ignore[arg-type]
    assert by_hand.private("~/a.npz", "A", "~/new/a.private", config) == tmp_path / "new" / "a.private"
    assert "epsilon 5," in by_hand.show("~/new/a.private")
    with pytest.raises(DanceError, match="0 is left; ask the owner"):
        by_hand.private("~/a.npz", "A", "~/b.private", config)
