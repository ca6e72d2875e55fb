"""`dance run`: runs a command with `compress_all` in its ranks; `dance join` takes the same flags."""

from __future__ import annotations

import os
from collections.abc import MutableMapping, Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import NoReturn

from dance.base import slurm
from dance.base.program import add_hook, execute, leave_notice, resolve_command
from dance.base.startup.dance_hooks import RULES
from dance.cli.parsing import exit_with_help, parse

_WITH_VALUE = ("--sums", "--pairs", "--copies")
_NO_RANKS = (
    "dance: no rank has reported to this command. Those on other machines or in containers cannot, and print "
    "their own summary. If there is none, no process with the rules has called init_process_group: ranks "
    "must have dance installed, inherit PYTHONPATH and DANCE_RULES, and run without python -I, -E or -S"
)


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
    """A command, a Python script or -m MODULE, followed by its arguments."""


def split_leading_flags(arguments: Sequence[str]) -> tuple[list[str], list[str]]:
    """Splits ``arguments`` after the flags at their start; the rest belongs to the program."""
    flags = []
    rest = list(arguments)
    while rest and rest[0].startswith("-") and rest[0] != "-m":
        flag = rest.pop(0)
        if flag == "--":
            break
        flags.append(flag)
        if flag in _WITH_VALUE and rest:
            flags.append(rest.pop(0))
    return flags, rest


def parse_rules(
    config_class: type[RulesConfig], command: str, description: str, flags: list[str]
) -> RulesConfig:
    """Returns the rules that ``flags`` give; raises ValueError for invalid ones, and exits after --help."""
    exit_with_help(config_class, command, description, flags)
    rules: RulesConfig = parse(RulesConfig, command, description, flags)
    if replace(rules, always=False) != RulesConfig():
        from dance.integrations.any_program.rules import make_rules  # imports torch, which takes seconds

        make_rules(**asdict(rules))
    return rules


def add_rules(environment: MutableMapping[str, str], rules: RulesConfig, notice: str | None = None) -> None:
    """Makes the processes with this ``environment`` compress by ``rules``."""
    add_hook(
        environment, RULES, "dance.integrations.any_program.launched", asdict(rules) | {"notice": notice}
    )


def run(arguments: list[str], launcher_flags: Sequence[str] = ()) -> NoReturn:
    """Replaces this process by the program, which gets ``launcher_flags`` before its own arguments."""
    description = """Run any command, unchanged, with compressed torch.distributed calls in all ranks that it
starts. By default no bit changes, and a fast link is left alone (docs/other_methods.md).

examples:
  dance run torchrun --nproc-per-node 2 train.py --epochs 3
  dance run --sums int8 accelerate launch train.py
  dance run deepspeed train.py
  dance run srun python train.py
  dance run python train.py"""
    flags, program = split_leading_flags(arguments)
    rules = parse_rules(RunConfig, "dance run", description, flags)
    command = resolve_command(program, "a program, such as: dance run torchrun --nproc-per-node 2 train.py")
    program_arguments = program[2:] if program[0] == "-m" else program[1:]
    position = len(command) - len(program_arguments)
    command[position:position] = launcher_flags
    environment = dict(os.environ)
    notice = None
    task = slurm.read_task()
    if environment.get("LOCAL_RANK", "0") == "0" and (task is None or task.local_rank == 0):
        notice = leave_notice(environment, _NO_RANKS)
    add_rules(environment, rules, notice)
    try:
        execute(command, environment)
    except OSError as error:
        if notice is not None:
            Path(notice).unlink(missing_ok=True)
        raise ValueError(
            f"{command[0]}: {error.strerror}; check its #! line, or name its interpreter before it"
        ) from error
