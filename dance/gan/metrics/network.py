"""The networks whose features and classes evaluate images: one per dataset, trained from a seed.

Those of digits, MNIST, Fashion-MNIST and CIFAR-10 come with the package, in networks/, because training on
another CPU rounds differently and moves every FID by up to a tenth. `benchmarks.generators.networks` trains
them. Networks of other data are trained here, once, and cached.
"""

from __future__ import annotations

import hashlib
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import torch
import torch.nn.functional as F  # noqa: N812 - its usual name
from torch import Tensor, nn

from dance.base.files import write_atomic
from dance.base.threads import torch_threads
from dance.data import ImageData, cache_dir
from dance.errors import DanceError
from dance.gan.models.torch_defaults import plain_torch

# Part of the cache key: increase it whenever network or training change, and retrain the shipped networks.
_VERSION = 1
SHIPPED = Path(__file__).parent / "networks"
BATCH = 1000
# Used by `photograph_network`. Checkpoints hold its features, so keep this file when retraining the others.
_PHOTOGRAPHS = "cifar10-a6683a13351059c772a1a83c"
# A batch of this size stays in cache; with channels_last, too, features take a fifth of the time.
_TOGETHER = 100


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
        last = 32 * (height // self.shrink // 2) * (width // self.shrink // 2)
        self.hidden = nn.Linear(last, self.num_features)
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
        nn.Module.__init__(self)
        layers: list[nn.Module] = []
        width = shape[0]
        for wider, halve in ((32, True), (64, True), (128, False), (128, True)):
            layers += [nn.Conv2d(width, wider, 3, padding=1, bias=False), nn.BatchNorm2d(wider)]
            layers += [nn.ReLU(), nn.MaxPool2d(2)] if halve else [nn.ReLU()]
            width = wider
        self.layers = nn.Sequential(*layers)
        self.hidden = nn.Linear(width, self.num_features)
        self.output = nn.Linear(self.num_features, num_outputs)

    def features(self, images: Tensor) -> Tensor:
        return F.relu(self.hidden(self.layers(images).mean((2, 3))))


def features_of(network: FeatureNetwork, images: Tensor) -> Tensor:
    """Returns (n, 64) features of images (n, c, h, w) in [-1, 1] by a network of `cached_network`."""
    parts = torch.split(images, _TOGETHER)
    return torch.cat([network.features(x.contiguous(memory_format=torch.channels_last)) for x in parts])


def is_colour(data: ImageData) -> bool:
    """Returns whether the data has labelled colour images that are not tiny."""
    channels, height, width = data.shape
    return channels == 3 and min(height, width) >= 24 and data.labels is not None


def photograph_network() -> ColourNetwork:
    """Returns the network that learned from the photographs of CIFAR-10. It is always the same one."""
    network = ColourNetwork((3, 32, 32), 10)
    path = SHIPPED / f"{_PHOTOGRAPHS}.safetensors"
    if _read(path, network) is None:
        raise DanceError(f"{path} is missing or damaged; install dance again")
    return network


@contextmanager
def reproducible(seed: int) -> Iterator[None]:
    """Runs the block on one thread, without gradients and with a seed for torchmetrics' shuffle."""
    with torch_threads(1), plain_torch(), torch.random.fork_rng(devices=[]), torch.no_grad():
        torch.default_generator.manual_seed(seed)  # torch.manual_seed would also reseed the GPUs
        yield


def cached_network(
    data: ImageData, seed: int, folder: Path | None, on_training: Callable[[str], None] | None
) -> tuple[FeatureNetwork, float | None]:
    """Returns the network of a dataset, for evaluation, and its accuracy, None without labels."""
    kind = ColourNetwork if is_colour(data) else FeatureNetwork
    network = kind(data.shape, 1 if data.labels is None else data.num_classes)
    accuracy = _load_or_train(network, data, seed, folder or cache_dir() / "classifiers", on_training)
    network.to(memory_format=torch.channels_last)  # type: ignore[call-overload]  # torch's stub forgets it
    return network, accuracy


def _load_or_train(
    network: FeatureNetwork,
    data: ImageData,
    seed: int,
    folder: Path,
    on_training: Callable[[str], None] | None,
) -> float | None:
    """Loads the weights of `network`, or trains it if no file has them, and returns its accuracy."""
    from filelock import FileLock, Timeout

    name = f"{_key(data, seed)}.safetensors"
    path = folder / name
    trained: list[float | None] = []
    if known := _read(SHIPPED / name, network) or _read(path, network):
        return known[0]
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        with FileLock(path.with_suffix(".lock")).acquire(timeout=1800):
            if known := _read(path, network):  # another process has trained it meanwhile
                return known[0]
            trained.append(_train(network, data, seed, on_training))
            _write(path, network, trained[0])
    except (OSError, DanceError, Timeout) as error:
        warnings.warn(
            f"the classifier cannot be cached ({error}); set DANCE_CACHE to a writable folder", stacklevel=5
        )
    return trained[0] if trained else _train(network, data, seed, on_training)


def _key(data: ImageData, seed: int) -> str:
    digest = hashlib.sha256(f"{_VERSION} {seed} {data.num_classes} {tuple(data.images.shape)}".encode())
    if is_colour(data):
        digest.update(b"colour")
    for tensor in (data.images, data.labels, data.test_images, data.test_labels):
        if tensor is not None:
            digest.update(tensor.contiguous().numpy().data)
    name = "".join(c if c.isalnum() or c == "-" else "_" for c in data.name)[:40]
    return f"{name}-{digest.hexdigest()[:24]}"


def _read(path: Path, network: FeatureNetwork) -> tuple[float | None] | None:
    """Loads weights into `network` and returns (accuracy,); None if the file is missing or damaged."""
    from safetensors import SafetensorError, safe_open

    try:
        with safe_open(path, "pt") as file:
            about, tensors = file.metadata(), {name: file.get_tensor(name) for name in file.keys()}  # noqa: SIM118
        if about["sha256"] != _digest(tensors):
            return None
        network.load_state_dict(tensors)
        network.eval().requires_grad_(False)
        return (None if about["accuracy"] == "" else float(about["accuracy"]),)
    except (OSError, SafetensorError, ValueError, KeyError, TypeError, RuntimeError):
        return None


def _write(path: Path, network: FeatureNetwork, accuracy: float | None) -> None:
    from safetensors.torch import save

    tensors = {name: tensor.contiguous() for name, tensor in network.state_dict().items()}
    about = {"accuracy": "" if accuracy is None else repr(accuracy), "sha256": _digest(tensors)}
    write_atomic(path, save(tensors, metadata=about))


def _digest(tensors: dict[str, Tensor]) -> str:
    digest = hashlib.sha256()
    for name in sorted(tensors):
        digest.update(name.encode())
        digest.update(tensors[name].contiguous().numpy().tobytes())
    return digest.hexdigest()


def _train(
    network: FeatureNetwork, data: ImageData, seed: int, on_training: Callable[[str], None] | None
) -> float | None:
    """Trains in place and returns the accuracy; reproducible on the same torch and CPU."""
    say = on_training or (lambda _: None)
    with reproducible(seed):
        random = torch.Generator().manual_seed(seed)
        images, labels = data.images, data.labels
        test_images, test_labels = data.test_images, data.test_labels
        if test_images is images:  # no test part of its own: hold a fifth back
            order = torch.randperm(len(images), generator=random)
            held, rest = order[: len(images) // 5], order[len(images) // 5 :]
            images, test_images = images[rest], images[held]
            if labels is not None:
                labels, test_labels = labels[rest], labels[held]
        torch.default_generator.manual_seed(seed)
        for module in network.modules():
            if isinstance(module, (nn.Conv2d, nn.Linear, nn.BatchNorm2d)):
                module.reset_parameters()
        if labels is None or test_labels is None:
            say(f"training a feature network for {data.name} (once; it is cached)")
            _fit_network(network, images, None, random)
            return None
        say(f"training the classifier of {data.name} that scores the images (once; it is cached)")
        _fit_network(network, images, labels, random)
        accuracy = accuracy_of(network, test_images, test_labels)
        say(f"the classifier is right on {accuracy:.2%} of {len(test_images)} images it has not seen")
        return accuracy


def _fit_network(
    network: FeatureNetwork, images: Tensor, labels: Tensor | None, random: torch.Generator
) -> None:
    """Trains a classifier; without labels, the encoder of an autoencoder."""
    # Small sets need many epochs, large ones few: about 450 steps on digits, 1,900 on 60,000 images.
    batch, epochs = (64, 20) if len(images) < 10_000 else (64 if labels is None else 128, 4)
    trained, augments = nn.ModuleList([network]), isinstance(network, ColourNetwork)
    if labels is None:
        layers = nn.Linear(network.num_features, 256), nn.ReLU(), nn.Linear(256, images[0].numel()), nn.Tanh()
        trained.append(nn.Sequential(*layers))
    batch, epochs = min(batch, len(images)), 3 * epochs // 2 if augments else epochs
    steps = len(images) // batch

    def losses() -> Iterator[Tensor]:
        for _ in range(epochs):
            for chosen in torch.split(torch.randperm(len(images), generator=random), batch)[:steps]:
                x = _shifted(images[chosen], random) if augments else images[chosen]
                if labels is None:
                    yield F.mse_loss(trained[1](network.features(x)), x.flatten(1))
                else:
                    yield F.cross_entropy(network(x), labels[chosen])

    fit(trained, losses(), epochs * steps, 0.01)


def _shifted(images: Tensor, random: torch.Generator) -> Tensor:
    """Returns a batch, half of the time mirrored, and moved by up to 4 pixels over grey."""
    if torch.rand(1, generator=random) < 0.5:
        images = images.flip(3)
    top, left = torch.randint(0, 9, (2,), generator=random).tolist()
    height, width = images.shape[2:]
    return F.pad(images, (4, 4, 4, 4))[:, :, top : top + height, left : left + width]


def fit(network: nn.Module, losses: Iterator[Tensor], steps: int, rate: float) -> None:
    """Takes an Adam step, with a one-cycle schedule, for each loss; leaves the network in eval mode."""
    optimizer = torch.optim.Adam(network.train().requires_grad_(True).parameters(), rate)
    schedule = torch.optim.lr_scheduler.OneCycleLR(optimizer, rate, total_steps=steps)
    with torch.enable_grad():
        for loss in losses:
            optimizer.zero_grad()
            torch.autograd.backward(loss)
            optimizer.step()
            schedule.step()
    network.eval().requires_grad_(False)


def accuracy_of(network: FeatureNetwork, images: Tensor, labels: Tensor) -> float:
    found = torch.cat([network(x).argmax(1) for x in torch.split(images, BATCH)])
    return int((found == labels).sum()) / max(1, len(labels))
