"""`--start-from`: a new run inherits the generator of an earlier one, whose sites and classes may differ."""

from __future__ import annotations

from pathlib import Path

from dance.base.transcript import say
from dance.data.common.class_names import match_spellings
from dance.gan.fitting.config import FitConfig
from dance.gan.fitting.history import History
from dance.gan.fitting.known_copies import describe_copies
from dance.gan.styled import Generator
from dance.gan.styled.generator import transfer_weights
from dance.gan.styled.runs import Parent, RunInfo, load_network, read_info


def describe_parent(config: FitConfig) -> Parent | None:
    """Raises ValueError or DanceError unless a new run can start from the folder, if there is one."""
    if config.start_from is None:
        return None
    folder = Path(config.start_from)
    info = _read_parent(folder)
    if info.image_size != config.image_size:
        raise ValueError(
            f"--start-from: the run in {folder} has {info.image_size} pixels, not {config.image_size}; "
            f"pass --image-size {info.image_size}"
        )
    _, step = load_network(folder, info)
    if texts := describe_copies(History.read(folder, info), info, step):
        raise ValueError(
            f"--start-from: the new run would inherit real images from {folder}: {texts[0]}; start from its "
            "folder `best`, or drop the flag"
        )
    return Parent(info.number, step)


def check_resumed_parent(config: FitConfig, info: RunInfo) -> None:
    """Raises ValueError if a resume would ignore the flag. The parent's folder may be gone by now."""
    if config.start_from is None:
        return
    parent_info = read_info(Path(config.start_from))
    if info.parent is None or (parent_info is not None and parent_info.number != info.parent.number):
        raise ValueError(
            f"--start-from: {config.out} holds a run that has not started from {config.start_from}; "
            "choose a new --out, or drop the flag to resume that run"
        )


def inherit(generator: Generator, info: RunInfo, folder: Path) -> None:
    """Gives ``generator`` the weights in ``folder``, and matches sites and classes by name."""
    parent_info = _read_parent(folder)
    parent, step = load_network(folder, parent_info)
    say(f"starting from the generator in {folder}, at its step {step:,}")
    sites = _match("sites", [site.name for site in info.sites], [site.name for site in parent_info.sites])
    spellings = match_spellings(info.class_names, parent_info.class_names)
    class_names = [spellings.get(name, name) for name in info.class_names]
    transfer_weights(parent, generator, sites, _match("classes", class_names, parent_info.class_names))


def _read_parent(folder: Path) -> RunInfo:
    info = read_info(folder)
    if info is None:
        raise ValueError(f"--start-from: {folder} holds no run of `dance fit`; give the hub's --out of one")
    return info


def _match(kind: str, names: list[str], old_names: list[str]) -> list[int | None]:
    """Returns the old number of each name, and says which have come and gone."""
    for verb, changed_names in (("new", {*names} - {*old_names}), ("dropped", {*old_names} - {*names})):
        if changed_names:
            say(f"  {verb} {kind}: {', '.join(sorted(changed_names))}")
    numbers = {name: number for number, name in enumerate(old_names)}
    return [numbers.get(name) for name in names]
