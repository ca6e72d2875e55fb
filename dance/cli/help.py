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
from itertools import chain
from typing import Any

from dance.cli.flags import Flag, add_flag, iterate_flags
from dance.data.sites.layout import Layout
from dance.gan.builtin.config import RunConfig
from dance.gan.builtin.config.defaults import NETWORK_SETTINGS, with_model_defaults
from dance.gan.builtin.config.named_settings import list_given
from dance.gan.builtin.config.settings import OWN_SETTINGS, PAINTER

HEADINGS = {
    "data": "data",
    "epsilon": "privacy",
    "model": "networks",
    "seed": "optimisation",
    "codec": "messages",
    "simulate": "simulation",
    "out": "output",
    "layout": "ac-gan",
    "mdgan": "md-gan",
    "flgan": "fl-gan",
    "gossipgan": "gossip-gan",
    "experts": "experts",
}
MOST_USED = (
    *("algorithm", "d_nodes", "rounds", "data", "partition"),
    *("image_size", "model", "codec", "simulate", "out"),
)
EXPERIMENTAL = ("g_nodes", "acgan.feedback_weights", "acgan.weight_sharpness")
_OPTIONS_HEADING = "options"
_MOST_USED_HEADING = "most used"
_EXPERIMENTS_HEADING = "experiments"
_MIN_WIDTH = 40
_LAST_FLAGS = {field.name for field in fields(Layout)}  # commands inherit them, and seldom need them
_INDEX_TITLE = (
    "more options, which `--help privacy`, `--help seed` or `--help all` explains (a switch such as --mirror "
    "has the opposite --no-mirror):"
)
_LAYOUTS = """Recommended layouts; other combinations of these flags are experimental:
  --layout model-parallel (the default of ac-gan)
      the generator on the hub; the discriminators gossip
  --layout data-parallel
      a whole GAN on every node, averaged periodically
  --layout adaptive
      data parallel, and later model parallel if the nodes' data differ"""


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
    shown_sections = _select_topic(topic, sections)
    index = ""
    if not shown_sections:
        parser.description = description
        is_overview = topic != "all" and _MOST_USED_HEADING in sections
        for heading in (_OPTIONS_HEADING, _MOST_USED_HEADING) if is_overview else list(sections):
            shown_sections[heading] = sections.pop(heading, [])
        index = _format_index(sections)
    for heading, flags in shown_sections.items():
        _add_section(parser, heading, flags)
    return parser.format_help() + index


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
    """Returns the flags of a command under their headings, in the order of the help.

    The class may have `help_groups`, the fields under each heading, and `unused`, fields that are left out.
    """
    own_groups: Mapping[str, Sequence[str]] = getattr(config_class, "help_groups", {})
    groups = {_MOST_USED_HEADING: MOST_USED, _EXPERIMENTS_HEADING: EXPERIMENTAL}
    headings = (_OPTIONS_HEADING, _MOST_USED_HEADING, *HEADINGS.values(), _EXPERIMENTS_HEADING, *own_groups)
    sections: dict[str, list[Flag]] = {heading: [] for heading in headings}
    section_heading = _OPTIONS_HEADING
    flags = {flag.path: flag for flag in iterate_flags(config_class)}
    paths = [*chain(*own_groups.values()), *sorted(flags, key=lambda path: path in _LAST_FLAGS)]
    for path in dict.fromkeys(paths):
        flag = flags[path]
        if flag.owner is config_class:
            heading = _find_heading(flag, own_groups, _OPTIONS_HEADING)
        else:  # a setting of `RunConfig`
            top_field, _, _ = flag.path.partition(".")
            section_heading = HEADINGS.get(top_field, section_heading)
            heading = _find_heading(flag, groups, section_heading)
        if flag.field.name not in getattr(config_class, "unused", ()):
            sections[heading].append(flag)
    return {heading: section for heading, section in sections.items() if section}


def _find_heading(flag: Flag, groups: Mapping[str, Sequence[str]], default: str) -> str:
    return next((heading for heading, paths in groups.items() if flag.path in paths), default)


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
    is_run_setting = flag.owner.__module__.startswith(RunConfig.__module__)
    return f" ({describe_default(flag.path, text)})" if is_run_setting else f" (default: {text})"


def describe_default(name: str, value: str) -> str:
    """Returns how the help states the default of a run's setting, such as "default for ac-gan: adaptive".

    A flag that selects an algorithm has no default for all runs, so the text says for which runs it holds.
    """
    group, _, _ = name.partition(".")
    owners = [owner for owner, names in OWN_SETTINGS.items() if group in names and owner != "moments"]
    text = f"default: {value}"
    if owners:
        text = f"default for {' and '.join(owners)}: {value}"
    elif name in NETWORK_SETTINGS:
        text = f"default for networks: {value}"
    painter = with_model_defaults(RunConfig(model=PAINTER, algorithm=owners[0] if owners else "ac-gan"))
    painter_default = list_given(painter).get(name)
    if painter_default is not None and name != "model":
        text += f"; with --model {PAINTER}: {painter_default}"
    return text
