"""Checks all that a machine needs before it meets the others, and describes the work of its ranks."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

from dance.base.transcript import say
from dance.data import FolderIndex
from dance.data.common.class_names import match_spellings
from dance.data.common.download import compute_sha256
from dance.errors import UnavailableError
from dance.gan.common.pretrained import DIGESTS, DINOV2, RESNET18, locate, resnet18
from dance.gan.common.pretrained import WEIGHTS as NETWORK_FILE
from dance.gan.fitting.config import FitConfig
from dance.gan.fitting.folders import keep_range
from dance.gan.fitting.inheriting import check_resumed_parent, describe_parent
from dance.gan.fitting.outputs import check_owned
from dance.gan.fitting.records import compare_with_record
from dance.gan.scores.features import check_judge, load_dinov2
from dance.gan.styled.legend import adopt_numbers
from dance.gan.styled.runs import WEIGHTS, RunInfo, check_num_classes, read_info


@dataclass(frozen=True)
class Work:
    config: FitConfig
    site_names: Sequence[str]
    indexes: Mapping[str, FolderIndex]  # of this machine's sites
    gives_scores: bool
    gives_masks: bool
    networks: dict[str, str]  # the SHA-256 of the pretrained weights that this machine uses
    shares_style: bool = False
    divides_cores: bool = field(default_factory=lambda: "OMP_NUM_THREADS" not in os.environ)

    def __post_init__(self) -> None:
        for name, index in self.indexes.items():
            check_num_classes(name, len(index.class_names))


def prepare_machine(config: FitConfig) -> dict[str, str]:
    """Returns the digests of its pretrained networks. Raises DanceError if one is missing."""
    folders = {}
    if config.folders:
        resnet18()
        folders[RESNET18] = locate(RESNET18)
    if config.evaluate:
        try:
            folders[DINOV2] = check_judge()
            if config.invitation is not None:  # others would wait for a machine with damaged files
                load_dinov2(folders[DINOV2])
        except UnavailableError as error:
            raise UnavailableError(f"{error}; or train without scores, with --no-evaluate") from error
    digests = {name: compute_sha256(folder / NETWORK_FILE) for name, folder in folders.items()}
    for name, digest in digests.items():
        if digest != DIGESTS[name]:
            path = (folders[name] / NETWORK_FILE).resolve()
            say(f"warning: the pretrained weights in {path} differ from those of {name}; get them again")
    return digests


def resume_site(
    config: FitConfig, info: RunInfo, name: str, index: FolderIndex
) -> tuple[FolderIndex, list[str]]:
    """Returns a site's images as the run takes them, and warnings. Raises ValueError for other images."""
    site = info.sites[info.find_site(name)]
    warnings = compare_with_record(config, info, name, index)
    index, range_warnings = keep_range(adopt_numbers(index, info), site)
    spellings = match_spellings(index.class_names, site.class_names)
    spellings = match_spellings(index.class_names, info.class_names) | spellings
    new_classes = [class_name for class_name in index.class_names if class_name not in spellings]
    if new_classes:
        raise ValueError(
            f"the run lacks {name}'s classes {new_classes}; remove them, or begin a new run with --start-from"
        )
    train, test = (
        [image._replace(class_name=spellings.get(image.class_name, image.class_name)) for image in images]
        for images in (index.train, index.test)
    )
    return replace(index, train=train, test=test), warnings + range_warnings


def _has_saved(out: Path) -> bool:
    """Returns whether a hub has saved any training there."""
    return (out / WEIGHTS).exists() or any(out.glob("checkpoints/*/*/rank-0000.json"))


def find_earlier_run(config: FitConfig) -> RunInfo | None:
    """Returns the run that the hub resumes. Raises ValueError if its folder holds one that it cannot."""
    out = Path(config.out)
    info = read_info(out) if _has_saved(out) else None
    if info is None:
        if (out / "config.json").exists() or any(out.glob("generator.*")):
            raise ValueError(f"--out: {out} holds another kind of run; choose another")
        check_owned(out)
        describe_parent(config)  # refuses a wrong folder before any process starts
        return None
    if info.recipient is not None:
        raise ValueError(
            f"--out: {out} holds the copy of a run that {info.recipient} has received; choose another, and "
            "inherit this generator with --start-from"
        )
    check_resumed_parent(config, info)
    if config.evaluate:
        check_owned(out)
    for flag, earlier, present in (
        ("--image-size", info.image_size, config.image_size),
        ("--pad", info.pad, config.pad),
        ("--labels", bool(info.class_names), config.labels),
    ):
        if earlier != present:
            raise ValueError(
                f"{flag}: the run in {out} has {earlier}, not {present}; repeat its flags, or change --out"
            )
    return info
