"""The base class of all codecs: a frozen value with a text form and a layout in payloads.

The text form is ``name:option=value,...``, where the options are the fields of the dataclass. ``main_option``
is the one that ``str(codec)`` shows even if it has its default.

The defaults of `Codec` are those of a codec in Python; the built-in ones have a number and kernels.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import MISSING, Field, dataclass, field, fields
from difflib import get_close_matches
from functools import lru_cache
from operator import index
from typing import Any, ClassVar, Protocol
from zlib import crc32

import numpy as np

from dance.codecs import _native, python

HEADER_NBYTES = 64
DTYPES = ("float32", "float16", "bfloat16")  # position = number in the wire header
_MAX_LAYOUTS = 1024  # layouts that a codec caches per dtype
# As in csrc/header/header.cpp: the number of all codecs in Python, and the limit of their payloads.
PYTHON_ID = 255
_PYTHON_ELEMENT_NBYTES = 8
_PYTHON_EXTRA_NBYTES = 1024
_RESERVED_NAMES = ("auto", "lowrank", "powersgd")

CLASSES: dict[str, type[Codec]] = {}  # by name: the built-in codecs, and those that this process has defined

# For N elements: the parameters for the core, the maximum payload bytes, and whether that size is exact.
type Layout = "tuple[_native.Spec, int, bool]"


class Parsable(Protocol):
    """A dataclass that is written as ``name:option=value,...``: a codec, or the settings of PowerSGD."""

    __dataclass_fields__: ClassVar[dict[str, Field[Any]]]
    name: ClassVar[str]
    examples: ClassVar[tuple[str, ...]]


def _new_layout_cache() -> tuple[dict[int, Layout], ...]:
    return tuple({} for _ in DTYPES)


@dataclass(frozen=True, kw_only=True)
class Codec:
    """Base class of all codecs. To write one in Python, derive from it and define `encode` and `decode`.

    Such a codec is accepted wherever a built-in one is, and so is its text: the name of the class, and its
    options. Every rank must define the class, because no code travels. Options are the int, float or str
    fields of a ``@dataclass(frozen=True)``, with defaults; they travel with each packet.

    Error feedback and gossip need the codec's `contraction`, which dance measures on flat arrays unless the
    class sets it. If `encode` draws random numbers, set it yourself, as in ``contraction = 0.5``.

    `encode` gets a finite float32 NumPy array of any shape. Collectives and gossip pass flat parts of a
    tensor. A GAN passes samples and feedback in their shape, with each channel scaled into [-1, 1]. `decode`
    may depend only on its arguments and the options. Its data come from a peer, so never unpickle them. An
    exception, a wrong shape or a NaN there becomes a `FrameError`.

    The codec runs on the CPU, also for tensors on a GPU, and ends a graph of torch.compile. Its packets need
    gloo: beside NCCL, call ``init_process_group("cpu:gloo,cuda:nccl")``.

    Example:
        >>> class Halves(dance.Codec):
        ...     def encode(self, x):
        ...         return x.astype("float16").tobytes()
        ...
        ...     def decode(self, data, shape):
        ...         return np.frombuffer(data, "float16").reshape(shape)
        >>> x = dance.decode(dance.encode(torch.randn(1024), Halves()))
    """

    name: ClassVar[str]
    id: ClassVar[int] = PYTHON_ID
    is_python: ClassVar[bool] = False  # whether `encode` and `decode` take the place of the core's kernels
    main_option: ClassVar[str | None] = None  # the option that str(codec) always shows
    examples: ClassVar[tuple[str, ...]]  # strings that together show every option; tests iterate over them

    parallel_numel: ClassVar[int] = _native.PARALLEL_NUMEL  # with fewer elements the core uses one thread

    # Cached layouts, by dtype and numel; not part of the value.
    _layouts: tuple[dict[int, Layout], ...] = field(
        default_factory=_new_layout_cache, init=False, repr=False, compare=False
    )

    def __init_subclass__(cls) -> None:
        if cls.__module__.startswith("dance.codecs."):
            return
        if cls.id != PYTHON_ID:
            raise TypeError(f"{cls.__name__}: the codec {cls.name} is compiled; derive from dance.Codec")
        python.check_methods(cls, Codec)
        cls.name = vars(cls).get("name", cls.__name__)
        cls.examples = (cls.name,)
        cls.is_python = True
        is_built_in = cls.name in CLASSES and not CLASSES[cls.name].is_python
        if is_built_in or cls.name in _RESERVED_NAMES or not cls.name.isidentifier():
            raise TypeError(f"{cls.__name__}: expected a name that dance does not use, got {cls.name!r}")
        CLASSES[cls.name] = cls  # replaces an earlier definition, as in a notebook
        of_text.cache_clear()

    def encode(self, x: python.Floats) -> bytes:
        """Returns at most 8 bytes per element, and about 1000 more; defined by codecs in Python.

        Args:
            x: A finite float32 NumPy array, not empty. Collectives and gossip pass flat parts of a tensor.
        """
        raise NotImplementedError(f"{self} is compiled; call dance.encode(x, codec)")

    def decode(self, data: bytes, shape: tuple[int, ...]) -> Any:
        """Returns a finite array of floats; defined by codecs in Python. It must not draw random numbers.

        Args:
            data: What `encode` returned at a peer, which is not trusted: never unpickle it.
            shape: That of the encoded array, and of the result.
        """
        raise NotImplementedError(f"{self} is compiled; call dance.decode(packet)")

    @property
    def contraction(self) -> float | None:
        """w with ``||C(x) - x||^2 <= (1 - w) ||x||^2`` for all float32 x of normal range, or None.

        For stochastic codecs it holds in expectation over seeds (Koloskova et al. 2019, assumption 1).
        That of a codec in Python is only measured, and None if it is random, since ranks would then differ.
        """
        contraction, is_random = python.measure_contraction(self)
        return None if is_random or contraction <= 0.0 else contraction

    @property
    def bounded(self) -> bool:
        """True if residuals of error feedback stay bounded: by contraction, or by an absolute bound."""
        return self.contraction is not None or (self.is_python and python.measure_contraction(self)[0] > 0.0)

    @property
    def wants_feedback(self) -> bool:
        """True if training takes error feedback with this codec by default."""
        return self.bounded

    @property
    def fixed_size(self) -> bool:
        """True if the size of a packet follows from the number of its elements."""
        return not self.is_python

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
        return _native.Spec(id=self.id, count=hash_name(self.name) if self.is_python else 0)

    @classmethod
    def from_spec[C: Codec](cls: type[C], spec: _native.Spec, numel: int) -> C:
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
        if self.is_python:
            max_nbytes = _PYTHON_ELEMENT_NBYTES * numel + _PYTHON_EXTRA_NBYTES if numel else 0
        else:
            max_nbytes = _native.payload_bound(spec, dtype, numel)
        layout = (spec, max_nbytes, self.fixed_size)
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


def hash_name(name: str) -> int:
    """Returns the number by which a header names a codec in Python."""
    return crc32(name.encode())


def check_text_form(codec: Codec) -> None:
    """Raises ValueError unless receivers can make the same codec in Python from its text."""
    if CLASSES.get(codec.name) is not type(codec):
        raise ValueError(f"{codec}: a later class has taken its name; rename one, or use only the later one")
    try:
        of_text(codec.name)  # which needs the defaults
        is_restored = of_text(str(codec)) == codec
    except ValueError:
        is_restored = False
    if not is_restored or "\n" in str(codec):
        raise ValueError(
            f"{codec}: expected options of type int, float or str (a single word), each with a default"
        )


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


@lru_cache(maxsize=256)
def of_text(text: str) -> Codec:
    """Like `dance.codec` for a string, but faster: a cache hit runs no Python code."""
    name, _, _ = text.strip().partition(":")
    if name == "auto":
        raise ValueError("codec 'auto' is a policy, not a codec; only collectives and training accept it")
    if name == "powersgd":
        raise ValueError(f"codec {text!r} is an algorithm for gradients; only dance.ddp accepts it")
    return parse(text, CLASSES)


def parse[P: Parsable](text: str, classes: Mapping[str, type[P]]) -> P:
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
    is_integer = option.type in (int, "int")
    try:
        if is_integer:
            return int(value)
        if option.type in (float, "float", "float | None"):
            return float(value)
    except ValueError:
        expected = "an integer" if is_integer else "a number"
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
