"""What real models need: the dtype in which each tensor is published, and the names of their checkpoints."""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Any

from dance.errors import needed_by
from dance.patches.elements import View, itemsize
from dance.patches.layout import named, shard, tied_names

_FEW = 0.1  # of the elements: so little float32 in a narrower model is there on purpose


class _Views(dict[str, Any]):
    """Tensors under other names, with the modules that say which of them stay in float32."""

    modules: Callable[[], Iterable[Any]]


def checkpoint_views(model: Any) -> dict[str, Any]:
    """Returns the tensors of a transformers model under the names and shapes that `save_pretrained` writes.

    Inference engines load by these names, while transformers renames some tensors and fuses experts. The
    results are views of the model's memory, for a `Publisher` or a `Follower`. Call it again after the model
    was moved or cast.

    Raises:
        ValueError: The model is not of transformers, or its checkpoint has a tensor that is no view of it.

    Example:
        >>> publisher = Publisher(checkpoint_views(model), "runs/weights")  # doctest: +SKIP
    """
    with needed_by("checkpoint_views"):
        import torch
        from transformers.core_model_loading import revert_weight_conversion

    class WithoutCopies(torch.overrides.TorchFunctionMode):
        def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
            return args[0] if func is torch.Tensor.contiguous else func(*args, **kwargs or {})

    def memory(tensor: Any) -> int:
        return int(shard(tensor)[0].untyped_storage().data_ptr())

    if not hasattr(model, "save_pretrained"):
        raise ValueError(f"checkpoint_views: expected a model of transformers, got {type(model).__name__}")
    own = named(model)
    with WithoutCopies():
        found = _Views(revert_weight_conversion(model, dict(own)))
    found.modules = model.modules
    places = {*map(memory, own.values())}
    if copies := [name for name, tensor in found.items() if memory(tensor) not in places]:
        raise ValueError(
            f"checkpoint_views: {copies[0]!r} of the checkpoint is computed, and no view of the model; "
            "publish and follow the model itself"
        )
    return found


def cast_names(weights: Any, dtype: Any, keep_dtype: Collection[str]) -> set[str]:
    """Returns the names of the tensors that `Publisher` casts to ``dtype``."""
    tensors = named(weights)
    asked = [keep_dtype] if isinstance(keep_dtype, str) else [*keep_dtype]
    for part in asked:
        if not any(_has_part(name, part) for name in tensors):
            raise ValueError(f"Publisher: keep_dtype: no tensor has {part!r} between the dots of its name")
    if dtype is None:
        return set()
    dtypes = {name: View(name, shard(tensor)[0]).dtype for name, tensor in tensors.items()}
    floats = {name for name, each in dtypes.items() if "float" in each and itemsize(each) > 1}
    kept = {name for name in floats if any(_has_part(name, part) for part in asked)}
    if any(half in str(dtype) for half in ("float16", "bfloat16")):
        kept |= _kept_in_float32(weights, tensors, dtypes, "bfloat16" not in str(dtype))
    tied = tied_names(tensors)
    kept = {tied.get(name, name) for name in kept}
    return {name for name in floats if tied.get(name, name) not in kept}


def _kept_in_float32(
    weights: Any, tensors: Mapping[str, Any], dtypes: Mapping[str, str], is_float16: bool
) -> set[str]:
    singles = {name for name, each in dtypes.items() if each == "float32"}
    sizes = {name: math.prod(tensor.shape) for name, tensor in tensors.items()}
    narrow = sum(sizes[name] for name, each in dtypes.items() if "float" in each and itemsize(each) <= 2)
    if sum(sizes[name] for name in singles) <= _FEW * narrow:
        return singles
    quantized = {
        name.rpartition(".")[0] for name, each in dtypes.items() if each.startswith(("float8", "float4"))
    }
    kept = {
        name
        for name in singles
        if "scale" in name.rpartition(".")[2] and name.rpartition(".")[0] in quantized
    }
    # The rule of transformers' from_pretrained, whose patterns may match anywhere in a name.
    lists = ["_keep_in_fp32_modules_strict", *["_keep_in_fp32_modules"] * is_float16]
    modules = weights.modules() if hasattr(weights, "modules") else ()
    patterns = {each for module in modules for name in lists for each in getattr(module, name, None) or ()}
    return kept | {name for name in singles if any(re.search(p.replace("*", ".*"), name) for p in patterns)}


def _has_part(name: str, part: str) -> bool:
    return f".{part}." in f".{name}."
