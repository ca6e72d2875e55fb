"""The first argument of `fit`: folders, tables, Datasets or arrays, with or without the sites' names."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, TypeGuard

from dance.gan.fitting.config import FitConfig


@contextmanager
def open_sources(sources: object, config: FitConfig) -> Iterator[FitConfig]:
    """Gives the settings with the sites' paths. Datasets lie in a temporary folder until the block ends."""
    if isinstance(sources, Mapping) and all(isinstance(x, int | float | None) for x in sources.values()):
        sources = list(sources)  # the keys are folders
    elif isinstance(sources, Mapping):
        if config.site_names:
            raise ValueError("site_names: the keys of the dict name the sites; drop it")
        config = replace(config, site_names=tuple(sources))
        sources = list(sources.values())
    elif isinstance(sources, Iterator) or _holds_paths(sources):  # such as the results of Path.glob
        sources = list(sources)
    sites: list[Any] = list(sources) if isinstance(sources, list | tuple) else [sources]
    names = config.site_names or tuple(f"site{number}" for number in range(1, len(sites) + 1))
    if all(isinstance(site, str | os.PathLike) for site in sites):
        yield replace(config, folders=tuple(map(os.path.expanduser, sites)))
        return
    from dance.data.sets.dataset_labels import LabelReader  # most runs have only folders
    from dance.data.sites.dataset_files import write_dataset

    replace(config, folders=("",) * len(sites)).check()
    if config.labels and not config.class_names:
        config = replace(config, class_names=_join_orders([LabelReader(site).names for site in sites]))
    with ExitStack() as stack:
        paths = []
        needs_range = False
        for name, site in zip(names, sites, strict=True):
            if isinstance(site, str | os.PathLike):
                paths.append(os.path.expanduser(site))
                needs_range = True
            else:
                folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="dance-")))
                needs_range |= write_dataset(
                    name, site, folder, config.image_range, needs_labels=config.labels
                )
                paths.append(str(folder / "table.csv"))
        image_range = config.image_range if needs_range else None
        yield replace(config, folders=tuple(paths), site_names=names, image_range=image_range)


def _join_orders(orders: Sequence[tuple[str, ...]]) -> tuple[str, ...]:
    """Returns the Datasets' names of their labels, unless they give one label different names."""
    longest = max(orders, key=len)
    return longest if all(order == longest[: len(order)] for order in orders) else ()


def _holds_paths(sources: object) -> TypeGuard[Iterable[object]]:
    """Reads only the first item of a Dataset or an array of images."""
    if isinstance(sources, str) or not isinstance(sources, Iterable):
        return False
    with suppress(TypeError):  # an array without dimensions
        return all(isinstance(item, str | os.PathLike) for item in sources)
    return False
