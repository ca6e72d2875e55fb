"""Serializes nested states as a safetensors file whose metadata describes their structure.

Reading runs no code, whoever wrote the bytes. torch.load and torch.distributed.checkpoint unpickle.
"""

from __future__ import annotations

import json
import math
import struct
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch

_DTYPES = {
    "F64": torch.float64,
    "F32": torch.float32,
    "F16": torch.float16,
    "BF16": torch.bfloat16,
    "I64": torch.int64,
    "I32": torch.int32,
    "I16": torch.int16,
    "I8": torch.int8,
    "U8": torch.uint8,
    "U16": torch.uint16,
    "U32": torch.uint32,
    "U64": torch.uint64,
    "C128": torch.complex128,
    "BOOL": torch.bool,
    "C64": torch.complex64,
    "F8_E4M3": torch.float8_e4m3fn,
    "F8_E5M2": torch.float8_e5m2,
}
_NAMES = {dtype: name for name, dtype in _DTYPES.items()}
# The only types that reading creates by their names.
_MAPPINGS: Mapping[str, Any] = {kind.__name__: kind for kind in (OrderedDict, Counter, defaultdict)}
_FACTORIES: Mapping[str, Any] = {kind.__name__: kind for kind in (int, float, list, dict, set)}
_SETS: Mapping[str, Any] = {"set": set, "frozenset": frozenset}
_PLAIN: Mapping[str, Callable[[Any], Any]] = {
    "bytes": bytes.fromhex,
    "complex": lambda parts: complex(*parts),
    "size": torch.Size,
    "device": torch.device,
    "dtype": {str(each)[6:]: each for each in vars(torch).values() if type(each) is torch.dtype}.__getitem__,
}


@dataclass(frozen=True)
class Piece:
    """One rank's shard of a tensor: it begins at offset ``start`` of the full tensor of ``shape``."""

    local: torch.Tensor
    start: tuple[int, ...]
    shape: tuple[int, ...]


def pack(state: Any, name: str = "state") -> bytes:
    """Serializes ``state``: containers, numbers, strings, bytes, None, tensors, arrays, dtypes and pieces.

    Equal states give equal bytes. Built-in containers and those of `collections` keep their types; other
    mappings, lists and tuples become plain ones. Raises ValueError for any other type, naming it and its path
    below ``name``.
    """
    tensors: list[torch.Tensor] = []
    tree = _to_json(state, tensors, name)
    entries: dict[str, Any] = {"__metadata__": {"state": json.dumps(tree)}}
    parts: list[bytes] = []
    end = 0
    # The largest elements first, so that each tensor is aligned.
    for number in sorted(range(len(tensors)), key=lambda k: -tensors[k].element_size()):
        tensor = tensors[number].detach().cpu().resolve_conj().resolve_neg().contiguous()
        flat = tensor.as_strided((tensor.numel(),), (1,))  # reshape would keep the stride of a single element
        data = flat.view(torch.uint8).numpy().tobytes() if tensor.numel() else b""
        offsets = [end, end := end + len(data)]
        entry = {"dtype": _NAMES[tensor.dtype], "shape": list(tensor.shape), "data_offsets": offsets}
        entries[str(number)] = entry
        parts.append(data)
    head = json.dumps(entries).encode()
    head += b" " * (-len(head) % 8)
    return b"".join([struct.pack("<Q", len(head)), head, *parts])


def unpack(data: bytearray) -> Any:
    """Deserializes the result of `pack`; its tensors are on the CPU and share the memory of ``data``.

    Raises ValueError if the bytes are not a packed state.
    """
    try:
        (size,) = struct.unpack_from("<Q", data)
        entries = json.loads(data[8 : 8 + size])
        tree = json.loads(entries.pop("__metadata__")["state"])
        tensors = {name: _tensor(data, 8 + size, entry) for name, entry in entries.items()}
        return _from_json(tree, tensors)
    except (
        struct.error,
        KeyError,
        TypeError,
        AttributeError,
        IndexError,
        RuntimeError,
        OverflowError,
    ) as error:
        raise ValueError(f"not a packed state: {type(error).__name__} {error}") from error


def _tensor(data: bytearray, base: int, entry: Mapping[str, Any]) -> torch.Tensor:
    dtype, shape, (start, end) = _DTYPES[entry["dtype"]], entry["shape"], entry["data_offsets"]
    count = math.prod(shape)
    if min(shape, default=0) < 0 or not 0 <= start <= end <= len(data) - base:
        raise ValueError(f"a tensor of shape {shape} lies outside of the file")
    if count * dtype.itemsize != end - start:
        raise ValueError(f"a tensor of shape {shape} and {dtype} has {end - start} bytes")
    if not count:
        return torch.empty(shape, dtype=dtype, device="cpu")
    return torch.frombuffer(data, dtype=dtype, count=count, offset=base + start).reshape(shape)


def _to_json(value: Any, tensors: list[torch.Tensor], at: str) -> Any:
    if value is None or type(value) in (bool, int, float, str):
        return value
    if isinstance(value, np.generic):
        return (
            {"scalar": _to_json(np.asarray(value), tensors, at)}
            if value.dtype.kind in "biufc"
            else value.item()
        )
    if type(value) is bytes:
        return {"bytes": value.hex()}
    if type(value) is complex:
        return {"complex": [value.real, value.imag]}
    if isinstance(value, (torch.dtype, torch.device)):
        return {type(value).__name__: str(value).removeprefix("torch.")}
    if type(value) in (set, frozenset):
        items = [_to_json(each, tensors, at) for each in value]
        return {"items": sorted(items, key=json.dumps), "kind": type(value).__name__}
    if type(value) is deque:
        return {"deque": _to_json(list(value), tensors, at), "maxlen": value.maxlen}
    if isinstance(value, torch.Size):
        return {"size": list(value)}
    if isinstance(value, list):
        return [_to_json(each, tensors, f"{at}[{k}]") for k, each in enumerate(value)]
    if isinstance(value, tuple):
        return {"tuple": [_to_json(each, tensors, f"{at}[{k}]") for k, each in enumerate(value)]}
    if isinstance(value, Mapping):
        pairs = [(_to_json(k, tensors, at), _to_json(v, tensors, f"{at}[{k!r}]")) for k, v in value.items()]
        return {"dict": pairs, **_kind_of(value, tensors, at)}
    if isinstance(value, Piece):
        return {"piece": _to_json(value.local, tensors, at), "start": value.start, "shape": value.shape}
    if isinstance(value, np.ndarray):
        if value.dtype.char not in "?bBhHiIlLqQefdFD":
            raise ValueError(f"{at} has dtype {value.dtype}, which cannot be saved; cast it or leave it out")
        # torch needs the native byte order, and plain strides also in dimensions of one element.
        plain = np.require(value, f"{value.dtype.kind}{value.itemsize}", ["C", "W"])
        array = np.ndarray(plain.shape, plain.dtype.str, plain)
        return {"array": _to_json(torch.from_numpy(array), tensors, at)}
    if type(value).__module__.startswith("cupy"):
        return _to_json(value.get(), tensors, at)
    if isinstance(value, torch.Tensor) and value.dtype in _NAMES and value.layout == torch.strided:
        tensors.append(value)
        return {"tensor": len(tensors) - 1}
    kind = f"{value.dtype} {value.layout}" if isinstance(value, torch.Tensor) else type(value).__name__
    raise ValueError(f"{at} is a {kind}, which cannot be saved; leave it out of the state")


def _kind_of(mapping: Any, tensors: list[torch.Tensor], at: str) -> dict[str, Any]:
    """Returns a mapping's type and attributes, such as the version metadata of a module's state dict."""
    if type(mapping) not in _MAPPINGS.values():
        return {}
    about: dict[str, Any] = {"kind": type(mapping).__name__}
    if getattr(mapping, "default_factory", None) in _FACTORIES.values():
        about["factory"] = mapping.default_factory.__name__
    if hasattr(mapping, "_metadata"):
        about["metadata"] = _to_json(mapping._metadata, tensors, f"{at}._metadata")
    return about


def _from_json(value: Any, tensors: Mapping[str, torch.Tensor]) -> Any:
    if isinstance(value, list):
        return [_from_json(each, tensors) for each in value]
    if not isinstance(value, dict):
        return value
    if "dict" in value:
        mapping: Any = _MAPPINGS[value["kind"]]() if "kind" in value else {}
        for key, each in value["dict"]:
            mapping[_from_json(key, tensors)] = _from_json(each, tensors)
        if "factory" in value:
            mapping.default_factory = _FACTORIES[value["factory"]]
        if "metadata" in value:
            mapping._metadata = _from_json(value["metadata"], tensors)
        return mapping
    if "items" in value:
        return _SETS[value["kind"]](_from_json(value["items"], tensors))
    if "deque" in value:
        return deque(_from_json(value["deque"], tensors), value["maxlen"])
    if "scalar" in value:
        return _from_json(value["scalar"], tensors)[()]
    if len(value) == 1 and (name := next(iter(value))) in _PLAIN:
        return _PLAIN[name](value[name])
    if "tuple" in value:
        return tuple(_from_json(each, tensors) for each in value["tuple"])
    if "piece" in value:
        local = _from_json(value["piece"], tensors)
        return Piece(local, tuple(value["start"]), tuple(value["shape"]))
    if "array" in value:
        return _from_json(value["array"], tensors).numpy()
    return tensors[str(value["tensor"])]
