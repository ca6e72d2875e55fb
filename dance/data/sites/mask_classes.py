"""What the codes of a site's masks mean: a class with or without a name, the background, or nothing."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import count
from typing import NamedTuple

BACKGROUND = "background"
IGNORE = "ignore"
IGNORED = 255  # in place of a class, for a pixel that nobody has annotated
ANY_CODE = -(2**31)  # stands for all codes that have no meaning of their own
COLOUR = 1 << 24  # marks a packed colour
_WHITE = 255
_MAX_LEVELS = 16
_MAX_KEPT_CODE = 126  # a higher one is rather a level of grey than the number of a class
_NUMBERED_NAME = re.compile(r"mask_(\d+)")


class MaskClass(NamedTuple):
    number: int  # at its site
    name: str  # empty if it has none
    value: int | None  # its code; None in a format that has only names


@dataclass(frozen=True)
class Meanings:
    """All three are by code. Ignored codes have the class 0."""

    classes: Mapping[int, int] = field(default_factory=dict)
    names: Mapping[int, str] = field(default_factory=dict)
    ignored: frozenset[int] = frozenset()


def name_number(number: int) -> str:
    return f"mask_{number}"


def format_code(code: int) -> str:
    return f"#{code - COLOUR:06x}" if code >= COLOUR else str(code)


def list_classes(classes: Mapping[int, int], names: Mapping[int, str], has_values: bool) -> list[MaskClass]:
    """A class of several codes takes its number for its value."""
    codes_by_number: dict[int, list[int]] = {}
    for code, number in classes.items():
        codes_by_number.setdefault(number, []).append(code)
    mask_classes = []
    for number, codes in sorted(codes_by_number.items()):
        name, *other_names = {names.get(code, "") for code in codes}
        if number and other_names:
            mask_classes.append(MaskClass(number, "", number))
        elif number:
            mask_classes.append(
                MaskClass(number, name, (number if codes[1:] else codes[0]) if has_values else None)
            )
    return mask_classes


def number_codes(codes_by_file: Sequence[frozenset[int]], background: int = 0) -> dict[int, int]:
    """Returns the class of each code but a background of 0. Small ones are classes; others count from 1."""
    if background:
        others = sorted(frozenset().union(*codes_by_file) - {background}, key=lambda code: code or background)
        are_objects = len(others) > _MAX_LEVELS
        return {background: 0} | {code: 1 if are_objects else row for row, code in enumerate(others, 1)}
    codes = sorted(frozenset().union(*codes_by_file) - {0})
    is_binary = codes == [1, _WHITE] and not any({1, _WHITE} <= own_codes for own_codes in codes_by_file)
    small_codes = [code for code in codes if code != _WHITE]
    if small_codes and not is_binary and small_codes[0] > 0 and small_codes[-1] <= _MAX_LEVELS:
        return {code: code % _WHITE for code in codes}  # beside numbers, 255 marks pixels to ignore
    if codes and codes[0] > 0 and codes[-1] <= _MAX_KEPT_CODE and (codes[-1] <= _MAX_LEVELS or codes[0] == 1):
        return {code: code for code in codes}
    if is_binary or len(codes) > _MAX_LEVELS:  # many codes number the objects, not their classes
        return dict.fromkeys(codes, 1)
    return {code: number for number, code in enumerate(codes, 1)}


def infer_meanings(
    codes_by_file: Sequence[frozenset[int]], background: int, has_palette: bool, *, are_volumes: bool = False
) -> Meanings:
    """Amends `number_codes`, by which runs of version 0.12 still go, for classes whose numbers exceed 16."""
    classes = number_codes(codes_by_file, background)
    small_codes = classes.keys() - {_WHITE}
    if not background and len(classes) > 1 and min(classes) > 0 and max(small_codes) > _MAX_LEVELS:
        are_indices = has_palette and max(small_codes) < _WHITE
        # Levels of grey lie far apart, and volumes have them only beside white.
        are_counted = any(code - 1 in {0, *classes} for code in classes) or len(classes) > _MAX_LEVELS
        are_numbers = are_counted or (are_volumes and _WHITE not in classes)
        if are_indices or (are_numbers and max(small_codes) <= _MAX_KEPT_CODE):
            classes = {code: code % _WHITE for code in classes}
    is_ignored = classes.get(_WHITE) == 0 and background != _WHITE
    return Meanings(classes, ignored=frozenset([_WHITE] * is_ignored))


def assign_meanings(
    codes: Collection[int], words: Mapping[int, str], inferred: Mapping[int, int]
) -> Meanings:
    """``words`` has a name, `BACKGROUND`, `IGNORE` or mask_N for some codes. Raises ValueError.

    Names keep the numbers of codes that are their own ``inferred`` classes.
    """
    texts = {code: words.get(code, words.get(ANY_CODE, "") if code else BACKGROUND) for code in sorted(codes)}
    ignored = frozenset(code for code, text in texts.items() if text.casefold() == IGNORE)
    classes = {code: 0 for code, text in texts.items() if text.casefold() in (BACKGROUND, IGNORE)}
    classes |= {code: int(x[1]) for code, text in texts.items() if (x := _NUMBERED_NAME.fullmatch(text))}
    names = {code: text for code, text in {**words, **texts}.items() if _is_name(text) and code != ANY_CODE}
    open_codes = sorted(texts.keys() - classes)
    known_codes = {*open_codes, *names}
    are_numbers = all(0 < code <= max(_MAX_LEVELS, 2 * len(known_codes)) for code in known_codes)
    are_numbers |= all(code and inferred.get(code) == code for code in open_codes)
    numbers: dict[object, int] = {}  # by name, or else by code
    taken = set(classes.values())
    for code in open_codes:
        key = names.get(code, code)
        if key not in numbers:
            free_numbers = (number for number in count(1) if number not in taken)
            numbers[key] = code if are_numbers and code not in taken else next(free_numbers)
            taken.add(numbers[key])
        classes[code] = numbers[key]
        if classes[code] >= IGNORED:
            break
    if max(classes.values(), default=0) >= IGNORED:
        raise ValueError(f"its masks have more than {IGNORED - 1} classes; give several values one name")
    return Meanings({code: n for code, n in classes.items() if code or n or ignored & {0}}, names, ignored)


def _is_name(word: str) -> bool:
    return word.casefold() not in ("", BACKGROUND, IGNORE) and not _NUMBERED_NAME.fullmatch(word)
