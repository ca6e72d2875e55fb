"""A mixture of low-rank Gaussians over images: the mean and principal directions of each k-means cluster.

It is a mixture of probabilistic PCA (Tipping and Bishop 1999; for images Richardson and Weiss 2018).
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import torch
import torch.nn.functional as F  # noqa: N812 - its usual name
from torch import Tensor, nn

import dance
from dance.gan.models.from_noise import turned

# The codec of each tensor of a fit. "clusters" has one row per cluster: its number of images and its class.
CODECS = {"clusters": dance.codec("none"), "means": dance.codec("int8"), "directions": dance.codec("int4")}
# Minimum images per cluster and per direction; with fewer, a sample would resemble a training image.
LEAST, FOR_A_DIRECTION = 10, 4
_OF_ONE_IMAGE = 0.45  # one image's largest share of a direction's variance; more would reveal it
_STEPS = 12
# Black or white covering over a tenth of the pixels is fitted beyond [-1, 1], so clamping keeps it clean.
BEYOND, _PLAIN = 0.8, 0.1
_SIDE = 16  # pixels a side of the thumbnails that are clustered


@dataclass(frozen=True, kw_only=True)
class Layout:
    """The size of a fit: images of `shape`, (c, h, w), in at most `clusters` of at most `rank` directions."""

    shape: tuple[int, ...]
    clusters: int
    rank: int

    @classmethod
    def within(cls, shape: Sequence[int], nbytes: int, rank: int = 12) -> Layout:
        """Returns the layout with the most clusters whose packets have at most `nbytes`, and at least one."""
        each = math.prod(shape) * (8.125 + 4.125 * rank) / 8 + 8
        return cls(shape=tuple(shape), clusters=max(1, int((nbytes - 256) / each)), rank=rank)

    @property
    def shapes(self) -> dict[str, tuple[int, ...]]:
        count, numel = self.clusters, math.prod(self.shape)
        return {"clusters": (count, 2), "means": (count, numel), "directions": (count, self.rank, numel)}

    @property
    def nbytes(self) -> int:
        return sum(dance.encode(torch.zeros(size), CODECS[name]).nbytes for name, size in self.shapes.items())


def k_means(
    rows: Tensor, k: int, generator: torch.Generator, weights: Tensor | None = None, steps: int = _STEPS
) -> Tensor:
    """Returns k centres (k, d) of rows (n, d), from the seeds of k-means++ (Arthur and Vassilvitskii 2007).

    weights: how many images a row stands for, (n,).
    """
    weight = torch.ones(len(rows)) if weights is None else weights
    chosen = torch.multinomial(weight, 1, generator=generator)
    distance = (rows - rows[chosen]).square().sum(1)
    for _ in range(k - 1):
        odds = distance * weight
        next_one = torch.multinomial(odds if odds.sum() > 0 else weight, 1, generator=generator)
        chosen = torch.cat([chosen, next_one])
        distance = torch.minimum(distance, (rows - rows[next_one]).square().sum(1))
    centres = rows[chosen]
    for _ in range(steps):
        nearest = torch.cdist(rows, centres).argmin(1)
        mass = torch.zeros(k).index_add_(0, nearest, weight)
        sums = torch.zeros_like(centres).index_add_(0, nearest, rows * weight.unsqueeze(1))
        centres = torch.where(mass.unsqueeze(1) > 0, sums / mass.clamp(min=1e-9).unsqueeze(1), centres)
    return centres


def grouped(rows: Tensor, centres: Tensor, least: int) -> Tensor:
    """Returns each row's cluster, from 0; clusters of fewer than `least` rows are merged into others."""
    distances = torch.cdist(rows, centres)
    while True:
        nearest = distances.argmin(1)
        counts = torch.bincount(nearest, minlength=distances.shape[1])
        if counts.min() >= least or len(counts) == 1:
            return nearest
        distances = distances[:, torch.arange(len(counts)) != counts.argmin()]


def fit(
    images: Tensor, layout: Layout, seed: int, labels: Tensor | None = None, *, mirror: bool = False
) -> dict[str, Tensor]:
    """Returns the tensors of `layout.shapes`, on the CPU, rounded as `CODECS` do; unused rows are zero.

    images: (n, *layout.shape). labels: (n,), int64; a cluster then has one class, and classes of fewer than
    `LEAST` images are left out. mirror: also fits the mirror images.
    Raises ValueError if no image is left, or if there are more classes than clusters.
    """
    images, views, random = images.detach().cpu(), 1 + mirror, torch.Generator().manual_seed(seed)
    labels = torch.zeros(len(images), dtype=torch.int64) if labels is None else labels.cpu()
    sizes = {label: size for label, size in enumerate(torch.bincount(labels).tolist()) if size >= LEAST}
    if not sizes:
        raise ValueError(
            f"a node has {len(images)} images and no {LEAST} of one class, so that samples would show them; "
            "give it more images, or use fewer nodes"
        )
    if len(sizes) > layout.clusters:
        raise ValueError(
            f"a node has {len(sizes)} classes, and its message holds {layout.clusters} clusters; "
            "drop --conditional, or merge classes"
        )
    found, used = {name: torch.zeros(size) for name, size in layout.shapes.items()}, 0
    for label, size in sizes.items():
        own = _distinct(images[labels == label])
        own = torch.cat([own, own.flip(-1)]) if mirror else own
        small = F.adaptive_avg_pool2d(own, (min(_SIDE, own.shape[2]), min(_SIDE, own.shape[3]))).flatten(1)
        rows = own.flatten(1)
        for side in (-1, 1):
            if (ground := side * rows > 0.98).sum() > _PLAIN * rows.numel():
                rows = rows + side * BEYOND * ground
        wanted = 1 + (layout.clusters - len(sizes)) * size // sum(sizes.values())
        wanted = max(1, min(wanted, len(own) // views // max(LEAST, FOR_A_DIRECTION * layout.rank)))
        member = grouped(small, k_means(small, wanted, random), views * LEAST)
        for number in range(int(member.max()) + 1):
            part = rows[member == number]
            rank = min(layout.rank, len(part) // views // FOR_A_DIRECTION)
            directions = _directions(part - part.mean(0), rank, random)
            found["clusters"][used] = torch.tensor([len(part) / views, label])
            found["means"][used], found["directions"][used, : len(directions)] = part.mean(0), directions
            used += 1
    for name, tensor in found.items():
        dance.decode(dance.encode(tensor, CODECS[name]), out=tensor)
    return found


def _distinct(images: Tensor) -> Tensor:
    """Drops exact duplicates, which their cluster would reveal, unless too few images would remain."""
    first = {hashlib.sha256(row).digest(): k for k, row in enumerate(images.flatten(1).contiguous().numpy())}
    return images[sorted(first.values())] if len(first) >= LEAST else images


def _directions(rows: Tensor, rank: int, random: torch.Generator) -> Tensor:
    """Returns up to `rank` principal directions of centred rows, scaled by their standard deviations."""
    basis = torch.randn(len(rows), min(2 * rank, *rows.shape), generator=random)
    for _ in range(3):
        basis = torch.linalg.qr(rows @ (rows.T @ basis)).Q
    turn, lengths, directions = torch.linalg.svd(basis.T @ rows, full_matrices=False)
    shared = (basis @ turn).square().amax(0) < _OF_ONE_IMAGE
    found: Tensor = (lengths.unsqueeze(1) * directions)[shared][:rank] / math.sqrt(len(rows))
    return found


class Gaussians(nn.Module):
    """Noise (n, noise_size), standard normal, and perhaps labels (n,) -> images (n, c, h, w) in [-1, 1].

    fits: of one or several nodes, weighted by their numbers of images. The last two columns of noise choose
    the cluster. `owners` has each cluster's index in `fits`, and `labels` its class.
    """

    means: Tensor
    directions: Tensor
    bounds: Tensor
    owners: Tensor
    labels: Tensor

    def __init__(self, layout: Layout, fits: Sequence[Mapping[str, Tensor]], num_classes: int = 0) -> None:
        super().__init__()
        self.shape, self.rank, self.noise_size = layout.shape, layout.rank, layout.rank + 2
        self.latent = layout.rank
        every = {name: torch.cat([each[name] for each in fits]) for name in ("clusters", "means")}
        directions = [
            F.pad(each["directions"], (0, 0, 0, self.rank - each["directions"].shape[1])) for each in fits
        ]
        sizes = torch.tensor([len(each) for each in directions])
        used = every["clusters"][:, 0] > 0
        counts, labels = every["clusters"][used].double().T
        # One row per class, and a last row for all classes, which also serves classes without a cluster.
        rows = torch.cat([labels == torch.arange(num_classes).unsqueeze(1), counts.unsqueeze(0) > 0])
        below = ((rows | ~rows.any(1, keepdim=True)) * counts).cumsum(1)
        self.register_buffer("bounds", (below / below[:, -1:])[:, :-1].float())
        self.register_buffer("means", every["means"][used])
        self.register_buffer("directions", torch.cat(directions)[used].flatten(0, 1))
        self.register_buffer("owners", torch.repeat_interleave(sizes)[used])
        self.register_buffer("labels", labels.long())

    def choose(self, noise: Tensor, labels: Tensor | None = None) -> Tensor:
        """Returns the cluster of each row of noise, (n,), int64."""
        return (turned(noise).unsqueeze(1) >= self.bounds[-1 if labels is None else labels]).sum(1)

    def draw(self, noise: Tensor, clusters: Tensor) -> Tensor:
        rows = clusters.unsqueeze(1) * self.rank + torch.arange(self.rank, device=noise.device)
        spread = F.embedding_bag(rows, self.directions, per_sample_weights=noise[:, : self.rank], mode="sum")
        return (self.means[clusters] + spread).clamp(-1, 1).view(-1, *self.shape)

    def forward(self, noise: Tensor, labels: Tensor | None = None) -> Tensor:
        return self.draw(noise, self.choose(noise, labels))
