"""Shell completion of commands, flags and their values."""

from __future__ import annotations

from argparse import ArgumentParser
from collections.abc import Mapping
from typing import Any, get_args

import shtab

from dance.cli.flags import Flag, add_flag
from dance.cli.help import UNEXPLAINED, by_heading, explained
from dance.codecs import CODECS
from dance.data.sources import SOURCES, names
from dance.gan.config.specs import CODEC_KINDS, Algorithm

# The values of flags whose type does not list them.
_CODECS = ["auto", *(codec.name for codec in CODECS)]
_VALUES = {
    "codec": _CODECS,
    "codecs": [f"{kind}={codec}" for kind in CODEC_KINDS for codec in _CODECS],
    "methods": list(get_args(Algorithm)),
    "name": list(SOURCES),
}
# How shtab completes --data: with names of data sets and with files.
_NAMES = " ".join(names())
_NAMES_OR_FILES = {
    "bash": "_dance_names_or_files",
    "zsh": f"{{compadd {_NAMES}; _files}}",
    "fish": f"(string split ' ' '{_NAMES}'; __fish_complete_path (commandline -ct))",
    "tcsh": "f",
    "preamble": {
        "bash": f'_dance_names_or_files() {{ compgen -W "{_NAMES}" -- "$1"; compgen -f -- "$1"; }}',
    },
}


def completion(shell: str, kinds: Mapping[str, type[Any]], summaries: Mapping[str, str]) -> str:
    """Returns the completion script for bash, fish, tcsh or zsh: commands, flags and their values.

    kinds: for each command, for example "data fetch", the dataclass that its arguments fill.
    """
    root = ArgumentParser("dance")
    root.add_argument("--version", action="store_true")
    groups = {"": root.add_subparsers()}
    for name, kind in kinds.items():
        group, _, word = name.rpartition(" ")
        parser = groups[group].add_parser(word, help=summaries.get(name, word))
        for heading, flags in by_heading(kind).items():
            for flag in () if heading in UNEXPLAINED else flags:
                _add(parser, flag)
        if any(other.startswith(f"{name} ") for other in kinds):
            groups[name] = parser.add_subparsers()
    # Without other candidates (`dance compare runs/<Tab>`) bash completes file names.
    script: str = shtab.complete(root, shell)
    return script.replace("\ncomplete ", "\ncomplete -o default ")


def _add(parser: ArgumentParser, flag: Flag) -> None:
    """Adds `flag` with the first sentence of its text, and the values that shtab offers for it."""
    action = add_flag(parser, flag, explained(flag).partition(". ")[0].removesuffix("."))
    if flag.hint is bool:
        return
    action.choices = _VALUES.get(flag.field.name, flag.choices or None)
    if flag.field.name == "data":
        action.complete = _NAMES_OR_FILES  # type: ignore[attr-defined]
    elif flag.element is str and not action.choices:
        action.complete = shtab.FILE  # type: ignore[attr-defined]  # most strings are paths
