"""The rows of `dance train`: what they ask of the engine, and runs of them in real processes."""

from __future__ import annotations

import json
import shutil
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from processes import run_ranks
from tiny_gan import BASE, SHAPE, as_rank, gradient_of, name_nodes, noise_images
from torch import Tensor, nn
from torch.nn.functional import softplus

from dance.bandwidth import LinkEstimate
from dance.data import ImageData
from dance.gan import AcganConfig, FlganConfig, GossipganConfig, MdganConfig, RunConfig, load_generator
from dance.gan.builtin.config.validation import validate
from dance.gan.builtin.data.node_data import NodeData, run_data
from dance.gan.builtin.models import Models
from dance.gan.builtin.models.build import build_discriminator, build_generator
from dance.gan.builtin.models.weights import load_weights, read_weights
from dance.gan.builtin.output import checkpoint
from dance.gan.builtin.recipes import NEVER, choose_codec, choose_recipe, weigh_sites
from dance.gan.builtin.run import train
from dance.gan.builtin.step import build_d_node
from dance.policy import Send

QUIET = replace(
    BASE, d_nodes=2, partition="folders", image_range=(-1, 1), evaluate_every=0, evaluate_images=16
)


@pytest.mark.parametrize(
    ("changes", "every"),
    [
        ({"algorithm": "md-gan", "mdgan": MdganConfig(swap_epochs=2)}, 12),
        ({"algorithm": "md-gan", "mdgan": MdganConfig(swap_epochs=0)}, NEVER),
        ({"algorithm": "fl-gan", "local_steps": 2}, 3),
        ({"algorithm": "fl-gan", "flgan": FlganConfig(period=7)}, 7),
        ({"algorithm": "gossip-gan", "batch_size": 99}, 1),
    ],
)
def test_periods_count_in_epochs_of_the_average_node(changes: dict[str, Any], every: int) -> None:
    assert choose_recipe(replace(BASE, **changes), [10, 30, 50]).every == every


def test_fegans_weights_are_the_exponential_of_each_nodes_share_of_skew() -> None:
    counts = np.array([[10, 10, 0, 0], [0, 0, 0, 20], [30, 20, 0, 10]])
    union = counts.sum(0) / counts.sum()
    scores = []
    for row in counts:
        skew = sum(p * np.log(p / q) for p, q in zip(row / row.sum(), union, strict=True) if p > 0)
        scores.append(np.exp(row.sum() / counts.sum() * skew))
    labels = [torch.arange(4).repeat_interleave(torch.tensor(row)) for row in counts]
    parts = [NodeData(images=torch.zeros(len(own), *SHAPE), labels=own) for own in labels]
    config = replace(BASE, algorithm="fl-gan", flgan=FlganConfig(weights="fegan"))
    np.testing.assert_allclose(weigh_sites(config, parts), np.array(scores) / sum(scores), rtol=1e-12)


def test_fegan_without_labels_is_refused() -> None:
    config = replace(BASE, algorithm="fl-gan", flgan=FlganConfig(weights="fegan"))
    images = torch.zeros(60, *SHAPE)
    data = ImageData(
        name="mine", images=images, labels=None, test_images=images, test_labels=None, num_classes=0
    )
    with pytest.raises(ValueError, match=r"fegan needs labelled data, mine has none.*--flgan.weights images"):
        run_data(config, data)


@pytest.mark.parametrize(
    ("scheme", "changes", "words"),
    [
        ("ua", {"r1": 0.0}, "ua without R1 .*--r1"),
        ("f2a", {"loss": "hinge"}, "f2a reads logits as odds.*hinge.*f2u"),
        ("ua", {"loss": "hinge"}, "ua reads logits as odds.*hinge.*f2u"),
    ],
)
def test_weights_that_cannot_work_are_refused(scheme: Any, changes: dict[str, Any], words: str) -> None:
    validate(replace(BASE, acgan=AcganConfig(feedback_weights="f2u"), **changes))
    with pytest.raises(ValueError, match=words):
        validate(replace(BASE, acgan=AcganConfig(feedback_weights=scheme), **changes))


@pytest.mark.parametrize("changes", [{"layout": "data-parallel"}, {"feedback_weights": "f2u"}], ids=str)
def test_a_pipeline_is_refused_where_no_samples_can_be_ordered_ahead(changes: dict[str, Any]) -> None:
    acgan = AcganConfig(pipeline=True, feedback_weights=changes.get("feedback_weights", "mean"))
    with pytest.raises(ValueError, match=r"--acgan.pipeline: .*; use "):
        validate(replace(BASE, acgan=acgan, layout=changes.get("layout", BASE.layout)))


@pytest.mark.parametrize(("round_ms", "codec"), [(1.0, "eden:bits=3"), (1000.0, "int8")])
def test_auto_takes_the_finest_codec_that_fits_into_the_round(round_ms: float, codec: str) -> None:
    """At 1 Mbit/s, 10,000 weights take 30 ms with 3 bits, and 80 ms with 8."""
    config = replace(BASE, algorithm="fl-gan", codec="auto", round_ms=round_ms, flgan=FlganConfig(period=2))
    policy: Any = choose_codec(config, choose_recipe(config, [20] * 3))
    link = LinkEstimate(rate_mbps=1.0, latency_s=0.0)
    choices = [policy.choose(Send(kind="model", round=r, numel=10_000, links=[link])) for r in range(1, 30)]
    assert str(choices[-1]).startswith(codec)


def train_at_rank(rank: int, configs: list[RunConfig], images: list[Tensor], models: Models | None) -> None:
    with as_rank(rank, configs[0]):
        for config in configs:
            train(config, data=name_nodes(images), models=models)


def train_in_processes(*configs: RunConfig, images: list[Tensor], models: Models | None = None) -> None:
    run_ranks(train_at_rank, configs[0].num_nodes, list(configs), images, models)


def read_raw_weights(folder: Path) -> Tensor:
    return checkpoint.load(checkpoint.find(folder), 0).tensors["w"]


@pytest.mark.processes
@pytest.mark.slow
def test_fl_gan_that_averages_each_round_steps_along_the_mean_weighted_by_images(tmp_path: Path) -> None:
    images = noise_images([10, 30])
    config = replace(
        QUIET, algorithm="fl-gan", flgan=FlganConfig(period=1), rounds=3, out=str(tmp_path), r1=0.0
    )
    config = replace(config, g_optimizer="sgd", d_optimizer="sgd", g_learning_rate=0.2, d_learning_rate=0.1)
    train_in_processes(config, images=images)
    g, d = build_generator(config, SHAPE), build_discriminator(config, SHAPE)
    sources = [build_d_node(config, NodeData(images=own), node) for node, own in enumerate(images, 1)]
    for r in range(3):
        w, theta = read_weights(g), read_weights(d)
        results = []
        for source in sources:
            fakes = g(*source.draw_inputs(r))
            load_weights(d, theta)
            loss = softplus(-d(source.batches.batch(r))).mean() + softplus(d(fakes.detach())).mean()
            load_weights(d, theta - 0.1 * gradient_of(loss, d))
            results.append((w - 0.2 * gradient_of(softplus(-d(fakes)).mean(), g), read_weights(d)))
        for net, first, second in zip((g, d), *results, strict=True):
            load_weights(net, 0.25 * first + 0.75 * second)
    torch.testing.assert_close(read_raw_weights(tmp_path), read_weights(g))


SWITCHES = AcganConfig(sync_period=2, switch_after=6, switch_above=-1e9)


@pytest.mark.processes
@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    ("changes", "switched"),
    [
        ({"layout": "adaptive", "acgan": SWITCHES}, 6),
        ({"layout": "adaptive", "acgan": replace(SWITCHES, switch_above=1e9)}, None),
        ({}, None),
        ({"g_nodes": 2, "acgan": AcganConfig(feedback_weights="f2a")}, None),
        ({"topology": "ring", "mixture": 2, "centring": 0.8}, None),
        ({"algorithm": "md-gan", "loss": "d2gan"}, None),
        ({"algorithm": "gossip-gan", "augment": ("shift",)}, None),
    ],
    ids=str,
)
def test_a_run_in_parts_has_the_bits_of_a_whole_one(
    changes: dict[str, Any], switched: int | None, tmp_path: Path
) -> None:
    whole = replace(QUIET, rounds=12, checkpoint_every=4, out=str(tmp_path / "whole"), **changes)
    part = replace(whole, out=str(tmp_path / "parts"), resume="auto")
    train_in_processes(whole, *(replace(part, rounds=r) for r in (4, 8, 12)), images=noise_images([20, 20]))
    assert torch.equal(read_raw_weights(part.folder), read_raw_weights(whole.folder))
    assert not torch.equal(read_raw_weights(whole.folder), read_weights(build_generator(whole, SHAPE)))
    assert torch.equal(*(load_generator(config.folder).sample(4) for config in (part, whole)))
    summary = json.loads((part.folder / "summary.json").read_text())
    assert (summary["rounds"], summary.get("switched")) == (12, switched)


@pytest.mark.parametrize(("pipeline", "lag"), [(False, 0), (True, "auto")])
@pytest.mark.parametrize("codec", [None, "auto"])
def test_a_lag_is_taken_on_request_whatever_the_codec(codec: str | None, pipeline: bool, lag: object) -> None:
    """A lag teaches less in each round, so a codec must not bring one."""
    config = replace(BASE, codec=codec, acgan=AcganConfig(pipeline=pipeline))
    assert choose_recipe(config, [20] * 3).pipeline == lag


def build_normalized(_shape: object) -> nn.Module:
    return nn.Sequential(nn.Linear(6, 9), nn.BatchNorm1d(9), nn.ReLU(), nn.Linear(9, 32), nn.Tanh())


def read_generator(folder: Path) -> dict[str, Tensor]:
    return checkpoint.load(checkpoint.find(folder), 0).tensors


@pytest.mark.processes
@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    "changes",
    [
        {"algorithm": "fl-gan", "flgan": FlganConfig(period=5), "codec": "int4"},
        {"algorithm": "fl-gan", "flgan": FlganConfig(period=5), "d_nodes": 1},
        {"algorithm": "gossip-gan", "gossipgan": GossipganConfig(period=5), "codec": "int8"},
        {"layout": "data-parallel", "acgan": AcganConfig(sync_period=5)},
    ],
    ids=["fl-gan", "one site", "gossip-gan", "data-parallel"],
)
def test_pauses_and_ends_between_two_averages_change_no_bit(changes: dict[str, Any], tmp_path: Path) -> None:
    """The whole run never pauses. The last part has no rounds left, and repeats the average at the end."""
    whole = replace(QUIET, rounds=13, checkpoint_every=0, out=str(tmp_path / "whole"), **changes)
    whole = replace(whole, generator=f"{__name__}:build_normalized")
    part = replace(whole, out=str(tmp_path / "parts"), resume="auto", checkpoint_every=4)
    parts = [replace(part, rounds=rounds) for rounds in (3, 7, 13, 13)]
    train_in_processes(whole, *parts, images=noise_images([20] * whole.d_nodes))
    torch.testing.assert_close(read_generator(part.folder), read_generator(whole.folder), rtol=0, atol=0)
    assert read_generator(whole.folder)["ema.rounds"] == 13


@pytest.mark.processes
@pytest.mark.slow
@pytest.mark.parametrize("simulate", [False, True])
def test_a_run_that_was_killed_just_after_its_switch_continues_from_there(
    simulate: bool, tmp_path: Path
) -> None:
    whole = replace(QUIET, layout="adaptive", acgan=SWITCHES, rounds=10, out=str(tmp_path / "whole"))
    whole = replace(whole, simulate=simulate, checkpoint_every=2)
    killed = replace(whole, out=str(tmp_path / "killed"), resume="auto")
    images = noise_images([20, 20])

    def run_all(*configs: RunConfig) -> None:
        if simulate:
            for config in configs:
                train(config, data=name_nodes(images))
        else:
            train_in_processes(*configs, images=images)

    run_all(whole, replace(killed, rounds=6))
    [checkpoints] = {path.parent.parent for path in killed.folder.rglob("rank-*.safetensors")}
    (checkpoints / "model-parallel").mkdir(exist_ok=True)
    run_all(killed)
    assert torch.equal(read_raw_weights(killed.folder), read_raw_weights(whole.folder))


def resume_apart(rank: int, config: RunConfig, folder: Path) -> None:
    """Each node has its own folder, and the last one has lost it."""
    config = replace(config, out=str(folder / str(rank)), resume="auto")
    train_at_rank(rank, [replace(config, rounds=8)], noise_images([20, 20]), None)
    if rank == 2:
        shutil.rmtree(config.folder)
    train_at_rank(rank, [replace(config, rounds=10)], noise_images([20, 20]), None)


@pytest.mark.processes
@pytest.mark.slow
def test_a_node_without_checkpoints_joins_the_layout_that_was_chosen(tmp_path: Path) -> None:
    run_ranks(resume_apart, 3, replace(QUIET, layout="adaptive", acgan=SWITCHES), tmp_path)
    summary = json.loads((tmp_path / "0" / "summary.json").read_text())
    assert (summary["rounds"], summary["switched"]) == (10, 6)


class Exploding(nn.Linear):
    """Its weights grow a millionfold in the fifth round at the node whose images are white."""

    rounds = 0

    def forward(self, images: Tensor) -> Tensor:
        self.rounds += bool((images == 1).all(-1).any())
        if self.rounds == 5:
            self.rounds += 1
            self.weight.data.mul_(1e6)
        return super().forward(images)


@pytest.mark.processes
@pytest.mark.slow
@pytest.mark.parametrize("outlier", [1000.0, None])
def test_an_outlier_does_not_reach_the_other_nodes(outlier: float | None, tmp_path: Path) -> None:
    config = replace(QUIET, rounds=12, r1=0.0, outlier=outlier, codec="none", out=str(tmp_path))
    images = [torch.ones(20, *SHAPE), *noise_images([20])]
    train_in_processes(config, images=images, models=Models(discriminator=Exploding(32, 1)))
    last_line = json.loads((tmp_path / "metrics.jsonl").read_text().splitlines()[-1])
    assert (last_line["d_loss"] + last_line["g_loss"] < 10) == (outlier is not None)


@pytest.mark.processes
@pytest.mark.slow
def test_processes_that_survive_faults_switch_their_layout_too(tmp_path: Path) -> None:
    config = replace(QUIET, layout="adaptive", acgan=SWITCHES, rounds=8, out=str(tmp_path))
    summary = train(config, data=name_nodes(noise_images([20, 20]))).summary
    assert (summary["rounds"], summary["switched"], summary["lost_nodes"]) == (8, 6, [])
