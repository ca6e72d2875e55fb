"""Shell completion of commands, flags and their values."""

from __future__ import annotations

from argparse import ArgumentParser
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Literal, get_args

import shtab

from dance import bench
from dance.cli import (
    by_hand,
    calibrate,
    calibrate_gan,
    codecs,
    data,
    evaluate,
    gans,
    measuring,
    patches,
    run,
    sample,
    sites,
)
from dance.cli.commands import COMMANDS
from dance.cli.dispatch import NoConfig
from dance.cli.flags import Flag, add_flag
from dance.cli.help import describe_flag, group_by_heading
from dance.cli.parsing import parse
from dance.codecs import CODECS
from dance.data.sets.sources import SOURCES, list_dataset_names
from dance.gan.builtin.compare.command import CompareConfig
from dance.gan.builtin.config.settings import CODEC_KINDS, Algorithm
from dance.gan.clearing.config import CheckConfig, ClearConfig
from dance.gan.fitting.config import FitConfig
from dance.gan.learning.config import LearnConfig

# The values of flags whose type does not list them.
_CODECS = ["auto", *(codec.name for codec in CODECS)]
_CHOICES_BY_FIELD = {
    "codec": _CODECS,
    "codecs": [f"{kind}={codec}" for kind in CODEC_KINDS for codec in _CODECS],
    "methods": list(get_args(Algorithm)),
    "name": list(SOURCES),
}
# How shtab completes --data: with names of data sets and with files.
_NAMES = " ".join(list_dataset_names())
_NAMES_OR_FILES = {
    "bash": "_dance_names_or_files",
    "zsh": f"{{compadd {_NAMES}; _files}}",
    "fish": f"(string split ' ' '{_NAMES}'; __fish_complete_path (commandline -ct))",
    "tcsh": "f",
    "preamble": {
        "bash": f'_dance_names_or_files() {{ compgen -W "{_NAMES}" -- "$1"; compgen -f -- "$1"; }}',
    },
}


@dataclass(frozen=True, kw_only=True)
class CompletionConfig:
    shell: Literal["bash", "fish", "tcsh", "zsh"]
    """Shell to print the script for."""


# The dataclass of each command's flags; "data" must come before "data fetch".
_CONFIG_CLASSES: Mapping[str, type[Any]] = {
    "info": measuring.InfoConfig,
    "bench": bench.BenchConfig,
    "codecs": codecs.CodecsConfig,
    "calibrate": calibrate.CalibrateConfig,
    "calibrate gan": calibrate_gan.CalibrateGanConfig,
    "diff": patches.DiffConfig,
    "patch": patches.PatchConfig,
    "fit": FitConfig,
    "train": gans.TrainConfig,
    "sample": sample.SampleConfig,
    "learn": LearnConfig,
    "check": CheckConfig,
    "clear": ClearConfig,
    "evaluate": evaluate.EvaluateConfig,
    "run": run.RunConfig,
    "invite": sites.InviteConfig,
    "join": sites.JoinConfig,
    "by-hand": NoConfig,
    "compare": CompareConfig,
    "data": NoConfig,
    "data list": NoConfig,
    "data fetch": data.FetchConfig,
    "data spent": data.SpentConfig,
    "completion": CompletionConfig,
    "by-hand summary": by_hand.SummaryConfig,
    "by-hand plan": by_hand.PlanConfig,
    "by-hand train": by_hand.TrainConfig,
    "by-hand gaussians": by_hand.GaussiansConfig,
    "by-hand private": by_hand.PrivateConfig,
    "by-hand join": by_hand.JoinConfig,
    "by-hand show": by_hand.ShowConfig,
}


def print_script(arguments: list[str]) -> int:
    description = """Print a shell completion script for commands, flags and their values.

examples:
  source <(dance completion bash)    # in this shell; as a line of ~/.bashrc, in all
  dance completion bash > ~/.local/share/bash-completion/completions/dance    # with bash-completion
  dance completion zsh > "${fpath[1]}/_dance"
  dance completion fish > ~/.config/fish/completions/dance.fish"""
    config = parse(CompletionConfig, "dance completion", description, arguments)
    print(_build_script(config.shell))
    return 0


def _build_script(shell: str) -> str:
    """Returns the completion script, which shtab writes from argparse parsers."""
    commands = {"": COMMANDS, "data": data.COMMANDS, "by-hand": by_hand.COMMANDS}
    root = ArgumentParser("dance")
    root.add_argument("--version", action="store_true")
    subparsers = {"": root.add_subparsers()}
    for command, config_class in _CONFIG_CLASSES.items():
        parent, _, word = command.rpartition(" ")
        summary = commands[parent][word].summary if parent in commands else word
        parser = subparsers[parent].add_parser(word, help=summary)
        for flags in group_by_heading(config_class).values():
            for flag in flags:
                _add_completion(parser, flag)
        has_subcommands = any(name.startswith(f"{command} ") for name in _CONFIG_CLASSES)
        if has_subcommands:
            subparsers[command] = parser.add_subparsers()
    script: str = shtab.complete(root, shell)
    # With -o default, bash completes file names if there is no other candidate (`dance evaluate runs/<Tab>`).
    return script.replace("\ncomplete ", "\ncomplete -o default ")


def _add_completion(parser: ArgumentParser, flag: Flag) -> None:
    """Adds `flag` with the first sentence of its help, and the values that shtab offers for it."""
    first_sentence, _, _ = describe_flag(flag).partition(". ")
    action = add_flag(parser, flag, first_sentence.removesuffix("."))
    if flag.hint is bool:
        return
    action.choices = _CHOICES_BY_FIELD.get(flag.field.name, flag.choices) or None
    if flag.field.name == "data":
        action.complete = _NAMES_OR_FILES  # type: ignore[attr-defined]
    elif flag.element_type is str and not action.choices:
        action.complete = shtab.FILE  # type: ignore[attr-defined]  # Most strings are paths.
