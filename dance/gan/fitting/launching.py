"""`fit`, which starts the ranks of this machine."""

from __future__ import annotations

import os
import tempfile
import uuid
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from dance.base.files import lock_folder
from dance.base.launch import launch, launch_forks
from dance.gan.common.devices import choose_device
from dance.gan.fitting.config import FitConfig
from dance.gan.fitting.preparing import (
    MAX_RESTARTS,
    RANK_MODULE,
    Work,
    find_earlier_run,
    prepare_machine,
    say,
)


def fit(folders: str | Path | Sequence[str | Path] = (), **settings: Any) -> Path:
    """Trains one generator on the images of several sites, as `dance fit` does. The same call resumes.

    Args:
        folders: A folder of images for each site; with an ``invitation``, that of this site.
        settings: The other fields of `FitConfig`, such as ``out``, ``steps`` and ``image_size``.

    Returns:
        The folder of the run, which at the hub `load_generator` takes.

    Raises:
        ValueError: A setting is invalid, or does not suit the run in ``out``.
        DanceError: A folder or a pretrained network cannot be read, or a process has failed.
        KeyboardInterrupt: Ctrl-C has stopped the run, which is saved.

    Example::

        run = dance.gan.fit(["barcelona", "raabin", "bccd"], out="run", turn=True)
        images = dance.gan.load_generator(run, site="raabin").sample(100)
    """
    paths = [folders] if isinstance(folders, (str, Path)) else folders
    config = FitConfig(folders=tuple(map(os.path.expanduser, paths)), **settings)
    config = replace(config, out=os.path.expanduser(config.out), device=str(config.device))
    config.check()
    if int(os.environ.get("WORLD_SIZE", "1")) > 1:
        raise ValueError("dance fit starts its own processes; run it without torchrun or dance join")
    if config.invitation is None:
        was_interrupted = _run_locally(config)
    else:
        from dance.gan.fitting.invited import run_invited  # it needs the extra `sites`

        was_interrupted = run_invited(config, Path(config.invitation).expanduser())
    if was_interrupted:
        say(f"the same command resumes the run in {config.out}")
        raise KeyboardInterrupt
    return Path(config.out)


def _run_locally(config: FitConfig) -> bool:
    names = _name_sites(config.folders)
    earlier_run = find_earlier_run(config)
    run_names = names if earlier_run is None else [site.name for site in earlier_run.sites]
    if sorted(run_names) != sorted(names):
        raise ValueError(
            f"the run in {config.out} has the sites {', '.join(run_names)}; give those, or another --out"
        )
    work = Work(config, run_names, dict(zip(names, prepare_machine(config), strict=True)), config.evaluate)
    # A fork cannot use CUDA if an import has asked for a GPU.
    start = launch_forks if choose_device(config.device, 0).type == "cpu" else launch
    with lock_folder(Path(config.out), uuid.uuid4().hex), tempfile.TemporaryDirectory() as folder:
        return start(
            RANK_MODULE,
            [work.write(Path(folder))],
            num_processes=len(names) + 1,
            restarts=MAX_RESTARTS,
            memory_advice="; use a smaller --batch-size or --image-size, or fewer sites on this machine",
        )


def _name_sites(folders: Sequence[str]) -> list[str]:
    """Returns the folders' names, with as many of their parents as make them differ."""
    paths = [Path(os.path.abspath(folder)).parts for folder in folders]
    for depth in range(1, max(map(len, paths)) + 1):
        names = ["/".join(parts[-depth:]) for parts in paths]
        if len(set(names)) == len(names):
            return names
    raise ValueError(f"a folder occurs twice among {', '.join(folders)}; give each site once")
