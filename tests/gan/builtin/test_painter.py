"""`--model painter` in a few steps over a random ResNet: every algorithm, resume, files and export."""

from __future__ import annotations

import json
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import tiny_resnet
import torch
from PIL import Image
from tiers import mark_released
from tiny_gan import d_node_of

import dance
from dance.cli import main
from dance.data import from_dataset
from dance.errors import DanceError, UnavailableError
from dance.gan import RunConfig, by_hand, load_generator, run
from dance.gan.builtin.config import AcganConfig, ExpertsConfig
from dance.gan.builtin.config.validation import validate
from dance.gan.builtin.launch.resolving import Images, resolve
from dance.gan.builtin.models import NetShape, gaussians, painter
from dance.gan.builtin.models.build import net_shape
from dance.gan.builtin.models.checks import check_models
from dance.gan.builtin.models.weights import load_weights, read_weights
from dance.gan.builtin.output.finished import FinishedGenerator
from dance.gan.builtin.painting import decode_fit, encode_fit
from dance.gan.builtin.recipes import choose_recipe
from dance.gan.builtin.run import train
from dance.gan.builtin.step import GNode
from dance.gan.one_shot.experts.node import Expert
from dance.gan.one_shot.experts.rounding import quantize_delta

pytestmark = [pytest.mark.usefixtures("one_thread"), pytest.mark.slow]
PAINTER = RunConfig(model="painter", algorithm="experts", d_nodes=2, rounds=2, batch_size=2, simulate=True)


@pytest.fixture(scope="module", autouse=True)
def backbone(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    folder = tmp_path_factory.mktemp("networks")
    tiny_resnet.write(folder, width=64)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("DANCE_PRETRAINED", str(folder))
        yield


@pytest.fixture(scope="module")
def photos(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Node 1 has 12 red images and node 2 has 36 blue ones; both have a folder for either class."""
    root, random = tmp_path_factory.mktemp("photos"), np.random.default_rng(0)
    for node, name, colour, count in (1, "red", (200, 20, 20), 12), (2, "blue", (20, 20, 200), 36):
        for each in "red", "blue":
            (root / f"node-{node}" / each).mkdir(parents=True)
        for number in range(count):
            pixels = (colour + random.integers(-20, 20, (28, 30, 3))).astype(np.uint8)
            Image.fromarray(pixels).save(root / f"node-{node}" / name / f"{number}.png")
    return root


def on(photos: Path, out: Path, **settings: Any) -> RunConfig:
    return replace(PAINTER, data=str(photos), partition="folders", out=str(out), **settings)


def are_red(images: torch.Tensor) -> torch.Tensor:
    return images[:, 0].mean((1, 2)) > images[:, 2].mean((1, 2))


def has_both_nodes(folder: Path) -> bool:
    """A quarter of the images is red, within 3 standard deviations; with labels, exactly the second class."""
    generator = load_generator(folder)
    noise = torch.randn(48, generator.noise_size, generator=torch.Generator().manual_seed(0))
    if generator.class_names:
        return are_red(generator(noise[:4], torch.tensor([0, 1, 1, 0]))).tolist() == [
            False,
            True,
            True,
            False,
        ]
    return 3 <= int(are_red(generator(noise)).sum()) <= 21


@pytest.fixture
def no_pictures(monkeypatch: pytest.MonkeyPatch) -> None:
    """They take ten times as long as the rounds."""
    monkeypatch.setattr(FinishedGenerator, "sample", lambda _, count, **__: torch.zeros(count, 3, 28, 30))


SWITCHES = AcganConfig(sync_period=1, switch_after=0, switch_above=-1e9)
RUNS: dict[str, dict[str, Any]] = {
    "experts": {"mirror": True},
    "standalone": {"algorithm": "standalone", "augment": ("colour",), "local_steps": 2},
    "adaptive": {"algorithm": "ac-gan", "layout": "adaptive", "acgan": SWITCHES, "rounds": 4},
    "model parallel": {"algorithm": "ac-gan", "conditional": True, "acgan": AcganConfig(period=2)},
    "md-gan": {"algorithm": "md-gan", "conditional": True},
    "fl-gan": {"algorithm": "fl-gan"},
    "gossip-gan": {"algorithm": "gossip-gan"},
}


@pytest.mark.usefixtures("no_pictures")
@pytest.mark.parametrize("name", mark_released(RUNS, "md-gan"))
def test_node_0_draws_the_images_of_all_nodes_and_a_resumed_run_draws_the_same(
    name: str, photos: Path, tmp_path: Path
) -> None:
    whole = on(photos, tmp_path / "whole", checkpoint_every=1, **RUNS[name])
    train(whole)
    assert has_both_nodes(whole.folder)
    train(replace(whole, rounds=whole.rounds - 1, out=str(tmp_path / "resumed")))
    train(RunConfig(resume=str(tmp_path / "resumed"), rounds=whole.rounds), named=["resume", "rounds"])
    noise = torch.randn(4, load_generator(whole.folder).noise_size)
    assert torch.equal(load_generator(tmp_path / "resumed")(noise), load_generator(whole.folder)(noise))


@pytest.mark.exhaustive
def test_labelled_experts_draw_the_class_that_is_asked_for_and_are_exported(
    photos: Path, tmp_path: Path
) -> None:
    result = run(on(photos, tmp_path, conditional=True))
    generator = load_generator(tmp_path)
    assert generator.class_names == ("blue", "red")
    noise, labels = torch.randn(6, generator.noise_size), torch.tensor([0, 1, 1, 0, 1, 0])
    images = generator(noise, labels)
    assert images.shape == (6, 3, 28, 30)
    assert are_red(images).tolist() == labels.bool().tolist()
    torch.testing.assert_close(torch.export.load(tmp_path / "generator.pt2").module()(noise, labels), images)
    assert result.bytes_sent <= 2 * 250_000


@pytest.mark.processes
@pytest.mark.exhaustive
def test_the_hub_of_real_processes_paints_the_sketches_of_all_nodes(photos: Path, tmp_path: Path) -> None:
    train(on(photos, tmp_path, simulate=False, evaluate_images=16, **RUNS["model parallel"]))
    assert has_both_nodes(tmp_path)


@pytest.mark.processes
@pytest.mark.exhaustive
def test_torchrun_trains_what_a_simulation_does(photos: Path, tmp_path: Path) -> None:
    flags = ["train", "--data", str(photos), "--partition", "folders", "--d-nodes", "2", "--image-size", "28"]
    flags += ["--image-channels", "3", "--rounds", "2", "--evaluate-images", "16", "--out"]
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "3"]
    subprocess.run([*torchrun, "-m", "dance", *flags, str(tmp_path / "real")], check=True)
    assert main([*flags, str(tmp_path / "simulated"), "--simulate"]) == 0
    assert json.loads((tmp_path / "real" / "config.json").read_text())["model"] == "painter"
    assert torch.equal(*(load_generator(tmp_path / name).sample(4) for name in ("real", "simulated")))


@pytest.mark.usefixtures("no_pictures")
@pytest.mark.parametrize(
    ("count", "spread", "settings"),
    [(10, 1.0, {}), (30, 0.0, {}), (30, 1.0, {"batch_size": 1}), (30, 1.0, {"conditional": True})],
    ids=["fewest images", "equal images", "batch of one", "one class"],
)
@pytest.mark.exhaustive
def test_odd_runs_resume_and_draw_one_image_as_among_many(
    count: int, spread: float, settings: dict[str, Any], tmp_path: Path
) -> None:
    images = spread * torch.rand(count, 1, 28, 28, generator=torch.Generator().manual_seed(0))
    data = from_dataset(torch.utils.data.TensorDataset(images, torch.zeros(count, dtype=torch.int64)))
    train(replace(PAINTER, d_nodes=1, evaluate_images=16, out=str(tmp_path), **settings), data=data)
    resumed = RunConfig(resume=str(tmp_path), rounds=3, simulate=True)
    with pytest.raises(ValueError, match="got 4; drop that flag"):
        train(replace(resumed, batch_size=4), data=data)
    assert train(resumed, data=data).rounds == 3
    generator = load_generator(tmp_path)
    noise = torch.randn(9, generator.noise_size)
    torch.testing.assert_close(generator(noise[:1]), generator(noise)[:1], atol=1e-4, rtol=0)


@pytest.mark.exhaustive
def test_painters_travel_as_files(photos: Path, tmp_path: Path) -> None:
    names = ["node-1", "node-2"]
    summaries = [by_hand.summary(photos / name, name, tmp_path / f"{name}.summary") for name in names]
    plans = by_hand.plan(summaries, tmp_path, RunConfig(model="painter", rounds=1))
    files = [tmp_path / f"{name}.generator" for name in names]
    for name, file in zip(names, files, strict=True):
        by_hand.train(plans[name], photos / name, file)
        assert file.stat().st_size <= 250_000
    assert "loss hinge" in by_hand.show(files[0])
    assert has_both_nodes(by_hand.join(files, tmp_path / "joined").folder)


@pytest.mark.exhaustive
def test_labels_travel_as_files_although_each_node_has_another_class(photos: Path, tmp_path: Path) -> None:
    names, labelled = ["node-1", "node-2"], RunConfig(conditional=True)
    summaries = [by_hand.summary(photos / name, name, tmp_path / name, labelled) for name in names]
    assert "classes   red\n" in by_hand.show(summaries[0])
    with pytest.raises(DanceError, match="add --model painter"):
        by_hand.plan(summaries, tmp_path)
    config, plain = (
        RunConfig(model="painter", rounds=1),
        by_hand.summary(photos / "node-1", "x", tmp_path / "x"),
    )
    with pytest.raises(DanceError, match=r"has labels, and .*x has none"):
        by_hand.plan([*summaries, plain], tmp_path, config)
    plans, files = (
        by_hand.plan(summaries, tmp_path, config),
        [tmp_path / f"{name}.generator" for name in names],
    )
    shutil.copytree(photos / "node-1" / "red", tmp_path / "renamed" / "rot")
    shutil.copytree(photos / "node-2" / "blue", tmp_path / "renamed" / "blue")
    with pytest.raises(DanceError, match="the plan has no class rot"):
        by_hand.train(plans["node-1"], tmp_path / "renamed", files[0])
    for name, file in zip(names, files, strict=True):
        by_hand.train(plans[name], photos / name, file)
    assert "classes   red, blue" in by_hand.show(files[0])
    early = load_generator(by_hand.join(files[1:], tmp_path / "joined").folder)
    assert next(early.blocks(2))[1].tolist() == [1, 1]
    with pytest.raises(ValueError, match="class 'red' was not learned"):
        early.sample(1, classes=[0])
    generator = load_generator(by_hand.join(files, tmp_path / "joined", data=photos / "node-2").folder)
    assert generator.class_names == ("red", "blue")
    images = generator(torch.randn(4, generator.noise_size), torch.tensor([0, 1, 1, 0]))
    assert are_red(images).tolist() == [True, False, False, True]


@pytest.mark.usefixtures("no_pictures")
@pytest.mark.parametrize("conditional", [False, True])
@pytest.mark.exhaustive
def test_a_stopped_offline_painter_resumes_to_the_same_file(
    conditional: bool, photos: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config, names = RunConfig(conditional=conditional), ["node-1", "node-2"]
    summaries = [by_hand.summary(photos / name, name, tmp_path / name, config) for name in names]
    plans = by_hand.plan(summaries, tmp_path, RunConfig(model="painter", rounds=2))
    whole, resumed = tmp_path / "whole.generator", tmp_path / "resumed.generator"
    by_hand.train(plans["node-2"], photos / "node-2", whole)
    begun: list[int] = []
    train_round = Expert.train_round

    def stop_in_the_first(expert: Expert) -> None:
        begun.append(expert.rounds_done)
        train_round(expert)
        if len(begun) == 1:
            signal.raise_signal(signal.SIGINT)

    monkeypatch.setattr(Expert, "train_round", stop_in_the_first)
    assert by_hand.train(plans["node-2"], photos / "node-2", resumed).interrupted
    by_hand.train(plans["node-2"], photos / "node-2", resumed)
    assert begun.count(0) == 1
    assert resumed.read_bytes() == whole.read_bytes()


@pytest.mark.parametrize("image", [(1, 28, 28), (3, 33, 47), (1, 128, 29), (3, 128, 128)])
def test_any_size_is_painted_and_judged(image: tuple[int, int, int]) -> None:
    shape, images = NetShape(latent=64, image=image), torch.rand(10, *image)
    d: Any = d_node_of(replace(PAINTER, batch_size=1), images)
    net = painter.Sketched(shape, [painter.Generator(shape)], [d.fit])
    inputs = d.draw_inputs(0)
    painted = net(inputs[0]).detach()
    assert painted.shape == (1, *image)
    d.train(0, painted, inputs)
    assert d.compute_feedback(painted, inputs).abs().amax() > 0
    arrived = decode_fit(encode_fit(d.fit), shape)
    torch.testing.assert_close(arrived, dict(d.fit))


def test_joined_batches_are_painted_as_each_alone() -> None:
    g = GNode(PAINTER, (3, 28, 28))
    orders = []
    for node in 1, 2:
        d: Any = d_node_of(PAINTER, torch.rand(10, 3, 28, 28) - node / 2, node)
        g.fits[node] = d.fit
        orders.append(d.draw_inputs(0))
    joined = g.generate(tuple(map(torch.cat, zip(*orders, strict=True))))
    assert torch.equal(joined, torch.cat([g.generate(order) for order in orders]))


def test_a_head_is_divided_by_its_largest_singular_value() -> None:
    layer = painter._Spectral(24, 8, 1, bias=False)
    matrix = layer(torch.eye(24).view(24, 24, 1, 1)).flatten(1)
    assert torch.linalg.matrix_norm(matrix, 2).item() == pytest.approx(1, abs=0.05)


@pytest.mark.parametrize(
    ("settings", "shape", "model"),
    [
        ({}, (3, 64, 48), "painter"),
        ({"algorithm": "md-gan"}, (3, 28, 28), "painter"),
        ({"image_size": 64}, None, "painter"),
        ({"image_size": 64, "image_channels": 1}, None, "mlp"),
        ({"image_size": 64}, (1, 64, 64), "painter"),
        ({"image_size": 64}, (3, 64, 64), "painter"),
        ({"image_size": 64, "epsilon": 1.0}, None, "mlp"),
        ({}, None, "mlp"),
        ({}, (3, 16, 16), "mlp"),
        ({}, (3, 256, 256), "mlp"),
        ({"model": "mlp"}, (3, 64, 64), "mlp"),
        ({"mixture": 2}, (3, 64, 64), "mlp"),
        ({"algorithm": "moments"}, (3, 64, 64), "mlp"),
    ],
)
def test_the_default_for_photographs(
    settings: dict[str, Any], shape: tuple[int, ...] | None, model: str
) -> None:
    images = None if shape is None else Images(shape)
    config = resolve(RunConfig(**settings), [*settings, "rounds"], choose=True, images=images).config
    assert (config.model, config.loss == "hinge") == (model, model == "painter")
    assert config.mirror == (model == "painter" and shape is not None and shape[0] == 3)
    assert not (config.experts.previews and model == "painter")


@pytest.mark.parametrize("settings", [{"d_nodes": 1}, {"conditional": True}])
def test_photographs_get_experts(settings: dict[str, Any]) -> None:
    config = resolve(RunConfig(image_size=64, **settings), settings, choose=True).config
    validate(config)
    assert config.algorithm == "experts"


@pytest.mark.parametrize(("period", "every"), [(None, 10), (1, 1)])
def test_the_large_heads_of_ac_gan_are_averaged_seldom(period: int | None, every: int) -> None:
    config = replace(PAINTER, algorithm="ac-gan", acgan=AcganConfig(period=period))
    assert choose_recipe(config, [12, 36]).every == every


@pytest.mark.parametrize("settings", [{"d_nodes": 1}, {"conditional": True}, {"d_nodes": 1, "rounds": 7}])
def test_photographs_of_unknown_size_get_the_same_algorithm(settings: dict[str, Any]) -> None:
    config, small = (
        resolve(RunConfig(**settings), settings, choose=True, images=Images((3, side, side))).config
        for side in (64, 16)
    )
    assert (config.algorithm, config.model, config.mirror) == ("experts", "painter", True)
    assert small.algorithm == "ac-gan"


def test_named_settings_are_kept_even_at_their_defaults() -> None:
    config = resolve(
        RunConfig(beta2=0.9), ["batch_size", "mirror"], choose=True, images=Images((3, 64, 64))
    ).config
    assert (config.batch_size, config.beta2, config.mirror) == (16, 0.9, False)
    assert resolve(RunConfig(model="painter")).config.batch_size == 8


@pytest.mark.usefixtures("no_export")
def test_without_the_backbone_the_default_says_so_and_a_named_painter_is_refused(
    photos: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "resnet18.a1_in1k").mkdir()
    monkeypatch.setenv("DANCE_PRETRAINED", str(tmp_path))
    with pytest.raises(UnavailableError, match="lacks model"):
        run(on(photos, tmp_path / "named"))
    run(on(photos, tmp_path / "chosen", model="mlp"), choose=True)
    assert "model: dcgan, because painter" in capsys.readouterr().out
    assert json.loads((tmp_path / "chosen" / "config.json").read_text())["model"] == "dcgan"


def test_what_the_painter_cannot_do_is_refused() -> None:
    others: list[dict[str, Any]] = [{"loss": "wgan-gp"}, {"experts": ExpertsConfig(distil=9)}, {"latent": 8}]
    for settings in others:
        with pytest.raises(ValueError, match=r"painter does not support it.*--model dcgan"):
            validate(replace(PAINTER, **settings))
    for side in 27, 129:
        with pytest.raises(ValueError, match=r"28 to 128 pixels.*--image-size 64"):
            check_models(PAINTER, (3, 64, side))


def test_a_painter_is_rounded_so_that_its_paintings_stay() -> None:
    shape, codec = net_shape(PAINTER, (3, 32, 32)), dance.codec("int4")
    torch.manual_seed(0)
    net = painter.Generator(shape)
    size, wanted = painter.layout(shape), read_weights(net)
    paint = painter.painting(shape, net, [gaussians.fit(torch.rand(60, *size.shape) - 0.5, size, 0)])
    noise, errors = torch.randn(64, shape.latent), []
    with torch.no_grad():
        expected = paint(noise)
        for change in quantize_delta(net, torch.zeros_like(wanted), codec, shape.latent, 1, paint), wanted:
            load_weights(net, dance.decode(dance.encode(change, codec)))
            errors.append((paint(noise) - expected).square().mean().item())
    assert errors[0] < 0.7 * errors[1]  # equal if columns did not make up for each other
