"""A publisher's versions in a folder or at a URL: adding one, and deleting old ones.

A version exists once the index names it. The index is replaced atomically, after the files of the version
are complete. Followers never list the folder, so a plain web server will do.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import replace

from dance.errors import DanceError
from dance.patches.index import INDEX_FILE, Index, Kind, Version
from dance.patches.layout import Layout
from dance.patches.locations import Location
from dance.patches.patch import LOG, PatchError
from dance.patches.records import format_file_name, frame_records

_VERSION_FILE = re.compile(r"(?P<version>(?P<number>\d{8,})-[0-9a-f]{8})\.(?:\d+\.(?P<kind>patch|full)|tmp)")


class Store:
    """Adds each version by `begin`, by `write` if it has a patch, and by `commit`."""

    def __init__(self, location: Location, layout: Layout, full_every: int, keep: int | None) -> None:
        if location.is_web:
            raise ValueError(
                f"Publisher: cannot write to the web server {location.display_url}; publish to the folder "
                "that it serves, and give the URL to the followers"
            )
        self._location = location
        self._layout = layout
        self._full_every = full_every
        self._keep = keep
        self._layout_file = f"{layout.name}.layout"
        self._index_url = f"{location.display_url}/{INDEX_FILE}"
        self._index = Index()
        self._known_versions: set[str] = set()  # those that this publisher has found at its start, or written
        self._pending_version: Version | None = None  # one whose commit may or may not have taken effect
        self._has_begun = False
        self._has_warned_of_deletion = False

    def begin(self) -> int:
        """Returns the number of the next version. Deletes one that has failed, unless it is in the index."""
        if not self._has_begun:
            self._index = self._read_index()
            self._known_versions = {version.name for version in self._index.versions}
            self._has_begun = True
            self._location.abort_uploads(_VERSION_FILE)  # a publisher that was killed may have left some
        if self._pending_version is not None:
            stored_index = self._read_checked_index()
            if stored_index.versions and stored_index.versions[-1].name == self._pending_version.name:
                self._index = stored_index
            else:
                for kind in ("patch", "full"):
                    with suppress(OSError):  # `commit` tries again
                        self._location.remove(format_file_name(self._pending_version, kind))
            self._pending_version = None
        return self._index.newest_number + 1

    def write(self, version: Version, kind: Kind, records: Iterable[bytes]) -> int:
        """Writes the records of a form to a new file, and returns its size."""
        self._pending_version = version
        return self._location.write(format_file_name(version, kind), frame_records(records))

    def commit(self, version: Version, encode_full: Callable[[], Iterable[bytes]]) -> int:
        """Writes the full form if one is due, and adds the version to the index. Returns its bytes."""
        if version.patch is None or version.number - self._index.full_versions[-1].number >= self._full_every:
            self._write_layout()
            version = replace(version, full=self.write(version, "full", encode_full()))
        new_index = self._index.add_version(version, self._keep)
        self._known_versions.add(version.name)
        self._write_index(new_index, version)
        self._index = new_index
        self._pending_version = None

        self._remove_outdated_files()
        return sum(version.sizes.values())

    def _write_index(self, index: Index, new_version: Version) -> None:
        """Replaces the index, and reads it back to see that no other publisher came between."""
        is_written = self._location.replace_checked(
            INDEX_FILE, index.to_bytes(), new_version.number, self._read_checked_index
        )
        # A repeated request may have met its own first try, and a successor may have built on this one.
        stored_index = self._read_index()
        if any(version.name == new_version.name for version in stored_index.versions):
            return
        self._check_no_other_publisher(stored_index)
        if not is_written:
            raise OSError(f"{self._index_url} changed while it was replaced; try again")

    def _remove_outdated_files(self) -> None:
        """Deletes files until one fails. That is no error, but a lack of permission is logged once."""
        forms = self._index.forms
        try:
            for name in self._location.list_names():
                match = _VERSION_FILE.fullmatch(name)
                # A file of the newest number or a later one may be on its way into another publisher's index.
                if match is None or int(match["number"]) >= self._index.newest_number:
                    continue
                if (match["version"], match["kind"]) not in forms:
                    self._location.remove(name)
        except OSError as error:  # the next commit tries again
            if isinstance(error, PermissionError) and not self._has_warned_of_deletion:
                LOG.warning("cannot delete old versions, so they pile up: %s", error)
                self._has_warned_of_deletion = True

    def _read_index(self) -> Index:
        """Returns the stored index, or an empty one if there is none."""
        try:
            return Index.parse(self._location.read(INDEX_FILE), self._index_url)
        except FileNotFoundError:
            pass
        except PermissionError:
            # S3 answers so for a missing file, too, to a key that may not list. Reading a file that surely
            # exists tells the two cases apart.
            self._write_layout()
            self._location.read(self._layout_file)
            if self._location.is_local:
                raise
        except PatchError:
            if not self._has_begun:  # a running publisher can replace a damaged index with its own
                raise
        return Index()

    def _read_checked_index(self) -> Index:
        index = self._read_index()
        self._check_no_other_publisher(index)
        return index

    def _check_no_other_publisher(self, index: Index) -> None:
        """Raises DanceError if the newest version is unknown here. An outdated or empty index passes."""
        if index.versions and index.versions[-1].name not in self._known_versions:
            raise DanceError(
                f"another publisher has written version {index.newest_number} to "
                f"{self._location.display_url}; use one for each location (with DDP, publish at rank 0 "
                "only), or create a new one to take over"
            )

    def _write_layout(self) -> None:
        self._location.replace(self._layout_file, self._layout.compressed_text, self._index.newest_number + 1)
