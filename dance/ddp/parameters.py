"""The parameters of a DDP module: their names, their codecs, and whether their gradients were cleared."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterable, Mapping, Sequence
from fnmatch import fnmatchcase
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from dance.codecs import Codec, Like
from dance.codecs import codec as to_codec
from dance.ddp.buckets import Bucket
from dance.distributed.torch_internals import all_ddp_modules

_MAX_LOOKS = 512  # parameters checked per step, which takes 0.1 ms
_COMPILED = "_orig_mod."  # torch.compile puts it before the names of the module that it wraps
_NUMEL = 1 << 20  # elements at which the sizes of two codecs are compared
_VECTORS = to_codec("bf16")


def named_parameters(ddp: DistributedDataParallel) -> dict[str, torch.Tensor]:
    """Returns the parameters of the module in ``ddp`` by the names that rules and snapshots use."""
    return {name.replace(_COMPILED, ""): each for name, each in ddp.module.named_parameters()}


def ddp_in(module: object) -> DistributedDataParallel:
    """Returns ``module``, or the one DDP module in it: compilers and trainers wrap it again."""
    if isinstance(module, DistributedDataParallel):
        return module
    named = module.named_modules() if isinstance(module, torch.nn.Module) else ()
    found = {name: each for name, each in named if isinstance(each, DistributedDataParallel)}
    if len(found) == 1:
        return next(iter(found.values()))
    kind = type(module).__name__
    if found:
        names = ", ".join(found)
        raise ValueError(
            f"attach: {kind} holds {len(found)} DDP modules, {names}; call attach for each of them"
        )
    remedy = "wrap the model in one"
    if any(base.__name__ == "FSDPModule" for base in type(module).__mro__):  # 0.7 s to import
        remedy = "for fully_shard there is dance.fsdp.attach"
    elif not isinstance(module, torch.nn.Module):
        remedy = "pass the module that DistributedDataParallel(model) returned"
    raise ValueError(f"attach: expected a DistributedDataParallel, got {kind}; {remedy}")


class GroupRef:
    """A weak reference to a process group (None: the default one), for state that callbacks use.

    Callbacks are dropped on gloo's threads. One that dropped the last reference to its group would wait for
    itself, which aborts the process.
    """

    def __init__(self, group: dist.ProcessGroup | None = None) -> None:
        self._group = None if group is None else weakref.ref(group)

    def get(self) -> dist.ProcessGroup | None:
        """Returns the group; ValueError if it was destroyed."""
        if self._group is None:
            return None
        group = self._group()
        if group is None:
            raise ValueError("the process group is gone; do not destroy it while it is in use")
        return group


class ModuleRef:
    """A weak reference to the DDP module that a state is bound to, and the hook's per-step lookup tables.

    DDP hands its hook tensors without names.
    """

    def __init__(self) -> None:
        self._ddp: weakref.ref[DistributedDataParallel] | None = None
        self._group = GroupRef()
        self._named: dict[int, tuple[weakref.ref[torch.Tensor], str]] = {}  # by id of the parameter
        self.sizes: dict[str, int] = {}  # elements, by name
        self._buckets: dict[tuple[int, ...], Bucket] = {}  # by the ids of their parameters

    @property
    def is_bound(self) -> bool:
        """Whether `bind` was called; the module may be gone."""
        return self._ddp is not None

    @property
    def group(self) -> dist.ProcessGroup | None:
        return self._group.get()

    def bind(self, ddp: DistributedDataParallel) -> None:
        self._ddp, self._group = weakref.ref(ddp), GroupRef(ddp.process_group)
        self._buckets = {}
        named = named_parameters(ddp)
        self._named = {id(each): (weakref.ref(each), name) for name, each in named.items()}
        self.sizes = {name: each.numel() for name, each in named.items()}

    def _get(self) -> DistributedDataParallel | None:
        return None if self._ddp is None else self._ddp()

    def owns(self, module: object) -> bool:
        """Returns whether the DDP module that this refers to is ``module``, or is in it."""
        return self._get() is ddp_in(module)

    def has(self, parameters: Sequence[torch.Tensor]) -> bool:
        """Returns whether the module still exists and all ``parameters`` are its own."""
        known = [self._named.get(id(each)) for each in parameters]
        alive = self._get() is not None
        return alive and all(ref and ref[0]() is each for ref, each in zip(known, parameters, strict=True))

    def names_of(self, parameters: Sequence[torch.Tensor]) -> list[str]:
        return [self._named[id(parameter)][1] for parameter in parameters]

    def parameters(self) -> dict[str, torch.Tensor]:
        """Returns the module's parameters by name; an empty dictionary if it is gone."""
        ddp = self._get()
        return {} if ddp is None else named_parameters(ddp)

    def bucket(self, parameters: Sequence[torch.Tensor]) -> Bucket | None:
        """Returns the bucket that `keep` got for ``parameters``; None if it is new."""
        # While the module exists, no other tensors have the ids of its parameters.
        return None if self._get() is None else self._buckets.get(tuple(map(id, parameters)))

    def keep(self, parameters: Sequence[torch.Tensor], bucket: Bucket) -> None:
        self._buckets[tuple(map(id, parameters))] = bucket

    def count_missing_gradients(self) -> int:
        """Returns the number of parameters without a gradient, among `_MAX_LOOKS` at most."""
        refs = [ref for ref, _ in self._named.values()]
        return sum([getattr(ref(), "grad", None) is None for ref in refs[:: len(refs) // _MAX_LOOKS + 1]])

    def owner(self, state: object, parameter: torch.Tensor) -> DistributedDataParallel:
        """Returns the DDP module that has ``parameter`` and has registered ``state`` with its hook.

        Raises ValueError if there is none, or if the state is bound to another module that still exists.
        """
        bound_ddp = self._get()
        candidates = all_ddp_modules() if bound_ddp is None else [bound_ddp]
        for ddp in candidates:
            has_state = any(hook_state is state for _, hook_state in getattr(ddp, "_comm_hooks", ()))
            if has_state and any(param is parameter for param in ddp.module.parameters()):
                return ddp
        if bound_ddp is None:
            raise ValueError(
                "CompressionState: cannot find the DDP module that has registered this state, as can happen "
                "after gc.freeze(); call dance.ddp.attach(ddp, state=state) instead of register_comm_hook"
            )
        raise ValueError(
            "CompressionState: a gradient came from another module than the one that this state serves; "
            "give each DDP module a state of its own (dance.ddp.attach makes one)"
        )


class Rules:
    """Codecs by patterns of parameter names (fnmatch: ``*.bias``); the first pattern that matches counts."""

    def __init__(self, patterns: Mapping[str, Like] | None) -> None:
        self._patterns = [(pattern, to_codec(like)) for pattern, like in (patterns or {}).items()]

    def __str__(self) -> str:
        return str({pattern: str(codec) for pattern, codec in self._patterns})

    def unused(self, names: Iterable[str]) -> list[str]:
        """Returns the patterns that match none of ``names``."""
        known = list(names)
        return [each for each, _ in self._patterns if not any(fnmatchcase(name, each) for name in known)]

    def choose(self, name: str, ndim: int, default: Any) -> Any:
        """Returns the codec of a parameter of ``ndim`` dimensions; ``default`` is a codec or a policy.

        1-D parameters (biases, norms) use bf16, unless the default codec sends at least as many bytes.
        """
        for pattern, codec in self._patterns:
            if fnmatchcase(name, pattern):
                return codec
        finer = isinstance(default, Codec) and default.packet_nbytes(_NUMEL) >= _VECTORS.packet_nbytes(_NUMEL)
        return default if ndim > 1 or finer else _VECTORS


class AccumulationDetector:
    """Detects whether a backward pass starts from cleared gradients or adds to existing ones.

    It must check just before the gradient of a parameter arrives: when DDP calls its hook, old and new
    gradients are one sum. One parameter is not enough, because an optimizer may have others and clear only
    these. So ``count_missing`` counts parameters without a gradient.
    """

    def __init__(self, count_missing: Callable[[], int]) -> None:
        self._count_missing = count_missing
        self._missing = 0  # when the last step ended
        self._parameter: weakref.ref[torch.Tensor] | None = None
        self._hook: Any = None
        self._cleared: bool | None = None  # None: no gradient has arrived since the last call

    def starts_cleared(self, parameter: torch.Tensor) -> bool:
        """Returns whether gradients were cleared since the last call; True if unknown.

        From now on it watches ``parameter``, which should be one of those whose gradients arrive first.
        """
        cleared, self._cleared = self._cleared, None
        if self._parameter is not None and self._parameter() is parameter:
            return cleared is not False
        if self._hook is not None:
            self._hook.remove()
        self._parameter = weakref.ref(parameter)
        with torch.enable_grad():
            node: Any = parameter.expand_as(parameter).grad_fn
        # DDP keeps the node that accumulates the gradient alive, and the node our hook.
        accumulate = node.next_functions[0][0]
        self._hook = accumulate.register_prehook(partial(_look, weakref.ref(self)))
        return True

    def end_step(self) -> None:
        self._missing = self._count_missing()

    def look(self) -> None:
        """Compares gradients with those at the end of the last step."""
        parameter = None if self._parameter is None else self._parameter()
        before = None if parameter is None else parameter.grad
        if not self._cleared:
            # zero_grad(set_to_none=False) leaves a gradient of zeros.
            self._cleared = before is None or self._count_missing() > self._missing or not bool(before.any())


def _look(detector: weakref.ref[AccumulationDetector], _: Any) -> None:
    found = detector()
    if found is not None:
        found.look()
