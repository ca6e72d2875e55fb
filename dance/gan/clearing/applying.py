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
from dance.errors import DanceError
from dance.gan.clearing.drawn_set import DrawnSet
from dance.gan.clearing.verdict import Verdict, parse_verdict, read_verdict, store_verdict
from dance.gan.fitting.card import CARD, Origin, find_card, read_origin, read_section, renew_checks
from dance.gan.fitting.config import PRIVATE

_STATE = "For dance clear: "


@dataclass
class _State:
    """What the card remembers, so that verdicts may arrive one by one."""

    digests: list[str]  # of the set, before and after each removal
    verdicts: dict[str, Verdict] = field(default_factory=dict)  # by site


def clear(drawn: str | Path, verdicts: Sequence[str | Path]) -> list[str]:
    """Takes the samples that the sites' verdicts name out of a set and renews its card, like `dance clear`.

    The samples are moved into the folder `private` beside the set. No file is deleted.

    Args:
        drawn: The folder that the sites have checked.
        verdicts: Their files from `check`. Further ones may follow in a later call.

    Returns:
        The paths that the removed samples had within the folder.

    Raises:
        ValueError: `dance sample` has not written the folder, or a verdict is of another set, or would leave
            no sample. Nothing has changed then.
        DanceError: The set has failed a site's test of membership, and must not be published; the verdicts
            are applied then. Or a file cannot be read or moved.

    Example::

        dance.gan.clear("drawn", ["lab-a.json", "lab-b.json"])
    """
    paths = [verdicts] if isinstance(verdicts, (str, Path)) else verdicts
    if not paths:
        raise ValueError("no verdicts; give the sites' files, as in: dance clear drawn lab-a.json lab-b.json")
    drawn_set = DrawnSet.read(Path(drawn).expanduser())
    card = find_card(drawn_set.root)
    if card is None:
        raise ValueError(
            f"{drawn} has no {CARD} from `dance sample`, so it may hold real images; give the drawn folder. "
            "If this is one, restore its card, or draw it again with the same flags"
        )
    origin = read_origin(drawn_set.root)
    state = _read_state(drawn_set, card)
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
        _check_has_seen_card(verdict, origin)
        state.verdicts[verdict.site] = verdict
        names.update(verdict.remove)
    removed = sorted(names.intersection(drawn_set.samples))
    if len(removed) == len(drawn_set.samples):
        raise ValueError(f"all samples of {drawn} are near copies; publish none, and train on more images")
    root = drawn_set.root.resolve()
    aside = root.parent / PRIVATE / f"{root.name}-{state.digests[0][:8]}"
    with defer_interrupt():
        rest = drawn_set.move(removed, aside)
        state.digests = list(dict.fromkeys([*state.digests, rest.digest]))
        lines = _describe(state, rest, [site.name for site in origin.sites] if origin else None)
        stored = {"digests": state.digests, "verdicts": list(map(store_verdict, state.verdicts.values()))}
        renew_checks(card, lines, _STATE + json.dumps(stored))
        _remove_empty_folders(rest.root, removed)
    for line in lines:
        say(line)
    if removed:
        say(f"the removed samples resemble real images, so do not pass them on: {aside}")
    say(f"removed {len(removed):,} samples, and renewed {card}")
    for verdict in state.verdicts.values():
        if verdict.membership.outcome == "failed":
            raise DanceError(verdict.describe_failure())
    return removed


def _check_has_seen_card(verdict: Verdict, origin: Origin | None) -> None:
    """Without the card, a site does not know whether the run has padded its images, or held some out."""
    if origin is not None and not verdict.knows_run:
        raise ValueError(
            f"{verdict.site} has checked the set without its card, and may have read its images unlike the "
            "run; send it the card too, and let it check again"
        )


def _read_state(drawn_set: DrawnSet, card: Path) -> _State:
    if (text := read_section(card, _STATE)) is not None:
        with reading(card, f"remove its line that begins with {_STATE!r}"):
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
