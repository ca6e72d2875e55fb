"""What a site remembers of its images and settings, so that a resume notices others. It stays at the site."""

from __future__ import annotations

import hashlib
import json
import os
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import asdict, dataclass, fields, replace
from pathlib import Path

from dance.base.files import write_private_file
from dance.data.common.reading import reading
from dance.data.sites.folder_index import FolderIndex, IndexedImage
from dance.data.sites.held_out import group_by_patient, hold_out, restore_earlier_split
from dance.data.sites.layout import Layout, copy_layout
from dance.gan.fitting.config import PRIVATE, FitConfig, name_flag
from dance.gan.styled.runs import RunInfo

_SETTINGS = ("mirror", "turn", "batch_size", "masks")
_KEPT_DIGESTS = 256  # the smallest ones, which are a random sample of the files
_READ_NBYTES = 4096


@dataclass(frozen=True)
class _Record:
    num_files: int
    digests: list[str]
    settings: dict[str, object]
    trained: list[str]  # the digests of all files that the run has trained on
    has_earlier_split: bool  # that of version 0.13, which did not record those files


def _digest(images: Iterable[IndexedImage]) -> dict[str, str]:
    """Digests the start and the middle of each file, so that moving or renaming it changes nothing."""
    digests = {}
    for path in {image.page.path for image in images}:
        with suppress(OSError), open(path, "rb", buffering=0) as file:
            nbytes = os.fstat(file.fileno()).st_size
            parts = [os.pread(file.fileno(), _READ_NBYTES, offset) for offset in (0, nbytes // 2)]
            digests[path] = hashlib.blake2b(b"".join(parts), digest_size=8).hexdigest()
    return digests


def compare_with_record(config: FitConfig, info: RunInfo, name: str, index: FolderIndex) -> list[str]:
    """Returns warnings of what has changed. Raises ValueError for other images."""
    path = _locate(Path(config.out), info.number, info.find_site(name))
    if not path.exists():
        return []
    record = _read_record(path)
    digests = set(_digest(index.train).values())
    num_kept = sum(digest in digests for digest in record.digests)
    last_digest = max(record.digests, default="")
    num_sampled = sum(digest <= last_digest for digest in digests)
    are_others = 2 * num_kept < max(1, min(len(record.digests), num_sampled))  # a part of them is not
    if are_others and not config.new_images:
        raise ValueError(
            f"the run in {config.out} was trained on other images of {name}; choose another --out for a new "
            "generator, or pass --new-images to continue this one with them"
        )
    if not (config.new_images or index.is_table):
        _check_layout_is_repeated(config, record)
    warnings = [
        f"{name_flag(setting)} was {record.settings[setting]}, and is now {value}; the run takes that"
        for setting, value in _list_settings(config).items()
        if record.settings.get(setting, value) != value
    ]
    if num_kept < len(record.digests) or record.num_files != len(digests):
        warnings.append(f"the images have changed, from {record.num_files:,} files to {len(digests):,}")
    return warnings


def _check_layout_is_repeated(config: FitConfig, record: _Record) -> None:
    """Without a flag such as --skip-files, the run would train on files that it was kept from."""
    for setting, default in asdict(Layout()).items():
        if getattr(config, setting) == default != (earlier := record.settings.get(setting, default)):
            raise ValueError(
                f"{name_flag(setting)}: the run in {config.out} has read its images with {earlier!r}; repeat "
                "the flag, or pass --new-images to continue without it"
            )


def write_record(config: FitConfig, info: RunInfo, name: str, index: FolderIndex) -> None:
    number = info.find_site(name)
    digests = _digest(index.train)
    train = set(hold_out(index).train if info.sites[number].holds_out else index.train)
    # A file may have a twin among the held-out ones, whose patient would then count as trained on.
    trained = {digests.get(image.page.path) for image in train}
    trained -= {digests.get(image.page.path) for image in index.train if image not in train}
    trained -= set(_digest(index.test).values())
    earlier = _find_record(Path(config.out), info.number, number)
    distinct_digests = sorted(set(digests.values()))
    record = _Record(
        len(distinct_digests),
        distinct_digests[:_KEPT_DIGESTS],
        _list_settings(config),
        sorted(filter(None, trained.union(earlier.trained if earlier else ()))),
        earlier is not None and earlier.has_earlier_split,
    )
    write_private_file(_locate(Path(config.out), info.number, number), json.dumps(asdict(record)).encode())


def keep_training_side(index: FolderIndex, run: Path, run_number: int, site_number: int) -> FolderIndex:
    """Holds no patient out on whom the run has trained, before images were added, removed or moved."""
    record = _find_record(run, run_number, site_number)
    if record is None:
        return index
    if record.has_earlier_split:
        index = restore_earlier_split(index)
    images = [*index.train, *index.test]
    digests = set(record.trained)
    paths = frozenset(path for path, digest in _digest(images).items() if digest in digests)
    trained: set[IndexedImage] = set()
    for part in filter(None, (index.train, index.test)):
        for group in group_by_patient(part, index)[0].values():
            if any(image.page.path in paths for image in group):
                trained.update(group)
    return replace(
        index,
        train=[*index.train, *(image for image in index.test if image in trained)],
        test=[image for image in index.test if image not in trained],
        held_out=index.held_out and index.held_out - trained,
        trained_paths=paths,
    )


def read_settings(run: Path, run_number: int, site_number: int) -> dict[str, object]:
    """Returns a site's flags, if it has trained with this folder or with the one above its `best`."""
    record = _find_record(run, run_number, site_number)
    return record.settings if record else {}


def list_recorded_settings(run: Path) -> list[dict[str, object]]:
    """Returns the flags of each site that has trained with this folder."""
    return [_read_record(path).settings for path in Path(run, PRIVATE).glob("????????-[0-9]*.json")]


def _find_record(run: Path, run_number: int, site_number: int) -> _Record | None:
    for path in (_locate(folder, run_number, site_number) for folder in (run, run.parent)):
        if os.path.exists(path):  # another user may not enter the folder
            return _read_record(path)
    return None


def _read_record(path: Path) -> _Record:
    with reading(path, "remove it"):
        stored = {"trained": [], "has_earlier_split": True} | json.loads(path.read_bytes())
        return _Record(*(stored[field.name] for field in fields(_Record)))


def _list_settings(config: FitConfig) -> dict[str, object]:
    return {name: getattr(config, name) for name in _SETTINGS} | asdict(copy_layout(config))


def _locate(run: Path, run_number: int, site_number: int) -> Path:
    return Path(run, PRIVATE, f"{run_number:08x}-{site_number + 1}.json")
