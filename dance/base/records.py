"""Converts JSON values to typed records with msgspec. Errors name the field and its value.

The annotations of a dataclass or a TypedDict state the types and the ranges of its fields.
"""

from __future__ import annotations

import re
import reprlib
from typing import Annotated, Any

import msgspec
from msgspec import Meta

Count = Annotated[int, Meta(ge=0)]
PositiveInt = Annotated[int, Meta(ge=1)]
# These three refuse NaN and infinity.
Finite = Annotated[float, Meta(ge=-1e300, le=1e300)]
NonNegative = Annotated[float, Meta(ge=0, le=1e300)]
Positive = Annotated[float, Meta(gt=0, le=1e300)]

_NOUNS = {
    "int": "a whole number",
    "float": "a number",
    "bool": "true or false",
    "str": "a text",
    "array": "a list",
    "object": "an object",
}
# Errors show only the ends of a text, and the start of a list, since either may hold a private key.
_SHORT = reprlib.Repr()
_SHORT.maxlist = 1


class RecordError(ValueError):
    """The ``problem`` of a value. Its ``field`` is a path such as "runs[0].noise", or "" for the whole."""

    def __init__(self, field: str, problem: str) -> None:
        super().__init__(f"{field}: {problem}" if field else problem)
        self.field = field
        self.problem = problem


def convert[T](value: object, record_type: type[T], *, strict: bool = True) -> T:
    """Returns an untrusted ``value`` as ``record_type``, or raises RecordError.

    Unless it is ``strict``, a text such as "true" stands for its value.
    """
    try:
        return msgspec.convert(value, record_type, strict=strict)
    except (msgspec.ValidationError, UnicodeEncodeError) as error:  # the latter for a lone surrogate
        problem, _, path = str(error).partition(" - at `$")
    path = path.removesuffix("`").partition("[...]")[0]  # msgspec does not name the keys of a mapping
    if match := re.fullmatch(r"Expected `(\w+)[^`]*`(.*?)(, got .*)?", problem):
        found = _SHORT.repr(_find_field(value, path))
        problem = f"expected {_NOUNS.get(match[1], match[1])}{match[2]}, got {found}"
    problem = problem.replace("Invalid enum value", "unknown").removeprefix("Object ")
    raise RecordError(path.removeprefix("."), problem)


def _find_field(value: Any, path: str) -> object:
    for name, index in re.findall(r"\.(\w+)|\[(\d+)\]", path):
        if isinstance(value, (dict, list, tuple)):
            value = value[name or int(index)]
    return value
