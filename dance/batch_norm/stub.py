"""The ``forward`` that a layer has while it sees all sites.

The layer's own ``forward`` still runs, so a subclass keeps what it adds. Only its call of ``F.batch_norm``
is replaced.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from types import MethodType
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F  # noqa: N812
from torch.overrides import TorchFunctionMode

from dance.base.patching import PatchSet
from dance.batch_norm.transforms import is_strict_export

# What torch.jit.script reads, so that it compiles the layer's own method.
_METHOD_ATTRIBUTES = ("__func__", "__self__", "__name__", "__code__", "__globals__", "__closure__")


class _Replacement(TorchFunctionMode):
    """Within this context ``normalize`` runs in place of ``F.batch_norm``."""

    def __init__(self, normalize: Callable[..., Tensor]) -> None:
        super().__init__()
        self._normalize = normalize

    def __torch_function__(
        self,
        func: Callable[..., Any],
        types: object,
        args: Sequence[object] = (),
        kwargs: Mapping[str, object] | None = None,
    ) -> object:
        function = self._normalize if func is F.batch_norm else func
        return function(*args, **(kwargs or {}))


class Stub:
    """Is the ``forward`` of ``module`` until `remove`. Copies, pickles and exports get the plain method."""

    def __init__(self, module: nn.Module, normalize: Callable[..., Tensor]) -> None:
        self.is_active = True
        self.patches = PatchSet()
        """What `remove` undoes."""
        self._module = module
        self._normalize = normalize
        self._forward: Callable[..., object] = module.forward
        self.__wrapped__ = module.forward  # gives `inspect` the signature and the source
        # As decorators, these two would import the compiler with this file.
        self._train = torch.compiler.disable(self._run_replaced)  # type: ignore[no-untyped-call]
        torch.compiler.assume_constant_result(is_strict_export)  # type: ignore[no-untyped-call]
        self.patches.set(module, "forward", self)

    def remove(self) -> None:
        self.patches.undo()
        self.is_active = False  # for a wrapper that has kept it

    def __call__(self, *args: object, **kwargs: object) -> object:
        if not self.is_active or not self._module.training or _is_exported():
            return self._forward(*args, **kwargs)
        return self._train(*args, **kwargs)

    def _run_replaced(self, *args: object, **kwargs: object) -> object:
        with _Replacement(self._normalize):
            return self._forward(*args, **kwargs)

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        """Lets `inspect` take it for the method that it wraps, as proxies do."""
        return MethodType if isinstance(self._forward, MethodType) else Stub

    def __getattr__(self, name: str) -> object:
        if name not in _METHOD_ATTRIBUTES:
            raise AttributeError(name)
        return getattr(self._forward, name)

    def __reduce__(self) -> tuple[object, ...]:
        return getattr, (self._module, "forward")


def remove_stubs(module: nn.Module) -> None:
    stub = vars(module).get("forward")
    while isinstance(stub, Stub):
        stub.remove()
        stub = stub.__wrapped__


def _is_exported() -> bool:
    if torch.compiler.is_dynamo_compiling():
        return is_strict_export()
    return torch.compiler.is_compiling()  # as torch.export is
