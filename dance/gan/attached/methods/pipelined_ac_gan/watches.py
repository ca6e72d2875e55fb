"""Names a change of the generator that would be lost in a pipeline."""

from __future__ import annotations

from contextlib import suppress

from torch import nn

from dance.gan.attached.base import trees
from dance.gan.attached.g_node.forward_guards import list_own_attributes


class ContainerWatch:
    """At a site: lists and dicts of the generator whose changes would not reach its samples."""

    def __init__(self, generator: nn.Module) -> None:
        self._containers = []
        for path, module in generator.named_modules(prefix="generator"):
            for name, value in list_own_attributes(module):
                if type(value) in (list, dict) and (content := _describe(value)):
                    self._containers.append((f"{path}.{name}", value, content))

    def check(self, *, main_has_data: bool) -> None:
        """Raises ValueError if the script has changed one, unless it also runs its steps at rank 0."""
        for path, value, content in () if main_has_data else self._containers:
            if _describe(value) != content:
                raise ValueError(
                    f"attach: this site has changed {path} in place, which does not reach rank 0; set a "
                    "number or a string as an attribute, or pass the value to the generator"
                )


def _describe(container: object) -> str | None:
    with suppress(ValueError):
        return repr(trees.split(container)[0])
    return None
