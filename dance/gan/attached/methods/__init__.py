"""The methods of `attach`. To add one, subclass `MethodSpec` in a file or a folder, and list it here.

name           layout           the sites share
"ac-gan"       model parallel   discriminators, by gossip before the generator's feedback
"auto"         model parallel   discriminators: by late gossip, or with `gan.randn` by a mean
               data parallel    both networks, by local SGD
"synchronous"  data parallel    the gradients of every step
"""

from __future__ import annotations

from typing import Literal, TypeAlias

from dance.gan.attached.base.arguments import check_one_of
from dance.gan.attached.methods.ac_gan import AcGan
from dance.gan.attached.methods.auto import Auto
from dance.gan.attached.methods.spec import MethodSpec
from dance.gan.attached.methods.synchronous import Synchronous

MethodName: TypeAlias = Literal["auto", "ac-gan", "synchronous"]  # for the type checkers of users

METHODS: list[type[MethodSpec]] = [
    Auto,
    AcGan,
    Synchronous,
]


def make_spec(name: str) -> MethodSpec:
    """Raises ValueError for an unknown ``name``."""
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
