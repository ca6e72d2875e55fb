"""The flags of a command, read from its dataclass, and how they are added to an argparse parser."""

from __future__ import annotations

import ast
import difflib
import inspect
from argparse import SUPPRESS, Action, ArgumentTypeError, _ActionsContainer
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import MISSING, Field, dataclass, fields, is_dataclass
from functools import cache
from itertools import pairwise
from typing import Any, Literal, get_args, get_origin, get_type_hints

_ALIASES = {"methods": ["--algorithms"], "number": ["-n"]}
_METAVARS = {"codec": "CODEC", "codecs": "KIND=CODEC", "methods": "METHOD"}
_METAVARS |= dict.fromkeys(("sums", "pairs", "copies"), "CODEC")
_NUMBERS = {int: "a whole number", float: "a number"}


@dataclass(frozen=True)
class Flag:
    """A field of the dataclass `owner` that the command line can set.

    Attributes:
        path: Its name, after those of the fields that contain it: acgan.period. A RunConfig adds none.
        hint: Its type, without None.
        optional: Whether it may be None, which is written as None.
    """

    path: str
    owner: Any
    field: Field[Any]
    hint: Any
    optional: bool

    @property
    def is_positional(self) -> bool:
        return self.field.default is MISSING and self.field.default_factory is MISSING

    @property
    def name(self) -> str:
        return self.path.upper() if self.is_positional else f"--{self.path.replace('_', '-')}"

    @property
    def negation(self) -> str:
        """The form that switches a boolean off: --no-mirror, --flgan.no-deltas."""
        section, dot, word = self.name[2:].rpartition(".")
        return f"--{section}{dot}no-{word}"

    @property
    def default(self) -> Any:
        return default_of(self.field)

    @property
    def text(self) -> str:
        """The docstring of the field."""
        return _docstrings(self.owner).get(self.field.name, "")

    @property
    def takes_several(self) -> bool:
        return get_origin(self.hint) in (tuple, Mapping)

    @property
    def element(self) -> Any:
        """The type of each word: that of a tuple's elements, or else `hint`."""
        return get_args(self.hint)[0] if self.takes_several else self.hint

    @property
    def choices(self) -> tuple[str, ...]:
        return get_args(self.element) if get_origin(self.element) is Literal else ()

    def value(self, words: Sequence[str]) -> Any:
        """Returns the value that `words` give; raises ArgumentTypeError if they do not fit the type."""
        if self.optional and [*words] == ["None"]:
            return None
        if get_origin(self.hint) is Mapping:
            pairs = [word.partition("=") for word in words]
            if wrong := [word for word, pair in zip(words, pairs, strict=True) if not all(pair)]:
                raise ArgumentTypeError(f"expected KIND=CODEC such as image=int4, got {wrong[0]!r}")
            return {name: value for name, _, value in pairs}
        values = tuple(map(self._element, words))
        if not self.takes_several:
            return values[0]
        if ... not in (kinds := get_args(self.hint)) and len(values) != len(kinds):
            raise ArgumentTypeError(f"expected {len(kinds)} values, got {len(values)}")
        return values

    def _element(self, word: str) -> Any:
        if self.choices:
            if word not in self.choices:
                hint = did_you_mean(word, self.choices)
                raise ArgumentTypeError(f"unknown {word!r}; {hint}choose from {', '.join(self.choices)}")
            return word
        try:
            return self.element(word)
        except ValueError:
            raise ArgumentTypeError(f"expected {_NUMBERS[self.element]}, got {word!r}") from None


def flags_of(kind: type[Any], prefix: str = "") -> Iterator[Flag]:
    """Yields the flags of a dataclass, those of nested ones included."""
    hints = get_type_hints(kind)
    for field in fields(kind):
        hint, path = hints[field.name], prefix + field.name
        if is_dataclass(hint):
            yield from flags_of(hint, prefix_within(path))  # type: ignore[arg-type]
        else:
            optional = type(None) in get_args(hint)
            yield Flag(path, kind, field, get_args(hint)[0] if optional else hint, optional)


def prefix_within(path: str) -> str:
    """Returns the prefix of the flags of a nested dataclass; a run has --rounds, not --run.rounds."""
    return "" if path == "run" else f"{path}."


def default_of(field: Field[Any]) -> Any:
    return field.default if field.default_factory is MISSING else field.default_factory()


def add_flag(parser: _ActionsContainer, flag: Flag, text: str | None = None) -> Action:
    """Adds `flag`, which stores its words or, if it is a boolean, its value; nothing if it is not given.

    A boolean has both forms, and the help lists the one that changes the default.
    """
    text = None if text is None else text.replace("%", "%%")
    if flag.hint is bool:
        forms = [(flag.name, "store_true"), (flag.negation, "store_false")]
        (listed, action), (other, opposite) = forms[::-1] if flag.default is True else forms
        parser.add_argument(other, dest=flag.path, action=opposite, default=SUPPRESS, help=SUPPRESS)
        return parser.add_argument(listed, dest=flag.path, action=action, default=SUPPRESS, help=text)
    if flag.choices:
        metavar = f"{{{','.join(flag.choices)}}}"
    else:
        metavar = flag.name if flag.is_positional else flag.element.__name__.upper()
    options: dict[str, Any] = {"metavar": _METAVARS.get(flag.field.name, metavar), "help": text}
    options["nargs"] = "*" if flag.takes_several else None
    if flag.is_positional:
        return parser.add_argument(flag.path, default=(), **options)
    names = [flag.name, *_ALIASES.get(flag.path, ())] if text is None else [flag.name]
    return parser.add_argument(*names, dest=flag.path, default=SUPPRESS, **options)


def did_you_mean(word: str, known: Sequence[str]) -> str:
    """Returns a question that names the closest of `known`, if one is close, followed by a space."""
    plain = {each.lstrip("-"): each for each in known}
    close = difflib.get_close_matches(word.lstrip("-").lower(), plain, n=1)
    return f"did you mean {plain[close[0]]!r}? " if close else ""


@cache
def _docstrings(kind: type[Any]) -> dict[str, str]:
    """Returns the docstring of each field that has one, inherited fields included."""
    inherited = _docstrings(base) if is_dataclass(base := kind.__mro__[1]) else {}
    (source,) = ast.parse(inspect.getsource(kind)).body
    assert isinstance(source, ast.ClassDef)
    return inherited | {
        field.target.id: " ".join(str(ast.literal_eval(text.value)).split())
        for field, text in pairwise(source.body)
        if isinstance(field, ast.AnnAssign)
        and isinstance(field.target, ast.Name)
        and isinstance(text, ast.Expr)
    }
