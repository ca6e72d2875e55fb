"""Custom networks: modules, or functions that build one for a NetShape, given directly or by name.

A name is "module:function", importable in every process of a run. Anything without one (a built module, a
lambda, a function of a script) is known in this process only, and while `registered` is open.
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
_registered: dict[str, Factory | nn.Module | None] = {}


@dataclass(frozen=True, kw_only=True)
class Models:
    """Custom networks for `run`; None keeps the one that the config names.

    Each is an `nn.Module`, or a function that builds one from a `NetShape`, under the run's seed. Nodes train
    copies. BatchNorm, spectral normalization, dropout and frozen layers work; trained parameters must be
    float32. In a conditional run (shape.classes > 0) both also get labels, int64 (n,), as a second argument.

    Args:
        generator: Maps noise, (n, latent) or (n, latent, 1, 1), to images (n, *shape.image) in [-1, 1].
        discriminator: Maps images to one logit each, or to a probability if it ends in a Sigmoid.

    Example::

        run(RunConfig(latent=100), models=Models(generator=MyGenerator(), discriminator=MyDiscriminator()))
    """

    generator: Factory | nn.Module | None = None
    discriminator: Factory | nn.Module | None = None


@contextmanager
def registered(factory: Factory | nn.Module | None, role: str) -> Iterator[str | None]:
    """Yields a name for `factory`. If it cannot be imported, the name is valid only within the block."""
    if factory is None:
        yield None
        return
    if not callable(factory):
        raise ValueError(
            f"Models: {role} is a {type(factory).__name__}; give a module, or a function that builds one"
        )
    name = f"{getattr(factory, '__module__', '')}:{getattr(factory, '__qualname__', '')}"
    if _imported(name) is factory:
        yield name
        return
    name = f"{_HERE}{role}"
    outer = _registered.get(name)  # a run's callback may load a generator
    _registered[name] = factory
    try:
        yield name
    finally:
        _registered[name] = outer


def is_here_only(text: str | None) -> bool:
    """Returns whether the text names a network that other processes cannot import."""
    return text is not None and text.startswith(_HERE)


def is_known(text: str | None) -> bool:
    """Returns False for a network that was given from Python to another process, or to an earlier call."""
    return not is_here_only(text) or _registered.get(text or "") is not None


def model_named(text: str | None, role: str) -> str:
    """Returns what messages call a custom network."""
    return f"the {role}" if is_here_only(text) else f"the {role} {text}"


def factory_named(text: str) -> Factory:
    """Returns the function of that name. Raises ValueError that names what is missing, and the remedy."""
    if not is_known(text):
        role = text.removeprefix(_HERE)
        raise ValueError(
            f"the run's {role} was given from Python; give it again, as "
            f"dance.gan.run(RunConfig(resume=...), models=Models({role}=...))"
        )
    factory = _registered[text] if is_here_only(text) else _imported(text)
    if factory is None:
        raise ValueError(
            f"model {text!r}: cannot import that; name a function as module:function, in a module that "
            "`python -c 'import module'` finds from this folder"
        )
    if not callable(factory):
        raise ValueError(
            f"model {text!r} is a {type(factory).__name__}, not a function of a NetShape or a module"
        )
    return (lambda _: factory) if isinstance(factory, nn.Module) else cast(Factory, factory)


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
