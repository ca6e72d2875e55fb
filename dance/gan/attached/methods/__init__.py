"""The methods of `attach`. To add one, subclass `MethodSpec` in a file or a folder, and list it here.

name           layout           the sites share
"ac-gan"       model parallel   discriminators, by gossip before the generator's feedback;
                                    with ``pipeline``, by late gossip in slices
"auto"         model parallel   discriminators: by late gossip, or with `gan.randn` by a mean
               data parallel    both networks, by local SGD
"synchronous"  data parallel    the gradients of every step
"fl-gan"       data parallel    both networks, by a mean at the first rank
"gossip-gan"   data parallel    both networks, with their neighbours

Their modules:

    pipelined_ac_gan, ac_gan       "ac-gan" with and without ``pipeline``
    auto, synchronous              "auto" and "synchronous"
    baselines                      the published rivals
    spec, model_parallel           `MethodSpec`, and the nodes of the methods whose sites wait
"""

from __future__ import annotations

from typing import Literal, TypeAlias

from dance.gan.attached.base.arguments import check_one_of
from dance.gan.attached.methods.ac_gan import AcGan
from dance.gan.attached.methods.auto import Auto
from dance.gan.attached.methods.baselines import FlGan, GossipGan
from dance.gan.attached.methods.pipelined_ac_gan import PipelinedAcGan
from dance.gan.attached.methods.spec import MethodSpec
from dance.gan.attached.methods.synchronous import Synchronous

MethodName: TypeAlias = Literal[
    "auto", "ac-gan", "synchronous", "fl-gan", "gossip-gan"
]  # for the type checkers of users

METHODS: list[type[MethodSpec]] = [
    Auto,
    AcGan,
    PipelinedAcGan,
    Synchronous,
    FlGan,
    GossipGan,
]


def make_spec(name: str, *, is_pipelined: bool = False) -> MethodSpec:
    """Raises ValueError if there is no such method."""
    check_one_of("method", name, list(dict.fromkeys(spec.name for spec in METHODS)))
    for spec in METHODS:
        if (spec.name, spec.is_pipelined) == (name, is_pipelined):
            return spec()
    raise ValueError(f'attach: method="{name}" has no pipeline; pass method="ac-gan", or leave out pipeline')


def check_can_continue(spec: MethodSpec, saved_name: object) -> None:
    """Raises ValueError if a state of the method ``saved_name`` lacks what ``spec`` needs."""
    for saved_spec in METHODS:
        if saved_spec.name == saved_name != spec.name and not saved_spec.has_portable_state:
            raise ValueError(
                f'attach: the state has the method "{saved_name}"; pass that method, or load only the '
                "networks and optimizers, before attach"
            )
