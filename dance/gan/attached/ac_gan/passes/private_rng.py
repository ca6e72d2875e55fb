"""Keeps a site's validation calls off the random generators that the script of rank 0 may be using."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import cache
from typing import Any

import torch
from msgspec import structs
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode

from dance.codecs.packet import derive_seed
from dance.gan.attached.ac_gan.protocol import Call, CallResult
from dance.state.random_state import get_random_state, set_random_state

_ATEN = torch.ops.aten
# In torch 2.6 these operators have no overload with a generator.
_FILLS: dict[object, Callable[..., Tensor]] = {
    _ATEN.randn_like.default: Tensor.normal_,
    _ATEN.rand_like.default: Tensor.uniform_,
}


def run_with_private_rng(
    run: Callable[[Call], CallResult], site: int, call: Call, device: torch.device
) -> CallResult:
    """Returns ``run(call)``, during which torch draws from a private generator on the CPU.

    Other generators cannot be replaced for one thread. Those that the call brings are set, and then restored.
    """
    lent_state = dict(call.random_state or {})
    rng = torch.Generator("cpu")
    cpu_state = lent_state.pop("cpu", None)
    if isinstance(cpu_state, Tensor):
        rng.set_state(cpu_state.cpu())
    else:
        rng.manual_seed(derive_seed(0, step=call.number, sender=site, key="noise", phase="validation"))
    script_state = {name: state for name, state in get_random_state(device).items() if name in lent_state}
    try:
        set_random_state(lent_state, device)
        with _PrivateDraws(rng):
            result = run(structs.replace(call, random_state=None))
        if call.random_state is None:
            return result
        return replace(result, random_state={**get_random_state(device), "cpu": rng.get_state()})
    finally:
        set_random_state(script_state, device)


class _PrivateDraws(TorchDispatchMode):
    """Passes ``rng`` to the random operators that this thread runs on the CPU."""

    def __init__(self, rng: torch.Generator) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._rng = rng

    def __torch_dispatch__(
        self, func: Any, types: object, args: Sequence[object] = (), kwargs: Mapping[str, Any] | None = None
    ) -> object:
        options = dict(kwargs or {})
        if torch.Tag.nondeterministic_seeded in func.tags and _uses_default_cpu_rng(args, options):
            if func in _FILLS:
                return _FILLS[func](_ATEN.empty_like(*args, **options), generator=self._rng)
            overload = _find_overload_with_generator(func)
            if overload is not None:
                options["generator"] = self._rng
                return overload(*args, **options)
        return func(*args, **options)


def _uses_default_cpu_rng(args: Sequence[object], options: Mapping[str, Any]) -> bool:
    if any(isinstance(argument, torch.Generator) for argument in (*args, *options.values())):
        return False
    if options.get("device") is not None:
        return torch.device(options["device"]).type == "cpu"
    return all(argument.is_cpu for argument in args if isinstance(argument, Tensor))


@cache
def _find_overload_with_generator(operator: Any) -> Any:
    """Returns the overload that takes the arguments of ``operator`` and a generator, or None."""
    wanted_names = _list_argument_names(operator) | {"generator"}
    packet = operator.overloadpacket
    overloads = [operator, *(getattr(packet, name) for name in packet.overloads())]
    return next((overload for overload in overloads if _list_argument_names(overload) == wanted_names), None)


def _list_argument_names(operator: Any) -> set[str]:
    return {argument.name for argument in operator._schema.arguments}
