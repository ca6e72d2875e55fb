"""Serializes nested states as a safetensors file whose metadata describes their structure.

The file has the length of its JSON header, the header, and the bytes of the tensors "0", "1", ... The
structure is a JSON tree. The keys of each object in it say which type it stands for, such as
``{"tuple": [...]}`` or ``{"tensor": 0}``. The bytes of a tensor are in the order of its shape; for another
layout, such as channels_last, its object also has the ``"order"`` of its dimensions in memory.

Reading runs no code, whoever wrote the bytes. torch.load and torch.distributed.checkpoint unpickle.

The library safetensors is not used, because it refuses complex128, which released states may hold. It also
copies the tensors, where views need neither time nor memory. States are walked here, because torch's pytree
drops the ``_metadata`` of a state dict, and does not enter sets.
"""

from __future__ import annotations

import json
import math
import struct
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, TypedDict

import numpy as np
import torch

_LENGTH = struct.Struct("<Q")
_HEADER_ALIGNMENT = 8
_NUMERIC_KINDS = "biufc"  # NumPy's booleans, integers, floats and complex numbers
_TORCH_TYPE_CHARS = "?bBhHiIlLqQefdFD"  # those among them that torch has, too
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
_DTYPE_NAMES = {dtype: name for name, dtype in _DTYPES.items()}
# The only types that reading creates by their names.
_MAPPINGS: Mapping[str, Any] = {kind.__name__: kind for kind in (OrderedDict, Counter, defaultdict)}
_FACTORIES: Mapping[str, Any] = {kind.__name__: kind for kind in (int, float, list, dict, set)}
_SETS: Mapping[str, Any] = {"set": set, "frozenset": frozenset}
_TORCH_DTYPES = {
    str(value).removeprefix("torch."): value for value in vars(torch).values() if type(value) is torch.dtype
}
_LEAF_PARSERS: Mapping[str, Callable[[Any], Any]] = {
    "bytes": bytes.fromhex,
    "complex": lambda parts: complex(*parts),
    "size": torch.Size,
    "device": torch.device,
    "dtype": lambda name: _TORCH_DTYPES[name],
}


class _TensorEntry(TypedDict):
    """A tensor in the header. Its start and end count from the end of the header."""

    dtype: str
    shape: list[int]
    data_offsets: list[int]


@dataclass(frozen=True)
class Piece:
    """One rank's shard of a tensor: it begins at offset ``start`` of the full tensor of ``shape``."""

    local: torch.Tensor
    start: tuple[int, ...]
    shape: tuple[int, ...]


def pack(state: Any, name: str = "state") -> bytes:
    """Serializes ``state``: containers, numbers, strings, bytes, None, tensors, arrays, dtypes and pieces.

    Equal states give equal bytes. Tensors without gaps keep their layout. Built-in containers and those of
    `collections` keep their types; other mappings, lists and tuples become plain ones. Raises ValueError for
    any other type, naming it and its path below ``name``.
    """
    tensors: list[torch.Tensor] = []
    tree = _to_json(state, tensors, name)
    entries: dict[str, object] = {"__metadata__": {"state": json.dumps(tree)}}
    contents: list[bytes] = []
    offset = 0
    # The largest elements first, so that each tensor is aligned.
    for number in sorted(range(len(tensors)), key=lambda number: -tensors[number].element_size()):
        tensor = tensors[number]
        data = _tensor_to_bytes(tensor)
        entries[str(number)] = _TensorEntry(
            dtype=_DTYPE_NAMES[tensor.dtype],
            shape=list(tensor.shape),
            data_offsets=[offset, offset + len(data)],
        )
        contents.append(data)
        offset += len(data)
    header = json.dumps(entries).encode()
    header += b" " * (-len(header) % _HEADER_ALIGNMENT)
    return b"".join([_LENGTH.pack(len(header)), header, *contents])


def unpack(data: bytearray) -> Any:
    """Deserializes the result of `pack`; its tensors are on the CPU, and contiguous ones view ``data``.

    Raises ValueError if the bytes are not a packed state.
    """
    try:
        (header_nbytes,) = _LENGTH.unpack_from(data)
        header_end = _LENGTH.size + header_nbytes
        entries = json.loads(data[_LENGTH.size : header_end])
        metadata = entries.pop("__metadata__")
        tree = json.loads(metadata["state"])
        tensors = {name: _view_tensor(data, header_end, entry) for name, entry in entries.items()}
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


def _tensor_to_bytes(tensor: torch.Tensor) -> bytes:
    if tensor.numel() == 0:
        return b""
    tensor = tensor.detach().cpu().resolve_conj().resolve_neg().contiguous()
    vector = tensor.as_strided((tensor.numel(),), (1,))  # reshape would keep the stride of a single element
    return vector.view(torch.uint8).numpy().tobytes()


def _view_tensor(data: bytearray, header_end: int, entry: _TensorEntry) -> torch.Tensor:
    """Returns the tensor of an untrusted entry, as a view of ``data``."""
    dtype = _DTYPES[entry["dtype"]]
    shape = entry["shape"]
    start, end = entry["data_offsets"]
    numel = math.prod(shape)
    if any(size < 0 for size in shape) or not 0 <= start <= end <= len(data) - header_end:
        raise ValueError(f"a tensor of shape {shape} lies outside of the file")
    if numel * dtype.itemsize != end - start:
        raise ValueError(f"a tensor of shape {shape} and {dtype} has {end - start} bytes")
    if numel == 0:
        return torch.empty(shape, dtype=dtype, device="cpu")
    return torch.frombuffer(data, dtype=dtype, count=numel, offset=header_end + start).reshape(shape)


def _to_json(value: Any, tensors: list[torch.Tensor], path: str) -> object:
    """Returns the JSON tree of ``value``, and appends its tensors to ``tensors``. Errors name ``path``."""
    if value is None or type(value) in (bool, int, float, str):
        return value
    if isinstance(value, np.generic):
        if value.dtype.kind not in _NUMERIC_KINDS:
            return value.item()
        return {"scalar": _to_json(np.asarray(value), tensors, path)}
    if type(value) is bytes:
        return {"bytes": value.hex()}
    if type(value) is complex:
        return {"complex": [value.real, value.imag]}
    if isinstance(value, torch.dtype):
        return {"dtype": str(value).removeprefix("torch.")}
    if isinstance(value, torch.device):
        return {"device": str(value)}
    if isinstance(value, torch.Size):
        return {"size": list(value)}

    if type(value) in (set, frozenset):
        items = [_to_json(item, tensors, path) for item in value]
        return {"items": sorted(items, key=json.dumps), "kind": type(value).__name__}
    if type(value) is deque:
        return {"deque": _to_json(list(value), tensors, path), "maxlen": value.maxlen}
    if isinstance(value, list):
        return [_to_json(item, tensors, f"{path}[{index}]") for index, item in enumerate(value)]
    if isinstance(value, tuple):
        return {"tuple": _to_json(list(value), tensors, path)}
    if isinstance(value, Mapping):
        return _mapping_to_json(value, tensors, path)

    if isinstance(value, Piece):
        return {"piece": _to_json(value.local, tensors, path), "start": value.start, "shape": value.shape}
    if isinstance(value, np.ndarray):
        return {"array": _to_json(_array_to_tensor(value, path), tensors, path)}
    if type(value).__module__.startswith("cupy"):
        return _to_json(value.get(), tensors, path)
    if isinstance(value, torch.Tensor) and value.dtype in _DTYPE_NAMES and value.layout == torch.strided:
        tensors.append(value)
        return _tensor_to_json(value, len(tensors) - 1)
    kind = f"{value.dtype} {value.layout}" if isinstance(value, torch.Tensor) else type(value).__name__
    raise ValueError(f"{path} is a {kind}, which cannot be saved; leave it out of the state")


def _tensor_to_json(tensor: torch.Tensor, number: int) -> object:
    """Returns the node of a tensor: its number and, if it is a permuted contiguous one, its order."""
    node: dict[str, object] = {"tensor": number}
    if not tensor.is_contiguous():
        order = sorted(range(tensor.ndim), key=tensor.stride, reverse=True)
        if tensor.permute(order).is_contiguous():
            node["order"] = order
    return node


def _array_to_tensor(array: np.ndarray[Any, Any], path: str) -> torch.Tensor:
    if array.dtype.char not in _TORCH_TYPE_CHARS:
        raise ValueError(f"{path} has dtype {array.dtype}, which cannot be saved; cast it or leave it out")
    # torch needs the native byte order, and plain strides also in dimensions of one element.
    native_dtype = f"{array.dtype.kind}{array.itemsize}"
    array = np.require(array, native_dtype, ["C_CONTIGUOUS", "WRITEABLE"])
    return torch.from_numpy(np.ndarray(array.shape, array.dtype.str, buffer=array))


def _mapping_to_json(mapping: Mapping[object, object], tensors: list[torch.Tensor], path: str) -> object:
    """Returns the node of a mapping: its pairs and, for the types of `collections`, type and attributes."""
    pairs = []
    for key, value in mapping.items():
        key_tree = _to_json(key, tensors, path)
        value_tree = _to_json(value, tensors, f"{path}[{key!r}]")
        pairs.append((key_tree, value_tree))
    node: dict[str, object] = {"dict": pairs}
    if type(mapping) not in _MAPPINGS.values():
        return node
    node["kind"] = type(mapping).__name__
    factory = getattr(mapping, "default_factory", None)
    if factory is not None and factory in _FACTORIES.values():
        node["factory"] = factory.__name__
    if hasattr(mapping, "_metadata"):  # the versions in a module's state dict
        node["metadata"] = _to_json(mapping._metadata, tensors, f"{path}._metadata")
    return node


def _from_json(tree: object, tensors: Mapping[str, torch.Tensor]) -> Any:
    """Returns the value that `_to_json` has turned into ``tree``."""
    if isinstance(tree, list):
        return [_from_json(item, tensors) for item in tree]
    if not isinstance(tree, dict):
        return tree
    if "dict" in tree:
        return _mapping_from_json(tree, tensors)
    if "items" in tree:
        set_type = _SETS[tree["kind"]]
        return set_type(_from_json(tree["items"], tensors))
    if "deque" in tree:
        return deque(_from_json(tree["deque"], tensors), tree["maxlen"])
    if "scalar" in tree:
        array = _from_json(tree["scalar"], tensors)
        return array[()]  # the element of an array without dimensions
    if len(tree) == 1:
        [key] = tree
        if key in _LEAF_PARSERS:
            return _LEAF_PARSERS[key](tree[key])
    if "tuple" in tree:
        return tuple(_from_json(item, tensors) for item in tree["tuple"])
    if "piece" in tree:
        shard = _from_json(tree["piece"], tensors)
        return Piece(shard, tuple(tree["start"]), tuple(tree["shape"]))
    if "array" in tree:
        return _from_json(tree["array"], tensors).numpy()
    tensor = tensors[str(tree["tensor"])]
    if "order" in tree:
        permuted = torch.empty_permuted(tensor.shape, tree["order"], dtype=tensor.dtype, device="cpu")
        return permuted.copy_(tensor)
    return tensor


def _mapping_from_json(node: Mapping[str, Any], tensors: Mapping[str, torch.Tensor]) -> object:
    mapping: Any = _MAPPINGS[node["kind"]]() if "kind" in node else {}
    for key, value in node["dict"]:
        mapping[_from_json(key, tensors)] = _from_json(value, tensors)
    if "factory" in node:
        mapping.default_factory = _FACTORIES[node["factory"]]
    if "metadata" in node:
        mapping._metadata = _from_json(node["metadata"], tensors)
    return mapping
