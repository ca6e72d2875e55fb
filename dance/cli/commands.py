"""The command line: `dance info|bench|codecs|train|compare|data|...`; a command imports what it needs."""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import redirect_stdout, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, Literal

from dance.base.launch import INTERRUPTED as _INTERRUPTED
from dance.base.launch import interruptible
from dance.base.site_names import named
from dance.base.write_text import print_anything, visible
from dance.cli import evaluate, gans, measuring, patches, run, sites
from dance.cli.flags import did_you_mean
from dance.cli.parsing import joined, parse
from dance.errors import DanceError, remedy

_FIRST_PRINTS_S = 5.0
_ALIASES = {"offline": "by-hand"}  # they work, but no help lists them
_LAUNCHER_FLAGS = ("--local_rank=", "--local-rank=")  # deepspeed and torch.distributed.launch put them first
_EXAMPLES = """
examples:
  dance info
  dance bench --codec int8 sign --numel 1Mi
  dance train --rounds 200 --d-nodes 4 --out runs/first"""


def main(arguments: Sequence[str] | None = None) -> int:
    """Runs one command; returns the exit code: 0, 1 after a failure, 2 for bad arguments, 130 after Ctrl-C.

    Errors are one line on stderr; DANCE_TRACEBACK=1 shows where they were raised.
    """
    words = list(sys.argv[1:] if arguments is None else arguments)
    print_anything()
    try:
        with interruptible():
            return _run_command(words)
    except KeyboardInterrupt:
        return _fail("stopped by Ctrl-C", _INTERRUPTED)
    except BrokenPipeError:  # `dance info | head -1`
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return 1
    except DanceError as error:
        return _fail(str(error), 1)
    except ValueError as error:
        # Under torchrun all processes of a machine find the same error in the same arguments. The first
        # prints it and torchrun stops the others; one that is still running then has a different error.
        if os.environ.get("LOCAL_RANK", _rank()) not in (None, "0") and not _shows_traceback():
            time.sleep(_FIRST_PRINTS_S)
        return _fail(str(error), 2)
    except ImportError as error:
        return _fail(remedy("this command", error) or str(error), 1)
    except OSError as error:
        place = f"{error.filename}: " if error.filename else ""
        return _fail(f"{place}{error.strerror or error}", 1)


def _run_command(words: list[str]) -> int:
    if words[1:2] == ["run"] and words[0].startswith(_LAUNCHER_FLAGS):
        run.run(words[2:], launcher_flags=words[:1])
    if words[:1] not in (["run"], ["join"]):  # a user's program gets its arguments as they are
        words = [_expand_home(word) for word in words]
    return _dispatch("dance", COMMANDS, words)


def _expand_home(word: str) -> str:
    """Expands `--out=~/runs` and a quoted "~/runs", which shells leave as they are."""
    if word.startswith("~/"):
        return os.path.expanduser(word)
    flag, _, value = word.partition("=")
    if flag.startswith("--") and value.startswith("~"):
        return f"{flag}={os.path.expanduser(value)}"
    return word


def _fail(text: str, code: int) -> int:
    if _shows_traceback():
        raise  # only called while an exception is handled
    node = "" if _rank() is None else f" node {_rank()}:"
    with suppress(OSError):  # the terminal may have been closed
        print(visible(named(f"dance:{node} {text}"), lines=True), file=sys.stderr)
    return code


def _shows_traceback() -> bool:
    return os.environ.get("DANCE_TRACEBACK", "") not in ("", "0")


def _rank() -> str | None:
    return os.environ.get("RANK")


@dataclass(frozen=True, kw_only=True)
class Command:
    """A subcommand: its summary and heading in the help, and the function that takes its arguments."""

    summary: str
    run: Callable[[list[str]], int]
    purpose: str = "commands"


def _dispatch(program: str, commands: Mapping[str, Command], arguments: list[str]) -> int:
    if not arguments:
        with redirect_stdout(sys.stderr):
            _print_commands(program, commands)
        return 2
    word, *rest = arguments
    if word == "help" and rest:  # `dance help train`
        word, rest = rest[0], [*rest[1:], "--help"]
    if word in ("-h", "--help", "help"):
        _print_commands(program, commands)
        return 0
    if word in ("-V", "--version") and program == "dance":
        import dance

        print(f"dance {dance.__version__}")
        return 0
    command = commands.get(word) or commands.get(_ALIASES.get(word, ""))
    if command is None:
        kind, known = "command", [*commands]
        if word.startswith("-"):
            kind, known = "option", ["--help", "--version"] if program == "dance" else ["--help"]
        hint = did_you_mean(word, known)
        raise ValueError(f"unknown {kind} {word!r}; {hint}{program} knows: {', '.join(known)}")
    return command.run(rest)


def _print_commands(program: str, commands: Mapping[str, Command]) -> None:
    print(f"usage: {program} COMMAND [OPTIONS]\n")
    if program == "dance":
        print("Compressed communication for PyTorch training, and GANs trained across sites.\n")
    for purpose in dict.fromkeys(command.purpose for command in commands.values()):
        print(f"{purpose}:")
        for name, command in commands.items():
            if command.purpose == purpose:
                print(f"  {name:<12}{command.summary}")
        print()
    print(f"`{program} COMMAND --help` lists the options of a command.")
    if program == "dance":
        print(_EXAMPLES)


def _race(arguments: list[str]) -> int:
    from dance.cli import race

    arguments = joined(arguments, ("--only", "--add"))
    config = parse(race.RaceConfig, "dance race", race.DESCRIPTION, arguments)
    for settings in race.races(config):
        race.print_table(settings, race.race(settings))
    return 0


def _by_hand(arguments: list[str]) -> int:
    from dance.cli import by_hand

    commands = {word: Command(summary=text, run=run) for word, (text, run, _) in by_hand.COMMANDS.items()}
    return _dispatch("dance by-hand", commands, arguments)


@dataclass(frozen=True, kw_only=True)
class NoConfig:
    """Flags of a command that has none."""


def _data_list(arguments: list[str]) -> int:
    parse(NoConfig, "dance data list", "List the built-in data sets and their folders.", arguments)
    from dance.data import available

    for entry in available():
        print(f"{entry.name:<15}{entry.title}")
        place = (
            entry.folder if entry.folder is not None else f"not downloaded; `dance data fetch {entry.name}`"
        )
        print(f"{'':<15}{place}")
    print("\nYour own data: --data PATH of a folder of images (sub-folders are classes) or a file of arrays")
    print("(.npz, .npy, .pt ...); docs/data.md has all forms. --partition folders: one folder per node.")
    return 0


@dataclass(frozen=True, kw_only=True)
class FetchConfig:
    name: str
    """mnist, fashion-mnist or cifar10"""


def _data_fetch(arguments: list[str]) -> int:
    description = """Download a data set into $DANCE_DATA/NAME or the cache folder, and verify its SHA-256.
An interrupted download is resumed.

example:
  dance data fetch fashion-mnist"""
    config = parse(FetchConfig, "dance data fetch", description, arguments)
    from dance.data import fetch

    print(f"{config.name} is in {fetch(config.name)}")
    return 0


@dataclass(frozen=True, kw_only=True)
class CompletionConfig:
    shell: Literal["bash", "fish", "tcsh", "zsh"]
    """Shell to print the script for."""


def _completion(arguments: list[str]) -> int:
    description = """Print a shell completion script for commands, flags and their values.

examples:
  source <(dance completion bash)    # in this shell; as a line of ~/.bashrc, in all
  dance completion bash > ~/.local/share/bash-completion/completions/dance    # with bash-completion
  dance completion zsh > "${fpath[1]}/_dance"
  dance completion fish > ~/.config/fish/completions/dance.fish"""
    config = parse(CompletionConfig, "dance completion", description, arguments)
    from dance.cli import bench, by_hand, calibrate, calibrate_gan, codecs, spent
    from dance.cli.completion import completion
    from dance.cli.race import RaceConfig
    from dance.gan.compare import command

    kinds: dict[str, type[Any]] = {
        "info": measuring.InfoConfig,
        "bench": bench.BenchConfig,
        "codecs": codecs.CodecsConfig,
        "calibrate": calibrate.CalibrateConfig,
        "calibrate gan": calibrate_gan.CalibrateGanConfig,
        "diff": patches.DiffConfig,
        "patch": patches.PatchConfig,
        "train": gans.TrainConfig,
        "sample": gans.SampleConfig,
        "evaluate": evaluate.EvaluateConfig,
        "run": run.RunConfig,
        "invite": sites.InviteConfig,
        "join": sites.JoinConfig,
        "by-hand": NoConfig,
        "compare": command.CompareConfig,
        "race": RaceConfig,
        "data": NoConfig,
        "data list": NoConfig,
        "data fetch": FetchConfig,
        "data spent": spent.SpentConfig,
        "completion": CompletionConfig,
    }
    summaries = {word: entry.summary for word, entry in COMMANDS.items()}
    summaries |= {f"data {word}": entry.summary for word, entry in _DATA_COMMANDS.items()}
    for word, (text, _, kind) in by_hand.COMMANDS.items():
        summaries[f"by-hand {word}"], kinds[f"by-hand {word}"] = text, kind
    print(completion(config.shell, kinds, summaries))
    return 0


def _data_spent(arguments: list[str]) -> int:
    from dance.cli.spent import spent

    return spent(arguments)


_DATA_COMMANDS = {
    "list": Command(summary="list the built-in data sets and their folders", run=_data_list),
    "fetch": Command(summary="download mnist, fashion-mnist or cifar10", run=_data_fetch),
    "spent": Command(summary="show or limit the privacy budget of images", run=_data_spent),
}

_BY_PURPOSE: dict[str, dict[str, tuple[str, Callable[[list[str]], int]]]] = {
    "train image generators where the images are": {
        "train": ("train an image generator across nodes or sites", gans.train),
        "by-hand": ("train offline, by exchanging files", _by_hand),
        "sample": ("generate images with a trained generator", gans.sample),
        "evaluate": ("score generators by DINOv2, and test for copies", evaluate.evaluate),
        "compare": ("train several algorithms and compare their results", gans.compare),
        "data": (
            "list or download data sets; show privacy budgets",
            partial(_dispatch, "dance data", _DATA_COMMANDS),
        ),
    },
    "compress any torch.distributed program": {
        "run": ("run any command with compressed collectives", run.run),
    },
    "choose a codec or a training method": {
        "codecs": ("compare the size and error of codecs, also on your tensors", measuring.codecs),
        "bench": ("benchmark the codecs on this machine", measuring.bench),
        "calibrate": ("find the best codec for each bandwidth on this machine", measuring.calibrate),
        "race": ("simulate training strategies over a slow link", _race),
    },
    "connect sites behind NAT": {
        "invite": ("write invitations for a hub and its sites", sites.invite),
        "join": ("run a torch.distributed program with an invitation", sites.join),
    },
    "send checkpoints": {
        "diff": ("write a lossless patch between two checkpoints", patches.diff),
        "patch": ("restore a checkpoint from an older one and a patch", patches.patch),
    },
    "set up": {
        "info": ("show the version, CPU features and GPU support", measuring.info),
        "completion": ("complete commands and flags in your shell", _completion),
    },
}
COMMANDS = {
    word: Command(summary=summary, run=run, purpose=purpose)
    for purpose, commands in _BY_PURPOSE.items()
    for word, (summary, run) in commands.items()
}
