"""Formats the `--help` of a command from the fields of its dataclass, each of which is a `Flag`.

Flags are grouped into sections, by heading. Commands that train a GAN have the many settings of `RunConfig`:
their overview explains the most used ones, and only names the others in an index. `HEADINGS` maps the first
field of each section of `RunConfig` to its heading.
"""

from __future__ import annotations

import shutil
import textwrap
from argparse import ArgumentParser, HelpFormatter
from collections.abc import Mapping, Sequence
from dataclasses import fields
from typing import Any

from dance.cli.flags import Flag, add_flag, iterate_flags
from dance.data.sites.layout import Layout
from dance.gan.builtin.config import RunConfig
from dance.gan.builtin.config.defaults import default_text
from dance.gan.builtin.config.flag_groups import EXPERIMENTAL, HEADINGS, MOST_USED

_OPTIONS_HEADING = "options"
_MOST_USED_HEADING = "most used"
_EXPERIMENTS_HEADING = "experiments"
_MIN_WIDTH = 40
_LAST_FLAGS = {field.name for field in fields(Layout)}  # commands inherit them, and seldom need them
# Flags that the help names, but never explains.
UNEXPLAINED = {
    "unused": "Flags of dance train that have no effect here",
}
_INDEX_TITLE = (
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
        paragraphs = []
        for paragraph in text.split("\n\n"):
            if "\n  " in paragraph:
                paragraphs.append(paragraph)
            else:
                paragraphs.append("\n".join(self._split_lines(paragraph, width - len(indent))))
        return textwrap.indent("\n\n".join(paragraphs), indent)


def format_help(config_class: type[Any], program: str, description: str, topic: str = "") -> str:
    """Returns the help of a command whose arguments fill the dataclass `config_class`.

    `topic` is "all", a heading or the name of a flag to explain; anything else gives the overview.
    """
    sections = group_by_heading(config_class)
    parser = ArgumentParser(
        usage=_format_usage(program, sections.get(_OPTIONS_HEADING, [])),
        formatter_class=lambda prog: _Formatter(prog, max_help_position=22),
        add_help=False,
    )
    topic_sections = _select_topic(topic, sections)
    if topic_sections:
        for heading, flags in topic_sections.items():
            _add_section(parser, heading, flags)
        return parser.format_help()

    parser.description = description
    if topic == "all":
        footnotes = []
        for heading, flags in sections.items():
            if heading in UNEXPLAINED:
                footnotes.append(f"{UNEXPLAINED[heading]}: {_join_names(flags)}")
            else:
                _add_section(parser, heading, flags)
        parser.epilog = "\n\n".join(footnotes)
        return parser.format_help()

    for heading in (_OPTIONS_HEADING, *_get_own_groups(config_class), _MOST_USED_HEADING):
        if heading in sections:
            _add_section(parser, heading, sections.pop(heading))
    return parser.format_help() + _format_index(sections)


def _format_usage(program: str, flags: list[Flag]) -> str:
    """Returns the usage line. A user's PROGRAM comes last, because all that follows it is passed to it."""
    positional_names = [flag.name for flag in flags if flag.is_positional]
    words = [program, *positional_names, "[--help]", "[OPTIONS]"]
    if "PROGRAM" in positional_names:
        words.remove("PROGRAM")
        words += ["PROGRAM", "[ARGUMENTS]"]
    return " ".join(words)


def _add_section(parser: ArgumentParser, heading: str, flags: list[Flag]) -> None:
    has_layout = any(flag.name == "--layout" for flag in flags)
    group = parser.add_argument_group(heading, description=_LAYOUTS if has_layout else None)
    for flag in flags:
        add_flag(group, flag, describe_flag(flag) + _format_default(flag))


def _select_topic(topic: str, sections: Mapping[str, list[Flag]]) -> dict[str, list[Flag]]:
    """Returns the section or the single flag that `topic` names, under its heading; otherwise nothing."""
    if topic in sections:
        return {topic: sections[topic]}
    if _MOST_USED_HEADING not in sections:  # The overview of a small command explains all of its flags.
        return {}
    name = f"--{topic.lstrip('-').replace('_', '-')}"
    for heading, flags in sections.items():
        for flag in flags:
            if flag.name == name:
                return {heading: [flag]}
    return {}


def _format_index(sections: Mapping[str, list[Flag]]) -> str:
    """Returns the names of the flags of `sections`, by heading."""
    if not sections:
        return ""
    width = max(_MIN_WIDTH, shutil.get_terminal_size().columns - 2)
    wrapper = textwrap.TextWrapper(
        width, initial_indent="  ", subsequent_indent="    ", break_on_hyphens=False
    )
    lines = [wrapper.fill(f"{heading}: {_join_names(flags)}") for heading, flags in sections.items()]
    return "\n".join(["", textwrap.fill(_INDEX_TITLE, width, break_on_hyphens=False), *lines, ""])


def _join_names(flags: list[Flag]) -> str:
    """Returns the flags' names; a switch that is on by default appears as --no-name."""
    return " ".join(flag.negation if flag.default is True else flag.name for flag in flags)


def group_by_heading(config_class: type[Any]) -> dict[str, list[Flag]]:
    """Returns the flags of a command under their headings, in the order of the help."""
    if own_groups := _get_own_groups(config_class):
        flags = {flag.path: flag for flag in iterate_flags(config_class)}
        groups = {heading: [flags.pop(name) for name in names] for heading, names in own_groups.items()}
        return {_OPTIONS_HEADING: list(flags.values()), **groups}
    headings = (_OPTIONS_HEADING, _MOST_USED_HEADING, *HEADINGS.values(), _EXPERIMENTS_HEADING, *UNEXPLAINED)
    sections: dict[str, list[Flag]] = {heading: [] for heading in headings}
    section_heading = _OPTIONS_HEADING
    for flag in sorted(iterate_flags(config_class), key=lambda flag: flag.path in _LAST_FLAGS):
        if flag.owner is config_class and config_class is not RunConfig:
            heading = _choose_command_heading(flag)
        else:
            top_field, _, _ = flag.path.partition(".")
            section_heading = HEADINGS.get(top_field, section_heading)
            heading = _choose_setting_heading(flag, config_class, section_heading)
        sections[heading].append(flag)
    return {heading: flags for heading, flags in sections.items() if flags}


def _get_own_groups(config_class: type[Any]) -> Mapping[str, Sequence[str]]:
    """Returns the fields under each heading, of a command that groups its flags itself."""
    return getattr(config_class, "help_groups", {})


def _choose_command_heading(flag: Flag) -> str:
    """Returns the heading of a flag that the command defines itself.

    `dance train`, the only command with --config, sorts its few flags among the settings of the run.
    """
    is_train_command = any(field.name == "config" for field in fields(flag.owner))
    if not is_train_command:
        return _OPTIONS_HEADING
    return _MOST_USED_HEADING if flag.path == "invitation" else HEADINGS["out"]


def _choose_setting_heading(flag: Flag, config_class: type[Any], section_heading: str) -> str:
    """Returns the heading of a setting of `RunConfig`: that of its section, unless it is listed elsewhere."""
    if flag.field.name in getattr(config_class, "unused", ()):
        return "unused"
    if flag.path in MOST_USED:
        return _MOST_USED_HEADING
    if flag.path in EXPERIMENTAL:
        return _EXPERIMENTS_HEADING
    return section_heading


def describe_flag(flag: Flag) -> str:
    """Returns the help of a flag; for a switch that is on by default, that of its negation."""
    text = flag.docstring
    if flag.default is True:
        return f"Do not {text[0].lower()}{text[1:]} (default: {flag.name})"
    return text


def _format_default(flag: Flag) -> str:
    """Returns the "(default: ...)" suffix of a help text; empty for booleans, and None or empty values."""
    if flag.is_positional or flag.field.name == "algorithm":  # The latter's help says how it is chosen.
        return ""
    value = flag.default
    text = " ".join(map(str, value)) if isinstance(value, (tuple, Mapping)) else str(value)
    if text in ("", "None", "False", "True"):
        return ""
    return f" ({default_text(flag.field, text)})"
