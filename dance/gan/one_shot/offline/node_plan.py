"""The plan that the hub writes for a node of an offline run, and the checks with which it is read.

The file of a node's expert repeats the plan. `OFFLINE_PLAN_FIELDS` names the settings that a plan holds.
Files come from other sites, so readers raise DanceError for invalid content.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Annotated, Any

import torch
from msgspec import Meta

import dance
from dance.base.records import PositiveInt
from dance.base.write_text import escape_invisible
from dance.codecs import Codec
from dance.data.common.images import format_shape
from dance.errors import DanceError
from dance.gan.builtin.config import MODELS, RunConfig
from dance.gan.builtin.config.settings import OFFLINE_PLAN_FIELDS
from dance.gan.builtin.config.validation import validate
from dance.gan.builtin.models.build import build_discriminator, build_generator
from dance.gan.builtin.models.gaussians import is_valid_fit
from dance.gan.one_shot.container import File
from dance.gan.one_shot.experts.hub import Hub
from dance.gan.one_shot.messages import Packets, decode_packet
from dance.gan.one_shot.offline.fields import ClassFields, NodeFields, check_name

_MAX_NODES = 10_000
_MAX_PARAMETERS = 1 << 27


@dataclass(frozen=True, kw_only=True)
class NodePlan:
    """The plan of one node.

    Attributes:
        run: An id that is equal in the plans of all nodes.
        names: The names of all nodes.
        number: The position of this node among them, from 1.
        share: The fraction of all images that its generator represents.
        shape: The channels, height and width of the images.
        value_range: The values of black and white in images of more than 8 bits.
        config: The settings of the run.
        classes: The class names of all nodes. It is empty without labels.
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
        return dance.codec(self.config.codec_of("model"))

    def to_json(self) -> dict[str, Any]:
        """Returns the plan as the metadata of a file."""
        settings = self.config.to_json()
        metadata: dict[str, Any] = {
            "run": self.run,
            "name": self.name,
            "number": self.number,
            "names": self.names,
            "share": self.share,
            "shape": self.shape,
            "range": self.value_range,
            "settings": {name: settings[name] for name in OFFLINE_PLAN_FIELDS},
        }
        if self.classes:
            metadata["classes"] = self.classes
        return metadata


@dataclass(frozen=True, kw_only=True)
class _PlanFields(NodeFields):
    run: str
    names: Annotated[tuple[str, ...], Meta(min_length=2, max_length=_MAX_NODES)]
    number: PositiveInt
    share: Annotated[float, Meta(ge=0, le=1)]
    settings: dict[str, Any]

    def __post_init__(self) -> None:
        super().__post_init__()
        for name in self.names:
            check_name(name, "names")
        if not self.number <= len(set(self.names)) == len(self.names):
            raise ValueError(f"it is number {self.number} of the names {self.names}")
        if differences := set(self.settings) ^ set(OFFLINE_PLAN_FIELDS):
            raise ValueError(f"settings that differ are {sorted(differences)}")


def read_plan(file: File) -> NodePlan:
    """Returns the plan in a plan file or a generator file."""
    fields = file.parse(_PlanFields)
    classes = file.parse(ClassFields).classes
    try:
        config = RunConfig.from_json({**fields.settings, "algorithm": "experts"})
        config = replace(
            config, d_nodes=len(fields.names), conditional=bool(classes), num_classes=len(classes)
        )
        check_offline_config(config, fields.shape)
    except (TypeError, ValueError, RuntimeError, OverflowError, MemoryError) as error:  # of huge networks
        raise file.make_error(str(error)) from None
    return NodePlan(
        run=fields.run,
        names=fields.names,
        number=fields.number,
        share=fields.share,
        shape=fields.shape,
        value_range=fields.range,
        config=config,
        classes=classes,
    )


def check_offline_config(config: RunConfig, shape: Sequence[int]) -> None:
    """Raises ValueError for settings that offline runs do not support, and for custom or huge networks."""
    validate(replace(config, simulate=True), world_size=False)
    for name in ("generator", "discriminator"):
        if getattr(config, name) not in (None, *MODELS):
            raise ValueError(
                f"--{name}: {getattr(config, name)} is a function of your own, which a file cannot bring "
                f"along; choose from {', '.join(MODELS)}"
            )
    if config.codec is not None or set(config.codecs) - {"model"}:
        raise ValueError("--codec: summaries are always int8; name that of generators: --codecs model=int8")
    if config.codec_of("model") == "auto":
        raise ValueError("--codecs: there is no link that auto could measure; use model=int4 or int8")
    with torch.device("meta"):
        networks = [build_generator(config, shape), build_discriminator(config, shape)]
    num_parameters = max(sum(weight.numel() for weight in network.parameters()) for network in networks)
    if num_parameters > _MAX_PARAMETERS:
        raise ValueError(
            f"a network for images of {format_shape(shape)} has {num_parameters:,} parameters, and "
            f"{_MAX_PARAMETERS:,} are the most; make the summaries again with --image-size 32, or take "
            "smaller networks"
        )


def read_generator(file: File, plan: NodePlan, hub: Hub) -> Packets:
    """Returns the message in a generator file: weights, and the Gaussians of `--model painter`."""
    message = file.read_message(hub.generator_form(plan.codec))
    if "clusters" in message and not is_valid_fit(decode_packet(message["clusters"]), len(plan.classes)):
        raise file.make_error("its sketches have no images, or unknown classes")
    return message


def index_by_name(files: Sequence[File]) -> dict[str, File]:
    """Returns the files by the names of their nodes, sorted by name. Copies of a file count once."""
    files_by_name: dict[str, File] = {}
    for file in files:
        name = read_plan(file).name if file.kind == "generator" else file.parse(NodeFields).name
        first_file = files_by_name.setdefault(name, file)
        if first_file.digest != file.digest:
            remedy = (
                "give each node a --name of its own" if file.kind == "summary" else "join into another --out"
            )
            raise DanceError(
                f"{escape_invisible(first_file.path)} and {escape_invisible(file.path)} are both the "
                f"{file.noun} of {escape_invisible(name)}, and differ; leave out the older one, or {remedy}"
            )
    return {name: files_by_name[name] for name in sorted(files_by_name)}
