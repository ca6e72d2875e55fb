"""Parses the arguments of a command into its dataclass.

The path of a flag is its dotted name in nested dataclasses, as acgan.period.
"""

from __future__ import annotations

import re
from argparse import ArgumentParser, ArgumentTypeError
from collections.abc import Mapping, Sequence
from dataclasses import fields, is_dataclass, replace
from itertools import pairwise
from typing import Any, NoReturn, TypeVar

from dance.base.write_text import escape_invisible
from dance.cli.flags import Flag, add_flag, get_default, get_nested_prefix, iterate_flags, suggest_closest

Config = TypeVar("Config")

_FLAG_START = re.compile("-[-a-z]")  # unlike the start of a negative number


class _Parser(ArgumentParser):
    """Reports an error in one line, and takes every word that begins like a negative number for a value."""

    def __init__(self, program: str) -> None:
        super().__init__(program, add_help=False, allow_abbrev=False)
        self._negative_number_matcher = re.compile(r"-(\.?\d|inf)")  # before Python 3.14, -1e3 was a flag

    def error(self, message: str) -> NoReturn:
        self.exit(2, escape_invisible(f"{self.prog}: {message.removeprefix('argument ')}") + "\n")


def parse(
    config_class: type[Config],
    program: str,
    description: str,
    arguments: list[str],
    default: Config | None = None,
) -> Config:
    """Returns an instance of a dataclass from the arguments. Exits after `--help` and after errors.

    Fields that the arguments omit keep their values in `default`, if it is given.
    """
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

    flag_by_path = {flag.path: flag for flag in flags}
    value_by_path = {}
    for path, raw_value in vars(namespace).items():
        flag = flag_by_path[path]
        try:
            if flag.hint is bool:
                value_by_path[path] = raw_value
            elif flag.takes_several:
                value_by_path[path] = flag.parse(raw_value)
            else:
                value_by_path[path] = flag.parse([raw_value])
        except ArgumentTypeError as error:
            parser.error(f"{flag.name}: {error}")
    config: Config = _build_config(config_class, value_by_path, "", default)
    return config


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


def _build_config(
    config_class: type[Any], value_by_path: Mapping[str, object], prefix: str, default: Any
) -> Any:
    """Returns a copy of `default`, or a new instance if it is None, with the parsed values in its fields.

    Nested dataclasses are built recursively; `prefix` is the start of the paths of this one's fields.
    """
    field_values = {}
    for field in fields(config_class):
        path = prefix + field.name
        field_default = get_default(field) if default is None else getattr(default, field.name)
        if is_dataclass(field_default):
            field_values[field.name] = _build_config(
                type(field_default), value_by_path, get_nested_prefix(path), field_default
            )
        elif path in value_by_path:
            field_values[field.name] = value_by_path[path]
    if default is None:
        return config_class(**field_values)
    return replace(default, **field_values)


def find_explicit_settings(arguments: Sequence[str]) -> set[str]:
    """Returns the paths of the fields that the arguments set: --flgan.no-deltas gives flgan.deltas."""
    paths = set()
    for word in arguments:
        if word.startswith("--"):
            name, _, _ = word.removeprefix("--").partition("=")
            paths.add(re.sub(r"\bno_", "", name.replace("-", "_")))
    return paths


def merge_repeats(arguments: list[str], flags: Sequence[str]) -> list[str]:
    """Merges repetitions of `flags` and moves them to the end: `--a 1 --b --a 2` becomes `--b --a 1 2`."""
    values_by_flag: dict[str, list[str]] = {}
    words = []
    current_flag = None  # the one of `flags` to which the next values belong
    for argument in arguments:
        name, equals, value = argument.partition("=")
        if name in flags:
            current_flag = name
            values_by_flag.setdefault(name, [])
            if equals:
                values_by_flag[name].append(value)
        elif current_flag is None or _FLAG_START.match(argument):
            current_flag = None
            words.append(argument)
        else:
            values_by_flag[current_flag].append(argument)
    for flag, values in values_by_flag.items():
        words += [flag, *values]
    return words
