"""Loads the generator of a saved run, whether `dance fit` or `dance train` has written it."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from dance.gan.common.torch_defaults import plain_torch
from dance.gan.common.trained import TrainedGenerator
from dance.gan.fitting.known_copies import refuse_copies, refuse_judged_copies
from dance.gan.styled.crossing import check_all_classes, choose_all_classes
from dance.gan.styled.runs import load_network, read_info, wrap_generator

if TYPE_CHECKING:
    from dance.gan.builtin.models import Models


@plain_torch()
def load_generator(
    run: str | Path,
    *,
    raw: bool = False,
    models: Models | None = None,
    image_shape: Sequence[int] | None = None,
    site: str | None = None,
    all_classes: bool | None = None,
    allow_copies: bool = False,
) -> TrainedGenerator:
    """Loads the generator from a run's newest checkpoint.

    Args:
        run: The folder of a run, or of one of its rounds (RUN/checkpoints/round-00000500).
        raw: Without the moving average of its weights; for distilled experts, their mixture.
        models: The custom networks that `dance.gan.run` was given.
        image_shape: (channels, height, width), only for a run of dance 0.1 whose data is gone.
        site: In a run of `dance fit`, the site whose images to draw; None: all sites equally.
        all_classes: In such a run with labels, draws each class in each style, also where a site has no image
            of it; False: only each site's own classes. None: all, if the styles would otherwise differ in
            their classes, and so give them away.
        allow_copies: Also loads a generator whose scores have found training images among its samples.

    Returns:
        The generator, on the CPU and in eval mode.

    Raises:
        DanceError: The folder holds no generator, or a damaged one.
        ValueError: An argument does not suit the run, or the generator copies training images, or no shared
            classes link its sites and neither ``site`` nor ``all_classes`` is given.

    Example::

        images = load_generator("runs/first").sample(1000, seed=1)
    """
    folder = Path(run).expanduser()
    info = read_info(folder)
    if all_classes:
        check_all_classes(folder, info)
    if info is not None:
        if raw:
            raise ValueError(
                f"{folder} is a run of `dance fit`, which gives only the moving average; drop raw"
            )
        net, step = load_network(folder, info)
        if not allow_copies:
            refuse_copies(folder, info, step)
        site_names = [style.name for style in info.styles] if site is None else [site]
        all_classes = choose_all_classes(info, site_names, (), all_classes)
        return wrap_generator(net, info, step, site, all_classes=all_classes).eval()
    if not allow_copies:
        refuse_judged_copies(folder)
    from dance.gan.builtin.output.trained import load_trained

    return load_trained(folder, raw=raw, models=models, image_shape=image_shape, site=site)
