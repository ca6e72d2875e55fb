"""Turns dataclasses into lists of their fields, and checks received lists against the annotations."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import is_dataclass
from functools import cache, partial
from types import UnionType
from typing import TypeAlias, TypeVar, cast, get_args, get_origin, get_type_hints

from torch import Tensor

_Decoder: TypeAlias = Callable[[object], object]
_T = TypeVar("_T")


def list_fields(record: object) -> list[object]:
    """Returns the values of a dataclass in order; those annotated as dataclasses become lists too."""
    record_type: object = type(record)
    values = []
    for name, has_records in _describe_fields(record_type).items():
        value = getattr(record, name)
        if has_records and isinstance(value, list):
            value = list(map(list_fields, value))
        elif has_records and value is not None:
            value = list_fields(value)
        values.append(value)
    return values


@cache
def _describe_fields(record_type: object) -> dict[str, bool]:
    """Returns for the name of each field whether it holds a dataclass, or a list of them."""
    return {name: _has_records(annotation) for name, annotation in get_type_hints(record_type).items()}


def _has_records(annotation: object) -> bool:
    return is_dataclass(get_args(annotation)[0] if get_origin(annotation) is list else _drop_none(annotation))


def _drop_none(annotation: object) -> object:
    """Returns X for ``X | None``, the only form of a union in a record."""
    return get_args(annotation)[0] if isinstance(annotation, UnionType) else annotation


def decode(value_type: type[_T], value: object) -> _T:
    """Returns ``value`` as ``value_type``, or raises ValueError."""
    return cast(_T, _make_decoder(cast(object, value_type))(value))


@cache
def _make_decoder(annotation: object) -> _Decoder:
    """Inspects an annotation once, which would take longer than decoding a message."""
    if annotation is object:
        return lambda value: value
    if isinstance(annotation, UnionType):
        decode_value = _make_decoder(_drop_none(annotation))
        return lambda value: None if value is None else decode_value(value)
    container = get_origin(annotation)
    item_types = get_args(annotation)
    decoders = list(map(_make_decoder, item_types))
    if container is tuple:
        return lambda value: tuple(_decode_fields(decoders, _require(tuple, value)))
    if container is list:
        return partial(_decode_list, {item_types[0]}, decoders[0])
    if container is dict:
        return partial(_decode_dict, decoders[0], decoders[1])
    if isinstance(annotation, type) and is_dataclass(annotation):
        field_decoders = list(map(_make_decoder, get_type_hints(annotation).values()))
        return lambda value: annotation(*_decode_fields(field_decoders, _require(list, value)))
    return partial(_decode_leaf, annotation)


def _decode_leaf(annotation: object, value: object) -> object:
    if type(value) is annotation or (annotation is Tensor and isinstance(value, Tensor)):
        return value
    if annotation is float and type(value) is int:
        return float(value)
    raise ValueError(f"expected {annotation}, got {type(value).__name__}")


def _decode_list(exact_types: set[object], decode_item: _Decoder, value: object) -> list[object]:
    items: list[object] = _require(list, value)
    return items if exact_types.issuperset(map(type, items)) else list(map(decode_item, items))


def _decode_dict(decode_key: _Decoder, decode_item: _Decoder, value: object) -> dict[object, object]:
    items: dict[object, object] = _require(dict, value)
    return {decode_key(key): decode_item(item) for key, item in items.items()}


def _decode_fields(decoders: Sequence[_Decoder], values: Sequence[object]) -> list[object]:
    if len(values) != len(decoders):
        raise ValueError(f"expected {len(decoders)} fields, got {len(values)}")
    return [decode_field(value) for decode_field, value in zip(decoders, values, strict=True)]


def _require(container: type[_T], value: object) -> _T:
    if not isinstance(value, container):
        raise ValueError(f"expected a {container.__name__}, got {type(value).__name__}")
    return value
