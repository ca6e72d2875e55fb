"""What it means to draw a class in the style of a site that lacks it."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from pathlib import Path

from dance.gan.styled.runs import RunInfo, SiteInfo

_MAX_NAMES = 20


def check_all_classes(run: Path, info: RunInfo | None) -> None:
    if info is None or not info.class_names:
        raise ValueError(f"--all-classes: {run} is no run of `dance fit --labels`; drop it")


def choose_all_classes(
    info: RunInfo, site_names: Collection[str], class_names: Collection[str], choice: bool | None
) -> bool:
    """Returns whether to draw each class in each of these styles, so that no style gives a class away.

    No ``class_names`` stand for all. Raises ValueError if that is in doubt, and the user has made no choice.
    """
    if choice is not None:
        return choice
    wanted = frozenset(class_names or info.class_names)
    class_sets = {wanted.intersection(site.class_names) for site in info.sites if site.name in site_names}
    if len(class_sets) < 2:
        return False
    problem = describe_unlinked_sites(info.sites)
    if problem is None:
        return True
    if len(class_sets - {frozenset()}) < 2:
        return False
    raise ValueError(
        f"{problem}. Or choose: --site NAME draws one style, --all-classes each class in each style, and "
        "--no-all-classes only each site's own classes, which its style then gives away (in Python, site= "
        "and all_classes=)"
    )


def list_lacking_classes(
    info: RunInfo, site_names: Collection[str], class_names: Collection[str] = ()
) -> dict[str, list[str]]:
    """Returns, for those of these sites that lack any, their missing classes among these or among all."""
    wanted = [name for name in info.class_names if not class_names or name in class_names]
    lacking = {}
    for site in info.sites:
        own_names = set(site.class_names)
        if site.name in site_names and (names := [name for name in wanted if name not in own_names]):
            lacking[site.name] = names
    return lacking


def describe_unlinked_sites(sites: Sequence[SiteInfo]) -> str | None:
    """Returns the problem unless a chain of shared classes leads from each site to each other."""
    groups: list[tuple[set[str], set[str]]] = []  # of sites, with their classes
    for site in (site for site in sites if site.class_names):
        linked = [group for group in groups if not group[1].isdisjoint(site.class_names)]
        groups = [group for group in groups if group not in linked]
        names = {site.name}.union(*(names for names, _ in linked))
        groups.append((names, set(site.class_names).union(*(classes for _, classes in linked))))
    if len(groups) < 2:
        return None
    parts = sorted(f"({join_names(sorted(names))})" for names, _ in groups)
    return (
        f"no shared class links these groups of sites: {join_names(parts)}. The generator cannot tell their "
        "looks from their classes, so a class may be wrong in another group's style; give the groups a class "
        "in common"
    )


def join_names(names: Sequence[str]) -> str:
    rest = f" and {len(names) - _MAX_NAMES:,} more" if names[_MAX_NAMES:] else ""
    return ", ".join(names[:_MAX_NAMES]) + rest
