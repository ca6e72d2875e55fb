"""Selects a subcommand by the first argument, and prints the help that lists the subcommands."""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping
from contextlib import redirect_stdout
from dataclasses import dataclass

import dance
from dance.cli.flags import suggest_closest

EXIT_FAILURE = 1
EXIT_BAD_ARGUMENTS = 2

_ALIASES = {"offline": "by-hand"}  # They work, but no help lists them.
_ABOUT = """\
dance trains GANs at edge sites over slow links, by AC-GAN of the DANCE paper.
A C++ and CUDA core compresses what torch.distributed sends, and a bandwidth
estimator chooses the codec. In Python, `dance.distributed` has the compressed
collectives, and `dance.gan.attach` trains your own GAN.
"""
_EXAMPLES = """
examples:
  dance bench --codec int8 sign --numel 1Mi
  dance fit lab-a lab-b lab-c --out run
  dance sample run -n 1000 --out drawn
  dance train --rounds 200 --d-nodes 4 --out runs/first"""


@dataclass(frozen=True)
class Command:
    """A subcommand.

    Attributes:
        summary: Its line in the help.
        run: Takes its arguments, and returns the exit code.
        purpose: The heading under which the help lists it.
    """

    summary: str
    run: Callable[[list[str]], int]
    purpose: str = "commands"


@dataclass(frozen=True, kw_only=True)
class NoConfig:
    """The flags of a command that has none."""


def dispatch(program: str, commands: Mapping[str, Command], arguments: list[str]) -> int:
    """Runs the subcommand of `program`, such as "dance" or "dance data", and returns its exit code."""
    if not arguments:
        with redirect_stdout(sys.stderr):
            _print_commands(program, commands)
        return EXIT_BAD_ARGUMENTS
    name, *command_arguments = arguments
    if name == "help" and command_arguments:  # `dance help train` means `dance train --help`.
        name = command_arguments.pop(0)
        command_arguments.append("--help")
    if name in ("-h", "--help", "help"):
        _print_commands(program, commands)
        return 0
    if name in ("-V", "--version") and program == "dance":
        print(f"dance {dance.__version__}")
        return 0
    command = commands.get(_ALIASES.get(name, name))
    if command is None:
        raise ValueError(_describe_unknown_name(name, program, commands))
    return command.run(command_arguments)


def _describe_unknown_name(name: str, program: str, commands: Mapping[str, Command]) -> str:
    if name.startswith("-"):
        noun = "option"
        choices = ["--help", "--version"] if program == "dance" else ["--help"]
    else:
        noun = "command"
        choices = list(commands)
    return f"unknown {noun} {name!r}; {suggest_closest(name, choices)}{program} knows: {', '.join(choices)}"


def _print_commands(program: str, commands: Mapping[str, Command]) -> None:
    """Prints the help of `program`: its subcommands, grouped by purpose."""
    print(f"usage: {program} COMMAND [OPTIONS]\n")
    if program == "dance":
        print(_ABOUT)
    for purpose in dict.fromkeys(command.purpose for command in commands.values()):
        print(f"{purpose}:")
        for name, command in commands.items():
            if command.purpose == purpose:
                print(f"  {name:<12}{command.summary}")
        print()
    print(f"`{program} COMMAND --help` lists the options of a command.")
    if program == "dance":
        print(_EXAMPLES)
