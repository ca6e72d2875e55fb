"""Gaussians: every node fits a mixture of low-rank Gaussians to its images, and sends it once.

Nothing is trained. The hub samples from the clusters of all nodes.

A node's message has three tensors with a row per cluster: "clusters" (number of images and class), "means"
and "directions" (the principal directions; their number is the rank). A `Layout` gives their sizes.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

from torch import Tensor

from dance.codecs.packet import derive_seed
from dance.errors import DanceError
from dance.gan.builtin.config import HUB, RunConfig
from dance.gan.builtin.config.simulation import WHOLE
from dance.gan.builtin.data.node_data import NodeData
from dance.gan.builtin.models.gaussians import (
    IMAGES_PER_DIRECTION,
    MIN_CLUSTER_IMAGES,
    Layout,
    fit,
    is_valid_fit,
)
from dance.gan.builtin.models.painter import Fit
from dance.gan.builtin.models.weights import FITS, flatten_fits, unflatten_fits
from dance.gan.builtin.output.finished import FinishedGenerator
from dance.gan.builtin.session import Session
from dance.gan.one_shot.container import File
from dance.gan.one_shot.messages import decode, encode_fit, fit_form
from dance.gan.one_shot.post import open_post

MEGABYTES = 0.248  # the default size of a fit
RANK = 11  # the maximum number of directions per cluster


def layout_of(config: RunConfig, shape: Sequence[int], num_images: int) -> Layout:
    """Returns the layout of a node's message: as large as `megabytes` allow and its images can fill."""
    nbytes = int((config.megabytes or MEGABYTES) * 1e6)
    num_classes = max(1, config.num_classes) if config.conditional else 1
    for rank in range(RANK, 0, -1):
        layout = Layout.within(shape, nbytes, rank)
        if layout.clusters >= num_classes and layout.nbytes <= nbytes:
            min_cluster_size = max(MIN_CLUSTER_IMAGES, IMAGES_PER_DIRECTION * layout.rank)
            max_clusters = num_images // min_cluster_size + num_classes
            return replace(layout, clusters=min(layout.clusters, max_clusters))
    min_megabytes = replace(layout, clusters=num_classes).nbytes / 1e6
    raise ValueError(
        f"gaussians: {nbytes / 1e6:g} MB per node hold no cluster for each class of these images; use "
        f"--megabytes {4 * min_megabytes:.2g}, or a smaller --image-size"
    )


def fit_node(config: RunConfig, data: NodeData, node: int) -> dict[str, Tensor]:
    """Returns a node's message. Raises ValueError where it has too few images."""
    layout = layout_of(config, data.shape[1:], len(data))
    seed = derive_seed(config.seed, 0, node, "w", "fit")
    return fit(data.images, layout, seed, data.labels if config.conditional else None, mirror=config.mirror)


def read_fit(file: File, layout: Layout, num_classes: int) -> Fit:
    """Returns the fit in a node's file. Raises DanceError if it is invalid."""
    node_fit = decode(file.read_message(fit_form(layout)))
    if not is_valid_fit(node_fit["clusters"], num_classes):
        raise file.make_error("its clusters have no images, or unknown classes")
    return node_fit


def merge(
    config: RunConfig, shape: Sequence[int], fits: Mapping[int, Fit], class_names: Sequence[str] = ()
) -> FinishedGenerator:
    """Returns the generator of the nodes' fits. Raises DanceError if they lack a class."""
    missing_labels = set(range(len(config.drawn_shares)))
    for node_fit in fits.values():
        counts, labels = node_fit["clusters"].T
        missing_labels.difference_update(labels[counts > 0].tolist())
    if missing_labels:
        label = min(missing_labels)
        name = class_names[label] if class_names else label
        raise DanceError(
            f"gaussians: no node has sent class {name!r}, for which one needs {MIN_CLUSTER_IMAGES} "
            f"images; add images, drop --conditional, or use --algorithm ac-gan"
        )
    return FinishedGenerator(config, shape, flatten_fits(FITS, fits))


def train(session: Session) -> None:
    """Each node sends its fit. The hub of a resumed run keeps those of the nodes that are lost."""
    config = session.config
    parts = dict(enumerate(session.data.parts, start=1))
    shape = tuple(parts[1].shape[1:])
    post = open_post(session)
    output = session.output
    session.usage.start()
    for node in post.local_nodes:
        with post.network.computing(node, WHOLE):
            packets = encode_fit(fit_node(config, parts[node], node))
        post.send(node, HUB, "gaussians", packets)
    if output is not None:
        saved_fits = {} if output.saved is None else unflatten_fits(FITS, output.saved.tensors)
        fits = {node: node_fit for node, node_fit in saved_fits.items() if node in parts}
        for node, file in post.collect("gaussians").items():
            fits[node] = read_fit(file, layout_of(config, shape, len(parts[node])), len(config.drawn_shares))
        generator = merge(config, shape, dict(sorted(fits.items())), parts[1].class_names)
        output.begin(0 if output.saved is None else 1)
        output.end(1, post.list_rows(), generator, **post.metrics())
    session.rounds_done = 1
    post.write_sent()
