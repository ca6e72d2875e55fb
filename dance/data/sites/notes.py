"""Collects what the reading of a site's folder leaves out or doubts, for the terminal and for its page."""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence

from dance.data.common.images import format_count

TABLE = "the table that --dry-run writes"
_MAX_NAMED_FAILURES = 3


class Notes:
    def __init__(self, root: str) -> None:
        self.root = root
        self.warnings: list[str] = []
        self.damaged: list[str] = []  # each names the file, the problem and the remedy
        self._paths_by_reason: defaultdict[str, list[str]] = defaultdict(list)
        self._reasons: dict[str, str] = {}  # by file

    def skip(self, path: str, reason: str) -> None:
        """``reason`` continues "3 files", as "with a localizer" does. A remedy follows a semicolon."""
        self._paths_by_reason[reason].append(path)
        self._reasons[path] = reason

    def skip_all(self, reasons: Mapping[str, str]) -> None:
        for path, reason in reasons.items():
            self.skip(path, reason)

    def take_back(self, paths: Collection[str]) -> None:
        """These files have found a use."""
        for reason, skipped in list(self._paths_by_reason.items()):
            skipped[:] = [path for path in skipped if path not in paths]
            if not skipped:
                del self._paths_by_reason[reason]

    def explain(
        self, path: str, default: str = "it is taken for a mask, or lies outside of the classes"
    ) -> str:
        """Returns why a file was left out."""
        if path in self._reasons:
            return f"a file {self._reasons[path]}"
        return next((text for text in self.damaged if text.startswith(f"{path}: ")), default)

    def shorten(self, path: str) -> str:
        """Returns a path below the folder."""
        return path.removeprefix(os.path.join(self.root, ""))

    def name_files(self, paths: Sequence[str]) -> str:
        others = f" and {format_count(len(paths) - 1, 'more file')}" if len(paths) > 1 else ""
        return self.shorten(paths[0]) + others

    def list_left_out(self) -> list[str]:
        texts = []
        for text, paths in self._paths_by_reason.items():
            reason, separator, remedy = text.partition("; ")
            count = format_count(len(paths), "file")
            texts.append(f"{count} {reason} (such as {self.shorten(paths[0])}){separator}{remedy}")
        texts += self.damaged[:_MAX_NAMED_FAILURES]
        if len(self.damaged) > _MAX_NAMED_FAILURES:
            texts.append(format_count(len(self.damaged) - _MAX_NAMED_FAILURES, "more damaged image"))
        return texts
