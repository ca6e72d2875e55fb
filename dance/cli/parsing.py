"""Parses the arguments of a command into its dataclass.

The path of a flag is its dotted name in nested dataclasses, as acgan.period.
"""

from __future__ import annotations

import re
from argparse import ArgumentParser
from collections.abc import Mapping, Sequence
from dataclasses import fields, is_dataclass, replace
from itertools import pairwise
from typing import Any, NoReturn, get_args, get_origin

from dance.base.write_text import escape_invisible
from dance.cli.flags import Flag, add_flag, get_default, get_nested_prefix, iterate_flags, suggest_closest


class _Parser(ArgumentParser):
    """Reports an error in one line, and takes every word that begins like a negative number for a value."""

    def __init__(self, program: str) -> None:
        super().__init__(program, add_help=False, allow_abbrev=False)
        self._negative_number_matcher = re.compile(r"-(\.?\d|inf)")  # before Python 3.14, -1e3 was a flag

    def error(self, message: str) -> NoReturn:
        self.exit(2, escape_invisible(f"{self.prog}: {message.removeprefix('argument ')}") + "\n")


def parse[Config](config_class: type[Config], program: str, description: str, arguments: list[str]) -> Config:
    """Returns an instance of a dataclass from the arguments. Exits after `--help` and after errors."""
    return build_config(config_class, read_flags(config_class, program, description, arguments))


def read_flags(
    config_class: type[Any], program: str, description: str, arguments: list[str]
) -> dict[str, Any]:
    """Returns the values that the arguments give, by the paths of their flags. Exits as `parse` does."""
    exit_with_help(config_class, program, description, arguments)
    flags = list(iterate_flags(config_class))
    parser = _Parser(program)
    for flag in flags:
        add_flag(parser, flag)
    words = _normalize_spelling(arguments, flags)
    if "--" in arguments:  # Intermixed parsing would drop it.
        namespace, unknown_words = parser.parse_known_args(words)
    else:
        namespace, unknown_words = parser.parse_known_intermixed_args(words)
    if unknown_words:
        parser.error(_describe_unknown_word(unknown_words[0], flags, program))

    value_by_path = vars(namespace)
    for flag in flags:
        if flag.takes_several and flag.path in value_by_path:
            value_by_path[flag.path] = _collect(flag, value_by_path[flag.path], parser)
    return value_by_path


def _collect(flag: Flag, values: Sequence[Any], parser: ArgumentParser) -> object:
    """Returns the values of a flag that takes several, in the type of its field."""
    if values == [None]:
        return None
    if get_origin(flag.hint) is Mapping:
        return dict(values)
    if None in values:
        parser.error(f"{flag.name}: expected None alone, got it among {len(values)} values")
    element_types = get_args(flag.hint)
    if Ellipsis not in element_types and len(values) != len(element_types):
        parser.error(f"{flag.name}: expected {len(element_types)} values, got {len(values)}")
    return tuple(values)


def _describe_unknown_word(word: str, flags: Sequence[Flag], program: str) -> str:
    """Returns the error message for a word that the parser left over, with the closest flag if any."""
    remedy = f"`{program} --help` lists the options"
    if not word.startswith("-"):
        return f"unexpected argument {word!r}; {remedy}"
    known_names = [flag.name for flag in flags if not flag.is_positional]
    known_names += [flag.negation for flag in flags if flag.default is True]
    name, _, _ = word.partition("=")
    return f"unknown option {name!r}; {suggest_closest(name, known_names)}{remedy}"


def exit_with_help(config_class: type[Any], program: str, description: str, arguments: Sequence[str]) -> None:
    """Prints the help of a command and exits, if the arguments ask for it; a topic may follow the flag."""
    for word, next_word in pairwise([*arguments, ""]):
        name, _, topic = word.partition("=")
        if name in ("-h", "--help"):
            from dance.cli.help import format_help  # loads the settings of `dance train`

            print(format_help(config_class, program, description, topic or next_word), end="")
            raise SystemExit(0)


def _normalize_spelling(arguments: Sequence[str], flags: Sequence[Flag]) -> list[str]:
    """Writes --d_nodes as --d-nodes, and `--flag=a b` as `--flag a b` for flags that take several values."""
    multi_value_names = {flag.name for flag in flags if flag.takes_several}
    words = []
    for word in arguments:
        name, equals, value = word.partition("=")
        if name.startswith("--"):
            name = name.replace("_", "-")
        if equals and name in multi_value_names:
            words += [name, value]
        else:
            words.append(name + equals + value)
    return words


def build_config[Config](
    config_class: type[Config], value_by_path: Mapping[str, object], default: Any = None, prefix: str = ""
) -> Config:
    """Returns a copy of `default`, or a new instance if it is None, with the parsed values in its fields.

    Nested dataclasses are built recursively; `prefix` is the start of the paths of this one's fields.
    """
    field_values: dict[str, Any] = {}
    for field in fields(config_class):  # type: ignore[arg-type]
        path = prefix + field.name
        field_default = get_default(field) if default is None else getattr(default, field.name)
        if is_dataclass(field_default):
            field_values[field.name] = build_config(
                type(field_default), value_by_path, field_default, get_nested_prefix(path)
            )
        elif path in value_by_path:
            field_values[field.name] = value_by_path[path]
    return config_class(**field_values) if default is None else replace(default, **field_values)
