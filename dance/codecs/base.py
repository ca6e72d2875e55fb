"""The base class of all codecs: a frozen value with a text form and a layout in payloads.

The text form is ``name:option=value,...``, where the options are the fields of the dataclass. ``main_option``
is the one that ``str(codec)`` shows even if it has its default.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import MISSING, Field, dataclass, field, fields
from difflib import get_close_matches
from operator import index
from typing import Any, ClassVar, Protocol, TypeAlias, TypeVar

import numpy as np

from dance.codecs import _native

HEADER_NBYTES = 64
DTYPES = ("float32", "float16", "bfloat16")  # position = number in the wire header
_MAX_LAYOUTS = 1024  # layouts that a codec caches per dtype

# For N elements: the parameters for the core, the maximum payload bytes, and whether that size is exact.
Layout: TypeAlias = "tuple[_native.Spec, int, bool]"
C = TypeVar("C", bound="Codec")


class Parsable(Protocol):
    """A dataclass that is written as ``name:option=value,...``: a codec, or the settings of PowerSGD."""

    __dataclass_fields__: ClassVar[dict[str, Field[Any]]]
    name: ClassVar[str]
    examples: ClassVar[tuple[str, ...]]


P = TypeVar("P", bound=Parsable)


def _new_layout_cache() -> tuple[dict[int, Layout], ...]:
    return tuple({} for _ in DTYPES)


@dataclass(frozen=True, kw_only=True)
class Codec:
    """Base class of all codecs; use the subclasses or `codec`."""

    name: ClassVar[str]
    id: ClassVar[int]
    main_option: ClassVar[str | None] = None  # the option that str(codec) always shows
    examples: ClassVar[tuple[str, ...]]  # strings that together show every option; tests iterate over them

    parallel_numel: ClassVar[int] = _native.PARALLEL_NUMEL  # with fewer elements the core uses one thread

    # Cached layouts, by dtype and numel; not part of the value.
    _layouts: tuple[dict[int, Layout], ...] = field(
        default_factory=_new_layout_cache, init=False, repr=False, compare=False
    )

    @property
    def contraction(self) -> float | None:
        """w with ``||C(x) - x||^2 <= (1 - w) ||x||^2`` for all float32 x of normal range, or None.

        For stochastic codecs it holds in expectation over seeds (Koloskova et al. 2019, assumption 1).
        """
        raise NotImplementedError

    @property
    def bounded(self) -> bool:
        """True if residuals of error feedback stay bounded: by contraction, or by an absolute bound."""
        return self.contraction is not None

    @property
    def wants_feedback(self) -> bool:
        """True if training takes error feedback with this codec by default."""
        return self.bounded

    @property
    def fixed_size(self) -> bool:
        """True if the size of a packet follows from the number of its elements."""
        return True

    @property
    def unbiased(self) -> bool:
        """True if the decoded array is x in expectation over seeds."""
        return False

    @property
    def stochastic(self) -> bool:
        """True if a packet depends on its seed."""
        return False

    def spec(self, numel: int) -> _native.Spec:
        """Returns the parameters that the header of a packet of ``numel`` elements carries."""
        return _native.Spec(id=self.id)

    @classmethod
    def from_spec(cls: type[C], spec: _native.Spec, numel: int) -> C:
        """Returns the codec that a header of ``numel`` elements describes; ValueError if there is none."""
        return cls()

    def accepts(self, spec: _native.Spec, numel: int) -> bool:
        """Returns whether this codec can have produced a packet with these parameters."""
        expected_spec, _, _ = self.layout(numel)
        return expected_spec.decodes_like(spec)  # ignores parameters that only the encoder uses

    def layout(self, numel: int, dtype: int = 0) -> Layout:
        """Returns (parameters, maximum payload bytes, whether the size is fixed), cached by ``numel``."""
        layout = self._layouts[dtype].get(numel)
        if layout is not None:
            return layout
        if not 0 <= numel < 1 << 62:
            raise ValueError(f"{self}: expected a number of elements in [0, 2^62), got {numel}")
        spec = self.spec(numel)
        layout = (spec, _native.payload_bound(spec, dtype, numel), self.fixed_size)
        cache = self._layouts[dtype]
        if len(cache) >= _MAX_LAYOUTS:
            cache.clear()
        cache[numel] = layout
        return layout

    def packet_nbytes(self, numel: int, dtype: str = "float32") -> int:
        """Returns the bytes of a packet of ``numel`` elements, its 64-byte header included.

        Exact for codecs of `fixed_size`, else an upper bound. ``dtype`` is that of the array.
        """
        try:
            count = index(numel)
        except TypeError:
            raise ValueError(
                f"{self}: expected an integer number of elements, got {numel!r}; pass x.size or x.numel()"
            ) from None
        _, payload_nbytes, _ = self.layout(count, dtype_number(self.name, dtype))
        return HEADER_NBYTES + payload_nbytes

    def __str__(self) -> str:
        return _format_codec(self, self.main_option, ",")

    # Copies and pickles hold the options only, not the cached layouts.
    def __reduce__(self) -> tuple[Callable[..., Codec], tuple[type[Codec], dict[str, Any]]]:
        options = {option.name: getattr(self, option.name) for option in list_options(type(self))}
        return _rebuilt, (type(self), options)


def _rebuilt(codec_class: type[Codec], options: dict[str, Any]) -> Codec:
    """Rebuilds a codec from its pickle, which refers to this function by name."""
    return codec_class(**options)


def _format_codec(codec: Codec, main_option: str | None, separator: str) -> str:
    """Returns the name, the option ``main_option`` and the options that are not the default."""
    items = []
    for option in list_options(type(codec)):
        value = getattr(codec, option.name)
        if option.name == main_option or value != option.default:
            items.append(f"{option.name}={_format_option(value)}")
    if not items:
        return codec.name
    return f"{codec.name}:{separator.join(items)}"


def _format_option(value: object) -> str:
    """Returns the text of an option's value; a nested codec separates its options by semicolons."""
    return _format_codec(value, None, ";") if isinstance(value, Codec) else str(value)


def list_options(codec_class: type[Parsable]) -> list[Field[Any]]:
    """Returns the fields that the constructor takes."""
    return [option for option in fields(codec_class) if option.init]


def dtype_number(who: str, dtype: object) -> int:
    """Returns the index of a dtype in `DTYPES`.

    Args:
        who: The caller's name, which starts the message of the ValueError for other dtypes.
        dtype: A name, or a dtype of torch or NumPy.
    """
    text = getattr(dtype, "__name__", None)  # a class, such as numpy.float32
    if not text:
        text = str(dtype).removeprefix("torch.")
    if text not in DTYPES:
        raise ValueError(f"{who}: expected dtype {', '.join(DTYPES)}, got {text}; cast first")
    return DTYPES.index(text)


def parse(text: str, classes: Mapping[str, type[P]]) -> P:
    """Returns the codec of ``classes`` that ``text`` describes; a ValueError lists the valid options."""
    name, colon, options_text = text.partition(":")
    codec_class = classes.get(name.strip())
    if codec_class is None:
        raise unknown_codec(text, {name: cls.examples[0] for name, cls in classes.items()})
    valid_options = {option.name: option for option in list_options(codec_class)}
    usage = _describe_options(codec_class)
    if colon and not options_text:
        raise ValueError(f"codec {text!r}: nothing after the colon; {usage}")

    items = [item.strip() for item in options_text.split(",")] if colon else []
    options: dict[str, int | float | str] = {}
    for item in items:
        if not item:
            raise ValueError(f"codec {text!r}: remove the superfluous comma; {usage}")
        key, equals, value = item.partition("=")
        key = key.strip()
        if not equals:
            raise ValueError(f"codec {text!r}: expected option=value, got {item!r}; {usage}")
        if key not in valid_options:
            hint = _suggest_semicolon(str(options.get("values")), key, item, classes)
            raise ValueError(f"codec {text!r}: unknown option {item!r}; {usage}{hint}")
        if key in options:
            raise ValueError(f"codec {text!r}: option {key} is given twice")
        options[key] = _parse_value(text, valid_options[key], value.strip())

    for option in valid_options.values():
        if option.default is MISSING and option.name not in options:
            raise ValueError(f"codec {text!r}: needs {option.name}=..., such as {codec_class.examples[0]}")
    return codec_class(**options)


def _describe_options(codec_class: type[Parsable]) -> str:
    """Returns the options with their defaults, such as "int8 has block=256, rounding=nearest"."""
    items = []
    for option in list_options(codec_class):
        default = "..." if option.default is MISSING else _format_option(option.default)
        items.append(f"{option.name}={default}")
    return f"{codec_class.name} has {', '.join(items) or 'no options'}"


def unknown_codec(text: str, examples: Mapping[str, str]) -> ValueError:
    """Returns the error for a text whose name is not among ``examples``; it suggests the nearest one."""
    name, _, _ = text.lower().replace(",", ":").partition(":")
    matches = get_close_matches(name.strip(), examples, n=1)
    hint = f"did you mean {examples[matches[0]]}? " if matches else ""
    return ValueError(f"unknown codec {text!r}; {hint}choose from {', '.join(examples)}")


def _suggest_semicolon(values: str, key: str, item: str, classes: Mapping[str, type[Parsable]]) -> str:
    """Returns a hint if the unknown option ``key`` belongs to the nested codec ``values``, else "".

    ``item`` is the option as it was written, such as "levels=7" in "topk:values=qsgd,levels=7".
    """
    name, colon, _ = values.partition(":")
    if name not in classes or key not in {option.name for option in list_options(classes[name])}:
        return ""
    separator = ";" if colon else ":"
    return f"; options of values are separated by semicolons: values={values}{separator}{item}"


def _parse_value(text: str, option: Field[Any], value: str) -> int | float | str:
    """Converts ``value`` to the type of ``option``; ``text`` is the whole codec, for the error."""
    try:
        if option.type == "int":
            return int(value)
        if option.type in ("float", "float | None"):
            return float(value)
    except ValueError:
        expected = "an integer" if option.type == "int" else "a number"
        raise ValueError(f"codec {text!r}: expected {expected} for {option.name}, got {value!r}") from None
    return value


def shorten_float32(argument: float) -> float:
    """Returns the shortest number that rounds to this float32, which is what a user wrote."""
    return float(str(np.float32(argument)))


def check_integer(codec_name: str, option: str, value: object, bounds: tuple[int, int]) -> None:
    low, high = bounds
    if isinstance(value, bool) or not isinstance(value, int) or not low <= value <= high:
        raise ValueError(f"{codec_name}: expected an integer {option} in [{low}, {high}], got {value!r}")


def check_choice(codec_name: str, option: str, value: object, choices: tuple[str, ...]) -> None:
    if value not in choices:
        raise ValueError(f"{codec_name}: expected {option}={'|'.join(choices)}, got {value!r}")
