"""What a private run promises: its noise as attackers see it, and accounting."""

from __future__ import annotations

import math
from collections.abc import Callable
from pathlib import Path

import mpmath
import numpy as np
import pytest
import torch
from scipy.special import ndtr
from scipy.stats import kstest, rankdata
from sessions import session_of
from torch import Tensor

from dance.data import ImageData, load
from dance.errors import DanceError
from dance.gan import RunConfig
from dance.gan.builtin.data.node_data import NodeData, run_data
from dance.gan.builtin.launch.agreement import check_data
from dance.gan.builtin.models.normals import Fitted
from dance.gan.one_shot.private import method
from dance.gan.one_shot.private.budget import compose, delta_of, epsilon_of, noise_for
from dance.gan.one_shot.private.node import Node
from dance.gan.one_shot.private.noise import Draw, from_system, released
from dance.gan.one_shot.private.stages import PrivacyParams, Sizes
from dance.gan.one_shot.private.sums import clip, dct_basis, unpack_symmetric

pytestmark = [pytest.mark.usefixtures("one_thread"), pytest.mark.slow]
SHAPE, CLASSES = (1, 4, 8), 3
TERMS = PrivacyParams(SHAPE, CLASSES, 10.0, 1e-5)
SIZES = {1: Sizes(1, 9, 4), 2: Sizes(2, 9, 4)}
# Rounding to whole deviations adds the variance of a uniform number.
ROUNDED = math.sqrt(1 + 1 / 12)
TRIALS = 4000


def node_with(images: Tensor, labels: Tensor, draw: Draw = from_system) -> Node:
    return Node(NodeData(images=images, labels=labels), TERMS, draw)


def answers(parts: int, radius: float, scale: float, seed: int) -> list[Tensor]:
    """What a hub may say in all stages: random values of any size."""
    random = torch.Generator().manual_seed(seed)
    found, sizes = [], None
    for stage, _ in TERMS.noises(parts)[:-1]:
        values = scale * torch.randn(TERMS.answer_numel(stage, sizes), generator=random)
        values[0] = radius
        if sizes is None:
            sizes = SIZES[parts]
            values[1:4] = torch.tensor(sizes)
        found.append(values)
    return found


def raw_sums(node: Node, said: list[Tensor]) -> list[Tensor]:
    """The sums of all stages without noise."""
    found = []
    for number, (stage, _) in enumerate(TERMS.noises(node.sizes.parts if node.sizes else len(said) // 2)):
        found.append(node._sum(stage).flatten())
        if number < len(said):
            node.hear(said[number])
    return found


def some_images(count: int, seed: int = 0) -> tuple[Tensor, Tensor]:
    random = torch.Generator().manual_seed(seed)
    images = 2 * torch.rand(count, *SHAPE, generator=random) - 1
    return images, torch.randint(CLASSES, (count,), generator=random)


@pytest.mark.parametrize("value", [math.nan, math.inf])
def test_images_and_answers_that_are_not_finite_are_refused(value: float) -> None:
    images, labels = some_images(4)
    node = node_with(images, labels)
    node.next_sum()
    said = answers(1, 1.0, 1.0, seed=0)[0]
    said[-1] = value
    with pytest.raises(DanceError, match="damaged"):
        node.hear(said)
    images[2, 0, 0, 0] = value
    with pytest.raises(DanceError, match="NaN or infinity"):
        node_with(images, labels)


@pytest.mark.parametrize("sizes", [(0, 9, 4), (11, 9, 4), (1, 33, 4), (1, 4, 9), (1, 9, 0)])
def test_sizes_that_no_hub_chooses_are_refused(sizes: tuple[int, int, int]) -> None:
    node = node_with(*some_images(4))
    node.next_sum()
    said = answers(1, 1.0, 1.0, seed=0)[0]
    said[1:4] = torch.tensor(sizes)
    with pytest.raises(DanceError, match="the hub asks for"):
        node.hear(said)


# ---- an attacker who knows all other images ----------------------------------------------------------------


def auc(inside: np.ndarray, outside: np.ndarray) -> float:
    """The chance that a run with the image scores higher than one without."""
    ranks = rankdata(np.concatenate([inside, outside]))[: len(inside)]
    return float((ranks.sum() - len(inside) * (len(inside) + 1) / 2) / (len(inside) * len(outside)))


def attacked(draw: Draw) -> list[tuple[float, float]]:
    """AUC of the best attack and its theory, for the sums of each stage, for the difference
    of two, and for all of them together.

    The attacker knows all images but one, and what that one would add to each sum.
    """
    images, labels = some_images(6)
    stripes = dct_basis(SHAPE, math.prod(SHAPE))[:, -1].sign().float().view(1, *SHAPE)  # no image is longer
    more = torch.cat([images, stripes]), torch.cat([labels, torch.tensor([0])])
    said = answers(2, 0.01, 1.0, seed=0)  # with so small a radius the image adds as much as it can
    without, inside = raw_sums(node_with(images, labels), said), raw_sums(node_with(*more), said)
    noises = [noise for _, noise in TERMS.noises(2)]
    added = [(one - other) / noise for one, other, noise in zip(inside, without, noises, strict=True)]
    # Two sums of one shape, less each other: noise that both had would be gone.
    added.append((added[2] - added[3]) / math.sqrt(2))
    scores = []
    for images_of in (inside, without):
        sent = [
            released(own.expand(TRIALS, -1), noise, draw).double() - other / noise
            for own, other, noise in zip(images_of, without, noises, strict=True)
        ]
        sent.append((sent[2] - sent[3]) / math.sqrt(2))
        scores.append([(each @ own).numpy() for each, own in zip(sent, added, strict=True)])
    signals = [float(own.norm()) for own in added]
    found = [(auc(*pair), signal) for *pair, signal in zip(*scores, signals, strict=True)]
    found.append((auc(*(np.sum(own[:-1], 0) for own in scores)), math.hypot(*signals[:-1])))
    return [(measured, float(ndtr(signal / ROUNDED / math.sqrt(2)))) for measured, signal in found]


def test_an_attacker_learns_what_epsilon_allows() -> None:
    found = attacked(from_system)
    # The standard deviation of an AUC is at most sqrt((2 n + 1) / (12 n^2)) = 0.0065.
    assert all(abs(measured - theory) < 0.02 for measured, theory in found), found
    # All sums together tell as much as one with the whole budget.
    whole = ndtr(1 / (TERMS.full_budget_noise * ROUNDED * math.sqrt(2)))
    assert found[-1][1] == pytest.approx(whole, abs=1e-4)


def test_every_sum_has_fresh_noise_of_its_own() -> None:
    drawn: list[Tensor] = []

    def draw(count: int) -> Tensor:
        drawn.append(from_system(count))
        return drawn[-1]

    data, said = some_images(6), answers(2, 1.0, 1.0, seed=0)
    raw, node = raw_sums(node_with(*data), said), node_with(*data, draw)
    for number, (stage, noise) in enumerate(TERMS.noises(2)):
        shape = TERMS.sums_shape(stage, node.sizes)
        sent = node.next_sum()
        assert sent.shape == shape
        assert torch.equal(sent.flatten(), (raw[number] / noise + drawn[number]).round().float())
        if number < len(said):
            node.hear(said[number])
    with pytest.raises(DanceError, match="after 5 sums"):  # the budget is spent
        node.next_sum()


def reusing() -> Draw:
    """Gives the numbers of a sum once more to the next one."""
    kept: dict[int, Tensor] = {}

    def draw(count: int) -> Tensor:
        if count in kept:
            return kept.pop(count)
        kept[count] = from_system(count)
        return kept[count]

    return draw


@pytest.mark.parametrize(
    "draw", [lambda count: torch.zeros(count).double(), lambda count: from_system(count) / 2, reusing()]
)
def test_the_attack_notices_noise_that_is_missing_halved_or_used_twice(draw: Callable[[int], Tensor]) -> None:
    assert any(abs(measured - theory) >= 0.02 for measured, theory in attacked(draw))


@pytest.mark.parametrize(("noisy", "least", "most"), [(False, 0.9, 1.0), (True, 0.45, 0.55)])
def test_who_reads_the_message_of_a_small_node_finds_members_only_without_noise(
    noisy: bool, least: float, most: float
) -> None:
    """At epsilon 1, by an attacker who knows how images of the kind are spread, and none of the node's."""
    terms, random = PrivacyParams((1, 12, 12), 1, 1.0, 1e-5), torch.Generator().manual_seed(0)
    size, found = terms.frequencies, []
    said = torch.zeros(terms.answer_numel("first", None))
    said[:4] = torch.tensor([4.0, 1.0, size, size])
    for _ in range(20):
        images = 2 * torch.rand(1300, 1, 12, 12, generator=random) - 1
        node = Node(NodeData(images=images[:100], labels=torch.zeros(100, dtype=torch.int64)), terms)
        node.next_sum()
        node.hear(said)
        sent = node.next_sum().double() * terms.noises(1)[1][1] if noisy else node._sum("second")
        rows = images.flatten(1).double() / 2 @ dct_basis(terms.image_shape, size)
        shortened = clip(rows, 4.0)
        expected = shortened[100:].T @ shortened[100:] / 1200
        more = unpack_symmetric(sent[0], size) - 100 * expected
        score = torch.einsum("ni,ij,nj->n", shortened, more, shortened).numpy()
        found.append(auc(score[:100], score[100:]))
    # The mean of 20 has a standard deviation of 0.007.
    assert least <= np.mean(found) <= most


@pytest.mark.parametrize(("noisy", "least", "most"), [(False, 0.95, 1.0), (True, 0.45, 0.55)])
def test_who_has_the_generator_of_a_small_node_finds_members_only_without_noise(
    noisy: bool, least: float, most: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    """At epsilon 1, by how likely the generator is to draw an image."""
    images = load("digits").images
    config = RunConfig(algorithm="moments", epsilon=1.0 if noisy else 1e4, d_nodes=1, num_classes=1)
    if not noisy:
        monkeypatch.setattr(method, "from_system", lambda count: torch.zeros(count).double())
    found = []
    for seed in range(5 if noisy else 1):
        order = torch.randperm(len(images), generator=torch.Generator().manual_seed(seed))
        members, others = images[order].split(600)[:2]
        data = NodeData(images=members, labels=torch.zeros(600, dtype=torch.int64))
        moments = method.Moments(session_of(config, [data]), is_offline=True)
        moments.run()
        fitted = moments.hub.fitted
        found.append(auc(*(likelihood(fitted, rows.flatten(1).double() / 2) for rows in (members, others))))
    # An AUC of 600 and 600 images has a standard deviation of 0.017, their mean one of 0.008.
    assert least <= np.mean(found) <= most


def likelihood(fitted: Fitted, rows: Tensor) -> np.ndarray:
    """The logarithm of a class's density at images, but for a constant, with a little white noise."""
    points = (rows - fitted.rests[0]) @ torch.linalg.pinv(fitted.directions).T
    size = points.shape[1]
    parts = []
    for share, centre, factor in zip(fitted.shares[0], fitted.centres[0], fitted.factors[0], strict=True):
        covariance = factor @ factor.T
        covariance += 1e-3 * covariance.trace() / size * torch.eye(size)
        normal = torch.distributions.MultivariateNormal(centre, covariance)
        parts.append(normal.log_prob(points) + share.clamp(min=1e-9).log())
    return torch.stack(parts).logsumexp(0).numpy()


# ---- noise and accounting ----------------------------------------------------------------------------------


def test_noise_is_normal_and_follows_from_no_seed() -> None:
    drawn = []
    for _ in range(2):
        torch.manual_seed(0)
        np.random.seed(0)  # noqa: NPY002 - what noise must not follow from
        drawn.append(from_system(200_000).numpy())
    assert abs(np.corrcoef(drawn)[0, 1]) < 6 / math.sqrt(200_000)
    # Dvoretzky, Kiefer, Wolfowitz: exceeded once in 10^9 runs.
    assert kstest(np.concatenate(drawn), "norm").statistic < math.sqrt(math.log(2e9) / (2 * 400_000))


@pytest.mark.parametrize("epsilon", [0.1, 1.0, 10.0, 50.0])
@pytest.mark.parametrize("parts", [1, 2])
@pytest.mark.released
def test_the_messages_cost_epsilon(epsilon: float, parts: int) -> None:
    noises = [noise for _, noise in PrivacyParams(SHAPE, CLASSES, epsilon, 1e-5).noises(parts)]
    assert compose(noises) == pytest.approx(noise_for(epsilon, 1e-5), rel=1e-9)
    assert epsilon_of(compose(noises), 1e-5) == pytest.approx(epsilon, rel=1e-6)
    assert delta_of(compose(noises), epsilon) == pytest.approx(1e-5, rel=1e-4)


@pytest.mark.parametrize("epsilon", [1e-3, 0.1, 50.0, 1e3])
@pytest.mark.parametrize("delta", [1e-3, 1e-12, 1e-30])
def test_the_search_for_noise_never_overshoots(epsilon: float, delta: float) -> None:
    """By the formula in 80 digits. In float64 its terms cancel to a relative error below 1e-6."""
    with mpmath.workdps(80):
        half, far = 1 / (2 * mpmath.mpf(noise := noise_for(epsilon, delta))), mpmath.mpf(epsilon) * noise
        assert mpmath.ncdf(half - far) - mpmath.exp(epsilon) * mpmath.ncdf(-half - far) <= delta * (1 + 1e-6)


@pytest.mark.parametrize("epsilon", [1.0, 10.0])
def test_another_accountant_agrees(epsilon: float) -> None:
    accounting = pytest.importorskip("dp_accounting", reason="pip install dp-accounting")
    accountant = accounting.pld.PLDAccountant()
    for _, noise in PrivacyParams(SHAPE, CLASSES, epsilon, 1e-5).noises(2):
        accountant.compose(accounting.GaussianDpEvent(noise))
    assert accountant.get_epsilon(1e-5) == pytest.approx(epsilon, abs=0.01)


@pytest.mark.parametrize("private", [False, True])
def test_nodes_compare_nothing_that_one_image_changes(private: bool) -> None:
    said: list[list[object]] = []
    for count in (60, 61):
        images, labels = torch.zeros(count, *SHAPE), torch.arange(count) % CLASSES
        own = {"images": images, "labels": labels, "test_images": images, "test_labels": labels}
        sent: list[object] = []

        def gather(value: object, sent: list[object] = sent) -> list[object]:
            sent.append(value)
            return [value]

        check_data(ImageData(name="mine", num_classes=CLASSES, **own), gather, private=private)
        said.append(sent)
    assert (said[0] == said[1]) == private


@pytest.mark.parametrize("private", [False, True])
def test_a_folder_is_described_alike_with_one_image_more(
    private: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RANK", "1")
    monkeypatch.setenv("WORLD_SIZE", "3")
    said: list[object] = []

    def gather(value: object) -> list[object]:
        said.append(value)
        return [[], value, value]

    for count in (60, 61):
        folder = tmp_path / str(count) / "node-1"
        folder.mkdir(parents=True)
        np.savez(folder / "a.npz", images=np.zeros((count, 8, 8), np.uint8), labels=np.arange(count) % 3)
        config = RunConfig(
            algorithm="moments" if private else "md-gan",
            data=str(folder.parent),
            partition="folders",
            d_nodes=2,
        )
        run_data(config, gather=gather)
    first, second = said
    assert (first == second) == private
