"""Collects what the reading of a site's folder leaves out or doubts, for the terminal and for its page."""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Collection, Sequence

from dance.data.common.images import format_count

TABLE = "the table that --dry-run writes"
_MAX_NAMED_FAILURES = 3


class Notes:
    def __init__(self, root: str) -> None:
        self.root = root
        self.warnings: list[str] = []
        self.damaged: list[str] = []  # each names the file, the problem and the remedy
        self._paths_by_reason: defaultdict[str, list[str]] = defaultdict(list)
        self.explanations: dict[str, str] = {}  # by file, why it was left out

    def skip(self, path: str, reason: str) -> None:
        """``reason`` continues "3 files", as "with a localizer" does. A remedy follows a semicolon."""
        self._paths_by_reason[reason].append(path)
        self.explanations[path] = f"a file {reason}"

    def reject(self, path: str, text: str) -> None:
        """Leaves a damaged file out."""
        self.damaged.append(text)
        self.explanations[path] = text

    def take_back(self, paths: Collection[str]) -> None:
        """These files have found a use."""
        for reason, skipped in list(self._paths_by_reason.items()):
            skipped[:] = [path for path in skipped if path not in paths]
            if not skipped:
                del self._paths_by_reason[reason]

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
