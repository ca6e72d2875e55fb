"""`fit`, which starts the ranks of this machine."""

from __future__ import annotations

import os
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from dance.base.transcript import say
from dance.gan.fitting.config import FitConfig
from dance.gan.fitting.folders import name_sites, read_folders
from dance.gan.fitting.logs import log_launcher
from dance.gan.fitting.preview import view_site, write_page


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
    if config.start_from is not None:
        config = replace(config, start_from=os.path.expanduser(config.start_from))
    config.check()
    config = replace(config, ct_window=(float(config.ct_window[0]), float(config.ct_window[1])))
    if int(os.environ.get("WORLD_SIZE", "1")) > 1:
        raise ValueError("dance fit starts its own processes; run it without torchrun or dance join")
    if config.dry_run:
        _show_folders(config)
        return Path(config.out)
    with log_launcher(Path(config.out)) as open_log:
        if config.invitation is None:
            from dance.gan.fitting.local import run_locally  # it loads torch

            was_interrupted = run_locally(config, open_log)
        else:
            from dance.gan.fitting.invited import run_invited  # it needs the extra `sites`

            invitation = Path(config.invitation).expanduser()
            was_interrupted = run_invited(config, invitation, settings.keys(), open_log)
        if was_interrupted:
            say(f"the same command resumes the run in {config.out}")
            raise KeyboardInterrupt
    return Path(config.out)


def _show_folders(config: FitConfig) -> None:
    views = [view_site(config, folder) for folder in read_folders(config, name_sites(config.folders), None)]
    for view in views:
        say(view.name)
        for name, text in view.facts.items():
            say(f"  {name}: {text}")
    say(f"nothing was trained or sent; look at {write_page(config, views)}")
