"""The `--help` of a command. Of the settings of a run it explains the most used, and names the rest."""

from __future__ import annotations

import shutil
import textwrap
from argparse import ArgumentParser, HelpFormatter
from collections.abc import Mapping
from dataclasses import fields
from typing import Any

from dance.cli.flags import Flag, add_flag, flags_of
from dance.gan.config import EXPERIMENTAL, HEADINGS, MOST_USED, RunConfig
from dance.gan.config.defaults import default_text

_OWN, _FIRST, _LAST = "options", "most used", "experiments"
# Flags that the help names, but never explains.
UNEXPLAINED = {
    "earlier": "Flags of earlier versions, which still work; prefer --codecs and --d-optimizer",
    "unused": "Flags of dance train that have no effect here",
}
_MORE = (
    "more options, which `--help privacy`, `--help seed` or `--help all` explains (a switch such as --mirror "
    "has the opposite --no-mirror):"
)
_LAYOUTS = """Recommended layouts; other combinations of these flags are experimental:
  --layout adaptive (the default of ac-gan)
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


def help_text(kind: type[Any], program: str, description: str, topic: str = "") -> str:
    """Returns the help of a command whose arguments fill the dataclass `kind`.

    topic: "all", a heading or the name of a flag, which is then explained; anything else gives the overview.
    """
    sections = by_heading(kind)
    places = "".join(f" {flag.name}" for flag in sections.get(_OWN, ()) if flag.is_positional)
    places, script, _ = places.partition(" PROGRAM")  # what follows a script is the script's
    parser = ArgumentParser(
        usage=f"{program}{places} [--help] [OPTIONS]{script and f'{script} [ARGUMENTS]'}",
        formatter_class=lambda prog: _Formatter(prog, max_help_position=22),
        add_help=False,
    )
    shown = _about(topic, sections)
    if shown:
        named = {}
    else:
        parser.description = description
        left_out = UNEXPLAINED if topic == "all" else sections.keys() - {_OWN, _FIRST}
        shown = {heading: some for heading, some in sections.items() if heading not in left_out}
        named = {heading: some for heading, some in sections.items() if heading in left_out}
    for heading, some in shown.items():
        group = parser.add_argument_group(heading, _LAYOUTS if "--layout" in _names(some) else None)
        for flag in some:
            add_flag(group, flag, explained(flag) + _default(flag))
    if topic == "all":
        lines = (f"{UNEXPLAINED[heading]}: {' '.join(_names(some))}" for heading, some in named.items())
        parser.epilog = "\n\n".join(lines)
        return parser.format_help()
    return parser.format_help() + _index(named)


def _about(topic: str, sections: Mapping[str, list[Flag]]) -> dict[str, list[Flag]]:
    """Returns the section or the flag that `topic` names, if it names one."""
    if topic in sections:
        return {topic: sections[topic]}
    name = f"--{topic.lstrip('-').replace('_', '-')}"
    found = {heading: [each for each in some if each.name == name] for heading, some in sections.items()}
    return {heading: some for heading, some in found.items() if some and _FIRST in sections}


def _index(sections: Mapping[str, list[Flag]]) -> str:
    """Returns the names of the flags of `sections`, by heading."""
    if not sections:
        return ""
    width = max(40, shutil.get_terminal_size().columns - 2)
    wrapper = textwrap.TextWrapper(
        width, initial_indent="  ", subsequent_indent="    ", break_on_hyphens=False
    )
    lines = [wrapper.fill(f"{heading}: {' '.join(_names(some))}") for heading, some in sections.items()]
    return "\n".join(["", textwrap.fill(_MORE, width, break_on_hyphens=False), *lines, ""])


def _names(flags: list[Flag]) -> list[str]:
    return [flag.negation if flag.default is True else flag.name for flag in flags]


def by_heading(kind: type[Any]) -> dict[str, list[Flag]]:
    """Returns the flags of a command under their headings, in the order of the help."""
    sections: dict[str, list[Flag]] = {k: [] for k in (_OWN, _FIRST, *HEADINGS.values(), _LAST, *UNEXPLAINED)}
    current, own = _OWN, {field.name for field in fields(kind)}
    for flag in flags_of(kind):
        if flag.owner is kind is not RunConfig:
            heading = _OWN
            if "config" in own:  # the few flags that `dance train` adds to those of a run
                heading = _FIRST if flag.path == "invitation" else HEADINGS["out"]
        else:
            current = HEADINGS.get(flag.path.partition(".")[0], current)
            heading = _FIRST if flag.path in MOST_USED else _LAST if flag.path in EXPERIMENTAL else current
            heading = "unused" if flag.field.name in getattr(kind, "unused", ()) else heading
        if heading != "unused" and flag.text.startswith("Earlier name of "):
            heading = "earlier"
        sections[heading].append(flag)
    return {heading: some for heading, some in sections.items() if some}


def explained(flag: Flag) -> str:
    """Returns the text of a flag; for one that is on by default, that of its negation."""
    text = flag.text
    return f"Do not {text[0].lower()}{text[1:]} (default: {flag.name})" if flag.default is True else text


def _default(flag: Flag) -> str:
    """Returns the "(default: ...)" suffix of a help text; empty for booleans, and None or empty values."""
    if flag.is_positional or flag.field.name == "algorithm":  # whose text says how it is chosen
        return ""
    value = flag.default
    words = " ".join(map(str, value)) if isinstance(value, (tuple, Mapping)) else str(value)
    return "" if words in ("", "None", "False", "True") else f" ({default_text(flag.field, words)})"
