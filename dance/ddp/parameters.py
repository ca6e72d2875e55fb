"""The parameters of a DDP module: their names, and the rules that give them codecs."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from fnmatch import fnmatchcase

import torch
from torch.nn.parallel import DistributedDataParallel

from dance.codecs import Codec, Like
from dance.codecs import codec as to_codec
from dance.lowrank.budget import Budget
from dance.policy import Policy

_COMPILED_PREFIX = "_orig_mod."  # torch.compile puts it before the names of the module that it wraps
_COMPARED_NUMEL = 1 << 20  # elements at which the sizes of two codecs are compared
_VECTOR_CODEC = to_codec("bf16")


def named_parameters(ddp: DistributedDataParallel) -> dict[str, torch.Tensor]:
    """Returns the parameters of the module in ``ddp`` by the names that rules and snapshots use."""
    return {name.replace(_COMPILED_PREFIX, ""): param for name, param in ddp.module.named_parameters()}


def make_budget(ddp: DistributedDataParallel) -> Budget:
    """Returns the budget of "lowrank" for the parameters whose gradients ``ddp`` sends."""
    ignored_names = {name.replace(_COMPILED_PREFIX, "") for name in ddp.parameters_to_ignore}
    params = [param for name, param in named_parameters(ddp).items() if name not in ignored_names]
    return Budget(param.shape for param in params if param.requires_grad)


def find_ddp_module(module: object) -> DistributedDataParallel:
    """Returns ``module``, or the one DDP module in it: compilers and trainers wrap it again."""
    if isinstance(module, DistributedDataParallel):
        return module
    submodules = module.named_modules() if isinstance(module, torch.nn.Module) else ()
    ddp_modules = {name: child for name, child in submodules if isinstance(child, DistributedDataParallel)}
    if len(ddp_modules) == 1:
        return next(iter(ddp_modules.values()))
    type_name = type(module).__name__
    if ddp_modules:
        names = ", ".join(ddp_modules)
        raise ValueError(
            f"attach: {type_name} holds {len(ddp_modules)} DDP modules, {names}; call attach for each of them"
        )
    remedy = "wrap the model in one"
    # The class is recognized by its name, because importing it takes 0.7 s.
    if any(base.__name__ == "FSDPModule" for base in type(module).__mro__):
        remedy = "for fully_shard there is dance.fsdp.attach"
    elif not isinstance(module, torch.nn.Module):
        remedy = "pass the module that DistributedDataParallel(model) returned"
    raise ValueError(f"attach: expected a DistributedDataParallel, got {type_name}; {remedy}")


class Rules:
    """Codecs by patterns of parameter names (fnmatch: ``*.bias``); the first pattern that matches counts."""

    def __init__(self, patterns: Mapping[str, Like] | None) -> None:
        if not patterns:
            patterns = {}
        self._patterns = [(pattern, to_codec(codec)) for pattern, codec in patterns.items()]

    def __str__(self) -> str:
        return str({pattern: str(codec) for pattern, codec in self._patterns})

    def find_unused(self, names: Collection[str]) -> list[str]:
        """Returns the patterns that match none of ``names``."""
        unused_patterns = []
        for pattern, _ in self._patterns:
            if not any(fnmatchcase(name, pattern) for name in names):
                unused_patterns.append(pattern)
        return unused_patterns

    def find(self, name: str) -> Codec | None:
        """Returns the codec of the first pattern that matches ``name``, if any."""
        for pattern, codec in self._patterns:
            if fnmatchcase(name, pattern):
                return codec
        return None

    def choose(self, name: str, ndim: int, default: Codec | Policy) -> Codec | Policy:
        """Returns the codec of a parameter of ``ndim`` dimensions; ``default`` is a codec or a policy.

        1-D parameters (biases, norms) use bf16, unless the default codec sends at least as many bytes.
        """
        codec = self.find(name)
        if codec is not None:
            return codec
        if ndim > 1:
            return default
        if not isinstance(default, Codec) or default.is_python:  # the size of a user's codec is only a bound
            return _VECTOR_CODEC
        is_as_large = default.packet_nbytes(_COMPARED_NUMEL) >= _VECTOR_CODEC.packet_nbytes(_COMPARED_NUMEL)
        return default if is_as_large else _VECTOR_CODEC
