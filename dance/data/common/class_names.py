"""The order of a run's classes, and their spellings at different sites."""

from __future__ import annotations

import difflib
import re
import unicodedata
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from decimal import Decimal
from itertools import combinations

from dance.data.common.label_text import clean_label

_SEPARATOR = re.compile(r"(?<=[^\W_])[-_ ]+(?=[^\W_])")  # between words; that of HER2- is none
_NUMBER = re.compile(r"-?[0-9]{1,18}([.,][0-9]{1,9})?([eE][-+][0-9]{2})?")
_MAX_CASE_SENSITIVE_LENGTH = 2  # such as the genotypes Aa and aa
_MIN_LIKENESS = 0.85
_MAX_COMPARED_CLASSES = 200


def clean_class_name(name: str) -> str:
    """Sites compare these names, and their systems may encode accents and spaces differently."""
    with suppress(UnicodeError):  # in an ASCII locale, the bytes of a folder's name are not decoded
        name = name.encode("utf-8", "surrogateescape").decode()
    return " ".join(clean_label(name).split())


def sort_classes(names: Collection[str]) -> list[str]:
    """Sorts as text, as ImageFolder does. Consecutive numbers go by value, so the labels 0 to 11 stay."""
    if names and all(re.fullmatch(r"-?[0-9]{1,18}", name) for name in names):
        values = set(map(int, names))
        if max(values) - min(values) == len(values) - 1:
            return sorted(names, key=lambda name: (int(name), name))
    return sorted(names)


def order_classes(names: Collection[str], first_names: Sequence[str]) -> list[str]:
    """Returns those of ``first_names`` in that order, and then the others, sorted."""
    first = dict.fromkeys(match_spellings(map(clean_class_name, first_names), names).values())
    return [*first, *sort_classes([name for name in names if name not in first])]


def join_spellings(sites: Sequence[Sequence[str]]) -> list[list[str]]:
    """Gives classes such as Benign and benign their first spelling, unless one site has both."""
    distinct_keys = set()
    spellings: dict[str, str] = {}
    for names in sites:
        own_spellings: dict[str, str] = {}
        for name in names:
            spellings.setdefault(_make_key(name), name)
            if own_spellings.setdefault(_make_key(name), name) != name:
                distinct_keys.add(_make_key(name))
    return [
        [name if _make_key(name) in distinct_keys else spellings[_make_key(name)] for name in names]
        for names in sites
    ]


def match_spellings(names: Iterable[str], known_names: Collection[str]) -> dict[str, str]:
    """Returns the known spelling of each name that has one."""
    exact_names = set(known_names)
    spellings = {_make_key(name): name for name in known_names}
    pairs = ((name, name if name in exact_names else spellings.get(_make_key(name))) for name in names)
    return {name: spelling for name, spelling in pairs if spelling is not None}


def find_similar_classes(sites: Sequence[Collection[str]]) -> list[tuple[str, str]]:
    """Returns pairs such as tumor and tumour, of which no site has both."""
    partial_names = sorted({name for names in sites for name in names if any(name not in x for x in sites)})
    return [
        (first, second)
        for first, second in combinations(partial_names[:_MAX_COMPARED_CLASSES], 2)
        if not any(first in names and second in names for names in sites)
        and re.findall(r"\d+", first) == re.findall(r"\d+", second)
        and difflib.SequenceMatcher(None, first.casefold(), second.casefold()).ratio() > _MIN_LIKENESS
    ]


def unify_spellings(cells: Mapping[str, str]) -> dict[str, str]:
    """Gives the cells of a table such as 0.5 and 0,5, or `ill` and `Ill.`, their commonest form."""
    spellings: dict[str, str] = {}
    for cell, _ in Counter(cells.values()).most_common():
        spellings.setdefault(_make_key(cell), _spell_plainly(cell))
    return {path: spellings[_make_key(cell)] for path, cell in cells.items()}


def _spell_plainly(cell: str) -> str:
    """Gives a number ASCII digits and no exponent, so that it is sorted by value."""
    text = unicodedata.normalize("NFKC", cell)
    if not _NUMBER.fullmatch(text):
        return cell
    return f"{Decimal(_make_key(text)):f}" if "e" in text.lower() else text


def find_twin_spellings(names: Iterable[str]) -> list[str]:
    """Returns two of a site's classes that differ only in spelling, or nothing."""
    spellings: dict[str, str] = {}
    for name in names:
        if spellings.setdefault(_make_key(name), name) != name:
            return [spellings[_make_key(name)], name]
    return []


def _make_key(name: str) -> str:
    name = unicodedata.normalize("NFKC", name)
    if _NUMBER.fullmatch(name):
        return str(Decimal(name.replace(",", ".")).normalize())
    return (
        _SEPARATOR.sub(" ", name).casefold().rstrip(".") if len(name) > _MAX_CASE_SENSITIVE_LENGTH else name
    )
