"""A node's two offline steps: summarising its images, and training its generator by the hub's plan."""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from torch import Tensor

import dance
from dance.base.files import claimed
from dance.base.threads import torch_threads
from dance.base.write_text import visible
from dance.codecs.packet import Packet
from dance.data import ImageData, load
from dance.data.images import in_a_line, shape_text
from dance.distributed.exchange import SimulatedExchange
from dance.errors import DanceError
from dance.gan.algorithms.base import Algorithm
from dance.gan.algorithms.experts.experts import EXPERT
from dance.gan.algorithms.experts.node import Expert
from dance.gan.algorithms.experts.summary import (
    CLUSTERS,
    SUMMARY_SEED,
    Summary,
    summarise,
    thumbnail_shape,
    thumbnails,
)
from dance.gan.algorithms.moments import account
from dance.gan.algorithms.standalone import local_round
from dance.gan.by_hand.container import File, read, writable, write
from dance.gan.by_hand.terms import (
    IMAGES,
    NodePlan,
    check_name,
    described,
    held_classes,
    images_of,
    plan_in,
    relabelled,
)
from dance.gan.config import RunConfig
from dance.gan.config.process import check_device
from dance.gan.config.settings import ExpertsConfig
from dance.gan.config.validation import validate
from dance.gan.models.build import doubt
from dance.gan.models.gaussians import CODECS
from dance.gan.models.torch_defaults import plain_torch
from dance.gan.nodes.network import HUB, NONE, content, encoded
from dance.gan.nodes.node_data import NodeData, RunData, fit_of
from dance.gan.output import checkpoint
from dance.gan.output.progress import say
from dance.gan.output.trained import RELATIVE
from dance.gan.runner.engine import Result
from dance.gan.runner.resuming import Start
from dance.gan.runner.stopping import Stop
from dance.gan.runner.training import Training

CENTRES = dance.codec("int8")
# Centres come back rounded to 8 bits of values up to 1.
_ROUNDED = 1 / 127


@plain_torch()
def summary(
    data: str | Path | ImageData, name: str, out: str | Path, config: RunConfig | None = None
) -> Path:
    """Writes the summary of a node's images: the means of clusters of at least 100 images each.

    Args:
        data: The images: a path, the name of a dataset, or loaded ones.
        name: The name of the node.
        out: The file to write.
        config: How images are converted (`image_size` and the like), and `conditional`, which adds the names
            of their classes. Other settings are ignored.

    Returns:
        The path of the file.

    Raises:
        ValueError: The name or a setting is invalid.
        DanceError: The images cannot be read or have a privacy limit, or `out` cannot be written.

    Example::

        summary("photos", "clinic-a", "clinic-a.summary", RunConfig(image_size=32))
    """
    check_name(name)
    out = writable(out)
    config = config or RunConfig()
    validate(replace(config, conditional=False), world_size=False)
    images = images_in(data, config)
    say(f"{visible(name)}: {in_a_line(images)}")
    if warning := doubt(replace(config, model="dcgan"), images.shape):  # the hub chooses the model
        say(warning)
    with torch_threads(1):
        centres, counts = summarise(thumbnails(images.images), CLUSTERS, SUMMARY_SEED)
    about = {"name": name, "images": len(images.images), **described(images, config)}
    about |= {"classes": held_classes(images)} if config.conditional else {}
    write(out, "summary", about, [dance.encode(centres, CENTRES), dance.encode(counts, NONE)])
    return out


def summary_in(file: File, shape: tuple[int, int, int], first: int = 0) -> tuple[Packet, Packet]:
    """Returns the centres and the counts in a summary, or in a plan from packet number `first` on."""
    channels, height, width = thumbnail_shape(shape)
    counts = file.packet(first + 1, NONE, (CLUSTERS,))
    if float(content(counts).min()) < 0:
        raise file.wrong("a count of images is negative")
    return file.packet(first, CENTRES, (CLUSTERS, channels * height * width)), counts


def weights_in(plan: File) -> Tensor:
    """Returns a plan's sampling weight for each cluster of its node."""
    weights = content(plan.packet(0, NONE, (CLUSTERS,)))
    if float(weights.min()) < 0:
        raise plan.wrong("a weight is negative")
    return weights


@plain_torch()
def train(
    plan: str | Path,
    data: str | Path | ImageData,
    out: str | Path,
    *,
    folder: str | Path | None = None,
    threads: int = 1,
    device: str = "cpu",
) -> Result:
    """Trains a node's generator according to its plan. After a stop the same call resumes.

    Args:
        plan: The file that the hub has sent.
        data: The images that the summary was made from.
        out: The file to write the generator to.
        folder: Where checkpoints and pictures go; None: `out` with the suffix .run.
        threads: Torch threads.
        device: As in `RunConfig`.

    Returns:
        The result. If it is `interrupted`, rounds are left and `out` is not written.

    Raises:
        ValueError: An argument is invalid.
        DanceError: The plan is damaged or for other images, these have a privacy limit, or writing fails.

    Example::

        train("plans/clinic-a.plan", "photos", "clinic-a.generator")
    """
    if threads < 1:
        raise ValueError(f"--threads: expected at least 1, got {threads}")
    check_device(device)
    file = read(plan, "plan")
    terms = plan_in(file)
    terms = replace(terms, config=replace(terms.config, device=device))
    images = images_in(data, images_of(file, terms.shape))
    say(f"{visible(terms.name)}: {in_a_line(images)}")
    images = relabelled(images, terms.classes) if terms.classes else images
    out = writable(out)
    home = Path(folder).expanduser() if folder is not None else out.with_suffix(".run")
    if home == out:
        raise ValueError(f"--out: {out} is the name of the folder for checkpoints; end it in .generator")
    own = replace(terms.config, algorithm="standalone", d_nodes=1, experts=ExpertsConfig(), codecs={})
    own = replace(own, data=images.name, out=str(home), threads=threads, simulate=True)
    own = replace(own, d_optimizer=terms.config.choose_d_optimizer())
    session = os.urandom(7).hex()
    with claimed(home, session, say), torch_threads(1):
        expert = Expert(terms.config, NodeData(images=images.images, labels=images.labels), terms.number)
        _check(images, expert.summary, file, terms)
        if terms.config.experts.plan != "none":
            expert.follow(weights_in(file))
        start, saved = None, checkpoint.latest(home, 0)
        # The checkpoints of another plan are set aside.
        if saved is not None and checkpoint.load(saved, 0).meta["algorithm"].get("plan") == file.digest:
            start, own = Start(saved), replace(own, resume=str(home))
        run_data = RunData(parts=[expert.data], real=images, num_classes=len(terms.classes))
        node = _Node(own, expert, file.digest)
        with Stop() as stop, torch_threads(threads):
            result = Training(
                own, run_data, node, stop, start=start, session=session, offline=terms.name
            ).train()
        if not result.interrupted:
            with torch_threads(threads):
                change = expert.change(terms.codec)
            packet = encoded(change, terms.codec, own.seed, result.rounds, terms.number, f"{EXPERT}.{HUB}")
            about = terms.about() | {each: file.about.get(each) for each in IMAGES}
            sketches = [dance.encode(each, CODECS[name]) for name, each in expert.fitted.items()]
            write(out, "generator", {**about, RELATIVE: True}, [packet, *sketches])
    return result


class _Node(Algorithm):
    """An expert as the only node of a run, so that it writes pictures, metrics and checkpoints as usual."""

    def __init__(self, config: RunConfig, expert: Expert, plan: str) -> None:
        super().__init__(config, SimulatedExchange(1), [expert.data])
        self.generators[0], self.discriminators[0], self._plan = expert.g, expert.d, plan

    def round(self, round_index: int) -> None:
        local_round(self.generators[0], self.discriminators[0], round_index)

    def state(self, node: int) -> tuple[dict[str, Tensor], dict[str, Any]]:
        return super().state(node)[0], {"plan": self._plan}

    def restore(self, node: int, tensors: Mapping[str, Tensor], meta: Mapping[str, Any]) -> None:
        super().restore(node, tensors, {})


def images_in(data: str | Path | ImageData, config: RunConfig) -> ImageData:
    images = data if isinstance(data, ImageData) else load(data, fit_of(config))
    account.check([images.source], None)
    return images


def _check(images: ImageData, own: Summary, file: File, terms: NodePlan) -> None:
    """Raises DanceError unless the images are those of the summary that the plan was made for."""
    centres, counts = map(content, summary_in(file, terms.shape, first=1))
    number = len(images.images)
    if images.shape != terms.shape:
        why = f"they are {shape_text(images.shape)}, and the plan is for {shape_text(terms.shape)}"
    elif number != file.value("images", int):
        why = f"they are {number:,}, and the plan is for {file.about['images']:,}"
    elif (own.counts - counts).abs().sum() > number / 100 or (own.centres - centres).abs().max() > _ROUNDED:
        why = "their clusters differ"
    else:
        return
    raise DanceError(
        f"the images in {visible(images.name)} are not those that {visible(terms.name)} has summarised: "
        f"{why}; give the same --data as for `dance by-hand summary` and the plan of this node, or start "
        "again with a summary of these images"
    )
