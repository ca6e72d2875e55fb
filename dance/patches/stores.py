"""A publisher's versions in a folder or at a URL: adding one, deleting old ones, and noticing lost ones.

Each form has a file per publishing rank, whose position is called ``part``.

A version exists once the index names it. The index is replaced atomically, after the files of the version
are complete. Followers never list the folder, so a plain web server will do.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import partial

from dance.base.progress import Progress
from dance.base.transcript import announce
from dance.base.write_text import format_bytes
from dance.errors import DanceError
from dance.patches.index import INDEX_FILE, STORED_KINDS, Form, Index, Kind, Version
from dance.patches.layout import Layout
from dance.patches.locations import Location
from dance.patches.patch import LOG, PatchError
from dance.patches.records import format_file_name, frame_records
from dance.patches.storage_errors import NoBucketError

_VERSION_FILE = re.compile(r"(?P<version>(?P<number>\d{8,})-[0-9a-f]{8})\.(?:\d+\.(?P<kind>patch|full)|tmp)")
_MAX_NAMES_IN_WARNING = 3


class Store:
    """Adds each version by `prepare`, `write` and `commit`.

    Each publishing rank calls `write` and `discard`; only the first calls `prepare` and `commit`.
    """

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
        self._index: Index | None = None
        self._known_versions: set[str] = set()  # those that this publisher has found at its start, or written
        self._pending_version: Version | None = None  # one whose commit may or may not have taken effect
        self._file_sizes: dict[str, int] = {}  # as `prepare` has listed them
        self._conflict_message = ""  # set for good once another publisher has been seen
        self._may_list = True
        self._has_warned_of_deletion = False
        self._has_committed = False

    def prepare(self) -> tuple[int, bool]:
        """Returns the number of the next version, and whether it must be a full one."""
        if self._conflict_message:
            raise DanceError(self._conflict_message)
        if self._index is None:
            self._index = self._read_index()
            self._known_versions = {version.name for version in self._index.versions}
        elif self._pending_version is not None:
            self._resolve_failed_commit(self._pending_version)

        self._file_sizes = self._list_files()
        if self._get_size(self._layout_file) != len(self._layout.compressed_text):
            self._write_layout()
        lost_forms = self._find_lost_forms(self._index)
        if lost_forms:
            examples = sorted(lost_forms)[:_MAX_NAMES_IN_WARNING]
            names = ", ".join(f"{form.version_name}.*.{form.kind}" for form in examples)
            LOG.warning(
                "files in %s are missing or cut (%s); followers get others", self._location.display_url, names
            )
        self._index = self._index.drop_forms(lost_forms)
        return self._index.newest_number + 1, self._index.needs_full(self._full_every)

    def _resolve_failed_commit(self, version: Version) -> None:
        """Adopts a version whose `commit` has raised if it reached the index; else deletes its files."""
        stored_index = self._read_checked_index()
        if stored_index.versions and stored_index.versions[-1].name == version.name:
            self._index = stored_index
        else:
            self._remove(self._name_version_files(version))
        self._pending_version = None

    def write(self, version: Version, part: int, kind: Kind, records: Iterable[bytes]) -> int:
        """Writes a rank's serialized patches to a new file, and returns its size."""
        title = f"publishing version {version.number} to {self._location.display_url}"
        progress = Progress(title, report=partial(announce, LOG))
        nbytes = 0

        def frame_and_count() -> Iterator[bytes]:
            nonlocal nbytes
            for data in frame_records(records):
                yield data
                nbytes += len(data)
                progress.update(nbytes, note=format_bytes(nbytes))

        self._location.write(format_file_name(version, part, kind), frame_and_count())
        return nbytes

    def commit(self, version: Version) -> None:
        """Adds a version to the index, unless another publisher has added one, and deletes old files."""
        old_index = self._index
        assert old_index is not None
        new_index = old_index.add_version(version, self._keep)
        self._pending_version = version
        self._known_versions.add(version.name)
        try:
            self._write_index(new_index, version)
        except DanceError:
            if self._conflict_message:
                self._remove(self._name_version_files(version))
            raise
        self._index = new_index
        self._pending_version = None

        self._remove_outdated_files(old_index, new_index)
        if not self._has_committed:  # a publisher that was killed may have left uploads
            forms = new_index.forms
            self._location.abort_uploads(lambda name: _is_unused(name, forms, max_number=version.number))
        self._has_committed = True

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

    def _remove_outdated_files(self, old_index: Index, new_index: Index) -> None:
        names = list(self._file_sizes)
        if not self._may_list:
            for version in old_index.versions:
                names += self._name_version_files(version)
        # A file of the newest number or a later one may be on its way into the index of another publisher.
        max_number = new_index.newest_number - 1
        forms = new_index.forms
        self._remove(name for name in names if _is_unused(name, forms, max_number))
        old_layouts = {version.layout for version in old_index.versions}
        new_layouts = {version.layout for version in new_index.versions}
        self._remove(f"{name}.layout" for name in old_layouts - new_layouts)

    def discard(self, version: Version, part: int) -> None:
        """Deletes a rank's files of a version that will not be committed."""
        for kind in STORED_KINDS:
            with suppress(OSError):
                self._location.remove(format_file_name(version, part, kind))

    def make_room(self) -> None:
        """Deletes all but the newest full version and the patches since, if the index is this publisher's."""
        with suppress(OSError, DanceError):
            index = self._read_checked_index()
            start = index.versions.index(index.full_versions[-1]) if index.full_versions else 0
            needed_forms = Index(versions=index.versions[start:]).forms
            failed_number = index.newest_number + 1
            self._remove(name for name in self._list_files() if _is_unused(name, needed_forms, failed_number))

    def _read_index(self) -> Index:
        """Returns the stored index, or an empty one if there is none."""
        try:
            return Index.parse(self._location.read(INDEX_FILE), self._index_url)
        except NoBucketError:
            raise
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
            if self._index is None:  # a running publisher can replace a damaged index with its own
                raise
        return Index()

    def _read_checked_index(self) -> Index:
        index = self._read_index()
        self._check_no_other_publisher(index)
        return index

    def _check_no_other_publisher(self, index: Index) -> None:
        """Raises DanceError if the newest version is unknown here. An outdated or empty index passes."""
        if index.versions and index.versions[-1].name not in self._known_versions:
            self._conflict_message = (
                f"another publisher has written version {index.newest_number} to "
                f"{self._location.display_url}; use one for each location (with DDP, publish at rank 0 "
                "only), or create a new one to take over"
            )
            raise DanceError(self._conflict_message)

    def _write_layout(self) -> None:
        next_number = 1 if self._index is None else self._index.newest_number + 1
        self._location.replace(self._layout_file, self._layout.compressed_text, next_number)

    def _list_files(self) -> dict[str, int]:
        """Returns the size of each stored file; nothing if listing is not permitted."""
        if self._may_list:
            try:
                return self._location.list_sizes()
            except PermissionError:
                self._may_list = False
        return {}

    def _get_size(self, name: str) -> int:
        """Returns the bytes of a file; 0 if it is missing."""
        size = self._file_sizes.get(name)
        if not size:  # a listing may lag behind
            size = self._location.get_size(name)
        return 0 if size is None else size

    def _name_form_files(self, version: Version, kind: Kind) -> list[str]:
        return [format_file_name(version, part, kind) for part in range(len(self._layout.parts))]

    def _name_version_files(self, version: Version) -> Iterator[str]:
        for kind in version.sizes:
            yield from self._name_form_files(version, kind)

    def _find_lost_forms(self, index: Index) -> set[Form]:
        """Returns the forms with missing or cut files. Without a listing, only the newest are checked."""
        layout_versions = [version for version in index.versions if version.layout == self._layout.name]
        lost_forms = set()
        for kind in STORED_KINDS:
            versions = [version for version in layout_versions if kind in version.sizes]
            if not self._may_list:
                versions = versions[-1:]
            for version in versions:
                nbytes = sum(self._get_size(name) for name in self._name_form_files(version, kind))
                if nbytes != version.sizes[kind]:
                    lost_forms.add(Form(version.name, kind))
        return lost_forms

    def _remove(self, names: Iterable[str]) -> None:
        """Deletes files until one fails. That is no error, but a lack of permission is logged once."""
        try:
            for name in names:
                self._location.remove(name)
        except PermissionError as error:
            if not self._has_warned_of_deletion:
                LOG.warning("cannot delete old versions, so they pile up: %s", error)
            self._has_warned_of_deletion = True
        except OSError:  # the next commit tries again
            pass


def _is_unused(file_name: str, forms: set[Form], max_number: int) -> bool:
    """Returns whether a file belongs to a version up to ``max_number``, but to none of ``forms``."""
    match = _VERSION_FILE.fullmatch(file_name)
    if match is None or int(match["number"]) > max_number:
        return False
    return (match["version"], match["kind"]) not in forms
