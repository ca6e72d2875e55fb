"""The plan that the hub writes for a node of an offline run, and the checks with which it is read.

The file of a node's expert repeats the plan. `OFFLINE_PLAN_FIELDS` names the settings that a plan holds.
Files come from other sites, so readers raise DanceError for invalid content.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Annotated, Any

import torch
from msgspec import Meta

import dance
from dance.base.records import PositiveInt
from dance.data.common.images import format_shape
from dance.gan.builtin.config import MODELS, RunConfig
from dance.gan.builtin.config.settings import OFFLINE_PLAN_FIELDS
from dance.gan.builtin.config.validation import validate
from dance.gan.builtin.models.build import build_discriminator, build_generator
from dance.gan.one_shot.container import File
from dance.gan.one_shot.offline.fields import ExpertFields, check_name

CENTRES_CODEC = dance.codec("int8")
_MAX_NODES = 10_000
_MAX_PARAMETERS = 1 << 27


@dataclass(frozen=True, kw_only=True)
class NodePlan(ExpertFields):
    """The plan of one node. Its `classes` are those of all nodes.

    Attributes:
        run: An id that is equal in the plans of all nodes.
        names: The names of all nodes.
        number: The position of this node among them, from 1.
        share: The fraction of all images that its generator represents.
        settings: Those of `OFFLINE_PLAN_FIELDS`.
    """

    run: str
    names: Annotated[tuple[str, ...], Meta(min_length=2, max_length=_MAX_NODES)]
    number: PositiveInt
    share: Annotated[float, Meta(ge=0, le=1)]
    settings: dict[str, Any]

    def __post_init__(self) -> None:
        super().__post_init__()
        for name in self.names:
            check_name(name, "names")
        if len(set(self.names)) < len(self.names) or self.names[self.number - 1 :][:1] != (self.name,):
            raise ValueError(f"{self.name} is number {self.number} of the names {self.names}")
        if differences := set(self.settings) ^ set(OFFLINE_PLAN_FIELDS):
            raise ValueError(f"settings that differ are {sorted(differences)}")

    @cached_property
    def config(self) -> RunConfig:
        """The settings of the run."""
        config = RunConfig.from_json({**self.settings, "algorithm": "experts", "d_nodes": len(self.names)})
        return replace(config, conditional=bool(self.classes), num_classes=len(self.classes))


def read_plan(file: File) -> NodePlan:
    """Returns the plan in a plan file or a generator file."""
    plan = file.parse(NodePlan)
    try:
        check_offline_config(plan.config, plan.shape)
    except (TypeError, ValueError, RuntimeError, OverflowError, MemoryError) as error:  # of huge networks
        raise file.make_error(str(error)) from None
    return plan


def check_offline_config(config: RunConfig, shape: Sequence[int]) -> None:
    """Raises ValueError for settings that offline runs do not support, and for custom or huge networks."""
    validate(replace(config, simulate=True))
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
