"""`clean_label`: one spelling for the names of a class that look alike."""

from __future__ import annotations

import re
import unicodedata

_SPACE = re.compile(r"[\u00a0\u2000-\u200a\u202f\u205f]")
_INVISIBLE = re.compile(r"[\u00ad\u200b\u2060\ufeff]")


def clean_label(text: str) -> str:
    """Spreadsheets and web pages bring no-break spaces, invisible marks and separate accents."""
    visible_text = _INVISIBLE.sub("", unicodedata.normalize("NFC", text))
    return _SPACE.sub(" ", visible_text).strip()
