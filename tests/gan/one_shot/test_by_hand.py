"""Runs by files: the bits of a run over a network, what files may and may not say, and the tutorial."""

from __future__ import annotations

import glob
import hashlib
import json
import re
import runpy
import shlex
import signal
import sys
import zipfile
from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from PIL import Image

from dance import cli
from dance.data import load
from dance.errors import DanceError
from dance.gan import RunConfig, by_hand, load_generator
from dance.gan.builtin.config.settings import ExpertsConfig
from dance.gan.builtin.data.node_data import run_data
from dance.gan.builtin.run import train
from dance.gan.one_shot import container
from dance.gan.one_shot.container import read
from dance.gan.one_shot.experts.node import Expert

pytestmark = [pytest.mark.medium, pytest.mark.usefixtures("one_thread"), pytest.mark.slow]
CONFIG = RunConfig(
    algorithm="experts",
    d_nodes=3,
    rounds=3,
    seed=5,
    latent=6,
    g_widths=(9,),
    d_widths=(8, 7),
    batch_size=5,
    augment=("shift",),
    mirror=True,
)
BY_THUMBNAILS = ExpertsConfig(plan="kinds")  # as all runs by files
NAMES = ("Aachen", "Berlin", "Coburg")


@pytest.fixture(scope="module")
def house(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Three nodes' images, summaries, plans and generators, and the run of the same nodes over a network."""
    root = tmp_path_factory.mktemp("house")
    random = np.random.default_rng(0)
    for number, name in enumerate(NAMES, start=1):
        levels = np.repeat([20, 90, 160, 230], 110 + 10 * number)
        images = levels[:, None, None] + random.integers(0, 20, (len(levels), 6, 8))
        folder = root / "data" / f"node-{number}"
        folder.mkdir(parents=True)
        np.save(folder / "images.npy", images.astype(np.uint8))
        by_hand.summary(folder, name, root / f"{name}.summary")
    there = replace(CONFIG, data=str(root / "data"), partition="folders", experts=BY_THUMBNAILS)
    train(replace(there, simulate=True, out=str(root / "net")))
    plans = by_hand.plan([root / f"{name}.summary" for name in reversed(NAMES)], root / "plans", CONFIG)
    assert [*plans] == [*NAMES]
    for number, name in enumerate(NAMES, start=1):
        result = by_hand.train(plans[name], root / "data" / f"node-{number}", root / f"{name}.generator")
        assert (result.rounds, result.interrupted) == (3, False)
    return root


def weights(run: Path) -> Mapping[str, torch.Tensor]:
    return load_generator(run).state_dict()


def files(house: Path, *names: str) -> list[Path]:
    return [house / f"{name}.generator" for name in names]


@pytest.mark.released
def test_a_run_by_files_has_the_bits_of_one_over_a_network(house: Path, tmp_path: Path) -> None:
    assert by_hand.join(files(house, *NAMES), tmp_path / "run").missing == ()
    ours, theirs = weights(tmp_path / "run"), weights(house / "net")
    assert ours.keys() == theirs.keys()
    assert all(torch.equal(ours[name], theirs[name]) for name in theirs)
    assert len({bytes(tensor.numpy().tobytes()) for name, tensor in ours.items() if "0.weight" in name}) > 1


def test_a_merge_ends_like_a_run_over_a_network(house: Path, tmp_path: Path) -> None:
    by_hand.join(files(house, *NAMES), tmp_path)
    ours, theirs = (json.loads((run / "summary.json").read_text()) for run in (tmp_path, house / "net"))
    assert theirs.keys() - ours.keys() == {"virtual_s", "generators_bytes", "lost_nodes"}
    assert ours["bytes_sent"] == sum(path.stat().st_size for path in files(house, *NAMES))
    for name in ("samples.png", "latest.png", "interpolation.png"):
        assert (tmp_path / name).read_bytes() == (house / "net" / name).read_bytes()


def test_a_late_generator_is_joined_afterwards(house: Path, tmp_path: Path) -> None:
    out = tmp_path / "run"
    found = by_hand.join(files(house, "Coburg", "Aachen", "Aachen"), out)
    assert (found.names, found.missing) == (("Aachen", "Coburg"), ("Berlin",))
    assert found.share == pytest.approx(read(house / "Berlin.generator").metadata["share"])
    some = weights(out)
    assert by_hand.join(files(house, "Berlin"), out).missing == ()
    whole = weights(house / "net")
    assert len(some) < len(whole)
    assert all(torch.equal(tensor, whole[name]) for name, tensor in weights(out).items())


def test_the_hub_has_the_fid_of_a_run_over_a_network(tmp_path: Path) -> None:
    own = replace(CONFIG, d_nodes=2, augment=(), mirror=False)
    digits, nodes = load("digits"), run_data(replace(own, data="digits", simulate=True), None).parts
    for name, node in zip("ab", nodes, strict=True):
        images = replace(digits, images=node.images[:], labels=None)
        by_hand.summary(images, name, tmp_path / f"{name}.summary")
    plans = by_hand.plan(tmp_path.glob("*.summary"), tmp_path, own)
    for name, node in zip("ab", nodes, strict=True):
        images = replace(digits, images=node.images[:], labels=None)
        by_hand.train(plans[name], images, tmp_path / f"{name}.generator", device="auto")
    found = by_hand.join(tmp_path.glob("*.generator"), tmp_path / "run", data="digits").evaluation
    assert found is not None
    own = replace(own, data="digits", experts=BY_THUMBNAILS)
    there = train(replace(own, simulate=True, out=str(tmp_path / "net")))
    assert (found.fid, found.score) == (there.fid, there.score)
    assert json.loads((tmp_path / "run/summary.json").read_text())["fid"] == there.fid
    assert (tmp_path / "run/latest.png").read_bytes() == (tmp_path / "net/latest.png").read_bytes()
    smaller = replace(digits, images=digits.images[..., 1:])
    with pytest.raises(ValueError, match="and the generators draw 8 x 8 grey"):
        by_hand.join(tmp_path.glob("*.generator"), tmp_path / "run", data=smaller)


def test_training_goes_on_after_a_stop(house: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    train_round = Expert.train_round

    def train_and_stop(expert: Expert) -> None:
        train_round(expert)
        if expert.rounds_done == 2:
            signal.raise_signal(signal.SIGINT)

    arguments = house / "plans" / "berlin.plan", house / "data" / "node-2", tmp_path / "own.generator"
    with monkeypatch.context() as patch:
        patch.setattr(Expert, "train_round", train_and_stop)
        assert by_hand.train(*arguments).interrupted
    assert not arguments[2].exists()
    assert not by_hand.train(*arguments).interrupted
    assert arguments[2].read_bytes() == (house / "Berlin.generator").read_bytes()


def test_a_summary_shows_the_means_of_kinds(house: Path, tmp_path: Path) -> None:
    text = by_hand.show(house / "Aachen.summary", tmp_path / "kinds.png")
    assert text.startswith("summary of Aachen: 480 images, 8 x 6 grey\n")
    assert "  clusters  4, with these numbers of images: 120, 120, 120, 120\n" in text
    with Image.open(tmp_path / "kinds.png") as picture:
        shown = np.unique(np.asarray(picture.convert("L")))
    # Means of 120 values from 0 to 19 are within 5 of their standard deviations, 2.7, of 9.5.
    for level in (20, 90, 160, 230):
        assert np.abs(shown.astype(float) - level - 9.5).min() < 3.7
    for name in ("plans/berlin.plan", "Coburg.generator"):
        assert "Aachen, Berlin, Coburg" in by_hand.show(house / name, tmp_path / "more.png")


def test_no_file_is_larger_than_200_kb_for_the_default_networks(tmp_path: Path) -> None:
    images = np.random.default_rng(0).integers(0, 255, (40, 28, 28)).astype(np.uint8)
    np.save(tmp_path / "images.npy", images)
    for name in "ab":
        by_hand.summary(tmp_path / "images.npy", name, tmp_path / f"{name}.summary")
    plans = by_hand.plan(sorted(tmp_path.glob("*.summary")), tmp_path, RunConfig(rounds=1))
    by_hand.train(plans["a"], tmp_path / "images.npy", tmp_path / "a.generator")
    sizes = {path.name: path.stat().st_size for path in tmp_path.glob("a.*") if path.is_file()}
    assert len(sizes) == 3
    assert max(sizes.values()) < 200_000


def test_a_node_trains_on_images_of_the_size_that_it_summed_up(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "photos").mkdir()
    (tmp_path / "photos" / "film.mp4").write_bytes(b"film")
    random = np.random.default_rng(0)
    for number in range(6):
        pixels = random.integers(0, 255, (9, 12 + number, 3)).astype(np.uint8)
        Image.fromarray(pixels).save(tmp_path / "photos" / f"{number}.png")
    fit = RunConfig(image_size=6, image_fit="pad", image_channels=1)
    summaries = [
        by_hand.summary(tmp_path / "photos", name, tmp_path / f"{name}.summary", fit) for name in "ab"
    ]
    config = replace(CONFIG, d_nodes=2, rounds=1, augment=(), mirror=False)
    plans = by_hand.plan(summaries, tmp_path / "plans", config)
    by_hand.train(plans["b"], tmp_path / "photos", tmp_path / "b.generator")
    said = capsys.readouterr().out.splitlines()
    read_files = [line for line in said if "6 images, 6 x 6 grey, without classes; left out: 1 .mp4" in line]
    assert [line[:3] for line in read_files] == ["a: ", "b: ", "b: "]
    assert any(line.startswith("b: round 1/1") for line in said)
    assert load_generator(tmp_path / "b.run").image_shape == (1, 6, 6)
    text = by_hand.show(tmp_path / "b.generator")
    assert "6 x 6 grey; it represents 50.0% of all" in text


# ---- files that are not as they should be ------------------------------------------------------------------


def forged(path: Path, out: Path, change: Callable[[dict[str, Any]], None]) -> Path:
    """Writes a file whose checksums are right and whose text has been changed."""
    data = path.read_bytes()
    head = container._HEADER.unpack_from(data)
    start = container._HEADER.size
    about = json.loads(data[start : start + head[4]])
    change(about)
    text = json.dumps(about).encode()
    body = container._HEADER.pack(*head[:4], len(text)) + text + data[start + head[4] : -32]
    out.write_bytes(body + hashlib.sha256(body).digest())
    return out


def test_every_changed_byte_and_every_cut_is_found(house: Path, tmp_path: Path) -> None:
    data, bad = (house / "Aachen.summary").read_bytes(), tmp_path / "bad.summary"
    for place in (*range(64), *range(64, len(data), 97), len(data) - 1):
        for changed in (data[:place], data[:place] + bytes([data[place] ^ 4]) + data[place + 1 :]):
            bad.write_bytes(changed)
            with pytest.raises(DanceError, match=r"bad\.summary"):
                read(bad, "summary")


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("generator", "os:getcwd"),
        ("discriminator", "os:getcwd"),
        ("latent", 10**12),
        ("latent", "6"),
        ("d_widths", [10**9]),
        ("g_widths", [1.5]),
        ("model", "other"),
        ("codecs", {"model": "auto"}),
        ("codecs", {"model": 3}),
        ("experts", {"plan": 7}),
        ("experts", []),
        ("out", "elsewhere"),
    ],
)
def test_settings_that_no_hub_writes_are_refused(house: Path, tmp_path: Path, name: str, value: Any) -> None:
    for file in ("plans/aachen.plan", "Aachen.generator"):
        bad = forged(house / file, tmp_path / "bad", lambda about: about["settings"].update({name: value}))
        with pytest.raises(DanceError, match="bad is not a valid"):
            by_hand.show(bad)


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("shape", [1, 10**9, 10**9]),
        ("shape", [1, 6]),
        ("shape", None),
        ("images", -1),
        ("images", "480"),
        ("name", "\x1b[2J"),
        ("name", ""),
        ("name", 5),
    ],
)
def test_summaries_that_no_node_writes_are_refused(
    house: Path, tmp_path: Path, name: str, value: Any
) -> None:
    bad = forged(house / "Aachen.summary", tmp_path / "bad", lambda about: about.update({name: value}))
    for use in (
        by_hand.show,
        lambda path: by_hand.plan([path, house / "Berlin.summary"], tmp_path / "plans"),
    ):
        with pytest.raises(DanceError, match="bad is not a valid summary"):
            use(bad)


def test_a_range_that_no_float_holds_is_refused(house: Path, tmp_path: Path) -> None:
    bad = forged(house / "Aachen.summary", tmp_path / "bad", lambda about: about.update(range=[0, 10**400]))
    with pytest.raises(DanceError, match="bad is not a valid summary"):
        by_hand.plan([bad, house / "Berlin.summary"], tmp_path / "plans")


def test_files_in_the_wrong_place_are_named(house: Path, tmp_path: Path) -> None:
    a, b, generator = house / "Aachen.summary", house / "Berlin.summary", house / "Aachen.generator"
    node_2 = house / "data" / "node-2"
    other = by_hand.plan([a, b], tmp_path / "other", replace(CONFIG, d_nodes=2))
    by_hand.train(other["Berlin"], node_2, tmp_path / "other.generator")
    double = by_hand.summary(node_2, "Aachen", tmp_path / "double.summary")
    small = tmp_path / "small.npy"
    np.save(small, np.random.default_rng(0).integers(0, 255, (30, 5, 5)).astype(np.uint8))
    by_hand.summary(small, "small", tmp_path / "small.summary")
    (tmp_path / "picture.png").write_bytes(b"\x89PNG" * 20)
    with zipfile.ZipFile(tmp_path / "some.zip", "w") as packed:
        packed.write(b)
    (tmp_path / "empty").touch()
    again = forged(generator, tmp_path / "again", lambda about: about.update(share=0.5))
    out = tmp_path / "out"
    cases: list[tuple[Callable[[], object], str]] = [
        (lambda: by_hand.plan([a], out), "1 summary is here, .*wait for the others"),
        (lambda: by_hand.plan([a, b, double], out), "both the summary of Aachen, and differ.*--name"),
        (lambda: by_hand.plan([a, generator], out), "is a generator, and a summary is needed"),
        (lambda: by_hand.plan([a, tmp_path / "picture.png"], out), "is not an offline file"),
        (lambda: by_hand.plan([a, tmp_path / "late"], out), "late cannot be read"),
        (lambda: by_hand.plan([a, tmp_path / "some.zip"], out), "some.zip is not an offline.*unpack it"),
        (lambda: by_hand.plan([a, tmp_path / "empty"], out), "empty is empty"),
        (lambda: by_hand.plan([], out), "no summary is here"),
        (lambda: by_hand.plan([a, tmp_path / "small.summary"], out), "5 x 5 grey.*--image-size 5"),
        (lambda: by_hand.join([generator, tmp_path / "other.generator"], out), "is of another plan"),
        (lambda: by_hand.join([], out), "no generator to join"),
        (lambda: by_hand.join([generator, again], out), "both the generator of Aachen.*another --out"),
        (
            lambda: by_hand.train(house / "plans/aachen.plan", node_2, out),
            "not those that Aachen has summarised",
        ),
    ]
    for call, text in cases:
        with pytest.raises(DanceError, match=text):
            call()
    for command in ("plan", "join"):  # without files
        assert cli.main(["by-hand", command, "--out", str(out)]) == 1
    assert not out.exists()


def test_a_plan_takes_only_settings_that_reach_the_nodes(house: Path, tmp_path: Path) -> None:
    summaries = [house / "Aachen.summary", house / "Berlin.summary"]
    for config, text in (
        (RunConfig(conditional=True), "--conditional"),
        (RunConfig(data="photos"), "--data"),
        (RunConfig(codec="int8"), "--codecs model=int8"),
        (RunConfig(generator="my:net"), "function of your own"),
        (RunConfig(batch_size=1000), "--batch-size.*Aachen holds only 480"),
    ):
        with pytest.raises(ValueError, match=text):
            by_hand.plan(summaries, tmp_path, config)


# ---- the manual --------------------------------------------------------------------------------------------


@pytest.mark.processes
def test_the_private_and_offline_runs_of_the_manual_work_as_written(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    root = Path(__file__).parents[3]
    page = (root / "docs/privacy.md").read_text().replace("\\\n", " ")
    blocks = re.findall(r"```sh\n(.*?)```", page, re.S)
    lines = [line.partition("#")[0].strip() for block in blocks for line in block.splitlines()]
    commands = [line for line in lines if line.startswith(("dance ", "python "))]
    monkeypatch.chdir(tmp_path)
    for line in commands:
        program, *words = shlex.split(re.sub(r"--rounds \d+", "--rounds 2", line).replace("-n 1000", "-n 3"))
        given = [path for word in words for path in (sorted(glob.glob(word)) if "*" in word else [word])]
        if program == "python":
            monkeypatch.setattr(sys, "argv", given)
            runpy.run_path(str(root / given[0]), run_name="__main__")
        else:
            assert cli.main(given) == 0, (line, capsys.readouterr().err)
    assert len([*Path("samples").rglob("*.png")]) == 100
    assert len([*Path("drawn").glob("*.png")]) == 3
