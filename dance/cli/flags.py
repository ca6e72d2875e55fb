"""Reads the flags of a command from its dataclass, and adds them to an argparse parser.

Every field is a flag: `d_nodes: int = 4` becomes --d-nodes, a field without a default is positional, and the
string below a field is its help. argparse collects, converts and checks the words.

tyro 1.0 is not used, because it adds 0.17 CPU seconds to each command, prints a far longer help, and refuses
``dance fit a --labels b``. Cyclopts 5 is slower still, and accepts ``--rounds 1.5``.
"""

from __future__ import annotations

import ast
import difflib
import inspect
from argparse import SUPPRESS, Action, ArgumentTypeError, _ActionsContainer
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import MISSING, Field, dataclass, fields, is_dataclass
from functools import cache, partial
from itertools import pairwise
from types import UnionType
from typing import Any, Literal, Union, get_args, get_origin, get_type_hints

_ALIASES = {"number": ["-n"], "out": ["-o"]}
_METAVARS = {"codec": "CODEC", "codecs": "KIND=CODEC", "methods": "METHOD"}
_METAVARS |= dict.fromkeys(("sums", "pairs", "copies"), "CODEC")
# A repetition of these flags adds to their values; that of others replaces them.
_REPEATABLE = {
    *("codec", "codecs", "operation", "numel", "ac_gan", "data", "mbps", "deviation"),
    *("classes", "withdraw", "ranks", "only", "add"),
}


@dataclass(frozen=True)
class Flag:
    """A field of the dataclass `owner` that the command line can set.

    Attributes:
        path: Its name, after those of the fields that contain it, as in acgan.period. `run` is omitted.
        hint: Its type annotation, without None.
        optional: Whether it accepts the word None.
    """

    path: str
    owner: type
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
        """The form that switches a boolean off: --no-mirror, --acgan.no-sectors."""
        section, dot, word = self.name.removeprefix("--").rpartition(".")
        return f"--{section}{dot}no-{word}"

    @property
    def default(self) -> Any:
        return get_default(self.field)

    @property
    def docstring(self) -> str:
        """The docstring of the field."""
        return _read_docstrings(self.owner).get(self.field.name, "")

    @property
    def takes_several(self) -> bool:
        return get_origin(self.hint) in (tuple, Mapping)

    @property
    def element_type(self) -> Any:
        """The type of each word: that of a tuple's elements, or else `hint`."""
        return get_args(self.hint)[0] if self.takes_several else self.hint

    @property
    def choices(self) -> tuple[str, ...]:
        return get_args(self.element_type) if get_origin(self.element_type) is Literal else ()


def _choose_converter(flag: Flag) -> Callable[[str], object]:
    """Returns the `type` of argparse, whose errors use its name."""
    if get_origin(flag.hint) is Mapping:
        return _parse_pair
    element_type = str if flag.choices else flag.element_type

    def convert(word: str) -> object:
        return None if flag.optional and word == "None" else element_type(word)

    convert.__name__ = element_type.__name__
    return convert


def _parse_pair(word: str) -> tuple[str, str]:
    """Parses a word of --codecs, the only flag whose value is a mapping."""
    kind, _, codec = word.partition("=")
    if not kind or not codec:
        raise ArgumentTypeError(f"expected KIND=CODEC such as image=int4, got {word!r}")
    return kind, codec


def iterate_flags(config_class: type[Any], prefix: str = "") -> Iterator[Flag]:
    """Yields the flags of a dataclass, those of nested ones included."""
    hints = get_type_hints(config_class)
    for field in fields(config_class):
        hint = hints[field.name]
        path = prefix + field.name
        if is_dataclass(hint):
            yield from iterate_flags(hint, get_nested_prefix(path))  # type: ignore[arg-type]
            continue
        is_optional = type(None) in get_args(hint)
        if get_origin(hint) in (Union, UnionType):
            hint = get_args(hint)[0]  # the others are None, or objects that only Python can give
        yield Flag(path=path, owner=config_class, field=field, hint=hint, optional=is_optional)


def get_nested_prefix(path: str) -> str:
    """Returns the prefix of the flags of a nested dataclass; a run has --rounds, not --run.rounds."""
    return "" if path == "run" else f"{path}."


def get_default(field: Field[Any]) -> Any:
    return field.default if field.default_factory is MISSING else field.default_factory()


def add_flag(parser: _ActionsContainer, flag: Flag, help_text: str | None = None) -> Action:
    """Adds `flag`, which stores its value or a list of them; nothing if it is not given.

    A parser with help texts is only displayed, and does not list aliases.
    """
    if help_text is not None:
        help_text = help_text.replace("%", "%%")  # argparse formats it with the % operator.
    if flag.hint is bool:
        return _add_switch(parser, flag, help_text)
    choices = (*flag.choices, None) if flag.choices and flag.optional else flag.choices
    add_argument = partial(
        parser.add_argument,
        type=_choose_converter(flag),
        choices=choices or None,
        nargs="*" if flag.takes_several else None,
        metavar=_choose_metavar(flag),
        help=help_text,
    )
    if flag.is_positional:
        return add_argument(flag.path, default=())
    aliases = _ALIASES.get(flag.path, []) if help_text is None else []
    action = "extend" if flag.takes_several and flag.path in _REPEATABLE else "store"
    return add_argument(flag.name, *aliases, dest=flag.path, default=SUPPRESS, action=action)


def _add_switch(parser: _ActionsContainer, flag: Flag, help_text: str | None) -> Action:
    """Adds --name and --no-name. Returns the one that changes the default, which alone is in the help."""
    add_argument = partial(parser.add_argument, dest=flag.path, default=SUPPRESS)
    if flag.default is True:
        add_argument(flag.name, action="store_true", help=SUPPRESS)
        return add_argument(flag.negation, action="store_false", help=help_text)
    add_argument(flag.negation, action="store_false", help=SUPPRESS)
    return add_argument(flag.name, action="store_true", help=help_text)


def _choose_metavar(flag: Flag) -> str:
    """Returns the placeholder for a flag's value in the help, such as CODEC, {crop,pad} or INT."""
    if flag.field.name in _METAVARS:
        return _METAVARS[flag.field.name]
    if flag.choices:
        return "{" + ",".join(flag.choices) + "}"
    if flag.is_positional:
        return flag.name
    return str(flag.element_type.__name__).upper()


def suggest_closest(word: str, candidates: Sequence[str]) -> str:
    """Returns "did you mean 'x'? " for the candidate closest to a mistyped word; "" if none is close."""
    candidate_by_stem = {candidate.lstrip("-"): candidate for candidate in candidates}
    matches = difflib.get_close_matches(word.lstrip("-").lower(), candidate_by_stem, n=1)
    return f"did you mean {candidate_by_stem[matches[0]]!r}? " if matches else ""


@cache
def _read_docstrings(config_class: type[Any]) -> dict[str, str]:
    """Returns the string below each field, inherited ones included. Only the source code has these."""
    docstrings: dict[str, str] = {}
    base_class = config_class.__bases__[0]
    if is_dataclass(base_class):
        docstrings.update(_read_docstrings(base_class))
    (definition,) = ast.parse(inspect.getsource(config_class)).body
    assert isinstance(definition, ast.ClassDef)
    for statement, next_statement in pairwise(definition.body):
        if not isinstance(statement, ast.AnnAssign) or not isinstance(statement.target, ast.Name):
            continue
        if isinstance(next_statement, ast.Expr):
            text = str(ast.literal_eval(next_statement.value))
            docstrings[statement.target.id] = " ".join(text.split())
    return docstrings
