"""Datasets known by name: where their files are, and downloads that are checked by SHA-256.

Two need no files: scikit-learn's digits, and points around eight modes, the usual test of mode collapse (Metz
et al. 2017, appendix).
"""

from __future__ import annotations

import math
import os
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path

import numpy as np

from dance.data.common.download import DownloadError, cache_dir, download
from dance.data.common.images import ImageData
from dance.data.common.reading import import_optional
from dance.data.sets import cells, cifar, idx, labs
from dance.errors import DanceError, needed_by

# The Gaussians: their number, the radius of their ring, their standard deviation, the numbers of points.
# The points are the same in all runs; only their partition over nodes depends on a run's seed.
NUM_MODES = 8
RADIUS = 0.8
DEVIATION = 0.02
_NUM_TRAIN_POINTS = 16_000
_NUM_TEST_POINTS = 10_000
_SEED = 8


@dataclass(frozen=True, kw_only=True)
class Source:
    """A dataset known by name: an entry of `SOURCES`.

    Args:
        name, title: Its name for `load`, and its description.
        homes, sha256: Its mirrors, and the digest of each file.
        folders, system_folders: The folders that are searched for it.
        complete: Whether a folder holds it.
        read: Called with name, folder and, where images are to be changed, a `Fit`.
        files, hint: For error messages: the expected files, and a clause of advice to append.
    """

    name: str
    title: str
    homes: tuple[str, ...]
    sha256: dict[str, str]
    folders: tuple[str, ...]  # below $DANCE_DATA
    system_folders: tuple[str, ...] = ()
    complete: Callable[[Path], bool] = idx.is_complete
    read: Callable[..., ImageData] = idx.load_folder_of_idx
    files: str = ", ".join(idx.FILES) + " (plain or .gz)"
    hint: str = ""


@dataclass(frozen=True, kw_only=True)
class Available:
    """A line of `dance data list`.

    Args:
        name, title: The dataset's name for `load`, and its description.
        folder: None where it is not on this machine.
    """

    name: str
    title: str
    folder: Path | None


SOURCES: dict[str, Source] = {
    "mnist": Source(
        name="mnist",
        title="MNIST: 60,000 + 10,000 handwritten digits, 28 x 28 grey",
        homes=(
            "https://ossci-datasets.s3.amazonaws.com/mnist/",
            "https://storage.googleapis.com/cvdf-datasets/mnist/",
        ),
        sha256={
            "train-images-idx3-ubyte.gz": "440fcabf73cc546fa21475e81ea370265605f56be210a4024d2ca8f203523609",
            "train-labels-idx1-ubyte.gz": "3552534a0a558bbed6aed32b30c495cca23d567ec52cac8be1a0730e8010255c",
            "t10k-images-idx3-ubyte.gz": "8d422c7b0a1c1c79245a5bcf07fe86e33eeafee792b84584aec276f5a2dbc4e6",
            "t10k-labels-idx1-ubyte.gz": "f7ae60f92e00ec6debd23a6088c31dbd2371eca3ffa0defaefb259924204aec6",
        },
        folders=("mnist", "MNIST/raw"),
    ),
    "fashion-mnist": Source(
        name="fashion-mnist",
        title="Fashion-MNIST: 60,000 + 10,000 pieces of clothing, 28 x 28 grey",
        homes=(
            "http://fashion-mnist.s3-website.eu-central-1.amazonaws.com/",
            "https://raw.githubusercontent.com/zalandoresearch/fashion-mnist/master/data/fashion/",
        ),
        sha256={
            "train-images-idx3-ubyte.gz": "3aede38d61863908ad78613f6a32ed271626dd12800ba2636569512369268a84",
            "train-labels-idx1-ubyte.gz": "a04f17134ac03560a47e3764e11b92fc97de4d1bfaf8ba1a3aa29af54cc90845",
            "t10k-images-idx3-ubyte.gz": "346e55b948d973a97e58d2351dde16a484bd415d4595297633bb08f03db6a073",
            "t10k-labels-idx1-ubyte.gz": "67da17c76eaffca5446c3361aaab5c3cd6d1c2608764d35dfb1850b086bf8dd5",
        },
        folders=("fashion-mnist", "FashionMNIST/raw"),
        system_folders=("/usr/share/datasets/fashion-mnist",),
        hint="; on Debian and Ubuntu `apt install dataset-fashion-mnist` holds the same images",
    ),
    "cifar10": Source(
        name="cifar10",
        title="CIFAR-10: 50,000 + 10,000 photographs of ten things, 32 x 32 colour",
        homes=("https://www.cs.toronto.edu/~kriz/",),
        sha256={cifar.ARCHIVE: "c4a38c50a1bc5f3a1c5537f2155ab9d68f9f25eb1ed8d9ddda3db29a59bca1dd"},
        folders=(
            "cifar10",
            "cifar-10-batches-bin",
            "cifar-10-batches-py",
            "cifar10/cifar-10-batches-bin",
            "cifar10/cifar-10-batches-py",
            "",
        ),
        complete=cifar.is_complete,
        read=cifar.load_cifar,
        files=f"{' or '.join(cifar.CIFAR10_ARCHIVES)} (or what is in it)",
    ),
}


def load_digits() -> ImageData:
    """Returns the digits; they have no test split of their own."""
    import torch

    bunch = import_optional("sklearn.datasets", "data 'digits'").load_digits()
    pixels = torch.from_numpy(np.asarray(bunch.images, dtype=np.float32))
    images = (pixels / 8.0 - 1.0).unsqueeze(1).contiguous()  # pixels are 0..16
    labels = torch.from_numpy(np.asarray(bunch.target, dtype=np.int64))
    return ImageData(
        name="digits", images=images, labels=labels, test_images=images, test_labels=labels, num_classes=10
    )


def load_gaussians() -> ImageData:
    """Returns points around the modes on a ring, as "images" of shape (1, 1, 2) labelled by their mode."""
    import torch

    angles = torch.arange(NUM_MODES, dtype=torch.float64) * (2 * math.pi / NUM_MODES)
    centres = (RADIUS * torch.stack([angles.cos(), angles.sin()], dim=1)).to(torch.float32)
    labels = torch.arange(_NUM_TRAIN_POINTS + _NUM_TEST_POINTS) % NUM_MODES
    noise = torch.randn(
        _NUM_TRAIN_POINTS + _NUM_TEST_POINTS, 2, generator=torch.Generator().manual_seed(_SEED)
    )
    points = (centres[labels] + DEVIATION * noise).view(-1, 1, 1, 2)
    return ImageData(
        name="gaussians",
        images=points[:_NUM_TRAIN_POINTS],
        labels=labels[:_NUM_TRAIN_POINTS],
        test_images=points[_NUM_TRAIN_POINTS:],
        test_labels=labels[_NUM_TRAIN_POINTS:],
        num_classes=NUM_MODES,
        centres=centres,
        deviation=DEVIATION,
    )


# Sets that need no files of their own.
BUILT_IN: dict[str, Callable[[], ImageData]] = {"digits": load_digits, "gaussians": load_gaussians}


def available() -> list[Available]:
    """Returns every dataset known by name, and where its files are on this machine."""
    sklearn = find_spec("sklearn")
    datasets = [
        Available(
            name="digits",
            title="scikit-learn's digits: 1,797 handwritten digits, 8 x 8 grey; comes with scikit-learn",
            folder=Path(sklearn.origin).parent / "datasets" if sklearn and sklearn.origin else None,
        ),
        Available(
            name="gaussians",
            title="8 Gaussians on a ring: 16,000 + 10,000 points in the plane; generated, nothing to fetch",
            folder=Path(__file__).parent,
        ),
    ]
    for source in SOURCES.values():
        folder = next(filter(source.complete, _list_search_folders(source)), None)
        datasets.append(Available(name=source.name, title=source.title, folder=folder))
    return datasets


def find_folder(source: Source) -> Path:
    """Returns the folder with a dataset's files. Raises DanceError with the places searched and a remedy."""
    folders = _list_search_folders(source)
    for folder in folders:
        if source.complete(folder):
            return folder
    listing = "".join(f"\n  {folder}" for folder in folders)
    raise DanceError(
        f"data {source.name!r} is not on this machine. Looked in:{listing}\n"
        f"Run `dance data fetch {source.name}`, or put {source.files} into one of these folders{source.hint}."
    )


def list_dataset_names() -> tuple[str, ...]:
    """Returns the names of all datasets that can be loaded by name."""
    return (*BUILT_IN, *SOURCES)


def _list_search_folders(source: Source) -> list[Path]:
    """Returns the folders that may hold a dataset: below $DANCE_DATA, of the system, and in the cache."""
    folders = []
    data_root = os.environ.get("DANCE_DATA")
    if data_root:
        folders = [Path(data_root).expanduser() / folder for folder in source.folders]
    return [*folders, *map(Path, source.system_folders), cache_dir() / "data" / source.name]


@needed_by("dance.data.fetch")
def fetch(name: str, *, show_progress: bool = True) -> Path:
    """Downloads a public dataset and verifies its SHA-256.

    Complete files are kept. Concurrent calls wait for the first.

    Args:
        name: "mnist", "fashion-mnist" or "cifar10"; or "cells" or "labs", which have a folder of images for
            each of three laboratories. Those of "labs" have classes.
        show_progress: Show the progress of the download.

    Returns:
        Its folder: $DANCE_DATA/NAME, or one in `cache_dir` if that variable is unset.

    Raises:
        ValueError: The name is unknown or needs no download.
        DanceError: The files cannot be downloaded or written.

    Example:
        >>> folder = dance.data.fetch("mnist")  # doctest: +SKIP
    """
    from filelock import FileLock

    if name in BUILT_IN:
        raise ValueError(f"data {name!r} needs no download; use it as --data {name}")
    source = SOURCES.get(name)
    # These are no sources, since `load` takes their names for paths.
    folder_fetchers = {cells.NAME: cells.fetch_cells, labs.NAME: labs.fetch_labs}
    if source is None and name not in folder_fetchers:
        names = ", ".join([*SOURCES, *folder_fetchers])
        raise ValueError(f"unknown data {name!r}; dance data fetch knows: {names}")
    data_root = os.environ.get("DANCE_DATA")
    folder = Path(data_root).expanduser() / name if data_root else cache_dir() / "data" / name
    try:
        folder.mkdir(parents=True, exist_ok=True)
        with ExitStack() as stack:
            # Some file systems have no locks. Downloads are checked anyway.
            with suppress(OSError, NotImplementedError):
                stack.enter_context(FileLock(folder.with_name(f".{name}.lock")))
            if source is None:
                folder_fetchers[name](folder, show_progress)
            else:
                for file in source.sha256:
                    _fetch_file(source, file, folder, show_progress)
    except OSError as error:  # network errors are handled in _fetch_file
        raise DanceError(
            f"data {name!r}: cannot write to {folder} ({error.strerror or error}); make room there, or set "
            "DANCE_DATA to another folder"
        ) from error
    return folder


def _fetch_file(source: Source, file: str, folder: Path, show_progress: bool) -> None:
    """Tries each mirror in turn. Raises DanceError with the failure of each."""
    failures: list[str] = []
    for mirror in source.homes:
        try:
            download(mirror + file, source.sha256[file], folder / file, show_progress)
            return
        except DownloadError as error:
            failures.append(f"{mirror}{file}: {error}")
    raise DanceError(
        f"data {source.name!r}: could not download {file} ({'; '.join(failures)}). Check the network and "
        f"call it again, or put the files {', '.join(source.sha256)} into {folder} by hand{source.hint}"
    )
