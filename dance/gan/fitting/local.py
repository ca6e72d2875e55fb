"""`dance fit` with the hub and all sites on this machine."""

from __future__ import annotations

import os
import uuid
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path

from dance.base.files import lock_folder
from dance.base.memory import read_memory_limit
from dance.base.transcript import say
from dance.gan.common.ranks import launch_ranks
from dance.gan.common.settings import PRIVATE
from dance.gan.fitting.config import FitConfig
from dance.gan.fitting.folders import SiteFolder, name_sites, read_folders
from dance.gan.fitting.preparing import Work, find_earlier_run, prepare_machine, resume_site
from dance.gan.fitting.preview import write_page
from dance.gan.fitting.rank import preload, run_rank
from dance.gan.styled.legend import join_classes
from dance.gan.styled.runs import RunInfo

_PROCESS_NBYTES = 250e6  # at least
_FEW_SITES = 4


def run_locally(config: FitConfig, open_log: Callable[[], None]) -> bool:
    """Returns whether the run was interrupted."""
    names = name_sites(config)
    max_sites = int(read_memory_limit() / _PROCESS_NBYTES) - 1
    if len(names) > max(max_sites, _FEW_SITES):
        raise ValueError(
            f"got {len(names):,} folders, but each is a site with its own process, and this machine's memory "
            f"holds about {max_sites}; if they are patients or classes, give the folder above them"
        )
    earlier_run = find_earlier_run(config)
    run_names = names if earlier_run is None else [site.name for site in earlier_run.sites]
    if sorted(run_names) != sorted(names):
        raise ValueError(
            f"the run in {config.out} has the sites {', '.join(run_names)}; give those, or another --out. "
            "With --start-from, the new run inherits this one's generator"
        )
    folders = read_folders(config, names, earlier_run)
    shown_folders = [_resume(config, earlier_run, folder) if earlier_run else folder for folder in folders]
    if config.masks and earlier_run is None:  # the hub would refuse them only after the training
        join_classes({x.name: x.index.list_mask_classes() for x in folders}, joins=config.binary_masks)
    networks = prepare_machine(config)
    indexes = {folder.name: folder.index for folder in folders}
    work = Work(config, run_names, indexes, config.evaluate, config.masks, networks)
    with lock_folder(Path(config.out), uuid.uuid4().hex):
        open_log()
        page = write_page(config, shown_folders)
        say(f"how the folders were read, and what leaves each site: {page}")
        return launch_ranks(
            partial(run_rank, work),
            partial(preload, evaluates=config.evaluate),
            num_processes=len(names) + 1,
            device=config.device,
            memory_advice="; use a smaller --batch-size or --image-size, or fewer sites on this machine",
        )


def _resume(config: FitConfig, info: RunInfo, folder: SiteFolder) -> SiteFolder:
    """Refuses other images before any process starts. A run of version 0.11 knows only their folder."""
    index, warnings = resume_site(config, info, folder.name, folder.index)
    if info.folders and not config.new_images and not any(Path(config.out, PRIVATE).glob("*.json")):
        earlier_path = info.folders[info.find_site(folder.name)]
        if os.path.isdir(earlier_path) and not os.path.samefile(earlier_path, folder.survey.root):
            raise ValueError(
                f"the run in {config.out} began with another folder, {earlier_path}; choose another --out "
                "for a new generator, or pass --new-images to continue this one"
            )
    return replace(folder, index=replace(index, warnings=(*index.warnings, *warnings)))
