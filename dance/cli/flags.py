"""The flags of each command, read from its dataclass: `--help` with headings, and shell completion.

tyro parses the arguments, but its own help has no headings.
"""

from __future__ import annotations

import ast
import inspect
import textwrap
from argparse import ArgumentParser, HelpFormatter
from collections.abc import Iterator, Mapping
from dataclasses import MISSING, Field, fields, is_dataclass
from itertools import pairwise
from typing import Any, Literal, get_args, get_origin, get_type_hints

import shtab

from dance.codecs import CODECS
from dance.data.sources import SOURCES, names
from dance.gan.config import EXPERIMENTAL, HEADINGS, MOST_USED, RunConfig
from dance.gan.config.specs import CODEC_KINDS, Algorithm

_OWN, _FIRST, _LAST = "options", "most used", "for experiments"
# Flags that the help lists at its end, without descriptions.
_NAMED = {
    "earlier": "Flags of earlier versions, which still work; prefer --codecs and --d-optimizer",
    "unused": "Flags of dance train that have no effect here",
}
_LAYOUTS = """Recommended layouts; other combinations of these flags are experimental:
  --layout adaptive (the default)
      little traffic, also with non-IID data
  --layout model-parallel
      the generator on the hub; discriminators gossip through the hub
  --layout model-parallel --topology ring
      the same, but gossip between neighbours
  --layout model-parallel --acgan.aggregation low-rank
      the same, with averaged gradients instead of gossip
  --layout data-parallel
      a whole GAN on every node, averaged periodically
  --layout data-parallel --acgan.g-sync choco --topology ring
      the same without a hub"""

# The metavar and the choices of flags whose type does not list them.
_CODECS = ["auto", *(codec.name for codec in CODECS)]
_VALUES = {
    "codec": ("CODEC", _CODECS),
    "codecs": ("KIND=CODEC", [f"{kind}={codec}" for kind in CODEC_KINDS for codec in _CODECS]),
    "methods": ("METHOD", list(get_args(Algorithm))),
    "name": (None, list(SOURCES)),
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


class _Formatter(HelpFormatter):
    """Breaks lines at spaces only, and leaves paragraphs with indented lines (examples) as they are."""

    def _split_lines(self, text: str, width: int) -> list[str]:
        return textwrap.wrap(text, width, break_on_hyphens=False)

    def _fill_text(self, text: str, width: int, indent: str) -> str:
        parts = (
            part if "\n  " in part else "\n".join(self._split_lines(part, width - len(indent)))
            for part in text.split("\n\n")
        )
        return textwrap.indent("\n\n".join(parts), indent)


def help_text(kind: type[Any], program: str, description: str) -> str:
    """Returns the help of a command whose arguments fill the dataclass `kind`."""
    places = "".join(f" {field.name.upper()}" for field in fields(kind) if _is_required(field))
    parser = ArgumentParser(
        usage=f"{program}{places} [--help] [OPTIONS]",
        description=description,
        epilog="\n\n".join(
            f"{text}: {' '.join(names)}"
            for under, text in _NAMED.items()
            if (names := [flag[1] for flag in _flags(kind) if flag[0] == under])
        ),
        formatter_class=lambda prog: _Formatter(prog, max_help_position=28),
        add_help=False,
    )
    _add_flags(parser, kind)
    return parser.format_help()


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
        _add_flags(parser, kind, brief=True)
        if any(other.startswith(f"{name} ") for other in kinds):
            groups[name] = parser.add_subparsers()
    # Without other candidates (`dance compare runs/<Tab>`) bash completes file names.
    script: str = shtab.complete(root, shell)
    return script.replace("\ncomplete ", "\ncomplete -o default ")


def _add_flags(parser: ArgumentParser, kind: type[Any], *, brief: bool = False) -> None:
    """Adds the flags of a dataclass, with a group for each heading. brief: explain them in one sentence."""
    headings = dict.fromkeys((_OWN, _FIRST, *HEADINGS.values(), _LAST))
    groups = {heading: parser.add_argument_group(heading) for heading in headings}  # empty ones are not shown
    for heading, name, field, hint, text in _flags(kind):
        if heading in _NAMED:
            continue
        if heading == "ac-gan":
            groups[heading].description = _LAYOUTS
        text = text.partition(". ")[0].removesuffix(".") if brief else text + _default(field)
        text = text.replace("%", "%%")
        if hint is bool:
            groups[heading].add_argument(name, action="store_true", help=text)
            continue
        inner, nargs = hint, None
        while get_args(inner) and get_origin(inner) is not Literal:  # of `tuple[float, float] | None`: float
            if get_origin(inner) in (tuple, Mapping):
                nargs = 2 if get_args(inner) == (float, float) else "*"
            inner = get_args(inner)[0]
        word = field.name if _is_required(field) else inner.__name__
        plain = (None, get_args(inner)) if get_args(inner) else (word.upper(), None)
        metavar, choices = _VALUES.get(field.name, plain)
        action = groups[heading].add_argument(name, nargs=nargs, choices=choices, metavar=metavar, help=text)
        if field.name == "data":
            action.complete = _NAMES_OR_FILES  # type: ignore[attr-defined]
        elif inner is str and not choices:
            action.complete = shtab.FILE  # type: ignore[attr-defined]  # most strings are paths


def _flags(
    kind: type[Any], prefix: str = "", heading: str = _OWN
) -> Iterator[tuple[str, str, Field[Any], Any, str]]:
    """Yields heading (or a key of `_NAMED`), name, field, type and text of each flag."""
    hints, texts, unused = get_type_hints(kind), dict(_texts(kind)), getattr(kind, "unused", ())
    for field in fields(kind):
        hint, text, path = hints[field.name], texts.get(field.name, ""), prefix + field.name
        listed = path if prefix or kind is RunConfig else ""  # other commands have such names, too
        heading = HEADINGS.get(listed, heading)
        if is_dataclass(hint):  # the flags of a nested RunConfig have no prefix
            for under, *flag in _flags(hint, "" if path == "run" else f"{path}.", heading):  # type: ignore[arg-type]
                yield "unused" if flag[1].name in unused else under, *flag
        else:
            under = _FIRST if listed in MOST_USED else _LAST if listed in EXPERIMENTAL else heading
            under = HEADINGS["out"] if path in ("config", "judge") and "config" in hints else under  # train
            under = _FIRST if path == "invitation" and not _is_required(field) else under
            under = "earlier" if text.startswith("Earlier name of ") else under
            if field.default is True:  # listed by the flag that changes something
                text = f"Do not {text[0].lower()}{text[1:]} (default: --{path.replace('_', '-')})"
                path = f"{prefix}no_{field.name}"
            yield under, path if _is_required(field) else f"--{path.replace('_', '-')}", field, hint, text


def _default(field: Field[Any]) -> str:
    """Returns the "(default: ...)" suffix of a help text; empty for booleans, and None or empty values."""
    if _is_required(field) or field.name == "algorithm":  # whose text says how it is chosen
        return ""
    value = field.default if field.default_factory is MISSING else field.default_factory()
    words = " ".join(map(str, value)) if isinstance(value, (tuple, Mapping)) else str(value)
    return "" if words in ("", "None", "False", "True") else f" (default: {words})"


def _is_required(field: Field[Any]) -> bool:
    return field.default is MISSING and field.default_factory is MISSING


def _texts(kind: type[Any]) -> Iterator[tuple[str, str]]:
    """Yields the name and the docstring of each field that has one."""
    (source,) = ast.parse(inspect.getsource(kind)).body
    assert isinstance(source, ast.ClassDef)
    for field, text in pairwise(source.body):
        if (
            isinstance(field, ast.AnnAssign)
            and isinstance(field.target, ast.Name)
            and isinstance(text, ast.Expr)
        ):
            yield field.target.id, " ".join(str(ast.literal_eval(text.value)).split())
