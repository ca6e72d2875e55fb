"""`learn`: trains a site's network, scores it beside one without samples, and writes it."""

from __future__ import annotations

import os
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from statistics import fmean
from typing import Any

import torch
from torch import Tensor, nn

from dance.base.changes import change_files, locate_lock
from dance.base.progress import track_progress
from dance.base.transcript import say
from dance.base.write_text import print_rows
from dance.data import FolderIndex
from dance.data.sites.layout import is_table
from dance.gan.common.devices import choose_device
from dance.gan.common.rows import join_rows
from dance.gan.common.torch_defaults import plain_torch, seeded
from dance.gan.fitting.failures import find_failures
from dance.gan.fitting.history import History
from dance.gan.learning.config import LearnConfig, make_config
from dance.gan.learning.model import About, SiteModel, load_model, save_model
from dance.gan.learning.own_images import find_style, index_new_images
from dance.gan.learning.predicting import locate_predictions, write_predictions
from dance.gan.learning.recipe import Recipe, has_masks, open_run
from dance.gan.styled.crossing import join_names
from dance.gan.styled.runs import RunInfo, SiteInfo, load_network
from dance.gan.styled.students import (
    Batch,
    Examples,
    Student,
    count_rows,
    from_bytes,
    score_predictions,
    step_on_batches,
)

_MIN_RELIABLE_IMAGES = 10  # of a class
_MIN_USEFUL_SCORE = 0.25


@dataclass(frozen=True)
class ClassResult:
    """A class's recall, or its Dice for masks, on ``count`` held-out images that show it."""

    class_name: str
    with_samples: float
    without_samples: float | None  # None without `compare`, or if the site has nothing to train on
    count: int


@dataclass(frozen=True)
class Learned:
    """The result of `learn`.

    Attributes:
        network: The network of the file, on the CPU.
        class_names: The classes in the order of its logits.
        scores: For each class with held-out images, its ``class_name``, ``with_samples``,
            ``without_samples`` and ``count``. A file that was reused has none.
    """

    network: nn.Module
    class_names: Sequence[str]
    scores: Sequence[ClassResult] = ()


@plain_torch()
def learn(run: str | Path, folder: str | Path, **settings: Any) -> Learned:
    """Trains a site's own classifier or segmenter on samples and on its images, as `dance learn` does.

    The network resizes its input to the size of its training, so crop or pad oblong images to a square first,
    as the run did. It returns logits in the order of the run's classes, and a segmenter does so for each
    pixel. The file's about.json, which ``extra_files`` of ``torch.export.load`` reads, has their names.

    Without a test folder, the scores are of the images that the run has held out. A site with under 50
    images, or a run without scores, has none. A site without masks of its own also gets a segmenter.

    With ``predict``, a table gets each image's class and all probabilities. A mask covers the whole image;
    unless the run pads, the network sees an oblong one in overlapping squares. A picture's mask has the
    picture's size. That of a slice of DICOM or NIfTI has the run's size on its short edge, or is padded like
    the slice.

    Args:
        run: The folder of a run of `dance fit` with labels or masks, or a site's copy of it.
        folder: The site's real images.
        settings: The other fields of `LearnConfig`, such as ``out``, ``site`` and ``predict``.

    Returns:
        The network that it has written to ``out``, and its scores.

    Raises:
        ValueError: A setting is invalid, ``out`` exists, or a folder does not suit the run.
        DanceError: A folder or the run cannot be read, or a file cannot be written. Then none is.

    Example::

        learned = dance.gan.learn("run", "lab-a", out="model.pt2")
        classes = learned.network(images).argmax(1)
    """
    config = make_config(run, folder, **settings)
    device = choose_device(config.device, None)
    info = open_run(config.run)
    site = find_style(config, info)
    out = Path(config.out)
    segments = has_masks(config)
    results = None if config.predict is None else locate_predictions(out, config.predict, segments=segments)
    only_predicts = out.exists() and not locate_lock(out).exists()  # several folders may then go at once
    lines = []
    with change_files(results if results and only_predicts else out) as change:
        if out.exists() and results is None:
            raise ValueError(f"--out: {out} exists; choose another, or remove it first")
        if config.predict is not None and results is not None:
            if results.is_file():
                raise ValueError(f"--predict: {results} exists; remove it first")
            new_images = index_new_images(config, config.predict, info, site)
            results_path = change.add_folder(results) if segments else change.add(results)
        if out.exists():
            network, about = _reuse_model(config, info, site)
            learned = Learned(network, about.class_names)
        else:
            learned, about = _train_and_score(config, info, device, change.add(out))
            lines.append(f"the network, for torch.export.load: {out}")
        if config.predict is not None:
            root = _find_root(config.predict, new_images)
            count = write_predictions(learned.network, about, new_images, root, results_path, pad=info.pad)
            lines.append(f"the predictions for {count:,} images: {results}")
    for line in lines:
        say(line)
    return learned


def _find_root(folder: str, index: FolderIndex) -> Path:
    """Returns the folder at which the names of the predicted files begin."""
    if not is_table(folder):
        return Path(folder).absolute()
    return Path(os.path.commonpath([os.path.dirname(x.page.path) for x in (*index.train, *index.test)]))


def _reuse_model(config: LearnConfig, info: RunInfo, site: SiteInfo) -> tuple[nn.Module, About]:
    network, about = load_model(Path(config.out))
    if (about.run, about.site, about.segments) != (info.number, site.name, has_masks(config)):
        raise ValueError(f"--out: {config.out} is of another run, site or task; choose another")
    say(f"using the network in {config.out}; to train a new one, choose another --out")
    return network, about


def _train_and_score(
    config: LearnConfig, info: RunInfo, device: torch.device, out: Path
) -> tuple[Learned, About]:
    recipe = Recipe(config)
    _announce(config, info, recipe)
    held_out = recipe.own.held_out
    model = _train(config, recipe, recipe.draw_batches(), device, "training")
    shape = [info.channels, info.image_size, info.image_size]
    about = About(info.number, recipe.site.name, recipe.class_names, recipe.segments, shape)
    save_model(model, about, out)
    scores = []
    if held_out is not None:
        scores = _score(model, held_out, recipe.class_names)
    if config.compare and held_out is not None and recipe.own.train is not None:
        rival = _train(config, recipe, recipe.draw_without_samples(), device, "training without samples")
        rival_scores = _score(rival, held_out, recipe.class_names)
        scores = [
            replace(x, without_samples=y.with_samples) for x, y in zip(scores, rival_scores, strict=True)
        ]
    _print_scores(scores, recipe)
    return Learned(model, recipe.class_names, scores), about


def _announce(config: LearnConfig, info: RunInfo, recipe: Recipe) -> None:
    run = Path(config.run)
    net, step = load_network(run, info)
    for text in find_failures(net, info, History.read(run, info), step).describe(run):
        say(f"warning: {text}")
    if recipe.own.train is None:
        say(f"warning: {config.folder} has no masks, so only samples teach; --mask-files names masks")
    kind = "segmenter" if recipe.segments else "classifier"
    count = len(recipe.own.train.images) if recipe.own.train else 0
    changes = "turned" if recipe.symmetry.turns else "mirrored" if recipe.symmetry.mirrors else "not mirrored"
    colours = "standardized" if recipe.standardizes else "kept"
    say(
        f"{recipe.site.name}: training a {kind} on samples and on {count:,} real images; they are "
        f"{changes}, and their colours are {colours}"
    )


def _train(
    config: LearnConfig, recipe: Recipe, batches: Iterable[Batch], device: torch.device, title: str
) -> SiteModel:
    channels = recipe.own.images.images.shape[1]
    with seeded(config.seed, device):
        student = Student(channels, len(recipe.class_names), segments=recipe.segments).to(device)
        for _ in track_progress(step_on_batches(student, batches, config.steps), config.steps, title):
            pass
    model = SiteModel(recipe.colours, student.cpu(), recipe.symmetry, recipe.side)
    return model.requires_grad_(False).eval()


def _score(model: SiteModel, examples: Examples, class_names: Sequence[str]) -> list[ClassResult]:
    count = count_rows(len(class_names), examples.images.shape[2], examples.segments)
    batches: Sequence[Tensor] = torch.split(examples.images, count)
    [predictions] = join_rows([model(from_bytes(images)).argmax(1)] for images in batches)
    classes = range(int(examples.segments), len(class_names))
    targets = examples.targets.view(len(examples.targets), -1)
    return [
        ClassResult(class_names[label], score, None, int((targets == label).any(1).sum()))
        for label, score in zip(
            classes, score_predictions(predictions, examples.targets, classes), strict=True
        )
        if score is not None
    ]


def _print_scores(scores: Sequence[ClassResult], recipe: Recipe) -> None:
    def format_share(share: float | None) -> str:
        return "-" if share is None else f"{share:.0%}"

    if scores:
        rival_shares = [x.without_samples for x in scores if x.without_samples is not None]
        means = (fmean(x.with_samples for x in scores), fmean(rival_shares) if rival_shares else None)
        rows = [*scores, ClassResult("mean", *means, sum(x.count for x in scores))]
        measure = "Dice" if recipe.segments else "recall"
        print_rows(
            ["class", f"{measure} with samples", "without samples", "held-out images"],
            [
                [x.class_name, format_share(x.with_samples), format_share(x.without_samples), str(x.count)]
                for x in rows
            ],
        )
    if weak_names := [x.class_name for x in scores if x.with_samples < _MIN_USEFUL_SCORE]:
        say(f"warning: the network misses most of {join_names(weak_names)}; do not rely on it for those")
    if rough_names := [x.class_name for x in scores if x.count < _MIN_RELIABLE_IMAGES]:
        say(f"rough, from under {_MIN_RELIABLE_IMAGES} images: {join_names(rough_names)}")
    tested_names = {x.class_name for x in scores}
    if names := [name for name in recipe.class_names[recipe.segments :] if name not in tested_names]:
        say(f"not tested, since no held-out image shows them: {join_names(names)}; test them before any use")
