"""Chooses the dtype in which each tensor of a model is published, and finds its name in a checkpoint."""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Any

from dance.errors import needed_by
from dance.patches.elements import Tensor, itemsize
from dance.patches.weights import collect_tensors, find_ties, get_shard, view_shard

# With at most this ratio of float32 elements to narrower ones, a model has them on purpose.
_DELIBERATE_FLOAT32_RATIO = 0.1


class _Views(dict[str, Tensor]):
    """Tensors under other names, with the modules that say which of them stay in float32."""

    modules: Callable[[], Iterable[object]]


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

    class SkipContiguous(torch.overrides.TorchFunctionMode):
        """Makes `Tensor.contiguous` return its argument, so that the conversion gives views, not copies."""

        def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
            if func is torch.Tensor.contiguous:
                return args[0]
            return func(*args, **(kwargs or {}))

    if not hasattr(model, "save_pretrained"):
        raise ValueError(f"checkpoint_views: expected a model of transformers, got {type(model).__name__}")
    tensors = collect_tensors(model)
    with SkipContiguous():
        views = _Views(revert_weight_conversion(model, dict(tensors)))
    views.modules = model.modules
    model_storages = {_get_storage_address(tensor) for tensor in tensors.values()}
    for name, view in views.items():
        if _get_storage_address(view) not in model_storages:
            raise ValueError(
                f"checkpoint_views: {name!r} of the checkpoint is computed, and no view of the model; "
                "publish and follow the model itself"
            )
    return views


def _get_storage_address(tensor: Tensor) -> int:
    return int(get_shard(tensor).tensor.untyped_storage().data_ptr())


def select_names_to_cast(weights: object, dtype: object, keep_dtype: Collection[str]) -> set[str]:
    """Returns the names of the tensors that `Publisher` casts to ``dtype``.

    These are the floats of 16 bits and more, except the tensors and modules in ``keep_dtype``, the tensors
    that need float32, and those that are tied to an exception.
    """
    tensors = collect_tensors(weights)
    exempt_names = _match_keep_dtype(tensors, keep_dtype)
    if dtype is None:
        return set()
    dtypes = {name: view_shard(name, tensor).dtype for name, tensor in tensors.items()}
    float_names = {name for name in dtypes if "float" in dtypes[name] and itemsize(dtypes[name]) > 1}
    if "float16" in str(dtype):  # or bfloat16
        patterns = _collect_float32_patterns(weights, is_float16="bfloat16" not in str(dtype))
        exempt_names |= _select_float32_names(tensors, dtypes, patterns)
    ties = find_ties(tensors)
    exempt_first_names = {ties.get(name, name) for name in exempt_names}
    return {name for name in float_names if ties.get(name, name) not in exempt_first_names}


def _match_keep_dtype(names: Collection[str], keep_dtype: Collection[str]) -> set[str]:
    """Returns the names that have an entry of ``keep_dtype`` between their dots. Each entry must match."""
    if isinstance(keep_dtype, str):
        keep_dtype = [keep_dtype]
    all_matches = set()
    for part in keep_dtype:
        matches = {name for name in names if f".{part}." in f".{name}."}
        if not matches:
            raise ValueError(f"Publisher: keep_dtype: no tensor has {part!r} between the dots of its name")
        all_matches |= matches
    return all_matches


def _select_float32_names(
    tensors: Mapping[str, Tensor], dtypes: Mapping[str, str], patterns: Collection[str]
) -> set[str]:
    """Returns the float32 tensors that must not be cast to 16 bits.

    If they are few, that is all of them. Otherwise it is the scales of quantized modules, and the names that
    match one of ``patterns``.
    """
    float32_names = {name for name, dtype in dtypes.items() if dtype == "float32"}
    narrow_names = {name for name, dtype in dtypes.items() if "float" in dtype and itemsize(dtype) <= 2}
    float32_numel = sum(math.prod(tensors[name].shape) for name in float32_names)
    narrow_numel = sum(math.prod(tensors[name].shape) for name in narrow_names)
    if float32_numel <= _DELIBERATE_FLOAT32_RATIO * narrow_numel:
        return float32_names

    quantized_modules = set()
    for name, dtype in dtypes.items():
        module_name, _, _ = name.rpartition(".")
        if dtype.startswith(("float8", "float4")):
            quantized_modules.add(module_name)
    names = set()
    for name in float32_names:
        module_name, _, attribute = name.rpartition(".")
        is_scale = "scale" in attribute and module_name in quantized_modules
        if is_scale or any(re.search(pattern, name) for pattern in patterns):
            names.add(name)
    return names


def _collect_float32_patterns(weights: object, is_float16: bool) -> set[str]:
    """Returns regular expressions for the tensors that transformers' `from_pretrained` keeps in float32.

    As there, they may match anywhere in a name.
    """
    if not hasattr(weights, "modules"):
        return set()
    patterns: set[str] = set()
    for module in weights.modules():
        patterns.update(getattr(module, "_keep_in_fp32_modules_strict", None) or ())
        if is_float16:
            patterns.update(getattr(module, "_keep_in_fp32_modules", None) or ())
    return {pattern.replace("*", ".*") for pattern in patterns}
