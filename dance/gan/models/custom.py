"""Custom networks: functions that build a module for a NetShape, given directly or by name.

A name is "module:function", importable in every process of a run. A function without one (a lambda, or one of
a script) is known in this process only, and while `registered` is open.
"""

from __future__ import annotations

import importlib
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, cast

from torch import nn

from dance.gan.models.layers import NetShape

Factory = Callable[[NetShape], nn.Module]

_HERE = "this-process:"
_registered: dict[str, Factory] = {}


@dataclass(frozen=True, kw_only=True)
class Models:
    """Custom networks for `run`; None keeps the one that the config names.

    All their state must be float32 parameters: no BatchNorm, whose statistics nodes could not average. In a
    conditional run (shape.classes > 0) both modules also get labels, int64 (n,), as a second argument.

    Args:
        generator: Takes a `NetShape`; its module maps noise (n, latent) to (n, *shape.image) in [-1, 1].
        discriminator: Takes a `NetShape`; its module maps images to logits (n, 1).

    Example::

        run(RunConfig(simulate=True), models=Models(generator=lambda shape: MyGenerator(shape.latent)))
    """

    generator: Factory | None = None
    discriminator: Factory | None = None


@contextmanager
def registered(factory: Factory | None, role: str) -> Iterator[str | None]:
    """Yields a name for `factory`. If it cannot be imported, the name is valid only within the block."""
    if factory is None:
        yield None
        return
    name = f"{getattr(factory, '__module__', '')}:{getattr(factory, '__qualname__', '')}"
    if _imported(name) is factory:
        yield name
        return
    name = f"{_HERE}{role}"
    _registered[name] = factory
    try:
        yield name
    finally:
        del _registered[name]


def is_here_only(text: str) -> bool:
    """Returns whether the text names a function that other processes cannot import."""
    return text.startswith(_HERE)


def factory_named(text: str) -> Factory:
    """Returns the function of that name. Raises ValueError that names what is missing, and the remedy."""
    if is_here_only(text):
        if text not in _registered:
            raise ValueError(
                f"model {text}: the run was made with a function given from Python; give it again as "
                "run(config, models=Models(...))"
            )
        return _registered[text]
    factory = _imported(text)
    if factory is None:
        raise ValueError(
            f"model {text!r}: cannot import that; name a function as module:function, in a module that "
            "`python -c 'import module'` finds from this folder"
        )
    if not callable(factory):
        raise ValueError(f"model {text!r} is a {type(factory).__name__}, not a function of a NetShape")
    return cast(Factory, factory)


def _imported(text: str) -> Any:
    module, _, name = text.partition(":")
    if not module or not name or module == "__main__" or "<" in name:
        return None
    if "" not in sys.path:  # `dance train` as an installed script does not look here by itself
        sys.path.append("")
    try:
        found: Any = importlib.import_module(module)
        for part in name.split("."):
            found = getattr(found, part)
    except (ImportError, AttributeError):
        return None
    return found
