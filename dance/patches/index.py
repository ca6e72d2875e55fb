"""The index of published versions: its format, what it keeps, and the cheapest way through it."""

from __future__ import annotations

import json
import time
from collections.abc import Collection
from dataclasses import asdict, dataclass, replace
from typing import Annotated, Literal, NamedTuple

import msgspec

from dance.errors import DanceError
from dance.patches.patch import Count, PatchError

INDEX_FILE = "versions.json"
_FORMAT = 1
_DEFAULT_KEEP = 2
_MAX_LASTING_PERIOD = 1000  # versions between two lasting ones; this bounds the index if patches are tiny

Kind = Literal["patch", "full", "same"]  # "same": the weights equal the version already, so it needs no data


class Fingerprint(NamedTuple):
    """Identifies weights by the name of their layout and the digest of their values."""

    layout: str
    digest: str


class Form(NamedTuple):
    """Identifies the patch or the full copy of a version."""

    version_name: str
    kind: Kind


@dataclass(frozen=True, kw_only=True)
class Version:
    """An entry of the index. ``patch`` and ``full`` are sizes in bytes, None if that form is not stored."""

    number: Count
    # Random: files of a publisher that was killed or replaced are never taken for this version's.
    token: Annotated[str, msgspec.Meta(pattern=r"\A[0-9a-f]{8}\Z")]
    layout: Annotated[str, msgspec.Meta(pattern=r"\A[0-9a-f]{32}\Z")]  # like the token, a part of paths
    digest: str
    patch: Count | None = None
    full: Count | None = None

    @property
    def name(self) -> str:
        return f"{self.number:08d}-{self.token}"

    @property
    def fingerprint(self) -> Fingerprint:
        return Fingerprint(self.layout, self.digest)

    @property
    def sizes(self) -> dict[Kind, int]:
        """The bytes of each form that is stored."""
        sizes: dict[Kind, int | None] = {"patch": self.patch, "full": self.full}
        return {kind: size for kind, size in sizes.items() if size is not None}


class Step(NamedTuple):
    """A step of a route: the version that it leads to, and the form that it uses."""

    version: Version
    kind: Kind

    @property
    def form(self) -> Form:
        return Form(self.version.name, self.kind)


Route = list[Step]


@dataclass(frozen=True, kw_only=True)
class Index:
    """The versions, oldest first.

    ``lasting`` has the numbers of the two full versions that are kept for slow followers. One is replaced
    only after patches of its size have followed the other. So a follower whose link carries the patches has
    the time to download it, and finds all patches since then. ``written_s`` grows with each new index.
    """

    versions: tuple[Version, ...] = ()
    lasting: tuple[int, ...] = ()
    written_s: float = 0.0

    @classmethod
    def parse(cls, text: bytes, origin: str) -> Index:
        """Parses an untrusted result of `to_bytes`. Errors name ``origin``."""
        try:
            fields = json.loads(text)
            if fields["format"] != _FORMAT:
                raise DanceError(
                    f"{origin} has format {fields['format']!r}, expected {_FORMAT}; upgrade dance"
                )
            index = msgspec.convert({**fields, "written_s": fields.get("written", 0.0)}, cls)
            if index.full_versions:
                return index
        except (ValueError, KeyError, TypeError, RecursionError):
            pass
        raise PatchError(
            f"{origin} is damaged or is not an index of versions; check the address, or delete that file and "
            "publish again"
        )

    def to_bytes(self) -> bytes:
        versions = [asdict(version) for version in self.versions]
        fields = {"format": _FORMAT, "written": self.written_s, "lasting": self.lasting, "versions": versions}
        return json.dumps(fields, separators=(",", ":")).encode()

    @property
    def newest_number(self) -> int:
        """The number of the newest version; 0 if there is none."""
        return self.versions[-1].number if self.versions else 0

    @property
    def full_versions(self) -> list[Version]:
        return [version for version in self.versions if version.full is not None]

    @property
    def forms(self) -> set[Form]:
        """All forms that are stored."""
        return {Form(version.name, kind) for version in self.versions for kind in version.sizes}

    def drop_forms(self, forms: Collection[Form]) -> Index:
        """Returns a copy in which ``forms`` are not stored. Their versions stay listed."""
        versions = []
        for version in self.versions:
            if Form(version.name, "patch") in forms:
                version = replace(version, patch=None)
            if Form(version.name, "full") in forms:
                version = replace(version, full=None)
            versions.append(version)
        full_numbers = {version.number for version in versions if version.full is not None}
        lasting = tuple(number for number in self.lasting if number in full_numbers)
        return replace(self, versions=tuple(versions), lasting=lasting)

    def add_version(self, new_version: Version, keep: int | None) -> Index:
        """Returns a copy with a new version, the last ``keep`` full ones, and the patches since the oldest.

        If ``keep`` is None, the last two full versions and the lasting ones are kept.
        """
        lasting: tuple[int, ...] = ()
        if keep is None:
            keep = _DEFAULT_KEEP
            lasting = self._choose_lasting(new_version)
        versions = (*self.versions, new_version)
        full_numbers = [version.number for version in versions if version.full is not None]
        kept_numbers = {*lasting, *full_numbers[-keep:]}
        oldest_number = min(kept_numbers)
        # The entry before the oldest stays without files: its followers need only the next patch.
        versions = tuple(version for version in versions if version.number >= oldest_number - 1)
        outdated_forms = set()
        for version in versions:
            if version.number not in kept_numbers:
                outdated_forms.add(Form(version.name, "full"))
            if version.number < oldest_number:
                outdated_forms.add(Form(version.name, "patch"))
        written_s = max(time.time(), self.written_s + 1e-3)  # it grows even if the clock goes back
        return Index(versions=versions, lasting=lasting, written_s=written_s).drop_forms(outdated_forms)

    def _choose_lasting(self, new_version: Version) -> tuple[int, ...]:
        """Returns the value of ``lasting`` once ``new_version`` is added."""
        if new_version.full is None:
            return self.lasting
        if not self.lasting:
            return (new_version.number,)
        last_number = self.lasting[-1]
        versions = (*self.versions, new_version)
        patch_sizes = [version.patch for version in versions if version.number > last_number]
        patches_nbytes = sum(size for size in patch_sizes if size is not None)
        has_gap = None in patch_sizes
        if has_gap or patches_nbytes >= new_version.full or len(patch_sizes) >= _MAX_LASTING_PERIOD:
            return (last_number, new_version.number)
        return self.lasting

    def find_route(self, start: Fingerprint | None, only_lasting: bool = False) -> Route:
        """Returns the route with the fewest bytes from the weights ``start`` to the newest version, or [].

        With ``only_lasting``, it takes no full version but the one that will be kept longest.
        """
        routes: dict[int, Route] = {}  # by their bytes
        patches: Route = []  # from the newest version back to the one after `version`
        patches_nbytes = 0
        for version in reversed(self.versions):
            if version.fingerprint == start:
                routes[patches_nbytes] = patches[::-1] or [Step(version, "same")]
                break
            if version.full is not None and (not only_lasting or version.number in self.lasting[-1:]):
                routes.setdefault(patches_nbytes + version.full, [Step(version, "full"), *reversed(patches)])
            if version.patch is None:
                break
            patches.append(Step(version, "patch"))
            patches_nbytes += version.patch
        return routes[min(routes)] if routes else []
