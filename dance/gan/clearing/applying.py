"""`clear`: the hub removes what the sites' verdicts name, and says on the card what was checked."""

from __future__ import annotations

import json
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from dance.base.interrupts import defer_interrupt
from dance.base.transcript import say
from dance.data.common.reading import reading
from dance.gan.clearing.drawn_set import DrawnSet
from dance.gan.clearing.verdict import Verdict, parse_verdict, read_verdict, store_verdict
from dance.gan.fitting.card import CARD, read_origin, read_section, renew_checks

_STATE = "For dance clear: "


@dataclass
class _State:
    """What the card remembers, so that verdicts may arrive one by one."""

    digests: list[str]  # of the set, before and after each removal
    verdicts: dict[str, Verdict] = field(default_factory=dict)  # by site


def clear(drawn: str | Path, verdicts: Sequence[str | Path]) -> list[str]:
    """Deletes the samples that the sites' verdicts name, and renews the card, as `dance clear` does.

    Args:
        drawn: The folder that the sites have checked.
        verdicts: Their files from `check`. Further ones may follow in a later call.

    Returns:
        The paths of the deleted samples within the folder.

    Raises:
        ValueError: A verdict is of another set, or would leave no sample. Nothing has changed then.
        DanceError: A file cannot be read or deleted.

    Example::

        dance.gan.clear("drawn", ["lab-a.json", "lab-b.json"])
    """
    paths = [verdicts] if isinstance(verdicts, (str, Path)) else verdicts
    if not paths:
        raise ValueError("no verdicts; give the sites' files, as in: dance clear drawn lab-a.json lab-b.json")
    drawn_set = DrawnSet.read(Path(drawn).expanduser())
    origin = read_origin(drawn_set.root)
    state = _read_state(drawn_set)
    names = set()
    for path in paths:
        verdict = read_verdict(Path(path).expanduser())
        if verdict.digest not in state.digests:
            raise ValueError(
                f"{path} is of another set, or {drawn} has changed; let {verdict.site} check it again"
            )
        if verdict.digest == drawn_set.digest and (strays := set(verdict.remove) - set(drawn_set.samples)):
            raise ValueError(
                f"{path} names {min(strays)!r}, which is no sample of {drawn}; correct that name"
            )
        state.verdicts[verdict.site] = verdict
        names.update(verdict.remove)
    removed = sorted(names.intersection(drawn_set.samples))
    if len(removed) == len(drawn_set.samples):
        raise ValueError(f"all samples of {drawn} are near copies; publish none, and train on more images")
    with defer_interrupt():
        rest = drawn_set.remove(removed)
        state.digests = list(dict.fromkeys([*state.digests, rest.digest]))
        lines = _describe(state, rest, [site.name for site in origin.sites] if origin else None)
        stored = {"digests": state.digests, "verdicts": list(map(store_verdict, state.verdicts.values()))}
        renew_checks(rest.root, lines, _STATE + json.dumps(stored))
        _remove_empty_folders(rest.root, removed)
    for line in lines:
        say(line)
    say(f"removed {len(removed):,} samples, and renewed {rest.root / CARD}")
    return removed


def _read_state(drawn_set: DrawnSet) -> _State:
    if (text := read_section(drawn_set.root, _STATE)) is not None:
        with reading(drawn_set.root / CARD, f"remove its line that begins with {_STATE!r}"):
            stored = json.loads(text)
            if stored["digests"][-1] == drawn_set.digest:
                verdicts = map(parse_verdict, stored["verdicts"])
                return _State(stored["digests"], {verdict.site: verdict for verdict in verdicts})
        say("warning: the set has changed since it was last cleared, so the earlier verdicts do not count")
    return _State([drawn_set.digest])


def _describe(state: _State, rest: DrawnSet, site_names: Sequence[str] | None) -> list[str]:
    lines = []
    if failed := [name for name, x in state.verdicts.items() if x.membership.outcome == "failed"]:
        lines.append(f"Do not publish this set: it has failed the test of membership at {', '.join(failed)}.")
    lines.append(f"Checked by: {', '.join(state.verdicts)}.")
    if site_names is None:
        lines.append("It is unknown which other sites have contributed; they have not checked it.")
    elif silent_sites := [name for name in site_names if name not in state.verdicts]:
        lines.append(f"Not checked by: {', '.join(silent_sites)}. Samples may copy their images.")
    for verdict in state.verdicts.values():
        lines += [f"  {verdict.site}, {line}." for line in verdict.describe()]
    return [
        *lines,
        f"Without the copies that were found, the set has {len(rest.samples):,} samples.",
        f"Its digest is {rest.digest}.",
        "An AUC of 0.5 means that the samples do not reveal who was trained on. Its interval covers 99 %.",
    ]


def _remove_empty_folders(root: Path, removed: Sequence[str]) -> None:
    """ImageFolder refuses a class without images."""
    for folder in sorted({(root / name).parent for name in removed}):
        with suppress(OSError):
            folder.rmdir()
            say(f"warning: no sample of {folder.name} remains, so readers will number the classes anew")
