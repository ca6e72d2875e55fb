"""`fit`, which starts the ranks of this machine."""

from __future__ import annotations

import os
from collections.abc import Collection
from dataclasses import replace
from pathlib import Path
from typing import Any

from dance.base.transcript import say
from dance.gan.common.devices import check_device
from dance.gan.fitting.config import FitConfig
from dance.gan.fitting.folders import check_masks, name_sites, read_folders
from dance.gan.fitting.logs import log_launcher
from dance.gan.fitting.preview import view_site, write_table, write_views
from dance.gan.fitting.sources import open_sources


def fit(folders: object = (), **settings: Any) -> Path:
    """Trains one generator on the images of several sites, as `dance fit` does. The same call resumes.

    A Dataset gives an image, a tuple of an image with a label or a mask or both, or a dict with ``image``,
    ``label``, ``mask`` and ``patient``. Masks hold the numbers of their classes, and 255 where they are to be
    ignored. A label is a name, a number, a one-hot row, or empty. A Dataset's attribute ``classes`` names its
    numbers, also through a ``target_transform`` that keeps the classes apart, and the run keeps that order.
    The parts of a ConcatDataset are joined by these names; if none has names, equal numbers are one class.

    A step is an update at the hub. On one machine each step waits for all sites, and distant sites follow the
    rules of `attach` with ``extra_steps=8``. On a CPU the threads stay within a container's quota, unless
    OMP_NUM_THREADS is set. Each site trains on all of its classes equally often, but less often on one with
    under ten images. If any site has colours, all samples have three channels. With ``share_scores=False`` a
    site also orders all classes equally often for its scores, so that the hub cannot count its held-out
    images.

    With masks, a site's segmenter pushes the samples towards the real area and contrast of each class, and
    sees at most 128 pixels. If a class still covers less area in the masks of samples than in real ones, it
    grows into the pixels where the segmenter is least sure of the background, unless ``share_scores`` is
    false. The report gives the areas before that. If a site is lost while it annotates, the run ends with the
    masks so far, and the same call asks again.

    The file samples.png and the generator are renewed every 100 steps. The masks of samples are in
    pairs.safetensors. generator.pt2 is written if `load_generator` needs no options for the run; for a GPU,
    apply torch's ``move_to_device_pass`` to it.

    A resume is refused if most images have been replaced, or a setting that has read them is missing, unless
    ``new_images`` is set. It names other changes, keeps the run's range of values, and holds out no patient
    on whom the run has trained.

    An invited site checks its folder and its pretrained networks, which are pinned to one revision, before it
    connects. It chooses its own ``device``, ``image_range`` and ``out``, and may turn off ``share_scores``
    and ``evaluate``. Without ``share_generator`` it still gets its own style and those that others share, in
    place of any earlier copy in ``out``; the hub's setting also stands for a folder of the hub's own. With
    ``start_from`` the image size must be the same, and a new site begins with the mean of the others' styles.

    Args:
        folders: The images of each site, in a list or in a dict by the sites' names; with an ``invitation``,
            those of this site. Each is a folder, a table, a Dataset, an array, or a tuple of arrays. Beside
            its image, an item may have a label and a mask.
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
    config = FitConfig(folders=(), **settings)
    config = replace(config, out=os.path.expanduser(config.out), device=str(config.device))
    if config.start_from is not None:
        config = replace(config, start_from=os.path.expanduser(config.start_from))
    with open_sources(folders, config) as config:
        return _run(config, settings.keys())


def _run(config: FitConfig, flags: Collection[str]) -> Path:
    config.check()
    check_device(config.device)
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
            was_interrupted = run_invited(config, invitation, flags, open_log)
        if was_interrupted:
            say(f"the same command resumes the run in {config.out}")
            raise KeyboardInterrupt
    return Path(config.out)


def _show_folders(config: FitConfig) -> None:
    folders = read_folders(config, name_sites(config), None)
    views = [view_site(config, folder) for folder in folders]
    for folder, view in zip(folders, views, strict=True):
        say(view.name)
        for name, text in view.facts.items():
            say(f"  {name}: {text}")
        if path := write_table(config, folder):
            say(f"  to correct any of this, edit {path}, and give it in place of the folder")
    check_masks(config, folders, None)  # after the tables, in which that can be settled
    say(f"nothing was trained or sent; look at {write_views(config, views)}")
