"""`evaluate`: scores runs, generators and sets of images by DINOv2, with all real images on one machine.

A *source* is anything that gives generated images. It is compared with a *reference* set of real images. A
*control* set of other real images is scored in the same way, and shows the best scores to expect.
"""

from __future__ import annotations

import hashlib
import math
import os
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Literal

import torch
from torch import Tensor

from dance.base.progress import track_progress
from dance.data import Fit, ImageData, load
from dance.data.common.download import cache_dir
from dance.data.common.images import format_count, format_shape
from dance.data.common.value_range import UnclearRangeError, check_range
from dance.data.sets.sources import BUILT_IN, list_dataset_names
from dance.data.surveys import find_test_folder
from dance.errors import DanceError, NonFiniteError
from dance.gan.builtin.config import RunConfig
from dance.gan.builtin.config.data_paths import make_placeholder
from dance.gan.builtin.data.node_data import FOLDERS, is_private
from dance.gan.builtin.output import checkpoint
from dance.gan.common.devices import choose_device
from dance.gan.common.pictures import are_points, sheets_png
from dance.gan.common.pretrained import DINOV2, WEIGHTS
from dance.gan.common.settings import format_flag
from dance.gan.common.stored import read_stored, write_stored
from dance.gan.common.torch_defaults import plain_torch
from dance.gan.common.trained import PROGRAM, TrainedGenerator
from dance.gan.loading import load_generator
from dance.gan.scores.copies import MIN_RELIABLE_IMAGES, drop_repeats, find_feature_copies
from dance.gan.scores.distances import MIN_IMAGES
from dance.gan.scores.features import BATCH_SIZE, Dinov2, check_judge, choose_side, round_to_8_bits
from dance.gan.scores.scorer import MAX_THUMBNAILS, Evaluation, Features, Scorer, Summary, choose_rows
from dance.gan.styled.runs import read_info
from dance.gan.styled.site_images import find_folders, load_site_images

Source = str | Path | TrainedGenerator | Tensor
_NUM_PREVIEWS = 16  # images of each row in the sheet
_ENOUGH_REAL_IMAGES = 100  # with fewer, the scores are rough
_MAX_FEATURE_TRAIN_IMAGES = 2500  # for the test for copies in features
_REPORTED = ("kid", "kid_error", "coverage", "recall", "colour", "copies", "feature_copies", "num_images")


@dataclass(frozen=True, kw_only=True)
class Judged:
    """The outcome of `evaluate`.

    Attributes:
        rows: The scores of each source, by its name.
        real: Those of real images: the best to expect.
        notes: Caveats about the scores.
        settings: The data, network, count, side and seed; scores are comparable only if these are equal.
        images: Uncurated samples of each source.
    """

    rows: Mapping[str, Evaluation]
    real: Evaluation
    notes: tuple[str, ...]
    settings: Mapping[str, Any]
    images: Mapping[str, Tensor] = field(repr=False, compare=False)

    def to_json(self) -> dict[str, Any]:
        """Returns the scores, settings and notes as JSON values, without the path of the real images."""
        rows = {name: _report(row) for name, row in self.rows.items()}
        settings = {**self.settings, "data": make_placeholder(self.settings["data"])}
        return {**settings, "real": _report(self.real), "rows": rows, "notes": list(self.notes)}

    def sheet(self) -> bytes:
        """Returns a PNG with a row of uncurated samples for each source. It shows no real image."""
        return sheets_png(
            {f"{name}: KID {row.kid:.2f}": self.images[name] for name, row in self.rows.items()}
        )


def _report(row: Evaluation) -> dict[str, float | None]:
    return {name: getattr(row, name) for name in _REPORTED}


@plain_torch()
@torch.no_grad()
def evaluate(
    sources: Source | Sequence[Source] | Mapping[str, Source],
    data: str | Path | ImageData | None = None,
    *,
    count: int = 1000,
    side: int | None = None,
    seed: int = 0,
    image_size: int | None = None,
    image_fit: Literal["crop", "pad"] | None = None,
    image_range: tuple[float, float] | None = None,
    data_range: tuple[float, float] | None = None,
    network: str | Path = DINOV2,
    device: str = "cpu",
    site: str | None = None,
) -> Judged:
    """Scores generators by KID, coverage and recall in DINOv2's features, and tests them for copies.

    Args:
        sources: A source, or a list or dict of them: the folder of a run or of a checkpoint, a folder or
            array file of generated images, a `TrainedGenerator`, or images (n, c, h, w) in [-1, 1].
        data: The training images, with held-out ones as their test split; None: those of the first run.
            Files are resized to the generator's images.
        count: The maximum number of images per set.
        side: DINOv2's input size in pixels, a multiple of 14; None: about the images' size, up to 112.
        seed: The seed of the generators' noise.
        image_size: Resize and crop generated images in files to this many pixels per side.
        image_fit: Crop or pad images in files that are resized; None: crop, real ones as the first run.
        image_range: The (black, white) values in all files of generated images; others are clipped.
        data_range: Those in the files of `data`; None: as in the first run, or inferred.
        network: The DINOv2 model, by its name on huggingface.co or as a folder.
        device: The model's device: cpu, cuda or auto.
        site: For runs of `dance fit`, the one site whose samples and images to compare.

    Returns:
        The scores of each source and of real images.

    Raises:
        ValueError: The data is not named or too small, or the sources' images differ in shape.
        DanceError: A source or the data cannot be read, or the network is unavailable.

    Example::

        judged = evaluate(["runs/first", "runs/second"], "photos")
        print(judged.rows["runs/first"].kid, judged.real.kid)
    """
    if count < MIN_IMAGES:
        raise ValueError(f"count: expected at least {MIN_IMAGES} images, got {count}")
    dinov2 = Dinov2(choose_device(device, None), network, side)
    check_range("--image-range", image_range)
    check_range("--data-range", data_range)
    if image_fit not in (None, "crop", "pad"):
        raise ValueError(f"--image-fit: expected crop or pad, got {image_fit!r}")

    fit = Fit(size=image_size, value_range=image_range, pad=image_fit == "pad")
    sources = _name_sources(sources)
    paths = {name: Path(x).expanduser() for name, x in sources.items() if isinstance(x, (str, Path))}
    fitted_runs = {name: (path, info) for name, path in paths.items() if (info := read_info(path))}
    if site is not None and not fitted_runs:
        raise ValueError("--site: no source is a run of `dance fit`; drop it")
    candidates = {
        name: _open_source(source, fit, site if name in fitted_runs else None)
        for name, source in sources.items()
    }
    first_source = _check_shapes(candidates)

    round_folders = filter(None, map(checkpoint.latest, paths.values()))
    configs = [checkpoint.config_of(folder, checkpoint.load(folder)) for folder in round_folders]
    site_images = None
    config = configs[0] if configs else RunConfig()
    train_images: Tensor | None
    try:
        if fitted_runs and (data is None or (site is not None and os.path.isdir(str(data)))):
            run, info = next(iter(fitted_runs.values()))
            folders = find_folders(info, site) if data is None else {str(site): str(data)}
            site_images = load_site_images(run, info, folders, data_range)
            train_images, test_images = site_images.train, site_images.held_out
            data = ", ".join(site_images.shares)
        else:
            if data is None:
                data = _find_run_data(configs)
            train_images, test_images = _load_real_images(
                data, first_source, config, value_range=data_range, image_fit=image_fit
            )
    except UnclearRangeError as error:
        raise _with_option(error, "data_range") from None
    real = _RealImages(train_images, test_images, count, dinov2)

    rows = {}
    previews = {}
    num_samples = max(len(real.reference.features), MAX_THUMBNAILS)
    for name, source in candidates.items():
        if site_images is not None and name in fitted_runs:
            source = site_images.draw_samples(*fitted_runs[name], num_samples, seed)
        images = source if isinstance(source, Tensor) else source.sample(num_samples, seed=seed)
        images = choose_rows(images, num_samples)
        try:
            rows[name] = real.score(images)
        except ValueError as error:
            raise type(error)(f"{name}: {error}") from error
        previews[name] = images[:_NUM_PREVIEWS]
    notes = real.notes
    if any(map(is_private, configs)):
        notes.append("these figures come from real images, and the privacy guarantee does not cover them")
    settings = {
        "data": data.name if isinstance(data, ImageData) else str(data),
        "network": str(network),
        "count": len(real.reference.features),
        "side": side or choose_side(max(real.shape[1:])),
        "seed": seed,
    }
    return Judged(
        rows=rows, real=real.score_control(), notes=tuple(notes), settings=settings, images=previews
    )


class _RealImages:
    """The reference and the control set, of at most ``count`` images each, and ``notes`` on their limits."""

    def __init__(self, train: Tensor | None, held_out: Tensor | None, count: int, dinov2: Dinov2) -> None:
        held_out = None if held_out is train else held_out
        train, held_out = (torch.empty(0) if x is None else _check_images(x) for x in (train, held_out))
        reference, control = _split_real_images(train, held_out, count)
        if (reference == reference[0]).all():
            raise ValueError("the real images are all alike, so there is nothing to compare with; check them")
        self.shape = tuple(reference.shape[1:])
        self._is_reference_unseen = len(held_out) >= MIN_IMAGES
        self._scorer = Scorer(dinov2)
        cached = _CachedFeatures(dinov2)
        self.reference = Scorer(cached).summarize([reference])
        self._control = Scorer(cached).summarize([control])

        self.notes = []
        if not self._is_reference_unseen:
            self.notes.append(
                f"{len(held_out) or 'no'} images are held out (a folder `test`): the comparison is with "
                "training images, which rewards a generator that copies them"
            )
        if len(reference) < _ENOUGH_REAL_IMAGES:
            self.notes.append(
                f"with only {len(reference)} real images to compare with, all figures are rough"
            )
        self._train_thumbnails = None
        self._train_features = None
        if len(train) < MIN_RELIABLE_IMAGES:
            self.notes.append(
                f"copies are not measured: that takes {MIN_RELIABLE_IMAGES} training images here"
            )
            return
        self._train_thumbnails = torch.cat(
            [self._scorer.make_thumbnails(x) for x in torch.split(train, BATCH_SIZE)]
        )
        originals = drop_repeats(train)
        if len(originals) <= _MAX_FEATURE_TRAIN_IMAGES:
            self._train_features = (cached.extract(originals), cached.extract(originals.flip(3)))
        else:
            self.notes.append(
                f"copies in features are sought only among {_MAX_FEATURE_TRAIN_IMAGES:,} images"
            )

    def score(self, images: Tensor) -> Evaluation:
        if tuple(images.shape[1:]) != self.shape or len(images) < MIN_IMAGES:
            raise ValueError(
                f"expected {MIN_IMAGES} or more images of {format_shape(self.shape)} as the real ones are, "
                f"got a tensor of shape {tuple(images.shape)}"
            )
        images = round_to_8_bits(_check_images(images))  # as files would hold them
        return self._score(self._scorer.summarize(_track_batches(images)))

    def score_control(self) -> Evaluation:
        """Its copies are those among unseen images, since the control set may be of training images."""
        scores = self._scorer.score(self.reference, self._control)
        unseen = self._score(self.reference) if self._is_reference_unseen else scores
        return replace(scores, copies=unseen.copies, feature_copies=unseen.feature_copies)

    def _score(self, summary: Summary) -> Evaluation:
        scores = self._scorer.score(self.reference, summary, self._train_thumbnails)
        if self._train_features is None:
            return scores
        are_copies = find_feature_copies(summary.features, *self._train_features)
        return replace(scores, feature_copies=float(are_copies.double().mean()))


def _split_real_images(train: Tensor, held_out: Tensor, count: int) -> tuple[Tensor, Tensor]:
    """Returns the reference and the control set. If one kind of images is too rare, both are of the other."""
    if min(len(train), len(held_out)) >= MIN_IMAGES:
        return choose_rows(held_out, count), choose_rows(train, min(count, len(held_out)))
    images = choose_rows(max(train, held_out, key=len), 2 * count)
    if len(images) < 2 * MIN_IMAGES:
        raise ValueError(
            f"{format_count(len(train), 'training image')} and {len(held_out)} held out are too few to "
            f"evaluate by; give at least {MIN_IMAGES} of each, or {2 * MIN_IMAGES} of one kind"
        )
    half = len(images) // 2
    return images[:half], images[half:]


def _check_images(images: Tensor) -> Tensor:
    """Returns images as float32 on the CPU. Raises if clipping them to [-1, 1] would hide a mistake."""
    if images.numel() > 0:
        minimum, maximum = map(float, images.aminmax())
        if not (math.isfinite(minimum) and math.isfinite(maximum)):
            raise NonFiniteError("the images hold NaN or infinity; evaluate an earlier checkpoint")
        if minimum >= 0 and maximum > 2:
            raise ValueError(
                f"expected images in [-1, 1], got {minimum:g} to {maximum:g}; for bytes: x / 127.5 - 1"
            )
    return images.detach().to("cpu", torch.float32)


def _track_batches(images: Tensor) -> Iterable[Tensor]:
    batches = torch.split(images, BATCH_SIZE)
    return track_progress(batches, len(batches), f"DINOv2 looks at {len(images):,} images")


class _CachedFeatures(Features):
    """Keeps the features of real images in $DANCE_CACHE."""

    def __init__(self, dinov2: Dinov2) -> None:
        self._dinov2 = dinov2
        weights = (check_judge(dinov2.name) / WEIGHTS).resolve()
        self._network_key = f"{weights} {weights.stat().st_mtime_ns} {dinov2.side} normalized"

    def extract(self, images: Tensor) -> Tensor:
        digest = hashlib.sha256(f"{self._network_key} {images.shape}".encode())
        digest.update(images.contiguous().numpy().data)
        file = cache_dir() / "features" / f"{digest.hexdigest()[:32]}.safetensors"
        with suppress(DanceError):  # The file is missing or damaged.
            return read_stored(file, "").tensors["features"]
        features = torch.cat([self._dinov2.extract(batch) for batch in _track_batches(images)])
        with suppress(DanceError):  # They are then computed again next time.
            write_stored(file, {"features": features}, {})
        return features


def _name_sources(sources: Source | Sequence[Source] | Mapping[str, Source]) -> Mapping[str, Source]:
    """Returns the sources by name. Paths name themselves, and objects are named by their position."""
    if isinstance(sources, Mapping):
        return sources
    if isinstance(sources, (str, Path, TrainedGenerator, Tensor)):
        sources = [sources]
    sources_by_name = {}
    for index, source in enumerate(sources):
        name = str(source) if isinstance(source, (str, Path)) else f"source {index}"
        sources_by_name[name] = source
    return sources_by_name


def _find_run_data(configs: Sequence[RunConfig]) -> str:
    """Returns the name or path of the first run's data. Raises ValueError if it is not available."""
    if not configs:
        raise ValueError("only the folder of a run names its real images; add --data FOLDER")
    data = configs[0].data
    if data not in list_dataset_names() and not Path(data).exists():
        raise ValueError(f"the run's images, {data}, are not here; name them with --data FOLDER")
    return data


def _with_option(error: UnclearRangeError, option: str) -> UnclearRangeError:
    """Returns a reader's error with a remedy that names this option of `evaluate`."""
    flag = format_flag(option)
    message = str(error).replace("--image-range", flag)
    return UnclearRangeError(message.replace("Fit(value_range=(low, high))", f"{option}=(low, high)"))


def _open_source(source: Source, fit: Fit, site: str | None) -> TrainedGenerator | Tensor:
    """A run is scored as it is: with each site's own classes, and also if it is known to copy."""
    if isinstance(source, (TrainedGenerator, Tensor)):
        return source
    path = Path(source).expanduser()
    if not path.exists():
        raise DanceError(f"{path} does not exist; give a run's folder, or generated images")
    has_generator = read_info(path) or checkpoint.latest(path)
    is_exported = (path / PROGRAM).is_file() or (path.is_file() and path.suffix in (".pt2", ".safetensors"))
    if is_exported and not has_generator:
        raise DanceError(
            f"{path}: dance does not load an exported generator, because such a file could run any code; "
            "give the folder of its run, with the checkpoints, or images from `dance sample --out FILE.npz`"
        )
    if has_generator or (path / "config.json").exists() or (path / "checkpoints").exists():
        return load_generator(path, site=site, all_classes=False, allow_copies=True)
    try:
        return load(path, fit).images
    except UnclearRangeError as error:
        raise _with_option(error, "image_range") from None


def _image_shape(source: TrainedGenerator | Tensor) -> tuple[int, ...]:
    return tuple(source.shape[1:] if isinstance(source, Tensor) else source.image_shape)


def _check_shapes(sources: Mapping[str, TrainedGenerator | Tensor]) -> TrainedGenerator | Tensor:
    """Returns the first source. Raises ValueError unless all give images of one shape."""
    if not sources:
        raise ValueError("nothing to evaluate; give the folder of a run")
    first_name, first_source = next(iter(sources.items()))
    first_shape = _image_shape(first_source)
    for name, source in sources.items():
        shape = _image_shape(source)
        if len(shape) != 3 or are_points(shape):
            raise ValueError(f"{name}: expected images (channels, height, width), got {shape}")
        if shape != first_shape:
            raise ValueError(
                f"{name} has images of {format_shape(shape)}, {first_name} of {format_shape(first_shape)}; "
                "their figures do not compare, so evaluate them one at a time"
            )
    return first_source


def _load_real_images(
    data: str | Path | ImageData,
    source: TrainedGenerator | Tensor,
    config: RunConfig,
    *,
    value_range: tuple[float, float] | None,
    image_fit: str | None,
) -> tuple[Tensor | None, Tensor | None]:
    """Returns the training and the held-out images, converted as the run did; None: there are none here.

    With the partition "folders" every node has a folder node-N, and the hub may have only the test images.
    """
    if isinstance(data, ImageData):
        return data.images, data.test_images
    channels, height, width = _image_shape(source)
    root = Path(data).expanduser()
    if value_range is None:
        value_range = config.image_range
    if value_range is None and isinstance(source, TrainedGenerator):
        value_range = source.value_range
    fit = Fit(
        size=height if height == width else None,
        channels=channels,
        value_range=value_range,
        pad=(image_fit or config.image_fit) == "pad",
    )
    if str(data) not in list_dataset_names() and root.is_dir():
        node_folders = sorted(path for path in root.glob("node-*") if path.is_dir())
        test_path = find_test_folder(root)
        is_hub = False
        if config.partition == FOLDERS:
            subfolders = [path for path in root.iterdir() if path.is_dir()]
            is_hub = subfolders == [test_path]
        if node_folders or is_hub:
            node_images = [load(folder, fit).images for folder in node_folders]
            train_images = torch.cat(node_images) if node_images else None
            test_images = None if test_path is None else load(test_path, fit).images
            return train_images, test_images
    dataset = load(data, None if str(data) in BUILT_IN else fit)
    return dataset.images, dataset.test_images
