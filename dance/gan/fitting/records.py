"""What a site remembers of its images and settings, so that a resume notices others. It stays at the site."""

from __future__ import annotations

import hashlib
import json
import os
from collections.abc import Collection
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path

from dance.base.files import write_file
from dance.data.common.reading import reading
from dance.data.sites.folder_index import FolderIndex
from dance.data.sites.layout import copy_layout
from dance.gan.fitting.config import PRIVATE, FitConfig, name_flag
from dance.gan.fitting.folders import name_sites
from dance.gan.styled.runs import RunInfo

_SETTINGS = ("mirror", "turn", "batch_size", "masks")
_KEPT_DIGESTS = 256  # the smallest ones, which are a random sample of the files
_READ_NBYTES = 4096


@dataclass(frozen=True)
class _Record:
    num_files: int
    digests: list[str]
    settings: dict[str, object]
    folder: str = ""


def digest_files(index: FolderIndex) -> frozenset[str]:
    """Digests the start and the middle of each file, so that moving or renaming it changes nothing."""
    digests = set()
    for path in {image.page.path for image in index.train}:
        with suppress(OSError), open(path, "rb", buffering=0) as file:
            nbytes = os.fstat(file.fileno()).st_size
            parts = [os.pread(file.fileno(), _READ_NBYTES, offset) for offset in (0, nbytes // 2)]
            digests.add(hashlib.blake2b(b"".join(parts), digest_size=8).hexdigest())
    return frozenset(digests)


def compare_with_record(config: FitConfig, info: RunInfo, name: str, digests: Collection[str]) -> list[str]:
    """Returns warnings of what has changed. Raises ValueError for another folder with other images."""
    path = _locate(Path(config.out), info.number, info.find_site(name))
    if not path.exists():
        return []
    with reading(path, "remove it"):
        record = _Record(**json.loads(path.read_bytes()))
    num_kept = sum(digest in digests for digest in record.digests)
    last_digest = max(record.digests, default="")
    num_sampled = sum(digest <= last_digest for digest in digests)
    are_others = 2 * num_kept < max(1, min(len(record.digests), num_sampled))  # a part of them is not
    if are_others and record.folder != _find_folder(config, name) and not config.new_images:
        raise ValueError(
            f"the run in {config.out} was trained on other images of {name}; choose another --out for a new "
            "generator, or pass --new-images to continue this one with them"
        )
    warnings = [
        f"{name_flag(setting)} was {record.settings[setting]}, and is now {value}; the run takes that"
        for setting, value in _list_settings(config).items()
        if record.settings.get(setting, value) != value
    ]
    if are_others and not config.new_images:
        warnings.append("the run was trained on other images in this folder; for a new one, change --out")
    elif num_kept < len(record.digests) or record.num_files != len(digests):
        warnings.append(
            f"the images have changed, from {record.num_files:,} files to {len(digests):,}; without a test "
            "folder, the scores may now use former training images"
        )
    return warnings


def write_record(config: FitConfig, info: RunInfo, name: str, digests: Collection[str]) -> None:
    record = _Record(
        len(digests), sorted(digests)[:_KEPT_DIGESTS], _list_settings(config), _find_folder(config, name)
    )
    path = _locate(Path(config.out), info.number, info.find_site(name))
    write_file(path, json.dumps(asdict(record)).encode())


def read_settings(run: Path, run_number: int, site_number: int) -> dict[str, object]:
    """Returns a site's flags, if it has trained with this folder or with the one above its `best`."""
    for path in (_locate(folder, run_number, site_number) for folder in (run, run.parent)):
        if os.path.exists(path):  # another user may not enter the folder
            with reading(path, "remove it"):
                return _Record(**json.loads(path.read_bytes())).settings
    return {}


def _find_folder(config: FitConfig, name: str) -> str:
    """An invited site has one folder, and takes its name from the invitation."""
    row = name_sites(config).index(name) if len(config.folders) > 1 else 0
    return os.path.abspath(config.folders[row])


def _list_settings(config: FitConfig) -> dict[str, object]:
    return {name: getattr(config, name) for name in _SETTINGS} | asdict(copy_layout(config))


def _locate(run: Path, run_number: int, site_number: int) -> Path:
    return Path(run, PRIVATE, f"{run_number:08x}-{site_number + 1}.json")
