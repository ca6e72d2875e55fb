"""The folder of a run of `dance fit`: its description in fit.json, and its generator."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path

import msgspec
import torch
from torch import Tensor

from dance.base.files import write_private_file
from dance.base.read_text import read_text
from dance.data.common.reading import reading
from dance.data.sites.layout import Layout
from dance.errors import DanceError
from dance.gan.common.descriptions import Description, Name
from dance.gan.common.settings import BEST
from dance.gan.common.stored import read_stored
from dance.gan.common.trained import ClassLearner, TrainedGenerator
from dance.gan.styled.generator import Generator
from dance.gan.styled.migration import convert_description

DESCRIPTION = "fit.json"
WEIGHTS = "generator.safetensors"
MAX_CLASSES = 10_000
_FOLDERS = "private/folders"  # in JSON, with the layout; both may name patients, unlike the description
_VERSION = 1


@dataclass(frozen=True, kw_only=True)
class SiteInfo(Description):
    """A site of `dance fit` tells the names of its classes, but not its number of training images."""

    name: Name
    holds_out: bool
    unit: Name = ""  # of the range
    num_scored: int | None = None  # the images that give its scores, if it shares these
    networks: dict[Name, Name] = field(default_factory=dict)  # the SHA-256 of its pretrained weights
    has_layout: bool = False  # whether a table or flags say how its images are read

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.channels not in (1, 3) or len(self.class_names) > MAX_CLASSES:
            raise ValueError("the fault is in its channels or its number of classes")


def check_num_classes(owner: str, count: int) -> None:
    if count > MAX_CLASSES:
        raise ValueError(
            f"--labels: {owner} has {count:,} classes, and a run takes {MAX_CLASSES:,}; name them with "
            "--label-level or --label-column, or drop the flag"
        )


@dataclass(frozen=True)
class Parent:
    """The generator from which a run has started."""

    number: int  # of its run
    step: int


@dataclass(frozen=True, kw_only=True)
class RunInfo:
    number: int  # random; it keeps a site's checkpoints of different runs apart
    image_size: int
    pad: bool
    sites: list[SiteInfo]
    folders: list[str]  # of the sites, if all are on the hub's machine
    average_steps: int = 500  # the longest memory of the moving average
    classes: list[str] | None = None  # in the order of their numbers; None sorts them as text
    teaches_classes: bool = False  # by a `Teacher`, and by batches in which all classes are equally frequent
    keeps_variety: bool = True  # by fixed noise, and by a `DistanceFloor`
    matches_masks: bool = True  # by a `Legend`; otherwise each site numbers its own classes
    layout: Layout | None = None  # of the folders
    parent: Parent | None = None
    recipient: str | None = None  # the site that has received this copy of the run
    withheld_styles: list[str] = field(default_factory=list)  # the sites whose styles the copy lacks

    @property
    def styles(self) -> list[SiteInfo]:
        """The sites that can be drawn."""
        return [site for site in self.sites if site.name not in self.withheld_styles]

    @property
    def channels(self) -> int:
        return 3 if any(site.channels == 3 for site in self.sites) else 1

    @property
    def class_names(self) -> list[str]:
        return self.classes or sorted({name for site in self.sites for name in site.class_names})

    def build_generator(self) -> Generator:
        return Generator(self.channels, self.image_size, len(self.sites), len(self.class_names))

    def find_site(self, name: str) -> int:
        names = [site.name for site in self.sites]
        if name not in names:
            raise ValueError(f"--site: unknown {name!r}; choose from {', '.join(names)}")
        return names.index(name)

    def find_style(self, name: str) -> SiteInfo:
        if name in self.withheld_styles:
            names = ", ".join(site.name for site in self.styles)
            raise ValueError(f"--site: {name} has not shared its style; choose from {names}")
        return self.sites[self.find_site(name)]

    def to_json(self) -> str:
        return (
            json.dumps({"version": _VERSION, **asdict(self), "folders": [], "layout": None}, indent=2) + "\n"
        )

    @staticmethod
    def parse(text: str) -> RunInfo:
        values = convert_description(json.loads(text))
        if values.pop("version") != _VERSION:
            raise DanceError("a later version of dance has made this run; upgrade dance")
        return msgspec.convert(values, RunInfo)


def read_info(folder: Path) -> RunInfo | None:
    """Returns None unless ``folder`` holds the hub's part of a run."""
    if not (folder / DESCRIPTION).is_file() or (folder / "config.json").exists():  # as `dance train` writes
        return None
    with reading(folder / DESCRIPTION, "restore it, or train into another folder"):
        info = RunInfo.parse(read_text(folder / DESCRIPTION))
        for path in (folder / _FOLDERS, folder.parent / _FOLDERS):  # the second is for the folder `best`
            is_readable = os.path.isfile(path)  # another user may not enter the folder
            if is_readable and (stored := json.loads(path.read_bytes()))["number"] == info.number:
                layout = Layout(**stored["layout"]) if stored.get("layout") else info.layout
                return replace(info, folders=stored["folders"], layout=layout)
        return info


def locate_run(folder: Path) -> Path:
    """Returns the run whose `best` this folder is, or else the folder itself."""
    return folder.parent if folder.name == BEST and (folder.parent / DESCRIPTION).exists() else folder


def write_folders(folder: Path, info: RunInfo) -> None:
    if info.folders:
        stored = {
            "number": info.number,
            "folders": info.folders,
            "layout": info.layout and asdict(info.layout),
        }
        write_private_file(folder / _FOLDERS, json.dumps(stored).encode())


class SiteMixture(ClassLearner):
    """Further columns of noise choose a class, and one of the ``sites`` that have it, or of them all."""

    has_class: Tensor  # (classes, sites); one row without labels
    missing_class_remedy = "take a site that has images of it, or pass --all-classes (all_classes=True)"
    _lacks_classes = False  # for pickles

    def __init__(
        self, net: Generator, info: RunInfo, sites: list[SiteInfo], all_classes: bool = False
    ) -> None:
        super().__init__()
        self.net = net
        rows = [[all_classes or name in site.class_names for site in info.sites] for name in info.class_names]
        is_chosen = torch.tensor([site in sites for site in info.sites])
        self.register_buffer("has_class", torch.tensor(rows or [[True]]) & is_chosen)
        self.noise_size = net.noise_size + sum(self.has_class.shape)
        self._lacks_classes = not self.has_class.any(1).all()

    def find_learned_classes(self) -> set[int]:
        return set(self.has_class.any(1).nonzero().flatten().tolist())

    def forward(self, noise: Tensor, labels: Tensor | None = None) -> Tensor:
        noise, class_votes, site_votes = torch.split(noise, [self.net.noise_size, *self.has_class.shape], 1)
        if labels is None:
            labels = class_votes.masked_fill(~self.has_class.any(1), -torch.inf).argmax(1)
        elif self._lacks_classes:
            self._check_labels(labels)
        sites = site_votes.masked_fill(~self.has_class[labels], -torch.inf).argmax(1)
        return torch.clamp(self.net(noise, sites, labels), -1, 1)

    def _check_labels(self, labels: Tensor) -> None:
        """Without a site to choose, the first one would be drawn."""
        are_learned = self.has_class.any(1)[labels].all()
        text = f"this site's generator has not learned one of these classes; {self.missing_class_remedy}"
        if torch.compiler.is_compiling():  # or exporting
            torch._assert_async(are_learned, text)
        elif not are_learned:
            raise ValueError(text)


def wrap_generator(
    net: Generator, info: RunInfo, step: int, site: str | None = None, *, all_classes: bool = False
) -> TrainedGenerator:
    """Returns a generator of one site's images, or of all sites' in equal shares."""
    sites = info.styles if site is None else [info.find_style(site)]
    is_shared = all(each.value_range == sites[0].value_range for each in sites)
    value_range = sites[0].black_and_white if is_shared else None
    shape = (info.channels, info.image_size, info.image_size)
    mixture = SiteMixture(net, info, sites, all_classes)
    unit = sites[0].unit if value_range and all(each.unit == sites[0].unit for each in sites) else ""
    return TrainedGenerator(
        mixture, shape, class_names=info.class_names, value_range=value_range, round=step, unit=unit
    )


def draw_for_site(
    net: Generator, info: RunInfo, number: int, count: int, seed: int = 0, classes: Sequence[int] = ()
) -> Iterator[tuple[Tensor, Tensor | None]]:
    """Yields blocks of a site's samples, with its classes or any in turn. Stored masks rely on this noise."""
    generator = wrap_generator(net, info, 0, info.sites[number].name, all_classes=bool(classes))
    generator.to(next(net.parameters()).device)
    return generator.blocks(count, seed=seed * len(info.sites) + number, classes=classes)


def load_network(folder: Path, info: RunInfo) -> tuple[Generator, int]:
    """Returns the moving average, and its step."""
    if not (folder / WEIGHTS).exists():
        raise DanceError(f"{folder} holds no generator yet; wait for the first steps of `dance fit`")
    with torch.random.fork_rng(devices=[]):
        net = info.build_generator().requires_grad_(False)
    remedy = "remove it, and repeat `dance fit`"
    stored = read_stored(folder / WEIGHTS, remedy)
    with reading(folder / WEIGHTS, remedy):
        net.load_state_dict({name: stored.tensors[name] for name in net.state_dict()})
        return net, stored.round
