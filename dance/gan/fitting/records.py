"""Writes the record of a site, and compares a resumed run with it."""

from __future__ import annotations

import json
from dataclasses import asdict
from pathlib import Path

from dance.base.files import write_private_file
from dance.data.sites.folder_index import FolderIndex
from dance.data.sites.held_out import hold_out
from dance.data.sites.layout import Layout, copy_layout
from dance.gan.common.settings import format_flag
from dance.gan.fitting.config import FitConfig
from dance.gan.styled.runs import RunInfo
from dance.gan.styled.site_records import Record, digest_images, find_record, locate_record, read_record

_SETTINGS = ("mirror", "turn", "batch_size", "masks")
_KEPT_DIGESTS = 256  # the smallest ones, which are a random sample of the files


def compare_with_record(config: FitConfig, info: RunInfo, name: str, index: FolderIndex) -> list[str]:
    """Returns warnings of what has changed. Raises ValueError for other images."""
    path = locate_record(Path(config.out), info.number, info.find_site(name))
    if not path.exists():
        return []
    record = read_record(path)
    digests = set(digest_images(index.train).values())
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
        f"{format_flag(setting)} was {record.settings[setting]}, and is now {value}; the run takes that"
        for setting, value in _list_settings(config).items()
        if record.settings.get(setting, value) != value
    ]
    if num_kept < len(record.digests) or record.num_files != len(digests):
        warnings.append(f"the images have changed, from {record.num_files:,} files to {len(digests):,}")
    return warnings


def _check_layout_is_repeated(config: FitConfig, record: Record) -> None:
    """Without a flag such as --skip-files, the run would train on files that it was kept from."""
    for setting, default in asdict(Layout()).items():
        if getattr(config, setting) == default != (earlier := record.settings.get(setting, default)):
            raise ValueError(
                f"{format_flag(setting)}: the run in {config.out} has read its images with {earlier!r}; "
                "repeat the flag, or pass --new-images to continue without it"
            )


def write_record(config: FitConfig, info: RunInfo, name: str, index: FolderIndex) -> None:
    number = info.find_site(name)
    digests = digest_images(index.train)
    train = set(hold_out(index).train if info.sites[number].holds_out else index.train)
    # A file may have a twin among the held-out ones, whose patient would then count as trained on.
    trained = {digests.get(image.page.path) for image in train}
    trained -= {digests.get(image.page.path) for image in index.train if image not in train}
    trained -= set(digest_images(index.test).values())
    earlier = find_record(Path(config.out), info.number, number)
    distinct_digests = sorted(set(digests.values()))
    record = Record(
        len(distinct_digests),
        distinct_digests[:_KEPT_DIGESTS],
        _list_settings(config),
        sorted(filter(None, trained.union(earlier.trained if earlier else ()))),
        earlier is not None and earlier.has_earlier_split,
    )
    write_private_file(
        locate_record(Path(config.out), info.number, number), json.dumps(asdict(record)).encode()
    )


def _list_settings(config: FitConfig) -> dict[str, object]:
    return {name: getattr(config, name) for name in _SETTINGS} | asdict(copy_layout(config))
