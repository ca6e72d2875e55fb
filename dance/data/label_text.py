"""`clean_label`: one spelling for the names of a class that look alike."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

_SPACE = re.compile(r"[\u00a0\u2000-\u200a\u202f\u205f]")
_INVISIBLE = re.compile(r"[\u00ad\u200b\u2060\ufeff]")
_KEEPS_SPELLINGS = ContextVar("keeps_spellings", default=False)


def clean_label(text: str) -> str:
    """Spreadsheets and web pages bring no-break spaces, invisible marks and separate accents."""
    if _KEEPS_SPELLINGS.get():
        return text.strip()
    visible_text = _INVISIBLE.sub("", unicodedata.normalize("NFC", text))
    return _SPACE.sub(" ", visible_text).strip()


@contextmanager
def keep_spellings() -> Iterator[None]:
    """Within a block, labels are read as they were up to version 0.10, which decides their numbers."""
    token = _KEEPS_SPELLINGS.set(True)
    try:
        yield
    finally:
        _KEEPS_SPELLINGS.reset(token)
