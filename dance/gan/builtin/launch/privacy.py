"""The privacy side of a run: checks of ledgers before it starts, and what it may print, evaluate and show.

A run is refused if it would exceed the limit in a ledger. A standalone run sends nothing, and so never does.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from dance.base.write_text import escape_invisible
from dance.data import ImageData
from dance.gan.builtin.config import HUB, RunConfig
from dance.gan.builtin.data.folders import TEST, Datasets
from dance.gan.builtin.data.node_data import FOLDERS, RunData, is_one_node, is_private
from dance.gan.builtin.data.reading import find_rank
from dance.gan.common.settings import refusal
from dance.gan.one_shot.private import account
from dance.gan.one_shot.private.terms import describe_unprotected, params_of


def check_unprotected(config: RunConfig, images: ImageData | Datasets) -> None:
    """Raises DanceError if a node with a limit is to run without noise, before it sends even a count."""
    if config.is_private or config.algorithm == "standalone":
        return
    if isinstance(images, ImageData):
        account.check([images.source], None)
    else:
        account.check([data.source for number, data in images.items() if number != TEST], None)


def check_budget(config: RunConfig, data: RunData) -> None:
    """Raises DanceError if a private run would exceed a limit; nothing is spent."""
    if not config.is_private or config.resume is not None:  # A resumed one has nothing left to send.
        return
    if config.secure_sums and is_one_node(config):
        raise refusal(
            "secure_sums", "without --partition folders private images are one node; add that, or drop it"
        )
    account.check([part.source for part in data.parts], params_of(config, data.parts[0].shape[1:]))


def redact(config: RunConfig, data: RunData) -> RunData:
    """Removes the counts from a private run's description, and its real images unless they are public."""
    if not is_private(config):
        return data
    # A hub without images of its own knows the class names only from the test images.
    class_names: tuple[str, ...] = ()
    if data.real is not None and data.real.num_classes == data.num_classes:
        class_names = data.real.class_names
    parts = [part if part.class_names else replace(part, class_names=class_names) for part in data.parts]
    test_data = _select_test_data(config, data.real)
    lines = tuple(_describe_private_run(config, data, has_test=test_data is not None))
    return replace(data, parts=parts, real=test_data if config.public_test else None, lines=lines)


def _select_test_data(config: RunConfig, data: ImageData | None) -> ImageData | None:
    """Returns only those images of node 0 that nobody trains on, or None if there are none."""
    if data is None or config.partition == FOLDERS:
        return data
    if data.test_images is data.images:
        return None
    return replace(data, images=data.test_images, labels=data.test_labels)


def _describe_private_run(config: RunConfig, data: RunData, *, has_test: bool) -> Iterator[str]:
    """Yields the lines that this process prints before the run."""
    owners = f"{len(data.parts)} nodes"
    if is_one_node(config):
        owners = "node 1 alone; --partition folders gives each node its own"
    yield f"{escape_invisible(config.data)}: private images of {owners}"
    yield describe_unprotected(data.parts[0].shape[1:], data.num_classes)
    if find_rank(config) not in (None, HUB):
        return
    if not has_test:
        yield "no test images: images are drawn, score and FID are not measured"
    elif config.public_test:
        yield "--public-test: the test images count as public; figures and pictures reveal them"
    else:
        yield "score and FID are not measured; if anybody may see the test images, add --public-test"
