"""What programs and scripts rely on: public names with their arguments, and the flags of every command."""

from __future__ import annotations

import importlib
import inspect
import json
import re
from argparse import ArgumentParser
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any
from unittest import mock

MODULES = (
    "",
    *("bandwidth", "codecs", "data", "ddp", "distributed", "errors", "exchange", "feedback", "fsdp", "gan"),
    *("gan.models", "gossip", "local_sgd", "metrics", "operators", "partition", "plan", "policy", "powersgd"),
    *("report", "topology", "distributed.members", "elastic", "gan.by_hand", "race", "race.strategies"),
    *("integrations", "patches", "synchronous"),
)
COMMANDS = (
    *("info", "bench", "codecs", "train", "compare", "calibrate", "calibrate gan", "data list", "data fetch"),
    *("data spent", "sample", "race", "completion", "evaluate", "diff", "patch", "invite"),
    *("run", "join"),
    *(f"by-hand {step}" for step in ("summary", "plan", "train", "private", "join", "show")),
)


def surface() -> dict[str, Any]:
    """Names with arguments [name, kind, has a default] or what catches an error; flags with their values."""
    return {"names": dict(_names()), "flags": {command: _flags(command) for command in COMMANDS}}


def _names() -> Iterator[tuple[str, Any]]:
    for module in MODULES:
        path = f"dance.{module}".rstrip(".")
        holder = importlib.import_module(path)
        listed = getattr(holder, "__all__", None) or [
            name for name, thing in vars(holder).items() if getattr(thing, "__module__", "") == path
        ]
        for name in sorted({*listed, *(["ChocoGossip"] if path == "dance" else [])}):
            if name[0] == "_" and name != "__version__":
                continue
            thing = getattr(holder, name)
            yield f"{path}:{name}", _entry(thing)
            if inspect.isclass(thing):
                for member in dir(thing):
                    inner = inspect.getattr_static(thing, member)
                    ours = str(getattr(getattr(thing, member, None), "__module__", "")).startswith("dance")
                    if member[0] != "_" and (ours or isinstance(inner, property)):
                        yield f"{path}:{name}.{member}", _entry(getattr(thing, member))


def _entry(thing: Any) -> Any:
    if inspect.isclass(thing) and issubclass(thing, BaseException):
        return {"caught by": [base.__name__ for base in thing.__mro__ if issubclass(base, Exception)]}
    try:
        parameters = inspect.signature(thing).parameters.values()
    except (TypeError, ValueError):
        return None
    return [[each.name, each.kind.name, each.default is not each.empty] for each in parameters]


def _flags(command: str) -> dict[str, list[str]]:
    """The flags that a command accepts, each with the values that it names."""
    from dance.cli import main
    from dance.cli.flags import add_flag, iterate_flags

    with mock.patch("dance.cli.help.format_help", return_value="") as asked, suppress(SystemExit):
        main([*command.split(), "--help"])
    found: dict[str, list[str]] = {"--help": []}
    for flag in iterate_flags(asked.call_args.args[0]):
        add_flag(parser := ArgumentParser(add_help=False), flag)
        names = (name for name in parser._option_string_actions if name.startswith("--"))
        found |= {name: ["None"] * flag.optional + [*flag.choices] for name in names}
    return found


def broken(old: dict[str, Any], new: dict[str, Any]) -> list[str]:
    """What a program or script written against ``old`` would miss in ``new``, a line each."""
    found = []
    for name, entry in old["names"].items():
        if name not in new["names"] and not _is_there(name):
            found.append(f"{name} is gone")
            continue
        now = new["names"].get(name)
        if isinstance(entry, dict):
            lost = set(entry["caught by"]) - set((now or entry)["caught by"])
            found += [f"{name} is no longer caught by `except {each}`" for each in sorted(lost)]
        elif entry is not None and now is not None:
            found += [f"{name}: {what}" for what in _arguments(entry, now)]
    for command, flags in old["flags"].items():
        for flag, values in flags.items():
            if flag not in new["flags"][command]:
                found.append(f"dance {command} {flag} is gone")
            else:
                lost = set(values) - set(new["flags"][command][flag])
                found += [f"dance {command} {flag} {value} is gone" for value in sorted(lost)]
    return found


def _is_there(name: str) -> bool:
    """Names that no module lists any more may still be there for old programs."""
    module, _, path = name.partition(":")
    thing: Any = importlib.import_module(module)
    for part in path.split("."):
        thing = getattr(thing, part, None)
    return thing is not None


def _arguments(old: list[Any], new: list[Any]) -> Iterator[str]:
    if all(kind.startswith("VAR") for _, kind, _ in old):
        return  # a typing.Protocol, which no program can call
    places = {name: (i, kind, optional) for i, (name, kind, optional) in enumerate(new)}
    any_name = any(kind == "VAR_KEYWORD" for _, kind, _ in new)
    for i, (name, kind, optional) in enumerate(old):
        if name not in places:
            if not (any_name and kind == "KEYWORD_ONLY"):
                yield f"argument {name} is gone"
            continue
        place, now, still_optional = places[name]
        if kind in ("POSITIONAL_OR_KEYWORD", "POSITIONAL_ONLY") and (place != i or now == "KEYWORD_ONLY"):
            yield f"argument {name} is no longer number {i + 1}"
        if kind in ("POSITIONAL_OR_KEYWORD", "KEYWORD_ONLY") and now == "POSITIONAL_ONLY":
            yield f"argument {name} can no longer be named"
        if optional and not still_optional:
            yield f"argument {name} is now required"
    for name in places.keys() - {name for name, _, _ in old}:
        if not places[name][2] and not places[name][1].startswith("VAR"):
            yield f"new argument {name} is required"


def write(path: Path) -> None:
    """Writes the flags, and the names that an earlier release has frozen or that the manual shows as code."""
    root, found = Path(__file__).parents[2], surface()
    earlier = [json.loads(each.read_text())["names"] for each in path.parents[1].glob("*/surface.json")]
    manual = "\n".join(page.read_text() for page in (root / "README.md", *root.glob("docs/**/*.md")))
    words = set(re.findall(r"\w+", " ".join(re.findall(r"```.*?```|`[^`]+`", manual, re.DOTALL))))
    found["names"] = {
        name: entry
        for name, entry in found["names"].items()
        if any(name in each for each in earlier) or words >= {*name.partition(":")[2].split(".")}
    }
    path.write_text(json.dumps(found, separators=(",", ":"), sort_keys=True).replace('],"', '],\n"') + "\n")
