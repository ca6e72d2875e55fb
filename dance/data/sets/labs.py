"""`dance data fetch labs`: white blood cells with classes, of three laboratories of which two lack some."""

from __future__ import annotations

import shutil
from collections.abc import Collection, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING
from zipfile import ZipFile

from dance.data.sets import white_cells
from dance.data.sets.archives import ArchiveFiles, download_archive
from dance.data.sets.white_cells import BARCELONA, BCCD, BCCD_LABELS, CLASSES, TECOM, Repository

if TYPE_CHECKING:
    from PIL.Image import Image

NAME = "labs"
TITLE = "white blood cells of five classes from three laboratories, two of which lack some; for dance learn"
# The two small laboratories train on their two commonest classes.
TRAINED_CLASSES = {
    "barcelona": CLASSES,
    "bccd": ("neutrophil", "eosinophil"),
    "tecom": ("neutrophil", "lymphocyte"),
}
URL = "https://codeload.github.com/{name}/zip/{commit}"
CONTENT_SHA256 = {
    BARCELONA: "3cd640521bc7648b5d0ffbd28bbb080f19748a392f7bc686d5bfd40b26566e6c",
    BCCD: "3f040235cb5d7233c6f2e9bde5a699e9620ce549ba6617e88b40b216fa22d0c3",
    BCCD_LABELS: "5ac189e6690a641ce56ec91c1071d7dd5badee01c85e05f16b4895c92be81cb5",
    TECOM: "559e89f125b1a9cb758d876bf52b19a30caf9725c8838eaaaf6bb1a6a2f0cd44",
}
CREDITS = """\
Cropped from these collections, with the classes that they give:
  barcelona  PBC by Acevedo et al., labelled by clinical pathologists; CC BY 4.0
             https://doi.org/10.17632/snkd93bnjr.1
  bccd       BCCD; MIT licence (LICENSE-bccd.txt); https://github.com/Shenggan/BCCD_Dataset
             with the labels in https://github.com/apple2373/BCCD, which states no licence
  tecom      Jiangxi Tecom's cells, by Zheng et al.; GPL-3.0 (LICENSE-tecom.txt)
             https://github.com/zxaoyou/segmentation_WBC
             No expert has checked its labels. Cite https://doi.org/10.1016/j.micron.2018.01.010
bccd and tecom have their two commonest classes in train/, and their other ones only in test/.
"""
SUFFIXES = (".jpg", ".bmp", ".csv", ".xml")
_MIN_TEST_IMAGES = 5


def fetch_labs(folder: Path, show_progress: bool) -> None:
    """Adds the laboratories that ``folder`` lacks. Each appears whole or not at all."""
    missing_sites = [site for site in TRAINED_CLASSES if not (folder / site).is_dir()]
    if not missing_sites:
        return
    paths = {source: _download(source, folder, show_progress) for source in CONTENT_SHA256}
    (folder / "CREDITS.txt").write_text(CREDITS)
    with ExitStack() as stack:
        files = {source: ArchiveFiles(stack.enter_context(ZipFile(path))) for source, path in paths.items()}
        for site, source in (("bccd", BCCD), ("tecom", TECOM)):
            (folder / f"LICENSE-{site}.txt").write_bytes(files[source].read("LICENSE"))
        cells = {
            "barcelona": white_cells.read_barcelona(files[BARCELONA]),
            "bccd": white_cells.read_bccd(files[BCCD], files[BCCD_LABELS]),
            "tecom": white_cells.read_tecom(files[TECOM]),
        }
        for site in missing_sites:
            staging = folder / ".cropping"
            shutil.rmtree(staging, ignore_errors=True)
            _write_site(white_cells.crop_all(cells[site]), TRAINED_CLASSES[site], staging)
            staging.rename(folder / site)
    for path in paths.values():
        path.unlink()


def _download(source: Repository, folder: Path, show_progress: bool) -> Path:
    path = folder / f"{source.name.partition('/')[2]}.zip"
    url = URL.format(name=source.name, commit=source.commit)
    download_archive(NAME, url, CONTENT_SHA256[source], path, SUFFIXES, show_progress)
    return path


def _write_site(crops: Sequence[tuple[Image, int]], trained_classes: Collection[str], folder: Path) -> None:
    """Every third image of a trained class is for the test, since Tecom's stain changes along its files."""
    for label, name in enumerate(CLASSES):
        images = [image for image, own_label in crops if own_label == label]
        if len(images) < _MIN_TEST_IMAGES:
            continue
        for number, image in enumerate(images):
            is_trained = name in trained_classes and number % 3 != 2
            path = folder / ("train" if is_trained else "test") / name / f"{number:03d}.png"
            path.parent.mkdir(parents=True, exist_ok=True)
            image.save(path)
