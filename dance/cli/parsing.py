"""Parses the arguments of a command into its dataclass, with tyro."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import fields, is_dataclass
from typing import Annotated, Any, get_type_hints


def parse(kind: Any, program: str, description: str, arguments: list[str], default: Any | None = None) -> Any:
    """Returns an instance of the dataclass `kind` from the arguments; `--help` prints the help and exits.

    default: an instance with the values of the fields that the arguments omit.
    """
    if {"-h", "--help"} & {*arguments}:
        print_help(kind, program, description)
    import tyro

    arguments_of = {
        "methods": tyro.conf.arg(aliases=["--algorithms"]),  # their earlier name
        "number": tyro.conf.arg(aliases=["-n"]),
    }
    hints = get_type_hints(kind)
    if is_dataclass(hints.get("run")):
        arguments_of["run"] = tyro.conf.arg(name="")  # the flags of a run are --rounds, not --run.rounds
    for name, argument in arguments_of.items():
        if name in getattr(kind, "__annotations__", {}):
            kind.__annotations__[name] = Annotated[hints[name], argument]
    flags: tuple[Any, ...] = (tyro.conf.PositionalRequiredArgs,)
    # Where a flag is, or may be, on by default, both --flag and --no-flag must be accepted.
    if default is None and not any(field.default is True for field in fields(kind)):
        flags = (*flags, tyro.conf.FlagCreatePairsOff)
    rules = tyro.constructors.ConstructorRegistry()
    rules.primitive_rule(_mapping_rule)
    with rules:
        return tyro.cli(
            kind, prog=program, description=description, args=arguments, config=flags, default=default
        )


def print_help(kind: Any, program: str, description: str) -> None:
    """Prints the help of a command and exits."""
    from dance.cli.flags import help_text

    print(help_text(kind, program, description), end="")
    raise SystemExit(0)


def _mapping_rule(info: Any) -> Any:
    """Tells tyro to read a mapping as `--codecs image=int4 feedback=sign`."""
    from tyro.constructors import PrimitiveConstructorSpec

    if info.type != Mapping[str, str]:
        return None

    def parsed(words: list[str]) -> dict[str, str]:
        pairs = [word.partition("=") for word in words]
        if wrong := [name for name, equals, value in pairs if not (name and equals and value)]:
            raise ValueError(f"expected KIND=CODEC such as image=int4, got {wrong[0]!r}")
        return {name: value for name, _, value in pairs}

    return PrimitiveConstructorSpec(
        nargs="*",
        metavar="KIND=CODEC ...",
        instance_from_str=parsed,
        is_instance=lambda value: isinstance(value, Mapping),
        str_from_instance=lambda value: [f"{name}={text}" for name, text in value.items()],
    )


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
