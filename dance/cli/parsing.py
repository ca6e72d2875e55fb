"""Parses the arguments of a command into its dataclass."""

from __future__ import annotations

import re
from argparse import ArgumentParser, ArgumentTypeError
from collections.abc import Mapping, Sequence
from dataclasses import fields, is_dataclass, replace
from typing import Any, NoReturn

from dance.base.write_text import visible
from dance.cli.flags import add_flag, default_of, did_you_mean, flags_of, prefix_within
from dance.cli.help import help_text


class _Parser(ArgumentParser):
    """Reports an error in one line, and takes every word that begins like a negative number for a value."""

    def __init__(self, program: str) -> None:
        super().__init__(program, add_help=False, allow_abbrev=False)
        self._negative_number_matcher = re.compile(r"-(\.?\d|inf)")  # before Python 3.14, -1e3 was a flag

    def error(self, message: str) -> NoReturn:
        self.exit(2, visible(f"{self.prog}: {message.removeprefix('argument ')}") + "\n")


def parse(kind: Any, program: str, description: str, arguments: list[str], default: Any | None = None) -> Any:
    """Returns an instance of the dataclass `kind` from the arguments. Exits after `--help` and after errors.

    default: an instance with the values of the fields that the arguments omit.
    """
    exit_with_help(kind, program, description, arguments)
    parser, flags = _Parser(program), {flag.path: flag for flag in flags_of(kind)}
    for flag in flags.values():
        add_flag(parser, flag)
    several = {flag.name for flag in flags.values() if flag.takes_several}
    read = parser.parse_known_args if "--" in arguments else parser.parse_known_intermixed_args  # it drops --
    given, unknown = read(_normalized(arguments, several))
    if unknown:
        word, hint = unknown[0], ""
        if is_flag := word.startswith("-"):
            names = [each.name for each in flags.values() if not each.is_positional]
            names += [each.negation for each in flags.values() if each.default is True]
            word = word.partition("=")[0]
            hint = did_you_mean(word, names)
        what = "unknown option" if is_flag else "unexpected argument"
        parser.error(f"{what} {word!r}; {hint}`{program} --help` lists the options")
    values = {}
    for path, words in vars(given).items():
        flag = flags[path]
        try:
            values[path] = (
                words if flag.hint is bool else flag.value(words if flag.takes_several else [words])
            )
        except ArgumentTypeError as error:
            parser.error(f"{flag.name}: {error}")
    return _filled(kind, values, "", default)


def exit_with_help(kind: Any, program: str, description: str, arguments: Sequence[str]) -> None:
    """Prints the help of a command and exits, if the arguments ask for it; a topic may follow the flag."""
    for word, after in zip(arguments, [*arguments[1:], ""], strict=False):
        flag, _, topic = word.partition("=")
        if flag in ("-h", "--help"):
            print(help_text(kind, program, description, topic or after), end="")
            raise SystemExit(0)


def _normalized(arguments: Sequence[str], several: set[str]) -> list[str]:
    """Writes --d_nodes as --d-nodes, and `--flag=a b` as `--flag a b` for the flags in `several`."""
    words = []
    for word in arguments:
        flag, equals, value = word.partition("=")
        flag = flag.replace("_", "-") if flag.startswith("--") else flag
        words += [flag, value] if equals and flag in several else [flag + equals + value]
    return words


def _filled(kind: Any, values: Mapping[str, Any], prefix: str, default: Any | None) -> Any:
    """Returns `default`, or else a new `kind`, with the `values` of those paths that begin with `prefix`."""
    own = {}
    for field in fields(kind):
        path, inner = (
            prefix + field.name,
            default_of(field) if default is None else getattr(default, field.name),
        )
        if is_dataclass(inner):
            own[field.name] = _filled(type(inner), values, prefix_within(path), inner)
        elif path in values:
            own[field.name] = values[path]
    return kind(**own) if default is None else replace(default, **own)


def named_by(arguments: Sequence[str]) -> set[str]:
    """Returns the settings whose flags are among the arguments."""
    flags = [word.partition("=")[0] for word in arguments if word.startswith("--")]
    return {re.sub(r"\bno_", "", flag[2:].replace("-", "_")) for flag in flags}


def joined(arguments: list[str], flags: Sequence[str]) -> list[str]:
    """Merges repetitions of `flags` and moves them to the end: `--a 1 --b --a 2` becomes `--b --a 1 2`."""
    values: dict[str, list[str]] = {}
    rest: list[str] = []
    into = rest
    for argument in arguments:
        flag, equals, value = argument.partition("=")
        if flag in flags:
            into = values.setdefault(flag, [])
            if equals:
                into.append(value)
        elif re.match("-[-a-z]", argument):
            into = rest
            rest.append(argument)
        else:
            into.append(argument)
    return rest + [word for flag, given in values.items() for word in (flag, *given)]
