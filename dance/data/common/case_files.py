"""The parts of a file's name: words, extension, and the channel of nnU-Net's imagesTr/CASE_0000.png."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable

TEST_FOLDERS = ("imagesTs", "imagesVa")
_FOLDERS = ("imagesTr", *TEST_FOLDERS)
_EXTENSION = re.compile(r"(\.nii)?\.[a-z][a-z0-9]{1,4}$", re.IGNORECASE)
_WORD = re.compile(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])|\d+|[^\W\d_]+")
_CHANNEL = re.compile(r"(.+)_(\d{4})")


def remove_extension(name: str) -> str:
    return _EXTENSION.sub("", name)


def split_words(text: str) -> list[str]:
    return [word.lower() for word in _WORD.findall(text)]


def find_channels(paths: Iterable[str]) -> dict[str, int]:
    """Returns the channel of each file in that layout. In a name such as amos_0005, the number is a case."""
    matches = {
        path: _CHANNEL.fullmatch(remove_extension(os.path.basename(path)))
        for path in paths
        if os.path.basename(os.path.dirname(path)) in _FOLDERS
    }
    names = {path: (match[1], int(match[2])) for path, match in matches.items() if match}
    cases = {case for case, _ in names.values()}
    first_channels = {case for case, channel in names.values() if channel == 0}
    are_cases = len(cases) > 1 or any(re.search(r"\d", case) for case in cases) or len(names) == 1
    if len(names) < len(matches) or cases != first_channels or not are_cases:
        return {}
    return {path: channel for path, (_, channel) in names.items()}
