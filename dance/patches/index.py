"""The index of published versions: its format, what it keeps, and the shortest way through it."""

from __future__ import annotations

import json
import re
import time
from collections.abc import Collection, Mapping
from dataclasses import asdict, dataclass, replace

from dance.errors import DanceError
from dance.patches.patch import PatchError

INDEX = "versions.json"
_FORMAT = 1
_NAMES = re.compile(r"\d{8,}-[0-9a-f]{8} [0-9a-f]{32}")
_LONGEST_PERIOD = 1000  # versions between two lasting ones; this bounds the index if patches are tiny


@dataclass(frozen=True, kw_only=True)
class Version:
    """An entry of the index. ``patch`` and ``full`` are sizes in bytes, None if that form is not stored."""

    number: int
    token: str  # random: files of a publisher that was killed or replaced are never taken for this version's
    layout: str
    digest: str
    patch: int | None = None
    full: int | None = None

    @property
    def name(self) -> str:
        return f"{self.number:08d}-{self.token}"

    @property
    def state(self) -> tuple[str, str]:
        """What two versions with equal weights have in common."""
        return self.layout, self.digest

    @property
    def sizes(self) -> dict[str, int]:
        """The bytes of each form that is stored."""
        return {kind: size for kind, size in (("patch", self.patch), ("full", self.full)) if size is not None}


Form = tuple[str, str]  # the name of a version, and "patch" or "full"
Route = list[tuple[Version, str]]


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
    def parse(cls, text: bytes, where: str) -> Index:
        try:
            index = json.loads(text)
            if index["format"] != _FORMAT:
                raise DanceError(f"{where} has format {index['format']!r}, expected {_FORMAT}; upgrade dance")
            versions = tuple(Version(**entry) for entry in index["versions"])
            is_named = all(_NAMES.fullmatch(f"{each.name} {each.layout}") for each in versions)
            sizes = [size for each in versions for size in each.sizes.values()]
            if is_named and min(sizes) >= 0 and any(each.full is not None for each in versions):
                lasting = tuple(map(int, index.get("lasting", ())))
                return cls(versions=versions, lasting=lasting, written_s=float(index.get("written", 0.0)))
        except (ValueError, KeyError, TypeError, OverflowError, RecursionError):
            pass
        raise PatchError(
            f"{where} is damaged or is not an index of versions; check the address, or delete that file and "
            "publish again"
        )

    @property
    def text(self) -> bytes:
        head = {"format": _FORMAT, "written": self.written_s, "lasting": self.lasting}
        return json.dumps({**head, "versions": [*map(asdict, self.versions)]}, separators=(",", ":")).encode()

    @property
    def number(self) -> int:
        """That of the newest version; 0 if there is none."""
        return self.versions[-1].number if self.versions else 0

    @property
    def forms(self) -> set[Form]:
        return {(each.name, kind) for each in self.versions for kind in each.sizes}

    def precedes(self, other: Index) -> bool:
        """Returns whether this index is older than ``other``, as one from a cache may be."""
        if self.written_s and other.written_s:
            return self.written_s < other.written_s
        return any(each.name == self.versions[-1].name for each in other.versions[:-1])

    def without(self, lost: Collection[Form]) -> Index:
        versions = tuple(
            replace(each, **{kind: None for kind in each.sizes if (each.name, kind) in lost})  # type: ignore[arg-type]
            for each in self.versions
        )
        fulls = {each.number for each in versions if each.full is not None}
        return replace(self, versions=versions, lasting=tuple(n for n in self.lasting if n in fulls))

    def needs_full(self, full_every: int) -> bool:
        """Returns whether the next version must be a full one: it is due, or a late follower has no route."""
        route = self.route(None, prefer={(each.name, "full") for each in self._fulls()[-1:]})
        return route is None or self.number + 1 - route[0][0].number >= full_every

    def extended(self, new: Version, keep: int | None) -> Index:
        """Returns the index with ``new``, and without what ``keep`` (see `Publisher`) does not keep."""
        versions, lasting = (*self.versions, new), self.lasting if keep is None else ()
        if new.full is not None and keep is None:
            since = [each.patch for each in versions if lasting and each.number > lasting[-1]]
            is_due = sum(filter(None, since)) >= new.full or len(since) >= _LONGEST_PERIOD
            if is_due or not lasting or None in since:
                lasting = (*lasting[-1:], new.number)
        fulls = Index(versions=versions)._fulls()
        kept = {*lasting, *(each.number for each in fulls[-(keep or 2) :])}
        # The entry before the oldest stays without files: its followers need only the next patch.
        versions = tuple(each for each in versions if each.number >= min(kept) - 1)
        dropped = {(each.name, "full") for each in fulls if each.number not in kept}
        dropped |= {(each.name, "patch") for each in versions if each.number < min(kept)}
        written_s = max(time.time(), self.written_s + 1e-3)
        return Index(versions=versions, lasting=lasting, written_s=written_s).without(dropped)

    def route(
        self, state: tuple[str, str] | None, begun: Mapping[Form, int] = {}, prefer: Collection[Form] = ()
    ) -> Route | None:
        """Returns the fewest bytes that lead from ``state`` to the newest version, or None if nothing does.

        ``begun`` has the bytes that are downloaded already. A full version that is not among ``prefer`` is
        taken only if none of those will do.
        """
        found: list[tuple[bool, int, int, Route]] = []
        patches: Route = []
        nbytes = 0
        for version in reversed(self.versions):
            if version.state == state:
                found.append((False, nbytes, 0, patches[::-1]))
                break
            if version.full is not None:
                form = version.name, "full"
                cost = nbytes + version.full - begun.get(form, 0)
                is_shunned = bool(prefer) and form not in prefer
                found.append((is_shunned, cost, 1, [(version, "full"), *patches[::-1]]))
            if version.patch is None:
                break
            patches.append((version, "patch"))
            nbytes += version.patch - begun.get((version.name, "patch"), 0)
        return min(found, key=lambda each: each[:3])[3] if found else None

    def _fulls(self) -> list[Version]:
        return [each for each in self.versions if each.full is not None]
