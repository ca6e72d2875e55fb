"""A node's two steps: to say what kinds of images it has, and to train its generator by the hub's plan."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

import dance
from dance.base.files import claimed
from dance.base.write_text import visible
from dance.codecs.packet import Packet
from dance.data import ImageData, load
from dance.data.images import in_a_line, shape_text
from dance.distributed.exchange import SimulatedExchange
from dance.errors import DanceError
from dance.gan.algorithms.base import Algorithm
from dance.gan.algorithms.experts import Experts
from dance.gan.algorithms.experts.experts import EXPERT, HUB, KINDS, SUMMARY_SEED, WEIGHT
from dance.gan.algorithms.experts.summary import Summary, summarise, thumbnail_shape, thumbnails
from dance.gan.algorithms.moments import account
from dance.gan.by_hand.container import File, read, writable, write
from dance.gan.by_hand.mail import Mail
from dance.gan.by_hand.terms import IMAGES, Terms, about_images, check_name, images_of, terms_of
from dance.gan.config import RunConfig
from dance.gan.config.device import check_device
from dance.gan.config.settings import ExpertsConfig
from dance.gan.config.validation import validate
from dance.gan.metrics import Evaluator
from dance.gan.models.build import doubt
from dance.gan.models.torch_defaults import plain_torch
from dance.gan.nodes.network import NONE, content
from dance.gan.nodes.parts import NodeData, RunData, fit_of
from dance.gan.output import checkpoint
from dance.gan.output.progress import say
from dance.gan.runner.engine import Result
from dance.gan.runner.resuming import Start
from dance.gan.runner.stopping import stopping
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
        data: The images: a path, the name of a data set, or loaded ones.
        name: The name of the node.
        out: The file to write.
        config: How images are converted (`image_size` and the like); other settings are ignored.

    Returns:
        The path of the file.

    Raises:
        ValueError: The name or a setting is invalid.
        DanceError: The images cannot be read or have a privacy limit, or `out` cannot be written.
    """
    check_name(name)
    out = writable(out)
    config = config or RunConfig()
    validate(config, world_size=False)
    images = _images(data, config)
    say(f"{visible(name)}: {in_a_line(images)}")
    if warning := doubt(replace(config, model="dcgan"), images.shape):  # the hub chooses the model
        say(warning)
    with threads_of_torch(1):
        centres, counts = summarise(thumbnails(images.images), KINDS, SUMMARY_SEED)
    about = {"name": name, "images": len(images.images), **about_images(images, config)}
    write(out, "summary", about, [dance.encode(centres, CENTRES), dance.encode(counts, NONE)])
    return out


def summary_in(file: File, shape: tuple[int, int, int], first: int = 0) -> tuple[Packet, Packet]:
    """Returns the centres and the counts in a summary, or in a plan from packet number `first` on."""
    channels, height, width = thumbnail_shape(shape)
    counts = file.packet(first + 1, NONE, (KINDS,))
    if float(content(counts).min()) < 0:
        raise file.wrong("it counts fewer than no images")
    return file.packet(first, CENTRES, (KINDS, channels * height * width)), counts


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
        data: The images of which the summary was made.
        out: The file to write the generator to.
        folder: Where checkpoints and pictures go; None: `out` with the suffix .run.
        threads: Torch threads.
        device: As in `RunConfig`.

    Returns:
        The result. If it is `interrupted`, rounds are left and `out` is not written.

    Raises:
        ValueError: An argument is invalid.
        DanceError: The plan is damaged or for other images, these have a privacy limit, or writing fails.
    """
    if threads < 1:
        raise ValueError(f"--threads: expected at least 1, got {threads}")
    check_device(device)
    file = read(plan, "plan")
    terms = terms_of(file)
    terms = replace(terms, config=replace(terms.config, device=device))
    images = _images(data, images_of(file, terms.shape))
    say(f"{visible(terms.name)}: {in_a_line(images)}")
    out = writable(out)
    home = Path(folder).expanduser() if folder is not None else out.with_suffix(".run")
    if home == out:
        raise ValueError(f"--out: {out} is the name of the folder for checkpoints; end it in .generator")
    own = replace(terms.config, algorithm="standalone", d_nodes=1, experts=ExpertsConfig(), codecs={})
    own = replace(own, data=images.name, out=str(home), threads=threads, simulate=True)
    own = replace(own, d_optimizer=terms.config.choose_d_optimizer())
    session = os.urandom(7).hex()
    with claimed(home, session, say), threads_of_torch(1):
        part = NodeData(images=images.images, labels=None)
        exchange = SimulatedExchange(1)
        node = _Node(own, exchange, terms, part, file)
        _check(images, node.experts.summaries[terms.number], file, terms)
        start = checkpoint.latest(home, 0)
        if start is not None and checkpoint.load(start, 0).meta["algorithm"].get("plan") != file.digest:
            start = None  # of another plan: it is set aside
        if start is not None:
            own = replace(own, resume=str(home))
        run_data = RunData(parts=[part], real=images, num_classes=0, lines=())
        with stopping() as stop:
            torch.set_num_threads(threads)
            begun = None if start is None else Start(start)
            training = _Training(own, exchange, run_data, node, stop, start=begun, session=session)
            training.title = terms.name
            training.train()
        if not training.interrupted:
            about = terms.about() | {each: file.about.get(each) for each in IMAGES}
            write(out, "generator", about, [node.generator(training.done)])
    return Result(
        folder=home, rounds=training.done, interrupted=training.interrupted, summary=training.summary
    )


class _Training(Training):
    """Draws images at every evaluation, and scores none: a score would need images that D has not seen."""

    def _evaluator(self, real: ImageData | None) -> Evaluator | None:
        return None

    def _write_sent(self) -> None:
        """Writes nothing: what is sent are the files that `dance by-hand show` explains."""


class _Node(Algorithm):
    """A node of experts as the only one of a run, so that it draws, reports and saves like any other run."""

    def __init__(
        self, config: RunConfig, exchange: SimulatedExchange, terms: Terms, part: NodeData, plan: File
    ) -> None:
        super().__init__(config, exchange, [part])
        self.plan, self.number = plan.digest, terms.number
        weights = plan.packet(0, NONE, (KINDS,))
        if float(content(weights).min()) < 0:
            raise plan.wrong("a weight is negative")
        num_nodes = len(terms.names)
        self.mail = Mail(num_nodes + 1, self.number, {(HUB, self.number, WEIGHT): weights})
        # Of the other nodes only the shape of their images matters here.
        elsewhere = NodeData(images=torch.empty(part.shape, device="meta"))
        parts = [part if number == self.number else elsewhere for number in range(1, num_nodes + 1)]
        self.experts = Experts(terms.config, self.mail, parts)
        self.experts.plan()
        self.generators = {0: self.experts.generators[self.number]}
        self.discriminators = {0: self.experts.discriminators[self.number]}

    def round(self, round_index: int) -> None:
        self.experts.round(round_index)

    def generator(self, rounds: int) -> Packet:
        """Returns the message with the generator after all rounds."""
        self.experts.collect(rounds, "end")
        return self.mail.sent[self.number, HUB, EXPERT]

    def state(self, node: int) -> tuple[dict[str, Tensor], dict[str, Any]]:
        tensors, meta = self.experts.state(self.number)
        return tensors, {**meta, "plan": self.plan}

    def restore(self, node: int, tensors: Mapping[str, Tensor], meta: Mapping[str, Any]) -> None:
        self.experts.restore(self.number, tensors, meta)


def _images(data: str | Path | ImageData, config: RunConfig) -> ImageData:
    images = data if isinstance(data, ImageData) else load(data, fit_of(config))
    account.check([images.source], None)
    return images


def _check(images: ImageData, own: Summary, file: File, terms: Terms) -> None:
    """Raises DanceError unless the images are those of the summary that the plan was made for."""
    centres, counts = map(content, summary_in(file, terms.shape, first=1))
    number = len(images.images)
    if images.shape != terms.shape:
        why = f"they are {shape_text(images.shape)}, and the plan is for {shape_text(terms.shape)}"
    elif number != file.value("images", int):
        why = f"they are {number:,}, and the plan is for {file.about['images']:,}"
    elif (own.counts - counts).abs().sum() > number / 100 or (own.centres - centres).abs().max() > _ROUNDED:
        why = "they are of other kinds"
    else:
        return
    raise DanceError(
        f"the images in {visible(images.name)} are not those that {visible(terms.name)} has summed up: "
        f"{why}; give the same --data as for `dance by-hand summary` and the plan of this node, or begin "
        "again with a summary of these images"
    )


@contextmanager
def threads_of_torch(number: int) -> Iterator[None]:
    """Sums in one order within the block: the same images then give the same summary."""
    before = torch.get_num_threads()
    torch.set_num_threads(number)
    try:
        yield
    finally:
        torch.set_num_threads(before)
