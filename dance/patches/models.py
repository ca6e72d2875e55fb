"""Chooses the dtype in which each tensor of a model is published, and finds its name in a checkpoint."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

from dance.errors import needed_by
from dance.patches.elements import Tensor, View, itemsize
from dance.patches.weights import collect_tensors, find_ties, get_shard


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
        views = dict(revert_weight_conversion(model, dict(tensors)))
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


def select_names_to_cast(tensors: Mapping[str, Tensor], keep_dtype: Collection[str]) -> set[str]:
    """Returns the floats of 16 bits and more, except those in ``keep_dtype`` and those tied to them."""
    ties = find_ties(tensors)
    exempt_first_names = {ties.get(name, name) for name in _match_keep_dtype(tensors, keep_dtype)}
    dtypes = {name: View(name, tensor).dtype for name, tensor in tensors.items()}
    float_names = {name for name in dtypes if "float" in dtypes[name] and itemsize(dtypes[name]) > 1}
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
