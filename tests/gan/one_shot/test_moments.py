"""Private runs: what they send, keep and draw, and what they refuse."""

from __future__ import annotations

import json
import math
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch
from sessions import session_of

from dance.cli import main
from dance.data import ImageData, load
from dance.errors import DanceError
from dance.gan import RunConfig, load_generator, run
from dance.gan.builtin.data.node_data import NodeData, divide_into_parts
from dance.gan.one_shot.private.fit import estimate_classes
from dance.gan.one_shot.private.method import Moments
from dance.gan.one_shot.private.noise import pack, unpack
from dance.gan.one_shot.private.sums import Means, dct_basis
from dance.gan.one_shot.private.terms import apply_implied_settings

pytestmark = [pytest.mark.usefixtures("one_thread"), pytest.mark.slow]
CONFIG = RunConfig(epsilon=30.0, d_nodes=2, simulate=True, evaluate_images=1000, evaluate_accuracy="on")


def squares(count: int, seed: int = 0) -> tuple[torch.Tensor, torch.Tensor]:
    """Images of 6 x 6 pixels with a bright square at the left (class 0) or at the right (class 1)."""
    random = torch.Generator().manual_seed(seed)
    labels = torch.randint(2, (count,), generator=random)
    images = 0.2 * torch.randn(count, 1, 6, 6, generator=random) - 0.6
    for label in (0, 1):
        images[labels == label, :, 1:5, 3 * label : 3 * label + 3] += 1.1
    return images.clamp(-1, 1), labels


def moments_of(nodes: int, count: int, epsilon: float, **settings: bool) -> Moments:
    config = apply_implied_settings(
        RunConfig(epsilon=epsilon, d_nodes=nodes, simulate=True, num_classes=2, **settings)
    )
    parts = [NodeData(images=x, labels=y) for x, y in (squares(count, node) for node in range(nodes))]
    return Moments(session_of(config, parts))


@pytest.mark.parametrize(("epsilon", "secure"), [(1.0, False), (100.0, False), (1.0, True), (100.0, True)])
def test_images_are_drawn_by_their_class(epsilon: float, secure: bool) -> None:
    if secure:
        pytest.importorskip("cryptography")
    nodes = moments_of(3, 2000, epsilon, secure_sums=secure)
    nodes.run()
    drawn, (real, labels) = nodes.generator.sample(1000), squares(4000, seed=9)
    for label in (0, 1):
        mean = drawn[label::2].mean(0)
        # Of half a square's contrast, 0.55, a fifth may be lost to noise.
        assert (mean - real[labels == label].mean(0)).abs().max() < 0.11


def test_drawn_digits_teach_real_ones() -> None:
    """By the five nearest of 2,000 drawn digits, at epsilon 3."""
    data = load("digits")
    config = apply_implied_settings(RunConfig(epsilon=3.0, d_nodes=2, simulate=True, num_classes=10))
    nodes = Moments(session_of(config, divide_into_parts(config, data)))
    nodes.run()
    near = (
        torch.cdist(data.images.flatten(1), nodes.generator.sample(2000).flatten(1))
        .topk(5, largest=False)
        .indices
    )
    found = (near % 10).mode(1).values  # classes are drawn in turn
    # 0.926 on average, with a deviation of 0.007 from one noise to the next.
    assert (found == data.labels).double().mean() > 0.89


def test_a_run_on_digits_draws_them_and_keeps_nothing_else(tmp_path: Path) -> None:
    done = run(replace(CONFIG, out=str(tmp_path / "run")))
    assert done.summary["epsilon"] == 30
    assert done.summary["delta"] == 1e-5
    assert "(30, 1e-05)-differentially private for each image" in done.summary["privacy"]
    assert done.summary["accuracy"] > 0.8
    generator = load_generator(done.folder)
    assert torch.equal(generator.sample(20, seed=3), generator.sample(30, seed=3)[:20])
    program = torch.export.load(done.folder / "generator.pt2").module()
    noise, labels = torch.randn(7, generator.noise_size), torch.arange(7)
    torch.testing.assert_close(program(noise, labels), generator(noise, labels))
    assert [path.name for path in done.folder.glob("checkpoints/*/*.safetensors")] == ["finished.safetensors"]
    assert all(json.loads(path.read_text()).keys() == {"images"} for path in done.folder.rglob("data-*.json"))
    sent = json.loads((done.folder / "sent.json").read_text())
    assert sent["1"]["sum"]["content"] == "sums over its images with noise"
    line = json.loads((done.folder / "metrics.jsonl").read_text())
    assert line["d_loss"] is None
    assert line["g_loss"] is None


def test_two_runs_with_one_seed_send_different_sums() -> None:
    found = []
    for _ in range(2):
        nodes = moments_of(2, 300, 10.0)
        nodes.run()
        found.append(nodes.generator.tensors["rests"])
    assert not torch.equal(*found)


def test_a_run_that_lacks_a_node_sends_nothing() -> None:
    """Each node adds only its part of the noise that the total needs."""
    nodes = moments_of(4, 300, 10.0, secure_sums=True)
    nodes.post.nodes.remove(2)
    with pytest.raises(DanceError, match="needs every node, and lacks node 2"):
        nodes.run()
    assert nodes.post.network.exchange.counts.bytes_sent == 0


def test_too_few_images_are_an_error() -> None:
    nodes = moments_of(2, 20, 1.0)
    with pytest.raises(DanceError, match=r"too few images of class (0|1|0, 1) for epsilon 1"):
        nodes.run()


# ---- what else could tell of images ------------------------------------------------------------------------


def test_figures_and_pictures_come_from_a_test_part_alone(
    tmp_path: Path, capsys: pytest.CaptureFixture
) -> None:
    images, labels = squares(1234)
    data = ImageData(
        name="digits",  # which does not make it public
        images=images,
        labels=labels,
        test_images=images,
        test_labels=labels,
        num_classes=2,
    )
    config = replace(CONFIG, out=str(tmp_path / "alone"))
    done = run(config, data=data)
    assert done.fid is None
    assert "accuracy" not in done.summary
    assert not (done.folder / "private/real.png").exists()
    printed = capsys.readouterr().out
    assert "1,234" not in printed
    assert "1234" not in "".join(path.read_text() for path in done.folder.glob("*.json*"))


@pytest.mark.parametrize(
    ("changes", "match"),
    [
        ({"algorithm": "fl-gan"}, "--epsilon: fl-gan adds no noise"),
        ({"epsilon": 0.0}, "--epsilon: expected a positive number"),
        ({"epsilon": math.inf}, "--epsilon: expected a positive number"),
        ({"delta": 0.1}, "--delta: 0.1 must be"),
        ({"codec": "int8"}, "--codec: int8 has no effect"),
        ({"secure_sums": True}, "--secure-sums: with 2 nodes"),
        ({"secure_sums": True, "epsilon": None}, "--secure-sums: .* add --epsilon 1"),
        ({"codecs": {"model": "int8"}}, "moments sends no messages"),
    ],
)
def test_settings_that_are_not_private_are_refused(changes: dict[str, object], match: str) -> None:
    with pytest.raises(ValueError, match=match):
        run(replace(CONFIG, **changes))  # type: ignore[arg-type]


@pytest.mark.parametrize("place", ["flag", "flag=", "toml", "config.json"])
def test_an_algorithm_without_noise_that_is_named_is_refused(
    place: str, tmp_path: Path, capsys: pytest.CaptureFixture
) -> None:
    """Although it is the default, in whose place --epsilon alone takes moments."""
    toml, own = tmp_path / "run.toml", tmp_path / "config.json"
    toml.write_text('algorithm = "ac-gan"\n')
    own.write_text(json.dumps(RunConfig().to_json()))
    named = {
        "flag": ["--algorithm", "ac-gan"],
        "flag=": ["--algorithm=ac-gan"],
        "toml": ["--config", str(toml)],
        "config.json": ["--config", str(own)],
    }
    assert main(["train", *named[place], "--epsilon", "1", "--out", str(tmp_path / "run")]) == 2
    assert "--epsilon: ac-gan adds no noise" in capsys.readouterr().err
    assert not (tmp_path / "run").exists()
    assert apply_implied_settings(RunConfig(epsilon=1.0)).algorithm == "moments"


@pytest.mark.parametrize("epsilon", [None, 5.0])
def test_labels_that_are_no_classes_are_refused(epsilon: float | None, tmp_path: Path) -> None:
    images, labels = squares(200)
    parts = {"images": images, "test_images": images, "test_labels": labels}
    config = replace(CONFIG, epsilon=epsilon, conditional=True, out=str(tmp_path / "run"))
    for wrong in (labels + 1, labels - 1, labels.float()):
        data = ImageData(name="mine", labels=wrong, num_classes=2, **parts)
        with pytest.raises(ValueError, match=r"labels of mine .* has 2 classes"):
            run(config, data=data)


def test_epsilon_is_1_where_none_is_given() -> None:
    assert apply_implied_settings(RunConfig(algorithm="moments")).epsilon == 1


# ---- parts -------------------------------------------------------------------------------------------------


def test_whole_numbers_are_packed_and_unpacked() -> None:
    random = np.random.default_rng(0)
    numbers = np.concatenate(
        [random.normal(0, 1.04, 20_000).round(), [0, -1, 63, -64, 64, 1e6, -(2**24), 2**24]]
    )
    packed = pack(torch.from_numpy(numbers).float())
    assert torch.equal(unpack(packed, len(numbers)), torch.from_numpy(numbers))
    # Normal numbers rounded to their deviation have 2.1 bits of entropy; Huffman codes lose less than one.
    assert 32 * len(packed) < 4.2 * len(numbers)
    for wrong in (packed[:-40], packed + 1, torch.zeros(5)):
        with pytest.raises(DanceError, match="sums are damaged"):
            unpack(wrong, len(numbers))


@pytest.mark.parametrize("shape", [(1, 8, 8), (3, 5, 4), (1, 28, 28)])
def test_waves_are_orthonormal(shape: tuple[int, ...]) -> None:
    basis = dct_basis(shape, 50)
    torch.testing.assert_close(basis.T @ basis, torch.eye(50, dtype=torch.float64))
    constant = torch.ones(math.prod(shape), dtype=torch.float64)
    torch.testing.assert_close(basis @ (basis.T @ constant), constant)


@pytest.mark.parametrize(("images", "radius"), [(100, 0.8), (300, 1.2)])
def test_few_images_are_shortened_more_so_that_noise_is_smaller(images: int, radius: float) -> None:
    """In units of their root mean square, which is 3 here."""
    counts = torch.full((2,), float(images), dtype=torch.float64)
    node = Means(counts, 9 * counts, torch.zeros(2, 20, dtype=torch.float64))
    start = estimate_classes([node], noise=0.1, vector_noise=0.0, unit=1.0)
    assert start.radius == pytest.approx(3 * radius)
