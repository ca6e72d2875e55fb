"""A mixture of low-rank Gaussians over images: the mean and principal directions of each k-means cluster.

It is a mixture of probabilistic PCA (Tipping and Bishop 1999; for images Richardson and Weiss 2018).
Each node fits one to its own images and sends it. This "fit" is three tensors with one row per cluster:

    clusters    (k, 2)             the number of images and the class; unused rows have no images
    means       (k, pixels)
    directions  (k, rank, pixels)  each scaled by the standard deviation along it
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

import torch
import torch.nn.functional as F  # noqa: N812 - its usual name
from torch import Tensor

import dance
from dance.gan.builtin.models.from_noise import uniform_from_angle
from dance.gan.common.trained import ClassLearner

# The codec of each tensor of a fit.
CODECS = {"clusters": dance.codec("none"), "means": dance.codec("int8"), "directions": dance.codec("int4")}
# Minimum images per cluster and per direction; with fewer, a sample would resemble a training image.
MIN_CLUSTER_IMAGES = 10
IMAGES_PER_DIRECTION = 4
# One image's largest share of a direction's variance; more would reveal the image.
_MAX_VARIANCE_SHARE = 0.45
# A black or white background is moved this far beyond [-1, 1] for the fit, so that clamping keeps it clean.
BACKGROUND_OFFSET = 0.8
_SATURATION = 0.98  # pixels of a larger magnitude are black or white
_MIN_BACKGROUND_SHARE = 0.1  # of all pixels

_K_MEANS_STEPS = 12
_POWER_ITERATIONS = 3
_THUMBNAIL_SIDE = 16  # pixels; k-means works on thumbnails

# The sizes that `CODECS` give. Bits are per element, and include the scales.
_MEAN_BITS = 8.125
_DIRECTION_BITS = 4.125
_COUNT_AND_CLASS_NBYTES = 8
_HEADERS_NBYTES = 256


@dataclass(frozen=True, kw_only=True)
class Layout:
    """The size of a fit: images of `shape`, (c, h, w), in at most `clusters` of at most `rank` directions."""

    shape: tuple[int, ...]
    clusters: int
    rank: int

    @classmethod
    def within(cls, shape: Sequence[int], nbytes: int, rank: int = 12) -> Layout:
        """Returns the layout with the most clusters whose packets have at most `nbytes`, and at least one."""
        bits_per_pixel = _MEAN_BITS + _DIRECTION_BITS * rank
        cluster_nbytes = math.prod(shape) * bits_per_pixel / 8 + _COUNT_AND_CLASS_NBYTES
        num_clusters = int((nbytes - _HEADERS_NBYTES) / cluster_nbytes)
        return cls(shape=tuple(shape), clusters=max(1, num_clusters), rank=rank)

    @property
    def shapes(self) -> dict[str, tuple[int, ...]]:
        """The shape of each tensor of a fit."""
        numel = math.prod(self.shape)
        return {
            "clusters": (self.clusters, 2),
            "means": (self.clusters, numel),
            "directions": (self.clusters, self.rank, numel),
        }

    @property
    def nbytes(self) -> int:
        """The size of an encoded fit."""
        packets = [dance.encode(torch.zeros(shape), CODECS[name]) for name, shape in self.shapes.items()]
        return sum(packet.nbytes for packet in packets)


def is_valid_fit(clusters: Tensor, num_classes: int) -> bool:
    """Returns whether the "clusters" of a peer count some images, all of known classes; without any, of 0."""
    counts, labels = clusters.T
    return bool(counts.min() >= 0 and counts.any()) and {0, *range(num_classes)}.issuperset(labels.tolist())


def k_means(
    rows: Tensor,
    k: int,
    generator: torch.Generator,
    weights: Tensor | None = None,
    steps: int = _K_MEANS_STEPS,
) -> Tensor:
    """Returns k centres (k, d) of rows (n, d), from the seeds of k-means++ (Arthur and Vassilvitskii 2007).

    `weights`, (n,), says how many images each row stands for.
    """
    if weights is None:
        weights = torch.ones(len(rows))
    centres = _seed_centres(rows, k, weights, generator)
    for _ in range(steps):
        cluster_ids = torch.cdist(rows, centres).argmin(1)
        masses = torch.zeros(k).index_add_(0, cluster_ids, weights).unsqueeze(1)
        sums = torch.zeros_like(centres).index_add_(0, cluster_ids, rows * weights.unsqueeze(1))
        means = sums / masses.clamp(min=1e-9)
        centres = torch.where(masses > 0, means, centres)  # an empty cluster keeps its centre
    return centres


def _seed_centres(rows: Tensor, k: int, weights: Tensor, rng: torch.Generator) -> Tensor:
    """Draws k rows, each in proportion to its weight and its squared distance from the earlier ones."""
    index = torch.multinomial(weights, 1, generator=rng)
    indices = [index]
    distances = (rows - rows[index]).square().sum(1)
    for _ in range(k - 1):
        odds = distances * weights
        # All odds are zero once every distinct row is a centre.
        index = torch.multinomial(odds if odds.sum() > 0 else weights, 1, generator=rng)
        indices.append(index)
        distances = torch.minimum(distances, (rows - rows[index]).square().sum(1))
    return rows[torch.cat(indices)]


def assign_clusters(rows: Tensor, centres: Tensor, min_size: int) -> Tensor:
    """Returns each row's cluster, from 0; clusters of fewer than `min_size` rows are merged into others."""
    distances = torch.cdist(rows, centres)
    while True:
        cluster_ids = distances.argmin(1)
        counts = torch.bincount(cluster_ids, minlength=distances.shape[1])
        if counts.min() >= min_size or len(counts) == 1:
            return cluster_ids
        is_smallest = torch.arange(len(counts)) == counts.argmin()
        distances = distances[:, ~is_smallest]


def fit(
    images: Tensor, layout: Layout, seed: int, labels: Tensor | None = None, *, mirror: bool = False
) -> dict[str, Tensor]:
    """Returns the tensors of `layout.shapes`, on the CPU, rounded as `CODECS` do; unused rows are zero.

    Args:
        images: (n, *layout.shape).
        layout: The limits on clusters and directions.
        seed: The seed of k-means and of the randomized SVD.
        labels: (n,), int64. Each cluster then has one class, and classes of too few images are left out.
        mirror: Whether to fit the mirror images too.

    Raises:
        ValueError: No image is left, or there are more classes than clusters.
    """
    images = images.detach().cpu()
    labels = torch.zeros(len(images), dtype=torch.int64) if labels is None else labels.cpu()
    rng = torch.Generator().manual_seed(seed)
    views_per_image = 2 if mirror else 1

    tensors = {name: torch.zeros(shape) for name, shape in layout.shapes.items()}
    cluster_id = 0
    for label, max_clusters in _allot_clusters(labels, layout.clusters).items():
        views = _drop_duplicates(images[labels == label])
        if mirror:
            views = torch.cat([views, views.flip(-1)])
        for rows in _cluster_views(views, views_per_image, max_clusters, layout.rank, rng):
            mean = rows.mean(0)
            rank = min(layout.rank, len(rows) // views_per_image // IMAGES_PER_DIRECTION)
            directions = _find_directions(rows - mean, rank, rng)
            tensors["clusters"][cluster_id] = torch.tensor([len(rows) / views_per_image, label])
            tensors["means"][cluster_id] = mean
            tensors["directions"][cluster_id, : len(directions)] = directions
            cluster_id += 1

    for name, tensor in tensors.items():
        packet = dance.encode(tensor, CODECS[name])
        dance.decode(packet, out=tensor)
    return tensors


def _allot_clusters(labels: Tensor, num_clusters: int) -> dict[int, int]:
    """Gives one cluster to each class that has enough images, and divides the rest by the classes' sizes."""
    counts = torch.bincount(labels).tolist()
    class_sizes = {label: count for label, count in enumerate(counts) if count >= MIN_CLUSTER_IMAGES}
    if not class_sizes:
        raise ValueError(
            f"a node has {len(labels)} images and no {MIN_CLUSTER_IMAGES} of one class, so that samples "
            f"would show them; give it more images, or use fewer nodes"
        )
    if len(class_sizes) > num_clusters:
        raise ValueError(
            f"a node has {len(class_sizes)} classes, and its message holds {num_clusters} clusters; "
            "drop --conditional, or merge classes"
        )
    spare_clusters = num_clusters - len(class_sizes)
    num_images = sum(class_sizes.values())
    return {label: 1 + spare_clusters * size // num_images for label, size in class_sizes.items()}


def _cluster_views(
    views: Tensor, views_per_image: int, max_clusters: int, rank: int, rng: torch.Generator
) -> Iterator[Tensor]:
    """Clusters the views (images and perhaps mirror images) of a class, and yields each cluster as flat rows.

    There are only as many clusters as have, on average, enough images for `rank` directions.
    """
    num_images = len(views) // views_per_image
    images_per_cluster = max(MIN_CLUSTER_IMAGES, IMAGES_PER_DIRECTION * rank)
    num_clusters = max(1, min(max_clusters, num_images // images_per_cluster))

    height, width = views.shape[2:]
    thumbnail_size = (min(_THUMBNAIL_SIDE, height), min(_THUMBNAIL_SIDE, width))
    thumbnails = F.adaptive_avg_pool2d(views, thumbnail_size).flatten(1)
    centres = k_means(thumbnails, num_clusters, rng)
    cluster_ids = assign_clusters(thumbnails, centres, views_per_image * MIN_CLUSTER_IMAGES)

    rows = _push_background_out(views.flatten(1))
    for cluster_id in range(int(cluster_ids.max()) + 1):
        yield rows[cluster_ids == cluster_id]


def _push_background_out(rows: Tensor) -> Tensor:
    """Moves black pixels below -1 and white ones above 1, if they are common enough to be a background."""
    for sign in (-1, 1):
        is_saturated = sign * rows > _SATURATION
        if is_saturated.sum() > _MIN_BACKGROUND_SHARE * rows.numel():
            rows = rows + sign * BACKGROUND_OFFSET * is_saturated
    return rows


def _drop_duplicates(images: Tensor) -> Tensor:
    """Drops exact duplicates, which their cluster would reveal, unless too few images would remain."""
    rows = images.flatten(1).contiguous().numpy()
    index_by_digest = {hashlib.sha256(row).digest(): index for index, row in enumerate(rows)}
    if len(index_by_digest) < MIN_CLUSTER_IMAGES:
        return images
    return images[sorted(index_by_digest.values())]


def _find_directions(rows: Tensor, rank: int, rng: torch.Generator) -> Tensor:
    """Returns up to `rank` principal directions of centred rows, scaled by their standard deviations.

    It uses a randomized SVD, and leaves out the directions that a single row dominates.
    """
    basis = torch.randn(len(rows), min(2 * rank, *rows.shape), generator=rng)
    for _ in range(_POWER_ITERATIONS):
        basis = torch.linalg.qr(rows @ (rows.T @ basis)).Q
    rotation, singular_values, unit_directions = torch.linalg.svd(basis.T @ rows, full_matrices=False)
    directions: Tensor = singular_values.unsqueeze(1) * unit_directions
    variance_shares = (basis @ rotation).square()  # (rows, directions)
    is_shared = variance_shares.amax(0) < _MAX_VARIANCE_SHARE
    return directions[is_shared][:rank] / math.sqrt(len(rows))


def _cluster_bounds(counts: Tensor, labels: Tensor, num_classes: int) -> Tensor:
    """Returns the cumulative probabilities of clusters with these image counts and classes, without the last.

    There is one row per class, and a last row for all classes, which classes without a cluster repeat.
    """
    is_of_class = labels == torch.arange(num_classes).unsqueeze(1)
    is_eligible = torch.cat([is_of_class, counts.unsqueeze(0) > 0])
    has_no_cluster = ~is_eligible.any(1, keepdim=True)
    weights = torch.where(is_eligible | has_no_cluster, counts, 0.0)
    cumulative_weights = weights.cumsum(1)
    cdf = cumulative_weights / cumulative_weights[:, -1:]
    return cdf[:, :-1].float()


class Gaussians(ClassLearner):
    """Maps standard normal noise (n, noise_size) and optional labels (n,) to images (n, c, h, w) in [-1, 1].

    It mixes the `fits` of one or several nodes, weighted by their numbers of images. The last two columns of
    noise choose the cluster. `owners` has the index in `fits` of each cluster, and `labels` its class.
    """

    means: Tensor
    directions: Tensor
    bounds: Tensor
    owners: Tensor
    labels: Tensor
    missing_class_remedy = f"add the generator of a node with {MIN_CLUSTER_IMAGES} images of it"

    def __init__(self, layout: Layout, fits: Sequence[Mapping[str, Tensor]], num_classes: int = 0) -> None:
        super().__init__()
        self.shape = layout.shape
        self.rank = layout.rank
        self.noise_size = layout.rank + 2
        self.latent = layout.rank

        clusters = torch.cat([node_fit["clusters"] for node_fit in fits])
        means = torch.cat([node_fit["means"] for node_fit in fits])
        directions = []
        for node_fit in fits:
            missing_rank = self.rank - node_fit["directions"].shape[1]
            directions.append(F.pad(node_fit["directions"], (0, 0, 0, missing_rank)))
        clusters_per_fit = torch.tensor([len(node_fit["directions"]) for node_fit in fits])

        counts, labels = clusters.double().unbind(1)
        is_used = counts > 0
        self.register_buffer("bounds", _cluster_bounds(counts[is_used], labels[is_used], num_classes))
        self.register_buffer("means", means[is_used])
        self.register_buffer("directions", torch.cat(directions)[is_used].flatten(0, 1))
        self.register_buffer("owners", torch.repeat_interleave(clusters_per_fit)[is_used])
        self.register_buffer("labels", labels[is_used].long())

    def find_learned_classes(self) -> set[int]:
        """A class without sketches would get those of others."""
        return set(self.labels.tolist())

    def choose(self, noise: Tensor, labels: Tensor | None = None) -> Tensor:
        """Returns the cluster of each row of noise, (n,), int64."""
        bounds = self.bounds[-1] if labels is None else self.bounds[labels]
        return (uniform_from_angle(noise).unsqueeze(1) >= bounds).sum(1)

    def draw(self, noise: Tensor, clusters: Tensor) -> Tensor:
        """Returns images: the mean of each one's cluster, plus its directions weighted by the noise."""
        rows = clusters.unsqueeze(1) * self.rank + torch.arange(self.rank, device=noise.device)
        offsets = F.embedding_bag(rows, self.directions, per_sample_weights=noise[:, : self.rank], mode="sum")
        return (self.means[clusters] + offsets).clamp(-1, 1).view(-1, *self.shape)

    def forward(self, noise: Tensor, labels: Tensor | None = None) -> Tensor:
        return self.draw(noise, self.choose(noise, labels))
