"""The classes of a run's masks. Sites match them by name, or else by their original value."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace

from dance.data.common.class_names import match_spellings
from dance.data.sites.folder_index import FolderIndex
from dance.data.sites.mask_classes import IGNORED, MaskClass, format_code, name_number
from dance.gan.styled.runs import RunInfo

_WHITE = 255

_Identity = str | int  # a name, or a value


@dataclass(frozen=True)
class Legend:
    """The run's number of each name, and of each value as text. That of a run of 0.12 is empty."""

    by_name: dict[str, int] = field(default_factory=dict)
    by_value: dict[str, int] = field(default_factory=dict)

    @property
    def num_classes(self) -> int:
        """With the background."""
        return 1 + max([1, *self.by_name.values(), *self.by_value.values()])

    def name(self, number: int) -> str:
        return next((name for name, x in self.by_name.items() if x == number), name_number(number))

    def list_names(self, num_classes: int) -> list[str]:
        return ["background", *map(self.name, range(1, num_classes))]

    def find(self, mask_class: MaskClass) -> int | None:
        """Returns the run's number of a site's class."""
        if not (self.by_name or self.by_value):
            return mask_class.number
        if spellings := match_spellings([mask_class.name], self.by_name):
            return self.by_name[spellings[mask_class.name]]
        return (
            None
            if mask_class.name or mask_class.value is None
            else self.by_value.get(format_code(mask_class.value))
        )

    def describe_values(self) -> list[str]:
        """Tells the classes without a name whose numbers are not their values."""
        return [
            f"{name_number(number)} has the value {value} in the sites' masks"
            for value, number in self.by_value.items()
            if value not in (str(number), str(_WHITE) * (self.num_classes == 2))
            and number not in self.by_name.values()
        ]

    def extends(self, other: Legend) -> bool:
        return (
            other.by_name.items() <= self.by_name.items() and other.by_value.items() <= self.by_value.items()
        )


def _keeps_old_numbers(index: FolderIndex, info: RunInfo) -> bool:
    return not (info.matches_masks or index.outlines or index.is_table)


def adopt_numbers(index: FolderIndex, info: RunInfo) -> FolderIndex:
    """Gives a site's masks the classes that they had in version 0.12, if that has begun the run."""
    if not _keeps_old_numbers(index, info):
        return index
    return replace(index, mask_classes=index.earlier_mask_classes, mask_names={}, ignored_codes=frozenset())


def list_mask_classes(index: FolderIndex, info: RunInfo) -> list[MaskClass]:
    """The sites of a run of version 0.12 match their classes by number."""
    classes = index.list_mask_classes()
    return [x._replace(value=x.number) for x in classes] if _keeps_old_numbers(index, info) else classes


def join_classes(
    sites: Mapping[str, Sequence[MaskClass]], *, joins: bool = False
) -> tuple[Legend, list[str]]:
    """Returns the legend, and warnings. Classes keep their numbers if the sites agree on them.

    If each site has one class, but by another value, it raises ValueError unless it ``joins`` them.
    """
    classes = [mask_class for site_classes in sites.values() for mask_class in site_classes]
    identities = _identify(sites)
    warnings = []
    names = {identity for identity in identities.values() if isinstance(identity, str)}
    if all(len(x) <= 1 for x in sites.values()) and len(names) <= 1 < len(set(identities.values())):
        listing = ", ".join(
            f"{_describe(x)} at {site}" for site, site_classes in sites.items() for x in site_classes
        )
        if not joins:
            raise ValueError(
                f"these masks may show one class or several: {listing}; pass --binary-masks at the hub if "
                "it is one, and otherwise name them in the column `mask values` of the sites' tables"
            )
        identities = dict.fromkeys(identities, min(names, default=1))
    pairs = {(identities[x], x.number) for x in classes}
    numbers = dict(pairs)
    if not len(pairs) == len(numbers) == len(set(numbers.values())):
        order = sorted(classes, key=lambda x: (x.value is None, x.value or 0, x.name.casefold()))
        numbers = {x: number for number, x in enumerate(dict.fromkeys(map(identities.__getitem__, order)), 1)}
    if len(numbers) >= IGNORED:
        raise ValueError(
            f"the sites' masks have {len(numbers)} classes, of {IGNORED - 1} allowed; pass --structures"
        )
    by_name = {str(identities[x]): numbers[identities[x]] for x in classes if x.name}
    by_value = {format_code(x.value or 0): numbers[identities[x]] for x in classes if not x.name}
    if by_name and (strays := [x for x, number in by_value.items() if number not in by_name.values()]):
        warnings.append(
            f"the masks' values {', '.join(strays)} have no name, and so differ from {', '.join(by_name)}; "
            "a table can name them"
        )
    return Legend(by_name, by_value), warnings


def _identify(sites: Mapping[str, Sequence[MaskClass]]) -> dict[MaskClass, _Identity]:
    """A class without a name takes that of its value at other sites, if they agree on one."""
    classes = [mask_class for site_classes in sites.values() for mask_class in site_classes]
    is_white_a_level = any(x.value == _WHITE for site in sites.values() if len(site) > 1 for x in site)
    spellings: dict[str, str] = {}
    for name in filter(None, (x.name for x in classes)):
        spellings[name] = match_spellings([name], spellings.values()).get(name, name)

    def find_value(mask_class: MaskClass) -> int | None:
        return 1 if mask_class.value == _WHITE and not is_white_a_level else mask_class.value

    def identify(mask_class: MaskClass) -> _Identity:
        if mask_class.name:
            return spellings[mask_class.name]
        names = {spellings[x.name] for x in classes if x.name and find_value(x) == find_value(mask_class)}
        return names.pop() if len(names) == 1 else find_value(mask_class) or 0

    return {mask_class: identify(mask_class) for mask_class in classes}


def _describe(mask_class: MaskClass) -> str:
    return mask_class.name or f"the value {format_code(mask_class.value or 0)}"
