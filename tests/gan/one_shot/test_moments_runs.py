"""Whole private runs: what they enter into ledgers and show, however they start and end."""

from __future__ import annotations

import json
import os
import shutil
import signal
import socket
import sys
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import simulated_gpu
import torch
from PIL import Image
from processes import HANGS_S, forkserver

from dance.data import load
from dance.errors import DanceError
from dance.gan import RunConfig, by_hand, load_generator
from dance.gan.builtin import run as run_module
from dance.gan.builtin.output import files as run_files
from dance.gan.builtin.output import folder as run_folder
from dance.gan.builtin.run import train
from dance.gan.one_shot.private.account import Account, set_limit
from dance.gan.one_shot.private.node import Node

pytestmark = [pytest.mark.processes, pytest.mark.usefixtures("one_thread"), pytest.mark.slow]
CONFIG = RunConfig(epsilon=8.0, data="photos", partition="folders", d_nodes=3, simulate=True, out="run")
GREY = 201  # of the test images, and of no others


@pytest.fixture(autouse=True)
def photos(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    labels, random = np.arange(300) % 2, np.random.default_rng(0)
    for folder in ("node-1", "node-2", "node-3", "test"):
        images = 100 * labels[:, None, None] + random.integers(0, 40, (300, 4, 4))
        images = np.full_like(images, GREY) if folder == "test" else images
        Path("photos", folder).mkdir(parents=True)
        np.savez(
            f"photos/{folder}/a.npz", images=images.astype(np.uint8), labels=labels, classes=["cat", "dog"]
        )


def runs() -> list[int]:
    return [len(Account(f"photos/node-{number}").runs()) for number in (1, 2, 3)]


def check_generator() -> None:
    generator = load_generator("run")
    means = [float(generator.sample(50, classes=[label]).mean() + 1) * 127.5 for label in (0, 1)]
    assert means == pytest.approx([19.5, 119.5], abs=12.5)  # an eighth of the distance between the classes


def node(home: Path, config: RunConfig, variables: dict[str, str], before: Callable[[], None] | None) -> None:
    os.chdir(home)
    os.environ.update(variables)
    try:
        if before is not None:
            before()
        train(config)
    except DanceError as error:
        Path(f"error-{variables.get('RANK')}").write_text(str(error))
        sys.exit(1)


def ended(*nodes: tuple[RunConfig, dict[str, str], Callable[[], None] | None]) -> list[int | None]:
    processes = [forkserver().Process(target=node, args=(Path.cwd(), *each)) for each in nodes]
    for process in processes:
        process.start()
    for process in processes:
        process.join(HANGS_S)
        process.kill()
    return [process.exitcode for process in processes]


def at_sites(config: RunConfig, before: dict[int, Callable[[], None]] | None = None) -> list[int | None]:
    """Runs each node in a process, under a name that the hub gives to every run. Returns the exit codes."""
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        common = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free.getsockname()[1])}
    common |= {"WORLD_SIZE": str(config.num_nodes), "DANCE_RUN": "abc", "GLOO_SOCKET_IFNAME": "lo"}
    config, before = replace(config, simulate=False), before or {}
    return ended(*((config, common | {"RANK": str(k)}, before.get(k)) for k in range(config.num_nodes)))


def die_at_the_first_answer() -> None:
    Node.hear = lambda *_: os.kill(os.getpid(), signal.SIGKILL)  # type: ignore[method-assign]


def start_gpu() -> None:
    simulated_gpu.start(simulated_gpu.build())


@pytest.mark.parametrize("secure", [False, True])
@pytest.mark.parametrize("way", ["resumed", "sites", "killed", "gpu", "offline", "one node"])
@pytest.mark.sampled(4)
def test_each_way_to_run_is_entered_once_or_refused(way: str, secure: bool) -> None:
    if secure:
        pytest.importorskip("cryptography")
    config, expected = replace(CONFIG, secure_sums=secure), [1, 1, 1]
    set_limit("photos", (13.0 if secure else 8.0, 1e-5))  # one run; with secure sums it counts as 12.3
    if way == "resumed":
        first = train(config).summary
        assert ("key_fingerprint" in first) == secure
        for again in (RunConfig(resume="run", rounds=5), replace(config, resume="auto")):
            assert train(again).summary == first
    elif way == "sites":
        assert at_sites(config) == [0] * 4
    elif way == "killed":
        assert at_sites(config, {2: die_at_the_first_answer}) == [1, 1, -signal.SIGKILL, 1]
        assert "its epsilon is spent; start a new one" in Path("error-0").read_text()
    elif way == "gpu":
        if reason := simulated_gpu.missing():
            pytest.skip(reason)
        assert ended((replace(config, device="cuda:1"), {}, start_gpu)) == [0]
    elif secure:
        refused = {
            "offline": lambda: by_hand.private("photos/node-1", "A", "a", config),
            "one node": lambda: train(replace(config, data="photos/node-1", partition="iid")),
        }
        with pytest.raises(ValueError, match=r"--secure-sums: .*drop it"):
            refused[way]()
        assert runs() == [0, 0, 0]
        return
    elif way == "offline":
        by_hand.join(
            [by_hand.private(f"photos/node-{k}", str(k), f"{k}.private", config) for k in "123"], "run"
        )
    else:
        alone = replace(config, data="photos/node-1", partition="iid", resume="auto")
        assert [train(alone).summary["nodes"] for _ in range(2)] == [2, 2]
        assert load_generator("run").class_names == ("cat", "dog")
        expected = [1, 0, 0]
    if way != "killed":
        check_generator()
    with pytest.raises(DanceError, match="its owner allows"):
        train(replace(config, out="second"))
    assert runs() == expected
    assert not Path("second").exists()


def test_a_hub_that_reuses_a_name_gets_no_second_run_and_the_other_nodes_spend_nothing() -> None:
    set_limit("photos/node-2", (8.0, 1e-5))
    config = replace(CONFIG, d_nodes=2)
    assert at_sites(config) == [0, 0, 0]
    assert at_sites(config) == [1, 1, 1]
    assert "0 is left" in Path("error-2").read_text()
    assert runs() == [1, 1, 0]


def without_reading() -> None:
    run_module.run_data = lambda *_: sys.exit(7)  # type: ignore[assignment]


def test_a_node_with_a_limit_sends_not_even_its_count_to_a_run_without_noise() -> None:
    set_limit("photos/node-1", (8.0, 1e-5))
    config = replace(CONFIG, epsilon=None, algorithm="fl-gan", d_nodes=1)
    assert at_sites(config, {1: without_reading}) == [1, 1]
    assert "this one adds no noise" in Path("error-1").read_text()


@pytest.mark.released
def test_local_processes_keep_ledger_and_privacy_of_a_folder_with_the_name_of_a_data_set() -> None:
    os.rename("photos/node-1", "photos/mnist")
    train(replace(CONFIG, data="photos/mnist", partition="iid", simulate=False))
    assert len(Account("photos/mnist").runs()) == 1
    assert not Path("run/private/real.png").exists()


@pytest.mark.released
def test_folders_and_loaded_images_have_a_ledger_under_any_name() -> None:
    os.rename("photos", "digits")
    train(replace(CONFIG, data="digits"))
    assert not Path("run/private/real.png").exists()
    train(replace(CONFIG, data="digits", partition="iid"), data=load("digits/node-1"))
    assert [len(Account(f"digits/{name}").runs()) for name in ("node-1", "node-2", "test")] == [2, 1, 0]


def test_a_limit_refuses_runs_without_noise_also_resumed_ones() -> None:
    config = replace(CONFIG, epsilon=None, algorithm="fl-gan", rounds=1, g_widths=(4,), d_widths=(4,))
    shutil.rmtree("photos/test")
    train(config)
    set_limit("photos", (3.0, 1e-5))
    for refused in (
        lambda: train(config),
        lambda: train(RunConfig(resume="run", rounds=2)),
        lambda: train(replace(config, data="photos/node-1", partition="iid", simulate=False)),
        lambda: by_hand.summary("photos/node-1", "A", "a.summary"),
        lambda: by_hand.summary(load("photos/node-1"), "A", "a.summary"),
    ):
        with pytest.raises(DanceError, match=r"this one adds no noise; .*take --epsilon 3 or less"):
            refused()
    train(replace(config, algorithm="standalone"))  # which sends nothing
    assert runs() == [0, 0, 0]


@pytest.mark.parametrize(
    "fault",
    [
        *("matplotlib", "safetensors.torch", "cryptography.hazmat.primitives.asymmetric.x25519"),
        *({"out": "photos/node-1/a.npz/run"}, {"seed": np.int64(1)}),
        *({"label_shares": (1.0,)}, {"num_classes": 3}),
    ],
    ids=str,
)
def test_what_fails_without_an_image_spends_nothing(fault: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    if isinstance(fault, str):
        monkeypatch.setitem(sys.modules, fault, None)
        monkeypatch.setattr(run_files, "find_spec", lambda name: None if name == fault else True)
    with pytest.raises((DanceError, ImportError, TypeError, ValueError)):
        train(replace(CONFIG, secure_sums=True, **({} if isinstance(fault, str) else fault)))
    assert runs() == [0, 0, 0]


@pytest.mark.parametrize("public", [False, True])
@pytest.mark.parametrize("partition", ["folders", "iid"])
def test_test_images_are_shown_only_where_they_are_marked_as_public(
    partition: str, public: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    evaluated_on: list[torch.Tensor] = []
    monkeypatch.setattr(run_folder, "Classifier", lambda real, **_: evaluated_on.append(real.images))
    config = replace(CONFIG, partition=partition, public_test=public)
    if partition == "iid":
        own, test = np.load("photos/node-1/a.npz"), np.load("photos/test/a.npz")
        np.savez("parts.npz", **own, val_images=test["images"], val_labels=test["labels"])
        config = replace(config, data="parts.npz")
    train(config)
    pictures = [path for path in Path("run").rglob("*.png") if path.name != "curves.png"]
    shown = any(bytes([GREY] * 40) in Image.open(path).convert("L").tobytes() for path in pictures)
    said = "marked as public" in str(json.loads(Path("run/summary.json").read_text())["privacy_assumes"])
    assert shown == said == bool(evaluated_on) == public
    assert all(bool((images == images[0]).all()) for images in evaluated_on)
