"""Planned experts: what is said of images, the plan, the mixture, and runs that equal standalone ones."""

from __future__ import annotations

import json
import shutil
import signal
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from released.run_states import read_present
from tiny_gan import BASE, SHAPE, noise_images
from torch import Tensor

import dance
from dance import cli
from dance.errors import DanceError
from dance.gan import RunConfig, load_generator, run
from dance.gan.builtin.config.settings import ExpertsConfig
from dance.gan.builtin.data.batches import Batches
from dance.gan.builtin.data.node_data import NodeData
from dance.gan.builtin.models import NetShape, mlp
from dance.gan.builtin.models.build import _make_generator, net_shape
from dance.gan.builtin.models.from_noise import FromNoise
from dance.gan.builtin.models.mixture import Mixture, even_column
from dance.gan.builtin.models.weights import load_weights, read_weights
from dance.gan.builtin.output import checkpoint
from dance.gan.builtin.output.finished import FinishedGenerator
from dance.gan.builtin.output.reports import Output, Result
from dance.gan.builtin.run import train
from dance.gan.common.torch_defaults import seeded
from dance.gan.one_shot.experts import hub
from dance.gan.one_shot.experts.hub import distill
from dance.gan.one_shot.experts.node import Expert, match_variance, variance
from dance.gan.one_shot.experts.plan import Plan, make_plan
from dance.gan.one_shot.experts.rounding import quantize_delta
from dance.gan.one_shot.experts.summary import (
    CLASS_SIZE,
    MIN_CLUSTER_SIZE,
    SIZE,
    Summary,
    class_features,
    features,
    image_weights,
    k_means,
    summarise,
    thumbnail_shape,
    thumbnails,
)
from dance.gan.one_shot.messages import decode_packet

pytestmark = [pytest.mark.usefixtures("one_thread"), pytest.mark.slow]
CONFIG = replace(BASE, algorithm="experts")
KINDS = 6


def coloured(*counts: int, seed: int = 0) -> Tensor:
    """Images of as many kinds, far apart: one value each, and a little noise."""
    generator = torch.Generator().manual_seed(seed)
    values = torch.linspace(-0.9, 0.9, 9)[: len(counts)].repeat_interleave(torch.tensor(counts))
    noise = 0.02 * torch.rand(len(values), *SHAPE, generator=generator)
    return (values.view(-1, 1, 1, 1) + noise)[torch.randperm(len(values), generator=generator)]


# ---- summaries ---------------------------------------------------------------------------------------------


def test_a_summary_has_the_means_of_kinds() -> None:
    images = coloured(150, 0, 0, 0, 200, 0, 0, 0, 300)
    centres, counts = summarise(thumbnails(images), 3, 0)
    assert sorted(counts.tolist()) == [150, 200, 300]
    for centre, count in zip(centres, counts, strict=True):
        own = images[(images.flatten(1) - centre).abs().amax(1) < 0.1]
        assert len(own) == count
        torch.testing.assert_close(centre, own.flatten(1).mean(0))


@pytest.mark.parametrize(
    "images",
    [
        coloured(250, 40, 0, 110, 99),
        torch.zeros(350, *SHAPE),
        coloured(99),
        coloured(100),
        coloured(*[60] * 9),
    ],
)
def test_no_mean_of_fewer_than_100_images_is_sent(images: Tensor) -> None:
    summary = summarise(thumbnails(images), KINDS, 0)
    assert summary.centres.shape == (KINDS, 32)
    assert all(count == 0 or count >= MIN_CLUSTER_SIZE for count in summary.counts.tolist())
    assert summary.counts.sum() == (len(images) if len(images) >= MIN_CLUSTER_SIZE else 0)
    assert bool((summary.centres[summary.counts == 0] == 0).all())


def test_thumbnails_are_half_as_large_but_for_small_images() -> None:
    shapes = {(1, 28, 28): (1, 14, 14), (3, 64, 48): (3, 16, 16), (1, 8, 8): (1, 8, 8), (1, 1, 2): (1, 1, 2)}
    assert {shape: thumbnail_shape(shape) for shape in shapes} == shapes


# ---- plans -------------------------------------------------------------------------------------------------


def planned_for(nodes: list[Tensor], least: int = 100) -> tuple[list[Summary], Plan]:
    summaries = [summarise(thumbnails(images), KINDS, node) for node, images in enumerate(nodes)]
    return summaries, make_plan(summaries, list(map(len, nodes)), min_images=least, seed=0)


def assert_sound(summaries: list[Summary], plan: Plan, sizes: list[int], least: int) -> None:
    """Shares follow from weights, and no image is drawn more often than the plan may say."""
    assert sum(plan.shares) == pytest.approx(1, abs=1e-9)
    large = [size for size in sizes if size >= MIN_CLUSTER_SIZE]
    for summary, weights, share, size in zip(summaries, plan.weights, plan.shares, sizes, strict=True):
        most = min(max(1.0, min(size, sum(large) / len(large)) / least), len(large))
        assert weights.min() >= 0
        assert weights.max() <= most * (1 + 1e-6)
        stands_for = float((weights * summary.counts).sum()) if size >= MIN_CLUSTER_SIZE else size
        assert share == pytest.approx(stands_for / sum(sizes), abs=1e-5)


def test_alike_nodes_specialise_and_lose_nothing() -> None:
    nodes = [coloured(200, 0, 200, 0, 0, 0, 200, 0, 200, seed=seed) for seed in range(4)]
    summaries, plan = planned_for(nodes)
    assert_sound(summaries, plan, [800] * 4, 100)
    shown = torch.zeros(4, 4)
    for node, images in enumerate(nodes):
        weights = image_weights(thumbnails(images), summaries[node], plan.weights[node])
        kind = (images.flatten(1).mean(1) + 0.9).div(0.45).round().long().clamp(max=4)
        kind = torch.tensor([0, 1, 0, 2, 3])[kind]
        shown[node] = torch.zeros(4).index_add_(0, kind, weights.float()) / 800
    # Four kinds, four nodes, each may draw an image four times as often: one kind each, none twice.
    torch.testing.assert_close(shown.sort(1).values[:, -1], torch.ones(4))
    torch.testing.assert_close(shown.sum(0), torch.ones(4))


def test_nodes_of_different_images_keep_all_they_have() -> None:
    """Also where they have several kinds that are alike: to draw one of them only would lose the others."""
    nodes = [coloured(150, 250), coloured(0, 0, 0, 0, 0, 0, 0, 180, 220)]
    summaries, plan = planned_for(nodes)
    for summary, weights in zip(summaries, plan.weights, strict=True):
        assert int((summary.counts > 0).sum()) >= 2
        assert weights.tolist() == [1.0] * KINDS


@pytest.mark.parametrize("least", [100, 300, 10_000])
def test_nodes_of_all_sizes_have_a_plan(least: int) -> None:
    nodes = [coloured(900, 500, 0, 120), coloured(30, 20), coloured(0, 0, 130), torch.zeros(400, *SHAPE)]
    summaries, plan = planned_for(nodes, least)
    assert_sound(summaries, plan, list(map(len, nodes)), least)
    assert plan.shares[1] == 50 / sum(map(len, nodes))


def test_one_node_and_nodes_of_few_images_learn_what_they_have() -> None:
    for nodes, least in (([coloured(300, 200)], 100), ([coloured(300, 200), coloured(200, 350)], 10_000)):
        summaries, plan = planned_for(nodes, least)
        for images, summary, weights in zip(nodes, summaries, plan.weights, strict=True):
            own = Batches(data=NodeData(images=images), size=7, seed=1, node=1)
            weighted = replace(own, weights=image_weights(thumbnails(images), summary, weights))
            assert all(torch.equal(own.batch(k), weighted.batch(k)) for k in range(200))


def test_an_epoch_has_each_image_as_often_as_its_weight() -> None:
    weights = torch.tensor([0.0, 0.25, 2.5, 0.75, 1.5] * 4, dtype=torch.float64)
    batches = Batches(
        data=NodeData(images=torch.arange(20.0).view(20, 1)), size=20, seed=0, node=0, weights=weights
    )
    epochs = torch.stack(
        [torch.bincount(batches.batch(k).long().flatten(), minlength=20) for k in range(400)]
    )
    assert bool(((epochs - weights).abs() < 1).all())  # rounded up or down
    # The mean of 400 draws of variance <= 1/4 is within 5 of its standard deviations, 0.025.
    assert (epochs.double().mean(0) - weights).abs().max() < 0.125


# ---- runs --------------------------------------------------------------------------------------------------


def trained(config: RunConfig, images: list[Tensor], folder: Path, **changes: Any) -> Result:
    """Six rounds of a simulation in which each node has these images."""
    data = {f"node-{number}": own for number, own in enumerate(images, start=1)}
    settings = {"rounds": 6, "partition": "folders", "simulate": True, "out": str(folder), **changes}
    return train(replace(config, image_range=(-1, 1), **settings), data=data)


def seeded_generator(seed: int, config: RunConfig) -> torch.nn.Module:
    with seeded(seed):
        return _make_generator(config, net_shape(config, (1, 8, 8)))


def saved(result: Result, node: int) -> dict[str, Tensor]:
    """The generator of node 0, and what another node resumes from."""
    if node == 0:
        return checkpoint.load(checkpoint.find(result.folder), 0).tensors
    return read_present(result.folder)[node]


def test_without_a_plan_nodes_are_standalone_runs_bit_for_bit(tmp_path: Path) -> None:
    images = noise_images([20, 30, 25])
    nodes = trained(CONFIG, images, tmp_path / "three", experts=ExpertsConfig(plan="none"))
    assert saved(nodes, 0)["shares"].tolist() == [20 / 75, 30 / 75, 25 / 75]
    assert list(nodes.summary["bytes_sent_by_kind"]) == ["expert"]
    alone = trained(
        CONFIG, images[:1], tmp_path / "one", d_nodes=1, codec="none", experts=ExpertsConfig(spread=1)
    )
    # Four batches as one, but no more than all images of the node.
    batch = min(4 * CONFIG.batch_size, 20)
    reference = trained(
        CONFIG, images[:1], tmp_path / "all", algorithm="standalone", d_nodes=1, batch_size=batch
    )
    for own in (nodes, alone):
        assert torch.equal(saved(own, 1)["w"], saved(reference, 0)["w"])
    # A difference to the first weights is rounded twice, each time by half a unit of the larger of the two.
    torch.testing.assert_close(
        saved(alone, 0)["received"][0], saved(reference, 0)["ema.average"], rtol=0, atol=1e-6
    )


def test_rounds_in_a_row_have_the_bits_of_rounds_in_turn(tmp_path: Path) -> None:
    """With `compute`, simulated nodes take turns in every round."""
    config = replace(
        CONFIG, rounds=13, simulate=True, evaluate_images=64, experts=ExpertsConfig(plan="kinds")
    )
    row, turn = (
        train(replace(config, compute=each, out=str(tmp_path / str(each)))) for each in (None, "1ms")
    )
    for node in (1, 2, 3):
        own, expected = (saved(each, node) for each in (row, turn))
        assert own["ema.rounds"] == 13
        torch.testing.assert_close(own, expected, rtol=0, atol=0)


def test_bytes_are_those_of_its_messages(tmp_path: Path) -> None:
    result = trained(CONFIG, [coloured(150, 150, seed=seed) for seed in range(3)], tmp_path, evaluate_every=2)
    first_line = json.loads((tmp_path / "metrics.jsonl").read_text().splitlines()[0])
    assert first_line["bytes_sent_by_kind"].keys() == {"centre", "count", "weight"}
    numel = len(saved(result, 1)["w"])
    sizes = {"centre": ("int8", 32 * (SIZE + CLASS_SIZE)), "expert": ("int4", numel)}
    sizes |= dict.fromkeys(("count", "weight"), ("none", 32))
    expected = {kind: 3 * dance.codec(codec).packet_nbytes(size) for kind, (codec, size) in sizes.items()}
    assert result.summary["bytes_sent_by_kind"] == expected
    assert result.summary["generators_bytes"] == 3 * 4 * numel  # float32


def test_auto_takes_the_default_codecs(tmp_path: Path) -> None:
    """So a simulation sends what real processes do, whose links nothing has measured."""
    images = [coloured(150, seed=seed) for seed in range(3)]
    auto, fixed = (
        trained(CONFIG, images, tmp_path / str(codec), codec=codec, links="1gbit") for codec in ("auto", None)
    )
    assert auto.summary["codecs"] == fixed.summary["codecs"]
    torch.testing.assert_close(saved(auto, 0), saved(fixed, 0), rtol=0, atol=0)


def test_a_generator_far_from_the_others_does_not_join_the_mixture(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    make_delta = Expert._make_delta
    monkeypatch.setattr(
        Expert, "_make_delta", lambda node, codec: make_delta(node, codec) + 1e3 * (node.node == 2)
    )
    monkeypatch.setattr("dance.gan.builtin.run.validate", lambda _: None)  # It refuses this in a simulation.
    result = trained(CONFIG, noise_images([20, 30, 25]), tmp_path, outlier=100.0)
    assert result.summary["missing_experts"] == [2]
    assert len(load_generator(tmp_path).module.experts) == 2


def test_the_hub_refuses_an_invalid_summary_as_it_does_offline(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    encode = Summary.encode
    monkeypatch.setattr(
        Summary, "encode", lambda self, codec: encode(self._replace(counts=-self.counts), codec)
    )
    with pytest.raises(DanceError, match=r"summary of node 1 is not a valid.*count of images is negative"):
        trained(CONFIG, [coloured(150, seed=seed) for seed in range(3)], tmp_path)


class Line(torch.nn.Module):
    """Images that are linear in their noise; `beside` uses it without the layer's weights."""

    def __init__(self, beside: float) -> None:
        super().__init__()
        self.layer = torch.nn.Linear(4, 64)
        self.beside = beside

    def forward(self, noise: Tensor) -> Tensor:
        images: Tensor = self.layer(noise) + self.beside * noise.sum(1, keepdim=True)
        return images.view(-1, 1, 8, 8)


@pytest.mark.parametrize(("wanted", "expected"), [(0.8, 1.0), (1.0, 1.0), (1.7, 1.7), (2.4, 2.4), (5.0, 3.0)])
def test_generators_draw_images_as_varied_as_those_they_learned_from(wanted: float, expected: float) -> None:
    with torch.random.fork_rng():
        torch.manual_seed(0)
        net, other = Line(0.0), Line(0.5)
    noise = torch.randn(9, 4, generator=torch.Generator().manual_seed(0))
    # The variance of such images is the sum of the squared weights, and grows as the square of the scale.
    whole = float(net.layer.weight.detach().square().sum())
    before = net(wanted * noise).detach()
    found = match_variance(net, 4, wanted**2 * whole, max_scale=3.0, seed=0)
    # Half of the range 1 to 3, five times, and five deviations of a variance among 500 images of rank 4.
    assert found == pytest.approx(expected, abs=2 / 32 + 5 * expected * (2 / 500 / 4) ** 0.5 / 2)
    torch.testing.assert_close(net(wanted / found * noise), before)
    assert match_variance(other, 4, 100 * whole, max_scale=3.0, seed=0) == 1.0


@pytest.mark.parametrize("name", ["int4", "int2:block=100", "int8", "eden:bits=4"])
@pytest.mark.parametrize("own", [None, "test_experts:own_generator"])
def test_weights_are_rounded_so_that_images_stay(own: str | None, name: str) -> None:
    codec, config = dance.codec(name), replace(CONFIG, generator=own)
    nets = [seeded_generator(seed, config) for seed in range(2)]
    known, wanted = map(read_weights, nets)
    noise = torch.randn(500, config.latent, generator=torch.Generator().manual_seed(1))
    expected = nets[1](noise).detach()
    change = quantize_delta(nets[1], known, codec, config.latent, seed=0)
    sent = decode_packet(dance.encode(change, codec))
    if name.startswith("eden"):  # which has no steps
        assert torch.equal(change, wanted - known)
        return
    torch.testing.assert_close(sent, change, rtol=1e-5, atol=1e-7)
    errors = []
    for each in (sent, decode_packet(dance.encode(wanted - known, codec))):
        load_weights(nets[0], known + each)
        errors.append((nets[0](noise) - expected).square().mean().item())
    assert errors[0] < 0.7 * errors[1]  # equal if columns did not make up for each other


def test_variance_counts_images_by_their_weight() -> None:
    images = noise_images([6])[0]
    weights = torch.tensor([1.0, 0, 2, 3, 1, 1], dtype=torch.float64)
    repeated = images.flatten(1).double().numpy().repeat([1, 0, 2, 3, 1, 1], 0)
    assert variance(images, weights) == pytest.approx(repeated.var(0).sum(), rel=1e-5)
    assert variance(images) == pytest.approx(images.flatten(1).double().numpy().var(0).sum(), rel=1e-5)


def test_a_mixture_draws_every_expert_by_its_share(tmp_path: Path) -> None:
    result = trained(CONFIG, noise_images([20, 60, 20]), tmp_path, codec="none", checkpoint_every=3)
    with pytest.raises(DanceError, match="--resume"):
        load_generator(tmp_path / "checkpoints/round-00000003")
    module = FinishedGenerator(CONFIG, SHAPE, saved(result, 0)).module()
    assert isinstance(module, Mixture)
    noise = torch.randn(50, module.noise_size, generator=torch.Generator().manual_seed(0))
    noise[:, -1] = even_column(50)
    bounds = torch.special.ndtri(torch.tensor([0.2, 0.8]))
    number = torch.bucketize(even_column(50), bounds, right=True)
    assert torch.bincount(number).tolist() == [10, 30, 10]
    images = module(noise)
    for k, expert in enumerate(module.experts):
        torch.testing.assert_close(images[number == k], expert(noise[number == k, :-1]))
    exported = torch.export.export(module, (noise,), dynamic_shapes=({0: torch.export.Dim("n")},))
    torch.testing.assert_close(exported.module()(noise[:9]), images[:9])


def test_a_run_that_stops_right_after_a_checkpoint_has_its_generators(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = replace(CONFIG, d_nodes=2, rounds=9, checkpoint_every=2, evaluate_images=64, simulate=True)
    monkeypatch.setattr(Output, "record", lambda *_, **__: signal.raise_signal(signal.SIGINT))
    assert run(replace(config, data="digits", out=str(tmp_path)), progress=False).interrupted
    assert load_generator(tmp_path).sample(5).shape == (5, 1, 8, 8)


def test_features_tell_kinds_apart_where_pixels_do_not() -> None:
    """Stripes of two directions, each anywhere: their pixels have the same mean, and say little."""
    random = torch.Generator().manual_seed(0)
    places = torch.arange(24.0).view(1, 24, 1)
    waves = (places / 2 + 7 * torch.rand(400, 1, 1, generator=random)).sin().expand(-1, -1, 24)
    images = torch.cat([waves[:200], waves[200:].mT]).unsqueeze(1)
    right = []
    for rows in (features(images), thumbnails(images)):
        centres = k_means(rows, 2, torch.Generator().manual_seed(0))
        found = torch.cdist(rows, centres).argmin(1)
        share = (found == torch.arange(400) // 200).double().mean().item()
        right.append(max(share, 1 - share))
    assert right[0] == 1 > right[1] + 0.2
    assert torch.equal(features(images.expand(-1, 3, -1, -1)), features(images))
    torch.testing.assert_close(features(images.expand(-1, 2, -1, -1)), features(images))


def test_classes_are_alike_at_nodes_that_number_them_differently() -> None:
    names, others = ("cat", "dog", "Owl"), ("owl", "bee", "cat")
    images = noise_images([3])[0]
    one, two = (
        class_features(NodeData(images=images, labels=torch.arange(3), class_names=own))
        for own in (names, others)
    )
    same = torch.cdist(one, two) < 1e-5
    assert same.nonzero().tolist() == [[0, 2], [2, 0]]
    assert not class_features(NodeData(images=images)).any()


@pytest.mark.parametrize("distil", [0, 3])
@pytest.mark.exhaustive
def test_a_run_goes_on_from_its_checkpoints_with_equal_bits(distil: int, tmp_path: Path) -> None:
    config = replace(
        CONFIG,
        d_nodes=2,
        rounds=12,
        checkpoint_every=5,
        evaluate_every=6,
        evaluate_images=64,
        simulate=True,
        out=str(tmp_path / "whole"),
        experts=ExpertsConfig(distil=distil, plan="kinds" if distil else "features"),
    )
    whole = run(config)
    shutil.copytree(tmp_path / "whole", tmp_path / "two", ignore=shutil.ignore_patterns("*-00000012"))
    again = run(RunConfig(resume=str(tmp_path / "two"), rounds=12))
    for node in range(3):
        one, two = (saved(r, node) for r in (whole, again))
        assert one.keys() == two.keys()
        assert all(torch.equal(one[name], two[name]) for name in one)
        assert ("student" in one) == (distil > 0 and node == 0)
    assert whole.fid == again.fid
    plans_nbytes = whole.summary["bytes_sent_by_kind"]["weight"]  # which each launch sends
    assert again.bytes_sent == whole.bytes_sent + plans_nbytes
    at_end = run(RunConfig(resume=str(tmp_path / "two"), rounds=12))
    assert (at_end.fid, at_end.bytes_sent) == (whole.fid, again.bytes_sent)


def test_a_stop_while_one_generator_is_made_keeps_all_and_begins_it_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = replace(CONFIG, d_nodes=2, rounds=4, evaluate_images=64, simulate=True)
    config = replace(config, experts=ExpertsConfig(distil=3))
    whole = run(replace(config, out=str(tmp_path / "whole")), progress=False)

    def interrupted(*_: object) -> None:
        signal.raise_signal(signal.SIGINT)
        raise AssertionError("goes on after Ctrl-C")

    out = tmp_path / "stopped"
    with monkeypatch.context() as patch:
        patch.setattr(hub, "distill", interrupted)
        assert run(replace(config, out=str(out)), progress=False).interrupted
    assert len([*load_generator(out).module.experts]) == 2
    again = run(RunConfig(resume=str(out), rounds=4), progress=False)
    assert (again.interrupted, again.fid) == (False, whole.fid)
    lines = [json.loads(line) for line in (out / "metrics.jsonl").read_text().splitlines()]
    assert [line["round"] for line in lines] == [4]


@pytest.mark.parametrize("model", ["mlp", "dcgan", "own"])
def test_one_ordinary_generator_draws_what_the_experts_draw(model: str) -> None:
    """From the same noise: it errs by less than half of the variance, which is what a mean image errs by."""
    own = "test_experts:own_generator" if model == "own" else None
    config = replace(CONFIG, latent=2, g_widths=(16,), channels=4, g_learning_rate=3e-3)
    config = replace(config, model="mlp" if own else model, experts=ExpertsConfig(distil=400))
    nets = [seeded_generator(seed, config) for seed in range(3)]
    for net in nets:
        load_weights(net, 2 * read_weights(net))  # fresh weights draw grey images
    mixture = Mixture(nets, [0.2, 0.3, 0.5], config.latent)
    student = distill(mixture, replace(config, generator=own), (1, 8, 8))
    module = FromNoise(student, config.latent, [0.2, 0.3, 0.5])
    noise = torch.randn(300, 3, generator=torch.Generator().manual_seed(0))
    error = (module(noise) - mixture(noise)).square().mean()
    assert error < 0.5 * mixture(noise).var(0).mean()


def own_generator(shape: NetShape) -> torch.nn.Module:
    return mlp.Generator(shape, (32,))


def test_runs_that_began_without_scaled_noise_go_on_without_it() -> None:
    written = {"plan": "kinds", "least_images": 300, "batches": 4, "distil": 0, "previews": True}
    assert RunConfig.from_json({"experts": written}).experts.spread == 1
    assert RunConfig.from_json(RunConfig().to_json()).experts.spread == 2
    assert RunConfig.from_json({"experts": {"distil": 9}}).experts.spread == 2  # settings by hand


def test_a_run_that_names_no_algorithm_trains_experts(tmp_path: Path) -> None:
    """Settings of another algorithm choose that one, and a run that goes on keeps its own."""
    short = ["--simulate", "--d-nodes", "2", "--evaluate-images", "50", "--evaluate-accuracy", "off"]

    def algorithm(*arguments: str) -> str:
        assert cli.main(["train", *short, *arguments]) == 0
        return str(json.loads((tmp_path / "config.json").read_text())["algorithm"])

    out = ("--out", str(tmp_path))
    assert algorithm(*out, "--rounds", "2") == "experts"
    assert algorithm("--resume", str(tmp_path), "--rounds", "3") == "experts"
    assert algorithm(*out, "--rounds", "2", "--layout", "adaptive") == "ac-gan"
    assert algorithm(*out, "--resume", "auto", "--rounds", "3") == "ac-gan"
    assert algorithm(*out, "--rounds", "2", "--algorithm", "ac-gan") == "ac-gan"


def test_a_mixture_of_convolutions_draws_fewer_images_than_it_has_experts() -> None:
    config = replace(CONFIG, model="dcgan", channels=4)
    nets = [seeded_generator(seed, config) for seed in range(3)]
    mixture = Mixture(nets, [0.2, 0.3, 0.5], config.latent)
    noise = torch.ones(1, mixture.noise_size)  # of which the last number, 1, chooses the last expert
    torch.testing.assert_close(mixture(noise), nets[2](noise[:, :-1]))
