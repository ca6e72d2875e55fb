"""The checked content of offline files: a plan, names, and the shape and conversion of images."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

from dance.base.write_text import visible
from dance.codecs import Codec
from dance.data import ImageData
from dance.data.images import names_of_classes, renumbered, shape_text
from dance.errors import DanceError
from dance.gan.by_hand.container import File
from dance.gan.config import MODELS, RunConfig
from dance.gan.config.model_specs import model_of
from dance.gan.config.settings import BY_HAND
from dance.gan.config.validation import validate
from dance.gan.models.build import count_parameters, discriminator, generator, net_shape
from dance.gan.models.gaussians import CODECS
from dance.gan.models.painter import Fit, layout
from dance.gan.nodes.network import codec_named, content
from dance.gan.nodes.node_data import check_labels

# The settings that convert images to one shape. A node's summary holds them, and its plan repeats them.
IMAGES = ("image_size", "image_fit", "image_channels", "image_range")
LONGEST_NAME, MOST_NODES, MOST_CLASSES = 100, 10_000, 1000
LARGEST_SIDE = 4096
_MOST_PARAMETERS = 1 << 27
_STRANGE = (TypeError, ValueError, AttributeError, RuntimeError, OverflowError, MemoryError)


@dataclass(frozen=True, kw_only=True)
class NodePlan:
    """The plan of node `number`, from 1; its generator file holds a copy.

    share: its fraction of all images. value_range: as in ImageData. run: equal in all files of one plan.
    classes: the class names of all nodes; empty without labels.
    """

    run: str
    names: tuple[str, ...]
    number: int
    share: float
    shape: tuple[int, int, int]
    value_range: tuple[float, float] | None
    config: RunConfig
    classes: tuple[str, ...] = ()

    @property
    def name(self) -> str:
        return self.names[self.number - 1]

    @property
    def codec(self) -> Codec:
        """The codec of generators."""
        return codec_named(self.config.codec_of("expert"), math.prod(self.shape))

    def about(self) -> dict[str, Any]:
        """Returns the plan as JSON values."""
        settings = self.config.to_json()
        return {
            "run": self.run,
            "name": self.name,
            "number": self.number,
            "names": list(self.names),
            "share": self.share,
            "shape": list(self.shape),
            "range": None if self.value_range is None else list(self.value_range),
            "settings": {name: settings[name] for name in BY_HAND},
        } | ({"classes": list(self.classes)} if self.classes else {})


def plan_in(file: File) -> NodePlan:
    """Returns the plan in a plan or generator file. Raises DanceError for invalid content."""
    names = tuple(name_of(file, text) for text in file.value("names", list))
    if not 2 <= len(names) <= MOST_NODES or len(set(names)) < len(names):
        raise file.wrong(f"names are {names!r}")
    shape, classes = shape_of(file), classes_in(file)
    settings = file.value("settings", dict)
    if set(settings) != set(BY_HAND):
        raise file.wrong(f"settings that differ are {sorted(set(settings) ^ set(BY_HAND))}")
    try:
        config = RunConfig.from_json({**settings, "algorithm": "experts", "d_nodes": len(names)})
        config = replace(config, conditional=bool(classes), num_classes=len(classes))
        default = RunConfig()
        for name in BY_HAND:
            value, usual = getattr(config, name), getattr(default, name)
            numbers = type(usual) is float and type(value) is int
            if usual is not None and type(value) is not type(usual) and not numbers:
                raise ValueError(f"{name} is {value!r}")
        check(config, shape)
    except _STRANGE as error:
        raise file.wrong(str(error)) from None
    return NodePlan(
        run=file.value("run", str),
        names=names,
        number=file.value("number", int, 1, len(names)),
        share=file.value("share", float, 0, 1),
        shape=shape,
        value_range=range_of(file, "range"),
        config=config,
        classes=classes,
    )


def classes_in(file: File) -> tuple[str, ...]:
    """Returns the names of the classes in a summary, a plan or a generator; none without labels."""
    found = file.value("classes", list) if "classes" in file.about else []
    if not all(isinstance(each, str) for each in found) or not len(found) == len({*found}) <= MOST_CLASSES:
        raise file.wrong(f"its classes are not up to {MOST_CLASSES:,} different names")
    return tuple(found)


def class_names(images: ImageData) -> tuple[str, ...]:
    """Returns the names of the classes of images. Raises DanceError if they have no labels."""
    check_labels(images)
    if images.labels is None:
        raise DanceError(f"{visible(images.name)} has no labels; put each class into a folder of its own")
    return names_of_classes(images)


def held_classes(images: ImageData) -> list[str]:
    """Returns the names of the classes that have training images."""
    names = class_names(images)
    assert images.labels is not None
    return [names[label] for label in sorted({*images.labels.tolist()})]


def relabelled(images: ImageData, classes: tuple[str, ...]) -> ImageData:
    """Returns images whose labels index `classes`. If a test label is not among them, all are dropped."""
    if unknown := [name for name in held_classes(images) if name not in classes]:
        raise DanceError(
            f"the plan has no class {visible(unknown[0])}; give the same --data as for `dance by-hand "
            "summary`, or start again with a summary of these images"
        )
    return renumbered(images, classes)


def sketches_in(file: File, terms: NodePlan) -> Fit:
    """Returns the Gaussians that follow a painter's weights in its file; none for other networks."""
    if not model_of(terms.config).sketches:
        return {}
    shapes = enumerate(layout(net_shape(terms.config, terms.shape)).shapes.items(), start=1)
    found = {name: content(file.packet(number, CODECS[name], shape)) for number, (name, shape) in shapes}
    if found["clusters"].min() < 0 or not found["clusters"][:, 0].any():
        raise file.wrong("its sketches count no images")
    if not {*found["clusters"][:, 1].tolist()} <= {0, *range(len(terms.classes))}:
        raise file.wrong("its sketches have unknown classes")
    return found


def check(config: RunConfig, shape: Sequence[int]) -> None:
    """Raises ValueError for settings that offline runs do not support, and for custom or huge networks."""
    validate(replace(config, simulate=True), world_size=False)
    for name in ("generator", "discriminator"):
        if getattr(config, name) not in (None, *MODELS):
            raise ValueError(
                f"--{name}: {getattr(config, name)} is a function of your own, which a file cannot bring "
                f"along; choose from {', '.join(MODELS)}"
            )
    if config.codec is not None or {*config.codecs} - {"model"}:
        raise ValueError("--codec: summaries are always int8; name that of generators: --codecs model=int8")
    if config.codec_of("expert") == "auto":
        raise ValueError("--codecs: there is no link that auto could measure; use model=int4 or int8")
    largest = max(count_parameters(make, config, shape) for make in (generator, discriminator))
    if largest > _MOST_PARAMETERS:
        raise ValueError(
            f"a network for images of {shape_text(shape)} has {largest:,} parameters, and "
            f"{_MOST_PARAMETERS:,} are the most; make the summaries again with --image-size 32, or take "
            "smaller networks"
        )


def name_of(file: File, text: Any) -> str:
    """Returns a node's name after checking that it is one printable line."""
    if not isinstance(text, str) or not is_name(text):
        raise file.wrong(f"a name is {text!r}")
    return text


def is_name(text: str) -> bool:
    return 0 < len(text) <= LONGEST_NAME and text == text.strip() and visible(text) == text


def shape_of(file: File) -> tuple[int, int, int]:
    """Returns (channels, height, width) of images, each in its bounds."""
    found = file.value("shape", list)
    if len(found) != 3 or not all(type(size) is int and 1 <= size <= LARGEST_SIDE for size in found):
        raise file.wrong(f"shape is {found!r}")
    if found[0] not in (1, 3):
        raise file.wrong(f"images have {found[0]} channels")
    return found[0], found[1], found[2]


def range_of(file: File, name: str) -> tuple[float, float] | None:
    """Returns the values of black and white."""
    found = file.about.get(name)
    if found is None:
        return None
    good = isinstance(found, list) and len(found) == 2 and all(type(x) in (int, float) for x in found)
    if not good or not -math.inf < found[0] < found[1] < math.inf:
        raise file.wrong(f"{name} is {found!r}")
    return float(found[0]), float(found[1])


def described(images: ImageData, config: RunConfig) -> dict[str, Any]:
    """Returns a file's metadata about the images: shape, value range, and how they were converted."""
    return {
        "shape": list(images.shape),
        "range": None if images.value_range is None else list(images.value_range),
        **{each: value for each, value in config.to_json().items() if each in IMAGES},
    }


def check_name(name: str) -> None:
    if not is_name(name):
        raise ValueError(f"--name: {name!r} must be 1 to {LONGEST_NAME} visible characters")


def images_of(file: File, shape: Sequence[int]) -> RunConfig:
    """Returns a config with the settings that converted a node's images to their shape."""
    size, channels = file.about.get("image_size"), file.about.get("image_channels")
    if size not in (None, shape[1]) or channels not in (None, shape[0]):
        raise file.wrong(f"image_size and image_channels are {size!r} and {channels!r}")
    fit = file.about.get("image_fit", "crop" if file.kind == "private" else None)  # those of 0.2.0 have none
    span = range_of(file, "image_range")
    if fit not in ("crop", "pad"):
        raise file.wrong(f"image_fit is {fit!r}")
    return RunConfig(image_size=size, image_fit=fit, image_channels=channels, image_range=span)
