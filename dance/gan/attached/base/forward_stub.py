"""A replacement for the ``forward`` of a module that its copies do not inherit."""

from __future__ import annotations

from collections.abc import Callable

from torch import nn


class ForwardStub:
    """Calls ``function``. A copy or a pickle of the module gets the plain method."""

    def __init__(self, module: nn.Module, function: Callable[..., object]) -> None:
        self._module = module
        self._function = function

    def __call__(self, *args: object, **kwargs: object) -> object:
        return self._function(*args, **kwargs)

    def __reduce__(self) -> tuple[object, ...]:
        """Makes a copy look up the method on the new module, which has no instance attributes yet."""
        return getattr, (self._module, "forward")
