"""`clean_label`: one spelling for the names of a class that look alike."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar

_SPACE = re.compile(r"[\u00a0\u2000-\u200a\u202f\u205f]")
_INVISIBLE = re.compile(r"[\u00ad\u200b\u2060\ufeff]")
# Missing values of R, pandas, databases and spreadsheets. "None" is left alone: it is a common diagnosis.
_MISSING = re.compile(r"|n/?a|n\.a\.|nan|null|<na>|\\n|[-?.\u2013\u2014]|#n/a|#nv|#[\w/]+[!?]", re.IGNORECASE)
_KEEPS_SPELLINGS = ContextVar("keeps_spellings", default=False)


def is_missing(cell: str) -> bool:
    return _MISSING.fullmatch(cell) is not None


def clean_label(text: str) -> str:
    """Spreadsheets and web pages bring no-break spaces, invisible marks and separate accents."""
    if _KEEPS_SPELLINGS.get():
        return text.strip()
    visible_text = _INVISIBLE.sub("", unicodedata.normalize("NFC", text))
    return _SPACE.sub(" ", visible_text).strip()


def clean_folder_names(names: tuple[str, ...]) -> tuple[str, ...]:
    """Spells classes as a table would, but neither joins nor reorders them, so they keep their numbers."""
    clean_names = tuple(name if clean_label(name) == name.strip() else clean_label(name) for name in names)
    return clean_names if len(set(clean_names)) == len(names) else names


def adopt_spellings(names: Iterable[str], known_names: Sequence[str]) -> list[str]:
    """Spells ``names`` like the known ones that look the same, which files of 0.10 have left uncleaned."""
    spellings = {clean_label(name): name for name in known_names}
    exact_names = set(known_names)
    return [name if name in exact_names else spellings.get(clean_label(name), name) for name in names]


@contextmanager
def keep_spellings() -> Iterator[None]:
    """Within a block, labels are read as they were up to version 0.10, which decides their numbers."""
    token = _KEEPS_SPELLINGS.set(True)
    try:
        yield
    finally:
        _KEEPS_SPELLINGS.reset(token)
