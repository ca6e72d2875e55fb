"""`dance run`: runs a torch.distributed program with `compress_all`; `dance join` takes the same flags."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from dance.base.program import check_program, run_program
from dance.cli.parsing import exit_with_help, parse

_WITH_VALUE = ("--sums", "--pairs", "--copies")


@dataclass(frozen=True, kw_only=True)
class RulesConfig:
    sums: str = "lossless"
    """Codec of all-reduce and reduce-scatter, such as int8; none leaves them to torch."""
    pairs: str = "lossless"
    """Codec of send, receive and all-to-all; fp8 and int8:block=32 suit activations."""
    copies: str = "lossless"
    """Codec of the gathers and broadcast: lossless or none."""
    always: bool = False
    """Use lossless also on a link that is too fast for it to pay."""


@dataclass(frozen=True, kw_only=True)
class RunConfig(RulesConfig):
    program: str
    """A Python script, or -m MODULE, followed by its arguments."""


def leading_flags(arguments: Sequence[str]) -> tuple[list[str], list[str]]:
    """Splits ``arguments`` after the flags at their start; the rest belongs to the program."""
    end = 0
    while end < len(arguments) and arguments[end].startswith("-") and arguments[end] not in ("-m", "--"):
        end += 1 + (arguments[end] in _WITH_VALUE)
    return [*arguments[:end]], [*arguments[end + (arguments[end : end + 1] == ["--"]) :]]


def rules(kind: type[Any], command: str, description: str, flags: list[str]) -> dict[str, Any]:
    """Returns the arguments of `compress_all` that ``flags`` give; exits after --help and after errors."""
    exit_with_help(kind, command, description, flags)
    return dict(vars(parse(RulesConfig, command, description, flags)))


def run(arguments: list[str]) -> Callable[[], int]:
    """Returns a function that runs the program, whose errors and signals are not those of a command."""
    description = """Run a torch.distributed program, unchanged, with compressed collectives and messages. By
default no bit changes, and a fast link is left alone. Start it in each rank (docs/any_program.md).

examples:
  torchrun --nproc-per-node 2 -m dance run train.py --epochs 3
  torchrun --nproc-per-node 2 -m dance run --sums int8 -m my_package.train"""
    flags, program = leading_flags(arguments)
    given = rules(RunConfig, "dance run", description, flags)
    check_program(program, "a program, such as: torchrun --nproc-per-node 2 -m dance run train.py")
    from dance.integrations import compress_all

    compression = compress_all(**given)

    def compressed() -> int:
        try:
            run_program(program)
        finally:
            if os.environ.get("LOCAL_RANK", "0") == "0":
                sys.stdout.flush()
                print(f"dance: rank {os.environ.get('RANK', '0')} {compression.summary()}", file=sys.stderr)
        return 0

    return compressed
