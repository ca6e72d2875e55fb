"""The images and the networks of the benchmarks."""

from __future__ import annotations

from abc import ABC, abstractmethod
from functools import cache
from importlib.util import find_spec
from itertools import pairwise
from pathlib import Path

import numpy as np
import torch
from PIL import Image
from torch import Tensor, nn
from torch.nn import functional

from dance.data import load
from dance.gan.common.pretrained import normalize_for_imagenet
from dance.gan.scores.distances import measure_fid

_STILLS = ("astronaut", "chelsea", "coffee", "ihc", "motorcycle_left")
_NOISE_SIZE = 64
_TEST_IMAGES = 500


def crop_photographs(count: int, side: int) -> Tensor:
    """Returns seeded crops of five photographs that come with scikit-image, in [-1, 1]."""
    package = find_spec("skimage")
    if package is None or package.origin is None:
        raise SystemExit("the photographs are missing: pip install 'scikit-image<0.27'")
    folder = Path(package.origin).with_name("data")
    stills = [np.array(Image.open(folder / f"{name}.png").convert("RGB")) for name in _STILLS]
    rng = np.random.default_rng(0)
    crops = []
    for index in range(count):
        still = stills[index % len(stills)]
        top, left = rng.integers(np.array(still.shape[:2]) - side)
        crops.append(still[top : top + side, left : left + side])
    return torch.from_numpy(np.stack(crops)).permute(0, 3, 1, 2).contiguous() / 127.5 - 1


class Task(ABC):
    images: Tensor
    site_batch: int
    steps: int
    mbps: float  # of each site's link

    @abstractmethod
    def make_generator(self) -> nn.Module: ...

    @abstractmethod
    def make_inputs(self, real: Tensor) -> Tensor: ...

    def make_discriminator(self) -> nn.Module:
        layers: list[nn.Module] = []
        for before, after in pairwise((3, 16, 32, 48, 64)):
            layers += [nn.utils.spectral_norm(nn.Conv2d(before, after, 4, 2, 1)), nn.LeakyReLU(0.2)]
        return nn.Sequential(*layers, nn.Conv2d(64, 1, 4))

    def score(self, samples: Tensor) -> float | None:
        return None


class Garments(Task):
    """Fashion-MNIST, enlarged to 64 pixels and dyed at random. A small GAN learns it within a minute."""

    site_batch = 8
    steps = 800
    mbps = 1.5

    def __init__(self) -> None:
        pixels = (load("fashion-mnist").images[:4000] + 1) / 2
        shades = functional.interpolate(pixels, 64, mode="bicubic").clamp(0, 1)
        dyes = 0.3 + 0.7 * torch.rand(len(shades), 3, 1, 1, generator=torch.Generator().manual_seed(0))
        self._test_images, self.images = (1 - 2 * shades * dyes).tensor_split([_TEST_IMAGES])

    def make_generator(self) -> nn.Module:
        return _Pyramid()

    def make_inputs(self, real: Tensor) -> Tensor:
        return torch.randn(len(real), _NOISE_SIZE)

    def score(self, samples: Tensor) -> float:
        return measure_fid(_extract_features(self._test_images), _extract_features(samples))


class Photographs(Task):
    """256 pixels. Its generator filters stored photographs, in place of one that has trained for days."""

    site_batch = 2
    steps = 100
    mbps = 2.0

    def __init__(self) -> None:
        self.images = crop_photographs(40, 256)

    def make_generator(self) -> nn.Module:
        return _Album(self.images)

    def make_inputs(self, real: Tensor) -> Tensor:
        return torch.randint(len(self.images), (len(real),))


class _Pyramid(nn.Module):
    """A DCGAN that sums a picture from each resolution."""

    def __init__(self) -> None:
        super().__init__()
        self.stem = nn.Sequential(
            nn.Linear(_NOISE_SIZE, 1024), nn.Unflatten(1, (64, 4, 4)), nn.BatchNorm2d(64), nn.ReLU()
        )
        self.stages = nn.ModuleList()
        self.heads = nn.ModuleList()
        for before, after in pairwise((64, 48, 32, 16)):
            self.stages.append(
                nn.Sequential(nn.ConvTranspose2d(before, after, 4, 2, 1), nn.BatchNorm2d(after), nn.ReLU())
            )
            self.heads.append(nn.Conv2d(after, 3, 1))
        self.detail = nn.Sequential(nn.Conv2d(16, 12, 1), nn.PixelShuffle(2))

    def forward(self, noise: Tensor) -> Tensor:
        features = self.stem(noise).contiguous(memory_format=torch.channels_last)
        picture = torch.zeros(())
        for stage, head in zip(self.stages, self.heads, strict=True):
            features = stage(features)
            picture = functional.interpolate(picture + head(features), scale_factor=2, mode="bilinear")
        return picture.add(self.detail(features), alpha=0.3).tanh()


class _Album(nn.Module):
    def __init__(self, images: Tensor) -> None:
        super().__init__()
        self._images = images
        self.filter = nn.Conv2d(3, 3, 3, padding=1, groups=3)

    def forward(self, numbers: Tensor) -> Tensor:
        images = self._images[numbers]
        return images.add(self.filter(images), alpha=0.1)


@cache
def _load_resnet() -> nn.Module:
    from transformers import ResNetModel

    network = ResNetModel.from_pretrained("microsoft/resnet-50")
    return nn.Sequential(network.embedder, *network.encoder.stages[:2]).eval()


@torch.no_grad()
def _extract_features(images: Tensor) -> Tensor:
    batches = torch.split(normalize_for_imagenet(images), 50)
    return torch.cat([_load_resnet()(batch).mean((2, 3)) for batch in batches])
