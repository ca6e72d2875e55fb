"""A publisher's versions in a folder or at a URL: adding one, deleting old ones, and noticing lost ones.

A version exists once the index names it. The index is replaced atomically, after the files of the version
are complete. Followers never list the folder, so a plain web server will do.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from contextlib import suppress

from dance.errors import DanceError
from dance.patches.index import INDEX, Form, Index, Version
from dance.patches.layout import Layout
from dance.patches.locations import Location, NoBucketError
from dance.patches.patch import PatchError
from dance.patches.progress import LOG, Progress
from dance.patches.records import file_of, framed

_OURS = re.compile(r"((\d{8,})-[0-9a-f]{8})\.(?:\d+\.(patch|full)|tmp)")


class Store:
    """Each publishing rank calls `write` and `discard`; only the first calls the other methods."""

    def __init__(self, location: Location, layout: Layout, full_every: int, keep: int | None) -> None:
        if location.is_web:
            raise ValueError(
                f"Publisher: cannot write to the web server {location.shown}; publish to the folder that it "
                "serves, and give the URL to the followers"
            )
        self._location, self._layout, self._full_every, self._keep = location, layout, full_every, keep
        self._layout_file = f"{layout.name}.layout"
        self._index: Index | None = None
        self._known: set[str] = set()  # versions that this publisher has found at its start, or written
        self._pending: Version | None = None  # one whose commit may or may not have taken effect
        self._files: dict[str, int] = {}
        self._refusal = ""
        self._may_list = self._may_delete = self._is_first = True

    def prepare(self) -> tuple[int, bool]:
        """Returns the number of the next version, and whether it must be a full one."""
        if self._refusal:
            raise DanceError(self._refusal)
        if self._index is None:
            self._index = self._read()
            self._known = {each.name for each in self._index.versions}
        elif self._pending is not None:
            present = self._checked()
            if present.versions and present.versions[-1].name == self._pending.name:
                self._index = present
            else:
                self._remove(self._files_of(self._pending))
            self._pending = None
        self._files = self._listed()
        if self._size(self._layout_file) != len(self._layout.packed):
            self._write_layout()
        if lost := {*self._lost(self._index)}:
            names = ", ".join(".*.".join(form) for form in sorted(lost)[:3])
            LOG.warning(
                "files in %s are missing or cut (%s); followers get others", self._location.shown, names
            )
        self._index = self._index.without(lost)
        return self._index.number + 1, self._index.needs_full(self._full_every)

    def write(self, version: Version, part: int, kind: str, records: Iterable[bytes]) -> int:
        """Writes a new file of records; returns its size."""
        progress = Progress(f"publishing version {version.number} to {self._location.shown}")
        sizes = []

        def counted() -> Iterator[bytes]:
            for data in framed(records):
                yield data
                sizes.append(len(data))
                progress.advance(len(data))

        self._location.write(file_of(version, part, kind), counted())
        return sum(sizes)

    def commit(self, new: Version) -> None:
        """Adds a version to the index, unless another publisher has added one, and deletes old files."""
        assert self._index is not None
        before, index = self._index, self._index.extended(new, self._keep)
        self._pending = new
        self._known.add(new.name)
        try:
            is_written = self._location.replace_checked(INDEX, index.text, new.number, self._checked)
            # A repeated request may have met its own first try, and a successor may have built on this one.
            present = self._read()
            if new.name not in (each.name for each in present.versions):
                self._check(present)
                if not is_written:
                    raise OSError(f"{self._location.shown}/{INDEX} changed while it was replaced; try again")
        except DanceError:
            if self._refusal:
                self._remove(self._files_of(new))
            raise
        self._index, self._pending = index, None
        # A file of this number or a later one may be on its way into the index of another publisher.
        found = {*self._files, *(name for each in before.versions for name in self._files_of(each))}
        self._remove(_unlisted(self._files if self._may_list else found, index, new.number))
        layouts = {each.layout for each in before.versions} - {each.layout for each in index.versions}
        self._remove(f"{name}.layout" for name in layouts)
        if self._is_first:
            self._location.end_uploads(lambda name: bool(_unlisted([name], index, new.number + 1)))
        self._is_first = False

    def discard(self, version: Version, part: int) -> None:
        """Deletes a rank's files of a version that will not be committed."""
        for kind in ("patch", "full"):
            with suppress(OSError):
                self._location.remove(file_of(version, part, kind))

    def make_room(self) -> None:
        """Deletes all but the newest full version and the patches since, if the index is this publisher's."""
        with suppress(OSError, DanceError):
            present = self._checked()
            fulls = [at for at, each in enumerate(present.versions) if each.full is not None]
            needed = Index(versions=present.versions[max(fulls, default=0) :])
            self._remove(_unlisted(self._listed(), needed, present.number + 2))

    def _read(self) -> Index:
        try:
            return Index.parse(self._location.read(INDEX), f"{self._location.shown}/{INDEX}")
        except NoBucketError:
            raise
        except FileNotFoundError:
            pass
        except PermissionError:  # S3 answers so for a missing file, too, to a key that may not list
            self._write_layout()
            self._location.read(self._layout_file)
            if self._location.is_local:
                raise
        except PatchError:
            if self._index is None:  # a running publisher knows what belongs there
                raise
        return Index()

    def _checked(self) -> Index:
        self._check(present := self._read())
        return present

    def _check(self, present: Index) -> None:
        """Raises unless the index is one that this publisher knows; it may be outdated, or deleted."""
        if present.versions and present.versions[-1].name not in self._known:
            self._refusal = (
                f"another publisher has written version {present.number} to {self._location.shown}; use one "
                "for each location (with DDP, publish at rank 0 only), or create a new one to take over"
            )
            raise DanceError(self._refusal)

    def _write_layout(self) -> None:
        self._location.replace(
            self._layout_file, self._layout.packed, self._index.number + 1 if self._index else 1
        )

    def _listed(self) -> dict[str, int]:
        if self._may_list:
            try:
                return self._location.sizes()
            except PermissionError:
                self._may_list = False
        return {}

    def _size(self, name: str) -> int | None:
        return self._files.get(name) or self._location.size(name)  # a listing may lag behind

    def _files_of(self, version: Version, *kinds: str) -> list[str]:
        parts = range(len(self._layout.parts))
        return [file_of(version, part, kind) for kind in kinds or version.sizes for part in parts]

    def _lost(self, index: Index) -> Iterator[Form]:
        """Yields what the index names and the store lacks. Without a listing, only the newest are checked."""
        for kind in ("patch", "full"):
            stored = [v for v in index.versions if kind in v.sizes and v.layout == self._layout.name]
            for version in stored if self._may_list else stored[-1:]:
                sizes = [self._size(name) or 0 for name in self._files_of(version, kind)]
                if sum(sizes) != version.sizes[kind]:
                    yield version.name, kind

    def _remove(self, names: Iterable[str]) -> None:
        try:
            for name in names:
                self._location.remove(name)
        except PermissionError as error:
            if self._may_delete:
                LOG.warning("cannot delete old versions, so they pile up: %s", error)
            self._may_delete = False
        except OSError:  # the next commit tries again
            pass


def _unlisted(names: Iterable[str], index: Index, below: int) -> list[str]:
    """Returns the files of versions before number ``below`` that the index does not name."""
    forms, found = index.forms, filter(None, map(_OURS.fullmatch, names))
    return [each[0] for each in found if int(each[2]) < below and (each[1], each[3]) not in forms]
