"""The hub's last step: from the nodes' generators, private or not, to the folder of a run."""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path

import torch

from dance.base.files import claimed, write_atomic
from dance.base.write_text import visible
from dance.data import ImageData, load
from dance.data.images import shape_text
from dance.errors import DanceError
from dance.gan.algorithms.base import Algorithm
from dance.gan.algorithms.experts import Experts
from dance.gan.algorithms.experts.experts import EXPERT, HUB
from dance.gan.algorithms.moments.terms import promise
from dance.gan.by_hand.container import File, read
from dance.gan.by_hand.hub import alike, by_name, hub_of
from dance.gan.by_hand.node import threads_of_torch
from dance.gan.by_hand.private import KIND as PRIVATE
from dance.gan.by_hand.private import merged
from dance.gan.by_hand.terms import images_of, size, terms_of
from dance.gan.metrics import Evaluation, Evaluator
from dance.gan.metrics.network import BATCH
from dance.gan.models.build import generator
from dance.gan.models.torch_defaults import plain_torch
from dance.gan.nodes.parts import fit_of
from dance.gan.output import checkpoint
from dance.gan.output.gallery import Gallery
from dance.gan.output.progress import say
from dance.gan.output.report import RunWriter
from dance.gan.output.trained import export, load_generator
from dance.gan.runner.training import in_words


@dataclass(frozen=True, kw_only=True)
class Joined:
    """A run's folder, the nodes whose generators it has and those that are missing, with `share` in all.

    evaluation: how the images that it draws compare with real ones; None without real ones.
    """

    folder: Path
    names: tuple[str, ...]
    missing: tuple[str, ...]
    share: float
    evaluation: Evaluation | None = None


def join(
    generators: Iterable[str | Path], out: str | Path, *, data: str | Path | ImageData | None = None
) -> Joined:
    """Merges the nodes' generators into one, in a folder for `load_generator` and `dance sample`.

    Generators that were merged there before are kept, so that a late one can be added alone.

    Args:
        generators: Files of `train`, or of `private`.
        out: The folder of the run.
        data: Real images at the hub to evaluate on; they are converted as at the nodes. Beside private
            generators they count as public: the figures depend on them, but no picture shows them.

    Returns:
        The nodes that are there and missing, and the evaluation.

    Raises:
        ValueError: The images of `data` have another shape.
        DanceError: A file is damaged or does not fit the others, or `out` cannot be written.
    """
    paths = [*generators]
    return _join(paths, PRIVATE if paths and read(paths[0]).kind == PRIVATE else "generator", out, data)


def join_private(files: Sequence[str | Path], out: str | Path) -> tuple[str, ...]:
    """Does what `join` does, for files of `private` only.

    Args:
        files: The files that the nodes have sent.
        out: The folder of the run.

    Returns:
        The names of all nodes in the run.

    Raises:
        DanceError: As `join`, and for a file of another kind.
    """
    return _join(files, PRIVATE, out, None).names


@plain_torch()
def _join(
    paths: Sequence[str | Path], kind: str, out: str | Path, data: str | Path | ImageData | None
) -> Joined:
    new, out, private = [read(path, kind) for path in paths], Path(out).expanduser(), kind == PRIVATE
    if not new:
        raise DanceError("no generator to join; name the files that the nodes have sent")
    with claimed(out, os.urandom(7).hex(), say), threads_of_torch(1):
        kept = [read(path, kind) for path in sorted((out / "checkpoints").glob(f"node-*.{kind}"))]
        kept = [file for file in kept if file.about.get("run") == new[0].about.get("run")]
        given = dict(sorted(by_name([*kept, *new]).items()))
        names, share = tuple(given) if private else _plan_of(given, new[0]), 0.0
        shape, span = alike([*given.values()])
        real = None if data is None else _real(data, new[0], shape)
        hub: Algorithm
        classes: tuple[str, ...] = ()
        if private:
            hub, classes = merged([*given.values()])
        else:
            hub, share = _experts(given, new[0])
        config = replace(hub.config, out=str(out), data=", ".join(names), simulate=True)
        writer = RunWriter(out, config.to_json(), resume_round=config.rounds if kept else None)
        if writer.set_aside is not None:
            say(f"the earlier run in {out} is now in {writer.set_aside}")
        tensors, meta = hub.state(HUB)
        images = {"shape": list(shape), "class_names": list(classes), "range": span and list(span)}
        head = {"algorithm": meta, "config": config.to_json(), "images": images, "seconds": 0.0}
        checkpoint.save(
            out / "checkpoints", HUB, tensors, head, round=config.rounds, num_nodes=len(names) + 1
        )
        for name, file in given.items():
            mark = file.digest[:16] if private else f"{names.index(name) + 1:03d}"
            write_atomic(out / "checkpoints" / f"node-{mark}.{kind}", file.raw)
        gallery = Gallery(writer=writer, class_names=classes, real=None if private else real)
        gallery.at_end(hub)
        if real is not None or private:
            gallery.at_evaluation(hub, config.rounds)
        try:
            export(load_generator(out), out)
        except Exception as error:  # as at the end of every run
            say(f"{out / 'generator.pt2'} is not written: {in_words(error)}")
        evaluation = None if real is None else _evaluated(hub, real)
        missing = tuple(name for name in names if name not in given)
        about = {
            "algorithm": config.algorithm,
            "data": config.data,
            "rounds": config.rounds,
            "missing": missing,
        }
        about |= promise(replace(config, public_test=real is not None)) if private else {}
        writer.summary(about | ({} if evaluation is None else asdict(evaluation)))
    there = tuple(name for name in names if name in given)
    return Joined(folder=out, names=there, missing=missing, share=share, evaluation=evaluation)


def _plan_of(given: Mapping[str, File], newest: File) -> tuple[str, ...]:
    """Returns the names of all nodes of a plan. Raises DanceError for a generator of another one."""
    first = terms_of(newest)
    for name, file in given.items():
        if replace(terms_of(file), number=first.number, share=first.share) != first:
            raise DanceError(
                f"{visible(file.path)} is of another plan than {visible(newest.path)}; join those of one "
                f"plan, and let {visible(name)} train with that one"
            )
    return first.names


def _experts(given: Mapping[str, File], newest: File) -> tuple[Experts, float]:
    """Returns the hub with these generators of one plan, and the share of the images of missing nodes."""
    first, came = terms_of(newest), [(terms_of(file), file) for file in given.values()]
    config, count = first.config, len(first.names)
    numel = size(generator, config, first.shape)
    packets = {(terms.number, HUB, EXPERT): file.packet(0, first.codec, (numel,)) for terms, file in came}
    share = max(0.0, 1.0 - sum(terms.share for terms, _ in came)) if len(came) < count else 0.0
    hub = hub_of(config, packets, first.shape, [config.batch_size] * count)
    hub.shares = [share / max(1, count - len(came))] * count
    for terms, _ in came:
        hub.shares[terms.number - 1] = terms.share
    hub.collect(config.rounds, "end")
    hub.finish(say)
    return hub, share


def _real(data: str | Path | ImageData, file: File, shape: tuple[int, int, int]) -> ImageData:
    """Returns the hub's real images. Raises ValueError for those of another shape."""
    images = data if isinstance(data, ImageData) else load(data, fit_of(images_of(file, shape)))
    if images.shape != shape:
        raise ValueError(
            f"--data: images in {visible(images.name)} are {shape_text(images.shape)}, and the generators "
            f"draw {shape_text(shape)}; give images like those at the nodes"
        )
    return images


def _evaluated(hub: Algorithm, real: ImageData) -> Evaluation:
    evaluator = Evaluator(real, on_training=say)
    batches = iter(torch.split(hub.sample(evaluator.num_images), BATCH))
    return evaluator.evaluate(lambda _: next(batches))
