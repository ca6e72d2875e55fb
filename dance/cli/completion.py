"""Shell completion of commands, flags and their values."""

from __future__ import annotations

from argparse import ArgumentParser
from collections.abc import Mapping
from typing import Any, get_args

import shtab

from dance.cli.flags import Flag, add_flag
from dance.cli.help import UNEXPLAINED, describe_flag, group_by_heading
from dance.codecs import CODECS
from dance.data.sets.sources import SOURCES, list_dataset_names
from dance.gan.builtin.config.specs import CODEC_KINDS, Algorithm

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


def build_script(shell: str, config_classes: Mapping[str, type[Any]], summaries: Mapping[str, str]) -> str:
    """Returns the completion script for bash, fish, tcsh or zsh, which shtab writes from argparse parsers.

    `config_classes` has the dataclass of each command's flags; "data" must come before "data fetch".
    """
    root = ArgumentParser("dance")
    root.add_argument("--version", action="store_true")
    subparsers = {"": root.add_subparsers()}
    for command, config_class in config_classes.items():
        parent, _, word = command.rpartition(" ")
        parser = subparsers[parent].add_parser(word, help=summaries.get(command, word))
        for heading, flags in group_by_heading(config_class).items():
            if heading in UNEXPLAINED:  # flags without effect
                continue
            for flag in flags:
                _add_completion(parser, flag)
        has_subcommands = any(name.startswith(f"{command} ") for name in config_classes)
        if has_subcommands:
            subparsers[command] = parser.add_subparsers()
    script: str = shtab.complete(root, shell)
    # With -o default, bash completes file names if there is no other candidate (`dance compare runs/<Tab>`).
    return script.replace("\ncomplete ", "\ncomplete -o default ")


def _add_completion(parser: ArgumentParser, flag: Flag) -> None:
    """Adds `flag` with the first sentence of its help, and the values that shtab offers for it."""
    first_sentence, _, _ = describe_flag(flag).partition(". ")
    action = add_flag(parser, flag, first_sentence.removesuffix("."))
    if flag.hint is bool:
        return
    choices = _CHOICES_BY_FIELD.get(flag.field.name, flag.choices)
    if choices:
        action.choices = choices
    if flag.field.name == "data":
        action.complete = _NAMES_OR_FILES  # type: ignore[attr-defined]
    elif flag.element_type is str and not choices:
        action.complete = shtab.FILE  # type: ignore[attr-defined]  # Most strings are paths.
