"""What the line of progress says of the sites."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

MIN_STEP_SHARE = 0.8  # a site that trains in fewer steps is behind
_MAX_NAMES = 5


def describe_sites(names: Sequence[str], ranks: Collection[int], step_shares: Mapping[int, float]) -> str:
    """``ranks`` take part at present. The first of ``names`` has rank 1."""
    groups: dict[str, list[str]] = {"training": [], "behind": [], "away": []}
    for rank, name in enumerate(names, 1):
        share = step_shares.get(rank, 1.0)
        if rank not in ranks:
            groups["away"].append(name)
        elif share < MIN_STEP_SHARE:
            groups["behind"].append(f"{name} ({share:.0%} of the steps)")
        else:
            groups["training"].append(name)
    return "; ".join(f"{state}: {_join_names(members)}" for state, members in groups.items() if members)


def _join_names(names: Sequence[str]) -> str:
    if len(names) <= _MAX_NAMES:
        return ", ".join(names)
    return f"{', '.join(names[: _MAX_NAMES - 1])} and {len(names) - _MAX_NAMES + 1} more"
