"""The methods of `attach`. To add one, subclass `MethodSpec` in a file or a folder, and list it here.

name           layout           the sites share
"ac-gan"       model parallel   discriminators, by gossip; with ``pipeline`` late and in slices
"auto"         data parallel    both networks, by local SGD; in the other layout `attach` takes "ac-gan"
"synchronous"  data parallel    the gradients of every step
"md-gan"       model parallel   discriminators, by swaps
"fl-gan"       data parallel    both networks, by a mean at the first rank
"gossip-gan"   data parallel    both networks, with their neighbours

Their modules are `ac_gan`, `auto`, `synchronous` and `baselines`. `spec` has `MethodSpec`.
"""

from __future__ import annotations

from typing import Literal, TypeAlias

from dance.gan.attached.base.arguments import check_one_of
from dance.gan.attached.base.rules import Layout, Pipeline
from dance.gan.attached.methods.ac_gan import AcGan
from dance.gan.attached.methods.auto import Auto
from dance.gan.attached.methods.baselines import FlGan, GossipGan, MdGan
from dance.gan.attached.methods.spec import MethodSpec
from dance.gan.attached.methods.synchronous import Synchronous

# For the type checkers of users.
MethodName: TypeAlias = Literal["auto", "ac-gan", "synchronous", "md-gan", "fl-gan", "gossip-gan"]

METHODS: list[type[MethodSpec]] = [
    Auto,
    AcGan,
    Synchronous,
    MdGan,
    FlGan,
    GossipGan,
]


def resolve_default(
    name: MethodName, layout: Layout | None, pipeline: Pipeline
) -> tuple[MethodName, Pipeline, bool]:
    """Returns the method, its pipeline, and whether AC-GAN is only the default, which promises no gossip."""
    if name != "auto" or layout == "data-parallel":
        return name, pipeline, False
    return "ac-gan", "auto" if pipeline is None else pipeline, True


def make_spec(name: str) -> MethodSpec:
    """Raises ValueError if there is no such method."""
    specs = {spec.name: spec for spec in METHODS}
    check_one_of("method", name, list(specs))
    return specs[name]()


def check_can_continue(spec: MethodSpec, saved_name: object) -> None:
    """Raises ValueError if a state of the method ``saved_name`` lacks what ``spec`` needs."""
    for saved_spec in METHODS:
        if saved_spec.name == saved_name != spec.name and not saved_spec.has_portable_state:
            raise ValueError(
                f'attach: the state has the method "{saved_name}"; pass that method, or load only the '
                "networks and optimizers, before attach"
            )
