"""The parameters of a DDP module: their names, and the rules that give them codecs.

The state of the hook knows its module only through weak references, because the module owns the state.
"""

from __future__ import annotations

import weakref
from collections.abc import Collection, Mapping, Sequence
from fnmatch import fnmatchcase

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from dance.codecs import Codec, Like
from dance.codecs import codec as to_codec
from dance.ddp.buckets import Bucket
from dance.lowrank.budget import Budget
from dance.policy import Policy

_COMPILED_PREFIX = "_orig_mod."  # torch.compile puts it before the names of the module that it wraps
_COMPARED_NUMEL = 1 << 20  # elements at which the sizes of two codecs are compared
_VECTOR_CODEC = to_codec("bf16")


def named_parameters(ddp: DistributedDataParallel) -> dict[str, torch.Tensor]:
    """Returns the parameters of the module in ``ddp`` by the names that rules and snapshots use."""
    return {name.replace(_COMPILED_PREFIX, ""): param for name, param in ddp.module.named_parameters()}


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


class ModuleRef:
    """A weak reference to the DDP module that a state is bound to, and the hook's per-step lookup tables.

    DDP hands its hook tensors without names.
    """

    def __init__(self) -> None:
        self._ddp: weakref.ref[DistributedDataParallel] | None = None
        self._group: weakref.ref[dist.ProcessGroup] | None = None
        self._params: dict[int, weakref.ref[torch.Tensor]] = {}  # by id
        self._names: dict[int, str] = {}  # by id of the parameter
        self.sizes: dict[str, int] = {}  # elements, by name
        self.device = torch.device("cpu")  # of the first parameter
        self.budget = Budget([])  # by which "lowrank" divides its bits among the parameters
        self._buckets: dict[tuple[int, ...], Bucket] = {}  # by the ids of their parameters

    @property
    def is_bound(self) -> bool:
        """Whether `bind` was called; the module may be gone."""
        return self._ddp is not None

    @property
    def group(self) -> dist.ProcessGroup | None:
        """Is held weakly, or a callback on gloo's thread could end the group, which joins that thread."""
        group = None if self._group is None else self._group()
        if group is None and self.is_bound:
            raise ValueError("the process group is gone; do not destroy it while it is in use")
        return group

    def bind(self, ddp: DistributedDataParallel) -> None:
        """Refers to ``ddp`` from now on, and rebuilds the lookup tables for its parameters."""
        self._ddp = weakref.ref(ddp)
        self._group = weakref.ref(ddp.process_group)
        self.device = next(ddp.parameters()).device
        self._buckets = {}
        params = named_parameters(ddp)
        self._params = {id(param): weakref.ref(param) for param in params.values()}
        self._names = {id(param): name for name, param in params.items()}
        self.sizes = {name: param.numel() for name, param in params.items()}
        ignored_names = {name.replace(_COMPILED_PREFIX, "") for name in ddp.parameters_to_ignore}
        sent_params = [param for name, param in params.items() if name not in ignored_names]
        self.budget = Budget(param.shape for param in sent_params if param.requires_grad)

    def _get_ddp(self) -> DistributedDataParallel | None:
        return None if self._ddp is None else self._ddp()

    def names_of(self, parameters: Sequence[torch.Tensor]) -> list[str]:
        """Returns the names of ``parameters``. Raises ValueError unless they are those of the module."""
        if self._get_ddp() is None or any(id(param) not in self._names for param in parameters):
            raise ValueError(
                "CompressionState: a gradient came from another module than the one that this state serves; "
                "call dance.ddp.attach for each DDP module, and give each a state of its own"
            )
        return [self._names[id(parameter)] for parameter in parameters]

    def parameters(self) -> dict[str, torch.Tensor]:
        """Returns the module's parameters by name; an empty dictionary if it is gone."""
        ddp = self._get_ddp()
        return {} if ddp is None else named_parameters(ddp)

    def find_bucket(self, parameters: Sequence[torch.Tensor]) -> Bucket | None:
        """Returns the bucket that `add_bucket` got for ``parameters``; None if it is new."""
        # While the module exists, no other tensors have the ids of its parameters.
        if self._get_ddp() is None:
            return None
        return self._buckets.get(tuple(map(id, parameters)))

    def add_bucket(self, parameters: Sequence[torch.Tensor], bucket: Bucket) -> None:
        self._buckets[tuple(map(id, parameters))] = bucket

    def forget_parts(self) -> None:
        """Makes all buckets choose the codecs of their parameters anew."""
        for bucket in self._buckets.values():
            bucket.forget_parts()

    def list_parameters(self) -> list[torch.Tensor]:
        """Returns those that were bound, without a walk through the module."""
        params = [ref() for ref in self._params.values()]
        return [param for param in params if param is not None]

    def list_with_gradients(self) -> list[str]:
        """Returns the names of the parameters that have a gradient."""
        params = {self._names[key]: ref() for key, ref in self._params.items()}
        return [name for name, param in params.items() if param is not None and param.grad is not None]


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
        vector_nbytes = _VECTOR_CODEC.packet_nbytes(_COMPARED_NUMEL)
        if isinstance(default, Codec) and default.packet_nbytes(_COMPARED_NUMEL) >= vector_nbytes:
            return default
        return _VECTOR_CODEC
