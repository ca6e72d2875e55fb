"""`clear`: the hub removes what the sites' verdicts name, and says on the card what was checked."""

from __future__ import annotations

import itertools
import json
import os
import shutil
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

from dance.base.changes import change_files
from dance.base.files import write_file
from dance.base.transcript import say
from dance.data.common.reading import reading
from dance.errors import DanceError
from dance.gan.clearing.drawn_set import DrawnSet
from dance.gan.clearing.verdict import Verdict, parse_verdict, read_verdict, store_verdict
from dance.gan.common.settings import PRIVATE
from dance.gan.fitting.card import CARD, STATE, Origin, find_card, read_origin, read_section, renew_checks

_EARLIER_CARD = "earlier-card.txt"


@dataclass
class _State:
    """What the card remembers, so that verdicts may arrive one by one."""

    digests: list[str]  # of the set, before and after each removal
    verdicts: dict[str, Verdict] = field(default_factory=dict)  # by site
    removed: set[str] = field(default_factory=set)


def clear(drawn: str | Path, verdicts: Sequence[str | Path], *, aside: str | Path | None = None) -> list[str]:
    """Takes the samples that the sites' verdicts name out of a set and renews its card, like `dance clear`.

    No sample is deleted, and a call that fails or is stopped changes nothing.

    It also corrects nnU-Net's dataset.json. It refuses the verdict of a site that had neither the card nor
    its run.

    Args:
        drawn: The folder that the sites have checked.
        verdicts: Their files from `check`. Further ones may follow in a later call.
        aside: The folder for the removed samples and the earlier card; None: `private` beside the set.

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
    root = Path(drawn).expanduser()
    with change_files(root) as change:
        drawn_set = DrawnSet.read(root)
        card = _find_card(drawn_set)
        origin = read_origin(root)
        state = _read_state(drawn_set, card)
        removed = _accept(state, drawn_set, origin, [Path(path).expanduser() for path in paths])
        rest = drawn_set.leave_out(removed)
        state.digests = list(dict.fromkeys([*state.digests, rest.digest]))
        lines = _describe(state, rest, [site.name for site in origin.sites] if origin else None)
        text = renew_checks(card, lines, _store_state(state))
        if removed or card is None or text != card.read_bytes():
            folder = _locate_aside(root.resolve(), aside)
            new_folder = change.add(folder, is_private=True)
            new_folder.mkdir(0o700)
            if card is not None:
                shutil.copyfile(card, new_folder / _EARLIER_CARD)
            for name in drawn_set.reduce_to(rest, change, new_folder):
                lines.append(f"warning: no sample of {name} remains, so readers will number the classes anew")
            write_file(change.add(card or root / CARD, replaces=card is not None), text)
            if removed:
                lines.append(f"the removed samples resemble real images, so do not pass them on: {folder}")
    for line in (*lines, f"removed {len(removed):,} samples, and renewed {card or root / CARD}"):
        say(line)
    for verdict in state.verdicts.values():
        if verdict.membership.outcome == "failed":
            raise DanceError(verdict.describe_failure())
    return removed


def _find_card(drawn_set: DrawnSet) -> Path | None:
    """Version 0.13 gave the sets of `dance train` no card, so the names of the files may vouch instead."""
    card = find_card(drawn_set.root)
    if card is None and (os.path.lexists(drawn_set.root / CARD) or not drawn_set.has_drawn_names):
        raise ValueError(
            f"{drawn_set.root} has no {CARD} from `dance sample`, so it may hold real images; give the drawn "
            "folder. If this is one, restore its card, or draw it again with the same flags"
        )
    return card


def _accept(state: _State, drawn_set: DrawnSet, origin: Origin | None, paths: Sequence[Path]) -> list[str]:
    """Adds the verdicts to the state, and returns the samples that they name and the set still has."""
    samples = set(drawn_set.samples)
    for path in paths:
        verdict = read_verdict(path)
        if verdict.digest not in state.digests:
            raise ValueError(
                f"{path} is of another set, or {drawn_set.root} has changed; let {verdict.site} check it "
                "again"
            )
        if strays := set(verdict.remove) - samples - state.removed:
            raise ValueError(
                f"{path} names {min(strays)!r}, which is no sample of {drawn_set.root}; correct that name"
            )
        _check_has_seen_card(verdict, origin)
        state.verdicts[verdict.site] = verdict
        state.removed.update(verdict.remove)
    if samples <= state.removed:
        raise ValueError(
            f"all samples of {drawn_set.root} are near copies; publish none, and train on more images"
        )
    return sorted(samples & state.removed)


def _locate_aside(root: Path, aside: str | Path | None) -> Path:
    """Each call gets a new subfolder."""
    parent = Path(aside or root.parent / PRIVATE).expanduser()
    if parent.resolve().is_relative_to(root):
        raise ValueError(f"{parent} would be published with the set; choose another folder with --aside")
    if not os.access(next(filter(os.path.exists, (parent, *parent.absolute().parents))), os.W_OK):
        raise ValueError(f"cannot write {parent}; choose another folder for the removed samples with --aside")
    folders = (parent / f"{root.name}-{number}" for number in itertools.count(1))
    return next(folder for folder in folders if not os.path.lexists(folder))


def _check_has_seen_card(verdict: Verdict, origin: Origin | None) -> None:
    """Without the card, a site does not know whether the run has padded its images, or held some out."""
    if origin is not None and not verdict.knows_run:
        raise ValueError(
            f"{verdict.site} has checked the set without its card, and may have read its images unlike the "
            "run; send it the card too, and let it check again"
        )


def _store_state(state: _State) -> str:
    verdicts = list(map(store_verdict, state.verdicts.values()))
    named = {name for verdict in state.verdicts.values() for name in verdict.remove}
    return json.dumps(
        {"digests": state.digests, "verdicts": verdicts, "others": sorted(state.removed - named)}
    )


def _read_state(drawn_set: DrawnSet, card: Path | None) -> _State:
    """The removed samples are those of its verdicts, and the ``others`` of verdicts that were replaced."""
    if card is not None and (text := read_section(card, STATE)) is not None:
        with reading(card, f"remove its line that begins with {STATE!r}"):
            stored = json.loads(text)
            if stored["digests"][-1] == drawn_set.digest:
                verdicts = {x.site: x for x in map(parse_verdict, stored["verdicts"])}
                removed = set(stored.get("others", ())).union(*(x.remove for x in verdicts.values()))
                return _State(stored["digests"], verdicts, removed)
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
