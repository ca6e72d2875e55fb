"""Evaluation: the classifier is good, cached, deterministic and shared; scores order images rightly."""

from __future__ import annotations

import math
import multiprocessing
from copy import deepcopy
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch
from safetensors.torch import load as weights_of

from dance.data import ImageData, load
from dance.gan.scores.classifier import SHIPPED, Classifier, ColourNetwork, FeatureNetwork, _load
from dance.gan.scores.scorer import Evaluation, Scorer

pytestmark = [pytest.mark.processes, pytest.mark.slow]


@pytest.fixture(scope="module")
def digits() -> ImageData:
    return load("digits")


@pytest.fixture(scope="module")
def cache(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("classifiers")


@pytest.fixture(scope="module")
def classifier(digits: ImageData, cache: Path) -> Classifier:
    return Classifier(digits, cache)


def score(classifier: Classifier, data: ImageData, images: torch.Tensor) -> Evaluation:
    scorer = Scorer(classifier)
    return scorer.score(scorer.summarize([data.test_images]), scorer.summarize(images.split(1000)))


def drawn(digits: ImageData, noise: float = 0.0, classes: int = 10, count: int = 10_000) -> torch.Tensor:
    """Real images with noise, only of the first classes: the better the less noise and the more classes."""
    assert digits.labels is not None
    generator = torch.Generator().manual_seed(1)
    images = digits.images[digits.labels < classes]
    chosen = images[torch.randint(len(images), (count,), generator=generator)]
    return (chosen + noise * torch.randn(chosen.shape, generator=generator)).clamp(-1, 1)


def test_classifier_is_right_on_images_it_has_not_seen(classifier: Classifier) -> None:
    assert classifier.accuracy is not None
    assert classifier.accuracy >= 0.98


def test_counts_and_ranges(classifier: Classifier, digits: ImageData) -> None:
    result = score(classifier, digits, drawn(digits))
    assert result.num_images == 10_000
    assert result.num_real == 1797
    assert result.score is not None
    assert 9.5 < result.score <= 10
    assert 0 <= result.fid < 2
    assert result.class_histogram is not None
    assert len(result.class_histogram) == 10
    assert sum(result.class_histogram) == pytest.approx(1)
    assert min(result.class_histogram) > 0.02
    assert result.entropy == pytest.approx(math.log(10), abs=0.01)


def test_order_by_noise_and_by_missing_classes(classifier: Classifier, digits: ImageData) -> None:
    by_noise = [score(classifier, digits, drawn(digits, noise)) for noise in (0.0, 0.3, 1.0)]
    assert [r.fid for r in by_noise] == sorted(r.fid for r in by_noise)
    assert [r.score for r in by_noise] == sorted((r.score or 0 for r in by_noise), reverse=True)
    half = score(classifier, digits, drawn(digits, classes=5))
    assert sum(share > 0.02 for share in half.class_histogram) == 5
    assert half.score is not None
    assert 4 < half.score < 6
    assert half.fid > by_noise[0].fid
    assert half.entropy == pytest.approx(math.log(5), abs=0.05)


def test_real_images_are_their_own_best(classifier: Classifier, digits: ImageData) -> None:
    real = score(classifier, digits, digits.images)
    assert real.fid == pytest.approx(0, abs=1e-6)
    assert real.score is not None
    assert real.score > 9.5


def test_features_do_not_depend_on_layout_or_batch(classifier: Classifier, digits: ImageData) -> None:
    """Against the same network in double precision, all images at once, channels outermost."""
    exact = deepcopy(classifier.network).to(memory_format=torch.contiguous_format).double()
    with torch.no_grad():
        expected = exact.features(digits.images.double())
        found = classifier.extract(digits.images)
    assert float((found - expected).abs().max()) < 1e-5 * float(expected.abs().max())


def test_fid_is_the_frechet_distance_of_the_features(classifier: Classifier, digits: ImageData) -> None:
    """Against scipy's matrix square root, the textbook form."""
    linalg = pytest.importorskip("scipy.linalg")
    images = drawn(digits, 0.5)
    network = classifier.network
    with torch.no_grad():
        fake, real = (network.features(x).double().numpy() for x in (images, digits.images))
    covariances = np.cov(fake.T), np.cov(real.T)
    # A hair on the diagonal: features that are always 0 make the product singular.
    hair = 1e-9 * np.eye(64)
    root = linalg.sqrtm((covariances[0] + hair) @ (covariances[1] + hair))
    distance = np.square(fake.mean(0) - real.mean(0)).sum()
    expected = distance + np.trace(covariances[0] + covariances[1] - 2 * root.real)
    assert score(classifier, digits, images).fid == pytest.approx(expected, rel=1e-3)


def test_equal_images_give_equal_results_whatever_threads_and_generator(
    classifier: Classifier, digits: ImageData
) -> None:
    threads = torch.get_num_threads()
    first = score(classifier, digits, drawn(digits, 0.3))
    torch.manual_seed(99)
    before = torch.random.get_rng_state()
    torch.set_num_threads(2)
    try:
        assert score(classifier, digits, drawn(digits, 0.3)) == first
        assert torch.get_num_threads() == 2
        assert torch.equal(torch.random.get_rng_state(), before)
    finally:
        torch.set_num_threads(threads)


def test_training_is_deterministic_and_a_damaged_cache_is_redone(
    tmp_path: Path,
) -> None:
    said: list[str] = []
    first = Classifier(small(), tmp_path, on_training=said.append)
    (path,) = tmp_path.glob("*.safetensors")
    whole = path.read_bytes()
    weights = weights_of(whole)
    for damaged in (whole[:-300] + b"\0" * 300, whole[:100], b""):
        path.write_bytes(damaged)
        said.clear()
        torch.manual_seed(7)  # has no say
        Classifier(small(), tmp_path, on_training=said.append)
        assert len(said) == 2
        again = weights_of(path.read_bytes())
        assert weights.keys() == again.keys()
        assert all(torch.equal(weights[name], again[name]) for name in weights)
    said.clear()
    cached = Classifier(small(), tmp_path, on_training=said.append)
    assert said == []
    assert cached.accuracy == first.accuracy


def small(labels: bool = True, seed: int = 0) -> ImageData:
    generator = torch.Generator().manual_seed(seed)
    images = torch.rand(400, 1, 8, 8, generator=generator) * 2 - 1
    values = torch.randint(0, 3, (400,), generator=generator)
    images[torch.arange(400), 0, 0, values] = 1.0
    some = values if labels else None
    return ImageData(
        name="a/b c",
        images=images,
        labels=some,
        test_images=images,
        test_labels=some,
        num_classes=3 if labels else 0,
    )


def _evaluate(folder: str, results: multiprocessing.Queue[tuple[int, Evaluation]]) -> None:
    said: list[str] = []
    classifier = Classifier(small(), Path(folder), on_training=said.append)
    results.put((len(said), score(classifier, small(), small(seed=5).images[:200])))


@pytest.mark.exhaustive
def test_processes_that_ask_at_once_train_once(tmp_path: Path) -> None:
    context = multiprocessing.get_context("spawn")
    results: multiprocessing.Queue[tuple[int, Evaluation]] = context.Queue()
    processes = [context.Process(target=_evaluate, args=(str(tmp_path), results)) for _ in range(2)]
    for process in processes:
        process.start()
    got = [results.get(timeout=120) for _ in processes]
    for process in processes:
        process.join()
        assert process.exitcode == 0
    assert sorted(said for said, _ in got) == [0, 2]
    assert len({repr(result) for _, result in got}) == 1


def test_other_data_is_another_network(tmp_path: Path) -> None:
    for data in (small(), small(seed=1), small()):
        Classifier(data, tmp_path)
    assert len(list(tmp_path.glob("*.safetensors"))) == 2


def test_a_cache_that_cannot_be_written_costs_only_time(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    with pytest.warns(UserWarning, match="DANCE_CACHE"):
        classifier = Classifier(small(), tmp_path / "file" / "cache")
    assert classifier.accuracy is not None


@pytest.mark.parametrize("one_class", [False, True])
def test_images_without_labels_have_an_fid_only(one_class: bool, tmp_path: Path) -> None:
    data = small(labels=False)
    if one_class:  # such as an album in a folder
        zeros = torch.zeros(len(data.images), dtype=torch.int64)
        data = replace(data, labels=zeros, test_labels=zeros, num_classes=1)
    classifier = Classifier(data, tmp_path)
    result = score(classifier, data, small(labels=False, seed=2).images[:300])
    assert (result.score, result.class_histogram, result.entropy) == (None,) * 3
    assert classifier.accuracy is None
    worse = score(classifier, data, torch.ones(300, 1, 8, 8))
    assert 0 <= result.fid < worse.fid


def test_kid_is_the_unbiased_mmd_of_the_features(classifier: Classifier, digits: ImageData) -> None:
    """Against the formula (Binkowski et al. 2018, eq. 4) on all images at once."""
    images = drawn(digits, 0.7, count=2000)
    network = classifier.network
    with torch.no_grad():
        x, y = (network.features(part).double() for part in (digits.images, images))

    def kernel(a: torch.Tensor, b: torch.Tensor) -> torch.Tensor:
        return (a @ b.T / 64 + 1) ** 3

    def mean_off_diagonal(values: torch.Tensor) -> torch.Tensor:
        return (values.sum() - values.trace()) / (len(values) * (len(values) - 1))

    expected = mean_off_diagonal(kernel(x, x)) + mean_off_diagonal(kernel(y, y)) - 2 * kernel(x, y).mean()
    assert score(classifier, digits, images).kid == pytest.approx(
        expected.item(), rel=1e-4
    )  # of float32 features


def test_points_are_counted_by_mode() -> None:
    """Three modes of eight, one of them under 2 %, and a tenth of all points between the modes."""
    data = load("gaussians")
    assert data.centres is not None
    counts = {0: 500, 3: 385, 5: 15}
    points = torch.cat([data.centres[k].expand(n, 2) for k, n in counts.items()])
    points = torch.cat([points, torch.zeros(100, 2)]).view(-1, 1, 1, 2)
    points[:500, 0, 0, 0] += 3.9 * data.deviation  # still near its mode
    found = score(Classifier(data), data, points)
    assert (found.modes, found.score) == (2, None)
    assert found.near == pytest.approx(0.9)
    assert found.class_histogram is not None
    assert found.class_histogram[3] == pytest.approx(0.385, abs=0.101)
    real = score(Classifier(data), data, data.test_images)
    assert real.modes == 8
    assert real.near == pytest.approx(1 - math.exp(-8), abs=6e-4)  # of a plane Gaussian within 4 deviations
    assert real.fid == pytest.approx(0, abs=1e-6)


def test_tiny_images_are_refused(digits: ImageData, tmp_path: Path) -> None:
    tiny = replace(digits, images=torch.zeros(9, 1, 2, 2), test_images=torch.zeros(9, 1, 2, 2))
    with pytest.raises(ValueError, match="too small"):
        Classifier(tiny, tmp_path)


def test_two_images_have_an_fid_but_no_kid(classifier: Classifier, digits: ImageData) -> None:
    found = score(classifier, digits, digits.images[:2])
    assert (found.fid > 0, found.kid, found.coverage) == (True, None, None)


@pytest.mark.parametrize(
    ("name", "kind", "shape"),
    [
        ("digits", FeatureNetwork, (1, 8, 8)),
        ("mnist", FeatureNetwork, (1, 28, 28)),
        ("fashion-mnist", FeatureNetwork, (1, 28, 28)),
        ("cifar10", ColourNetwork, (3, 32, 32)),
    ],
)
def test_a_network_of_each_built_in_data_set_comes_with_the_package(
    name: str, kind: type[FeatureNetwork], shape: tuple[int, int, int]
) -> None:
    (path,) = SHIPPED.glob(f"{name}-*.safetensors")
    accuracy = _load(path, kind(shape, 10))  # checks its digest
    assert accuracy is not None
    assert accuracy > (0.75 if name == "cifar10" else 0.9)


def test_the_network_of_the_package_is_taken_and_gives_the_fid_it_gave_elsewhere(
    digits: ImageData, tmp_path: Path
) -> None:
    """A network trained here would give another FID: unlike CPUs end training with unlike weights."""
    said: list[str] = []
    classifier = Classifier(digits, tmp_path, on_training=said.append)
    assert (said, list(tmp_path.iterdir())) == ([], [])
    result = score(classifier, digits, digits.images.flip(3))
    assert result.fid == pytest.approx(208.513, rel=1e-3)  # features round otherwise on another CPU
    assert result.score == pytest.approx(5.979, rel=1e-3)


def test_scoring_leaves_the_random_state_of_training_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    from dance.gan.scores.classifier import reproducible

    gpu_seeds: list[int] = []
    monkeypatch.setattr(torch.cuda, "manual_seed_all", gpu_seeds.append)
    before = torch.get_rng_state()
    with reproducible():
        assert torch.equal(torch.rand(3), torch.rand(3, generator=torch.Generator().manual_seed(0)))
    assert torch.equal(torch.get_rng_state(), before)
    assert gpu_seeds == []
