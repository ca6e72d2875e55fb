"""The privacy side of a run: checks of ledgers before it starts, and what it may print, evaluate and show."""

from __future__ import annotations

import os
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

from dance.base.write_text import visible
from dance.data import ImageData
from dance.data.sources import names
from dance.gan.algorithms.moments import account
from dance.gan.algorithms.moments.terms import params_of, unprotected
from dance.gan.config import RunConfig, under_torchrun
from dance.gan.config.settings import refusal
from dance.gan.nodes.node_data import FOLDERS, Folders, RunData, is_one_node, is_private
from dance.gan.runner.agreement import RUN


def own_name(config: RunConfig, data: ImageData) -> ImageData:
    """Returns a caller's images, in a private run under a name that no public dataset has."""
    if not config.spec.private:
        return data
    if RUN in os.environ:  # the launching process has read them, and its config says whether they are public
        return replace(data, name=config.data)
    return replace(data, name=f"own {data.name}") if data.name in names() else data


def check_before_reading(config: RunConfig, node: int, given: ImageData | Folders | None = None) -> None:
    """Raises DanceError if a node with a limit is to run without noise, before it sends even a count."""
    root, number = Path(config.data).expanduser(), node - config.num_nodes + config.d_nodes + 1
    if config.spec.private or config.spec.pooled:
        return
    if given is not None:
        account.check(
            [each.source for each in (given.nodes.values() if isinstance(given, Folders) else [given])], None
        )
    elif root.exists():
        if config.partition != FOLDERS:
            account.check([None if config.data in names() else root], None)
        elif number > 0:
            account.check([root / f"node-{number}" if any(root.glob("node-*")) else root], None)


def check_limits(config: RunConfig, data: RunData) -> None:
    """Raises DanceError if a run of any algorithm would exceed a privacy limit; nothing is spent."""
    places = [part.source for part in data.parts]
    if not (config.spec.private or config.spec.pooled):
        account.check(places, None)
    if config.spec.private and config.resume is None:  # a resumed one has nothing left to send
        if config.secure_sums and is_one_node(config):
            text = "without --partition folders private images are one node; add that, or drop it"
            raise refusal("secure_sums", text)
        account.check(places, params_of(config, data.parts[0].shape[1:]))


def redact(config: RunConfig, data: RunData) -> RunData:
    """Returns a run's data; for a private run without counts, and without real images unless public."""
    if not is_private(config):
        return data
    test = data.real
    classes = test.class_names if test and test.num_classes == data.num_classes else ()  # for a hub alone
    parts = [replace(each, class_names=each.class_names or classes) for each in data.parts]
    if test is not None and config.partition != FOLDERS:
        own = test.test_images is not test.images
        test = replace(test, images=test.test_images, labels=test.test_labels) if own else None
    shown = test if config.public_test else None
    return replace(
        data, parts=parts, real=shown, lines=tuple(_lines(config, data, has_test=test is not None))
    )


def _lines(config: RunConfig, data: RunData, *, has_test: bool) -> Iterator[str]:
    """Yields the lines that this process prints before the run; of local processes only the hub prints."""
    is_hub = not under_torchrun() or os.environ["RANK"] == "0"
    if not is_hub and RUN in os.environ:
        return
    where = f"{len(data.parts)} nodes"
    if is_one_node(config):
        where = "node 1 alone; --partition folders gives each node its own"
    yield f"{visible(config.data)}: private images of {where}"
    yield unprotected(data.parts[0].shape[1:], data.num_classes)
    if not is_hub:
        return
    if not has_test:
        yield "no test images: images are drawn, score and FID are not measured"
    elif config.public_test:
        yield "--public-test: the test images count as public; figures and pictures reveal them"
    else:
        yield "score and FID are not measured; if anybody may see the test images, add --public-test"
    if not config.public_test and any(config.folder.glob("**/real.png")):
        yield f"{visible(config.folder)} holds real images of an earlier run; delete them before you share it"
