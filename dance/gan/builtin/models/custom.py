"""Custom networks: modules, or functions that build one for a NetShape, given directly or by name.

A name is "module:function", importable in every process of a run. Anything without one (a built module, a
lambda, a function of a script) is known in this process only, and while `registered` is open.
A network's role is "generator" or "discriminator".
"""

from __future__ import annotations

import importlib
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from operator import attrgetter
from typing import cast

from torch import nn

from dance.gan.builtin.models.layers import NetShape

Factory = Callable[[NetShape], nn.Module]

_LOCAL_PREFIX = "this-process:"
_local_factories: dict[str, Factory | nn.Module | None] = {}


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
    if _try_import(name) is factory:
        yield name
        return
    name = f"{_LOCAL_PREFIX}{role}"
    # Blocks can nest, because a run's callback may load a generator.
    previous_factory = _local_factories.get(name)
    _local_factories[name] = factory
    try:
        yield name
    finally:
        _local_factories[name] = previous_factory


def is_process_local(name: str | None) -> bool:
    """Returns whether `name` belongs to a network that other processes cannot import."""
    return name is not None and name.startswith(_LOCAL_PREFIX)


def describe_model(name: str | None, role: str) -> str:
    """Returns the phrase by which messages refer to a custom network, such as "the generator nets:G"."""
    return f"the {role}" if is_process_local(name) else f"the {role} {name}"


def factory_named(name: str) -> Factory:
    """Returns the function of that name. Raises ValueError that names what is missing, and the remedy."""
    factory = _local_factories.get(name) if is_process_local(name) else _try_import(name)
    if factory is None and is_process_local(name):
        role = name.removeprefix(_LOCAL_PREFIX)
        raise ValueError(
            f"the run's {role} was given from Python; give it again to dance.gan.run or load_generator(), as "
            f"models=Models({role}=...). To sample without it, use the run's generator.pt2"
        )
    if factory is None:
        raise ValueError(
            f"model {name!r}: cannot import that; name a function as module:function, in a module that "
            "`python -c 'import module'` finds from this folder"
        )
    if not callable(factory):
        raise ValueError(
            f"model {name!r} is a {type(factory).__name__}, not a function of a NetShape or a module"
        )
    if isinstance(factory, nn.Module):
        return lambda shape: factory
    return cast(Factory, factory)


def _try_import(name: str) -> object:
    """Returns the object called "module:attribute", or None if another process could not import it."""
    module_name, _, qualname = name.partition(":")
    if not module_name or not qualname:
        return None
    if module_name == "__main__" or "<" in qualname:  # as in <lambda> and <locals>
        return None
    if "" not in sys.path:  # an installed script such as `dance` does not search the working directory
        sys.path.append("")
    try:
        module = importlib.import_module(module_name)
        return attrgetter(qualname)(module)
    except (ImportError, AttributeError):
        return None
