"""Stores equal frozen files once: each repeat is a relative symbolic link to the file's first occurrence."""

from __future__ import annotations

import os
from pathlib import Path


def list_releases(root: Path) -> list[Path]:
    """Returns their folders, the oldest first."""
    return sorted(root.glob("[0-9]*"), key=lambda folder: [*map(int, folder.name.split("."))])


def find(root: Path) -> dict[Path, Path]:
    """Returns the repeats that are not links yet, each with its first occurrence in the oldest release."""
    first_paths: dict[bytes, Path] = {}
    repeats = {}
    for release in list_releases(root):
        for path in sorted(release.rglob("*")):
            if path.is_file() and not path.is_symlink():
                first_path = first_paths.setdefault(path.read_bytes(), path)
                if first_path != path:
                    repeats[path] = first_path
    return repeats


def link(root: Path) -> None:
    for path, first_path in find(root).items():
        path.unlink()
        path.symlink_to(os.path.relpath(first_path, path.parent))
