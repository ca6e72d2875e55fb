"""What surrounds a private run's sums: checks before it starts, and what it prints, evaluates and shows."""

from __future__ import annotations

import os
from dataclasses import replace
from pathlib import Path

from dance.base.write_text import visible
from dance.data import ImageData
from dance.data.images import shape_text
from dance.data.sources import names
from dance.gan.algorithms.moments import account
from dance.gan.algorithms.moments.terms import terms_of
from dance.gan.config import RunConfig
from dance.gan.parts import FOLDERS, RunData
from dance.gan.private_data import is_one_node, is_private
from dance.gan.processes.agreement import RUN
from dance.gan.settings import refusal


def own_name(config: RunConfig, data: ImageData) -> ImageData:
    """Returns a caller's images, in a private run under a name that no public data set has."""
    if config.algorithm != "moments":
        return data
    if RUN in os.environ:  # the launching process has read them, and its config says whether they are public
        return replace(data, name=config.data)
    return replace(data, name=f"own {data.name}") if data.name in names() else data


def check_before_reading(config: RunConfig, node: int) -> None:
    """Raises DanceError if a node with a limit is to run without noise, before it sends even a count."""
    root, number = Path(config.data).expanduser(), node - config.num_nodes + config.d_nodes + 1
    if config.algorithm not in ("moments", "standalone") and root.exists():
        if config.partition != FOLDERS:
            account.check([None if config.data in names() else root], None)
        elif number > 0:
            account.check([root / f"node-{number}" if any(root.glob("node-*")) else root], None)


def check_limits(config: RunConfig, data: RunData) -> None:
    """Raises DanceError if a run of any algorithm would pass the limit of its images; nothing is spent."""
    places = [part.source for part in data.parts]
    if config.algorithm not in ("moments", "standalone"):
        account.check(places, None)
    if config.algorithm == "moments" and config.resume is None:  # a resumed one has nothing left to send
        if config.secure_sums and is_one_node(config):
            text = "without --partition folders private images are one node; add that, or drop it"
            raise refusal("secure_sums", text)
        account.check(places, terms_of(config, data.parts[0].shape[1:]))


def covered(config: RunConfig, data: RunData) -> RunData:
    """Returns the data of a run; of a private one without counts, and without real images unless public."""
    if not is_private(config):
        return data
    test = data.real
    classes = test.class_names if test else ()  # a hub without images may know them from its test images
    parts = [replace(each, class_names=each.class_names or classes) for each in data.parts]
    if test is not None and config.partition != FOLDERS:
        own = test.test_images is not test.images
        test = replace(test, images=test.test_images, labels=test.test_labels) if own else None
    where = "one node" if is_one_node(config) else f"{len(parts)} nodes"
    lines = [f"{visible(config.data)}: private images of {where}"]
    lines.append(unprotected(parts[0].shape[1:], data.num_classes))
    if test is None:
        lines.append("no test images: images are drawn, score and FID are not measured")
    elif config.public_test:
        lines.append("--public-test: the test images count as public; figures and pictures reveal them")
    else:
        lines.append("score and FID are not measured; if anybody may see the test images, add --public-test")
    lines = lines if data.lines else []
    if is_one_node(config) and len(parts) > 1 and (lines or RUN not in os.environ):
        lines.append("node 1 has all images, the others add none; --partition folders gives each its own")
    return replace(data, parts=parts, real=test if config.public_test else None, lines=tuple(lines))


def unprotected(shape: tuple[int, ...], classes: int) -> str:
    """Returns a line about what leaves a node without noise."""
    return (
        f"sent without noise: {shape_text(shape)}, the list of {classes} classes; so that no single image "
        "decides them, use --image-size, --image-channels, and a folder for each class or --num-classes"
    )
