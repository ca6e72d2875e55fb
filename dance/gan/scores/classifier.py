"""`Classifier`: the features of a small network for each dataset, quick enough for every few rounds.

Those of digits, MNIST, Fashion-MNIST and CIFAR-10 come with the package, in networks/, because training on
another CPU rounds differently and moves every FID by up to a tenth. `benchmarks.generators.networks` trains
them. Networks of other data are trained here, once, and cached.

filelock is optional, and is imported where it is needed.
"""

from __future__ import annotations

import hashlib
import math
import re
import warnings
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
import torch.nn.functional as F  # noqa: N812 - its usual name
from torch import Tensor, nn

from dance.base.threads import use_torch_threads
from dance.data import ImageData
from dance.data.common.download import cache_dir
from dance.data.common.reading import reading
from dance.errors import DanceError
from dance.gan.common.stored import read_stored, write_stored
from dance.gan.common.torch_defaults import plain_torch, seeded
from dance.gan.scores.distances import measure_fid, measure_inception_score
from dance.gan.scores.scorer import Features

# Part of the cache key: increase it whenever network or training change, and retrain the shipped networks.
_VERSION = 1
_SEED = 0
SHIPPED = Path(__file__).parent / "networks"
_TEST_BATCH_SIZE = 1000
# Used by `photograph_network`. Checkpoints hold its features, so keep this file when retraining the others.
_PHOTOGRAPH_NETWORK_KEY = "cifar10-a6683a13351059c772a1a83c"
# A batch of this size stays in cache; with channels_last, too, features take a fifth of the time.
_FEATURE_BATCH_SIZE = 100
_LOCK_TIMEOUT_S = 1800
_MAX_NAME_LENGTH = 40  # characters of a dataset's name in a file name
_LARGE_DATASET = 10_000  # images
_DECODER_WIDTH = 256
_MAX_SHIFT = 4  # pixels
_DRAWN_SHARE = 0.02  # a mode counts as covered above this share of the samples
_MODE_RADIUS = 4.0  # the largest distance of a point from its mode, in deviations
_MIN_IMAGES_FOR_FID = 500  # with fewer images the covariance of 64 features is mostly noise
_MIN_PHOTOGRAPHS = 5000  # with fewer, a classifier learns little more than colours


class FeatureNetwork(nn.Module):
    """A small convolutional network for grey and tiny images."""

    num_features = 64

    def __init__(self, shape: tuple[int, int, int], num_outputs: int) -> None:
        super().__init__()
        channels, height, width = shape
        self.shrink = 2 if min(height, width) >= 16 else 1
        self.conv1 = nn.Conv2d(channels, 16, 3, padding=1)
        self.norm1 = nn.BatchNorm2d(16)
        self.conv2 = nn.Conv2d(16, 32, 3, padding=1)
        self.norm2 = nn.BatchNorm2d(32)
        map_numel = 32 * (height // self.shrink // 2) * (width // self.shrink // 2)
        self.hidden = nn.Linear(map_numel, self.num_features)
        self.output = nn.Linear(self.num_features, num_outputs)

    def features(self, images: Tensor) -> Tensor:
        """Returns the penultimate layer, (n, 64), for images (n, c, h, w) in [-1, 1]."""
        x = self.conv1(images)
        if self.shrink > 1:
            x = F.max_pool2d(x, self.shrink)
        x = F.relu(self.norm1(x))
        x = F.relu(self.norm2(F.max_pool2d(self.conv2(x), 2)))
        return F.relu(self.hidden(x.flatten(1)))

    def forward(self, images: Tensor) -> Tensor:
        """Returns the logits of the classes; in training with dropout on the features."""
        logits: Tensor = self.output(F.dropout(self.features(images), 0.3, self.training))
        return logits


class ColourNetwork(FeatureNetwork):
    """A larger network, of four convolutions, for colour images from 24 x 24 pixels."""

    def __init__(self, shape: tuple[int, int, int], num_outputs: int) -> None:
        nn.Module.__init__(self)  # it inherits `forward`, but none of the layers
        layers: list[nn.Module] = []
        channels = shape[0]
        for out_channels, halve in ((32, True), (64, True), (128, False), (128, True)):
            layers.append(nn.Conv2d(channels, out_channels, 3, padding=1, bias=False))
            layers.append(nn.BatchNorm2d(out_channels))
            layers.append(nn.ReLU())
            if halve:
                layers.append(nn.MaxPool2d(2))
            channels = out_channels
        self.layers = nn.Sequential(*layers)
        self.hidden = nn.Linear(channels, self.num_features)
        self.output = nn.Linear(self.num_features, num_outputs)

    def features(self, images: Tensor) -> Tensor:
        return F.relu(self.hidden(self.layers(images).mean((2, 3))))


class Classifier(Features):
    """The features of the network of ``data``, which also give the FID and the scores of the classes.

    If neither the package nor the cache ``folder`` has that network, it is trained, and ``on_training`` gets
    lines of progress. Without labels it is an autoencoder. *Point data* is a toy mixture of Gaussians in the
    plane. Its modes serve as classes and its points as features, so it needs no network.

    Attributes:
        accuracy: That on test images; None for an autoencoder, and for point data.
    """

    @plain_torch()
    def __init__(
        self, data: ImageData, folder: Path | None = None, on_training: Callable[[str], None] | None = None
    ) -> None:
        if data.num_classes == 1:  # A classifier would have nothing to learn.
            data = replace(data, labels=None, test_labels=None)
        self._data = data
        self.accuracy = None
        if data.centres is not None:
            return
        if min(data.shape[1:]) < 4:
            raise ValueError(f"images of {data.shape[1:]} are too small for a classifier; use 4 x 4 or more")
        network_class = ColourNetwork if is_colour(data) else FeatureNetwork
        self.network = network_class(data.shape, 1 if data.labels is None else data.num_classes)
        self.accuracy = _load_or_train(self.network, data, folder or cache_dir() / "classifiers", on_training)
        self.network.to(memory_format=torch.channels_last)  # torch's stub forgets it

    def extract(self, images: Tensor) -> Tensor:
        if self._data.centres is not None:
            return images.flatten(1)
        batches = torch.split(images, _FEATURE_BATCH_SIZE)
        with reproducible():
            rows = [self.network.features(x.contiguous(memory_format=torch.channels_last)) for x in batches]
        return torch.cat(rows)

    def measure(self, reals: Tensor, fakes: Tensor) -> dict[str, Any]:
        data = self._data
        with reproducible():
            scores: dict[str, Any] = {"fid": measure_fid(reals, fakes)}
            if data.centres is not None:
                distances, classes = torch.cdist(fakes, data.centres).min(1)
                is_near = distances <= _MODE_RADIUS * data.deviation
                scores["near"] = float(is_near.double().mean())
                scores["modes"] = int((classes[is_near].bincount() > _DRAWN_SHARE * len(fakes)).sum())
            elif data.test_labels is not None:
                logits = self.network.output(fakes)
                scores["score"] = measure_inception_score(logits)
                classes = logits.argmax(1)
            else:
                return scores
        shares = [count / len(fakes) for count in classes.bincount(minlength=data.num_classes).tolist()]
        entropy = sum(share * math.log(1 / share) for share in shares if share > 0)
        return {**scores, "class_histogram": shares, "entropy": entropy}

    def predict(self, images: Tensor) -> Tensor | None:
        """Returns the class of each image, (n,); None without a network that knows labels."""
        if self._data.test_labels is None or self._data.centres is not None:
            return None
        with reproducible():
            classes: Tensor = self.network.output(self.extract(images)).argmax(1)
        return classes

    def doubt(self, num_images: int) -> str | None:
        """Returns why an FID of so many samples cannot be trusted; None if no reason is known."""
        data = self._data
        if data.centres is not None:
            return None
        if self.accuracy is None:
            return "without labels its network is an autoencoder, which cannot tell blots from objects"
        assert data.labels is not None
        if is_colour(data) and len(data.images) < _MIN_PHOTOGRAPHS:
            return f"its network learned from only {len(data.images):,} photographs, mostly their colours"
        # The classifier must avoid a third of the errors of always guessing the commonest class.
        baseline = int(data.labels.bincount().max()) / len(data.labels)
        if self.accuracy - baseline < (1 - baseline) / 3:
            return (
                f"its network tells the classes apart badly ({self.accuracy:.0%}; guessing: {baseline:.0%})"
            )
        num_images = min(num_images, len(data.test_images))
        if num_images < _MIN_IMAGES_FOR_FID:
            return f"it compares only {num_images} images"
        return None


def is_colour(data: ImageData) -> bool:
    """Returns whether the data has labelled colour images that are not tiny."""
    channels, height, width = data.shape
    return channels == 3 and min(height, width) >= 24 and data.labels is not None


def photograph_network() -> ColourNetwork:
    """Returns the network that learned from the photographs of CIFAR-10. It is always the same one."""
    network = ColourNetwork((3, 32, 32), 10)
    _load(SHIPPED / f"{_PHOTOGRAPH_NETWORK_KEY}.safetensors", network)
    return network


@contextmanager
def reproducible() -> Iterator[None]:
    """Runs the block on one thread, without gradients and with a seed."""
    with use_torch_threads(1), plain_torch(), seeded(_SEED), torch.no_grad():
        yield


def _load_or_train(
    network: FeatureNetwork, data: ImageData, folder: Path, on_training: Callable[[str], None] | None
) -> float | None:
    """Loads the weights of `network`, or trains it if no file has them, and returns its accuracy."""
    from filelock import FileLock, Timeout

    name = f"{_cache_key(data)}.safetensors"
    path = folder / name
    if (SHIPPED / name).exists():
        return _load(SHIPPED / name, network)
    with ExitStack() as stack:
        with suppress(OSError, Timeout):  # Without the lock, processes at worst train the same network.
            folder.mkdir(parents=True, exist_ok=True)
            stack.enter_context(FileLock(path.with_suffix(".lock")).acquire(timeout=_LOCK_TIMEOUT_S))
        with suppress(DanceError):  # The file is missing or damaged.
            return _load(path, network)
        accuracy = _train(network, data, on_training or (lambda _: None))
        try:
            write_stored(path, network.state_dict(), {"accuracy": accuracy})
        except DanceError as error:
            text = f"the classifier cannot be cached ({error}); set DANCE_CACHE to a writable folder"
            warnings.warn(text, stacklevel=4)
    return accuracy


def _cache_key(data: ImageData) -> str:
    """Returns the stem of a network's file: the dataset's name, and a digest of all that training uses."""
    digest = hashlib.sha256(f"{_VERSION} {_SEED} {data.num_classes} {tuple(data.images.shape)}".encode())
    if is_colour(data):
        digest.update(b"colour")
    for tensor in (data.images, data.labels, data.test_images, data.test_labels):
        if tensor is not None:
            digest.update(tensor.contiguous().numpy().data)
    name = re.sub(r"[^\w-]", "_", data.name)
    return f"{name[:_MAX_NAME_LENGTH]}-{digest.hexdigest()[:24]}"


def _load(path: Path, network: FeatureNetwork) -> float | None:
    """Loads and freezes ``network``, and returns its accuracy. Raises DanceError for a bad file."""
    remedy = "install dance again"
    stored = read_stored(path, remedy)
    with reading(path, remedy):
        network.load_state_dict(stored.tensors)
        network.eval().requires_grad_(False)
        accuracy = stored.meta["accuracy"]
    return accuracy if isinstance(accuracy, float) else None


def _train(network: FeatureNetwork, data: ImageData, report: Callable[[str], None]) -> float | None:
    """Trains the network from a seed, and returns its accuracy; reproducible on the same torch and CPU."""
    with reproducible():
        rng = torch.Generator().manual_seed(_SEED)
        images = data.images
        labels = data.labels
        test_images = data.test_images
        test_labels = data.test_labels
        if test_images is images:  # the data has no test split
            train_indices, test_indices = hold_out_fifth(torch.randperm(len(images), generator=rng))
            test_images = images[test_indices]
            images = images[train_indices]
            if labels is not None:
                test_labels = labels[test_indices]
                labels = labels[train_indices]

        torch.default_generator.manual_seed(_SEED)
        for module in network.modules():
            if isinstance(module, (nn.Conv2d, nn.Linear, nn.BatchNorm2d)):
                module.reset_parameters()

        if labels is None or test_labels is None:
            report(f"training a feature network for {data.name} (once; it is cached)")
            _fit_autoencoder(network, images, rng)
            return None
        report(f"training the classifier of {data.name} that scores the images (once; it is cached)")
        _fit_classifier(network, images, labels, rng)
        accuracy = measure_accuracy(network, test_images, test_labels)
        report(f"the classifier is right on {accuracy:.2%} of {len(test_images)} images it has not seen")
        return accuracy


def hold_out_fifth(indices: Tensor) -> tuple[Tensor, Tensor]:
    """Splits shuffled indices into those for training and, a fifth of them, those for testing."""
    num_test = len(indices) // 5
    return indices[num_test:], indices[:num_test]


class _Batches:
    """The shuffled, full batches of all epochs, each as its images and their indices."""

    def __init__(self, images: Tensor, batch_size: int, rng: torch.Generator, *, augment: bool) -> None:
        self._images = images
        self._batch_size = min(batch_size, len(images))
        self._rng = rng
        self._augment = augment
        # Small sets need many epochs, large ones few: about 450 steps on digits, 1,900 on 60,000 images.
        epochs = 20 if len(images) < _LARGE_DATASET else 4
        self._epochs = 3 * epochs // 2 if augment else epochs
        self._steps_per_epoch = len(images) // self._batch_size

    def __len__(self) -> int:
        return self._epochs * self._steps_per_epoch

    def __iter__(self) -> Iterator[tuple[Tensor, Tensor]]:
        for _ in range(self._epochs):
            order = torch.randperm(len(self._images), generator=self._rng)
            for indices in torch.split(order, self._batch_size)[: self._steps_per_epoch]:
                batch = self._images[indices]
                if self._augment:
                    batch = _flip_and_shift(batch, self._rng)
                yield batch, indices


def _fit_classifier(network: FeatureNetwork, images: Tensor, labels: Tensor, rng: torch.Generator) -> None:
    """Trains the network to predict the labels."""
    batch_size = 64 if len(images) < _LARGE_DATASET else 128
    batches = _Batches(images, batch_size, rng, augment=isinstance(network, ColourNetwork))
    losses = (F.cross_entropy(network(batch), labels[indices]) for batch, indices in batches)
    fit(network, losses, len(batches), learning_rate=0.01)


def _fit_autoencoder(network: FeatureNetwork, images: Tensor, rng: torch.Generator) -> None:
    """Trains the network's features as the code of an autoencoder, whose decoder is then discarded."""
    decoder = nn.Sequential(
        nn.Linear(network.num_features, _DECODER_WIDTH),
        nn.ReLU(),
        nn.Linear(_DECODER_WIDTH, images[0].numel()),
        nn.Tanh(),
    )
    batches = _Batches(images, batch_size=64, rng=rng, augment=isinstance(network, ColourNetwork))
    losses = (F.mse_loss(decoder(network.features(batch)), batch.flatten(1)) for batch, _ in batches)
    fit(nn.ModuleList([network, decoder]), losses, len(batches), learning_rate=0.01)


def _flip_and_shift(images: Tensor, rng: torch.Generator) -> Tensor:
    """Returns a batch mirrored half of the time, and moved by a few pixels over a grey background."""
    if torch.rand(1, generator=rng) < 0.5:
        images = images.flip(3)
    top, left = torch.randint(0, 2 * _MAX_SHIFT + 1, (2,), generator=rng).tolist()
    height, width = images.shape[2:]
    canvas = F.pad(images, (_MAX_SHIFT, _MAX_SHIFT, _MAX_SHIFT, _MAX_SHIFT))
    return canvas[:, :, top : top + height, left : left + width]


def fit(network: nn.Module, losses: Iterator[Tensor], steps: int, learning_rate: float) -> None:
    """Takes an Adam step, with a one-cycle schedule, for each loss; leaves the network frozen in eval mode.

    `losses` must be lazy, so that each of its `steps` losses is computed after the previous step.
    """
    network.train().requires_grad_(True)
    optimizer = torch.optim.Adam(network.parameters(), learning_rate)
    schedule = torch.optim.lr_scheduler.OneCycleLR(optimizer, learning_rate, total_steps=steps)
    with torch.enable_grad():
        for loss in losses:
            optimizer.zero_grad()
            torch.autograd.backward(loss)
            optimizer.step()
            schedule.step()
    network.eval().requires_grad_(False)


def measure_accuracy(network: FeatureNetwork, images: Tensor, labels: Tensor) -> float:
    predictions = torch.cat([network(batch).argmax(1) for batch in torch.split(images, _TEST_BATCH_SIZE)])
    num_correct = int((predictions == labels).sum())
    return num_correct / max(1, len(labels))
