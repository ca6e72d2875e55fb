"""Guesses from the name of an array, a column or a dict key what it holds: images, labels or a split."""

from __future__ import annotations

import re
from collections.abc import Iterable

SPLITS = ("train", "test", "val")  # in order of preference; a dataset uses the first two that it has

# The patterns apply to the lower-case letters of a name. "x" and "y" must be the whole name.
_SPLIT = re.compile("train(?:ing)?|test(?:ing)?|valid(?:ation)?|val|dev")
_IMAGES = re.compile("(?:.*(?:images?|imgs?|pictures?|data|pixels|pixelvalues|features|inputs|samples))|x?")
_LABELS = re.compile("(?:.*(?:labels?|targets?|class(?:es)?))|y")
_CLASS_NAMES = re.compile(".*names|classes")


def keep_letters(key: str) -> str:
    """Returns the letters of a name in lower case: "X_train 2" becomes "xtrain"."""
    return re.sub("[^a-z]", "", key.lower())


def decode_key(key: object) -> str:
    """Returns a dict key as text. The keys in pickles of Python 2 are bytes."""
    return key.decode("latin1") if isinstance(key, bytes) else str(key)


def find_split(key: str) -> str | None:
    """Returns the split that a name mentions: "train", "test", "val" or None."""
    match = _SPLIT.search(keep_letters(key))
    if match is None:
        return None
    for split in ("train", "test"):
        if match[0].startswith(split):
            return split
    return "val"


def remove_split(key: str) -> str:
    """Returns the letters of a name without the split: "X_train" becomes "x"."""
    return _SPLIT.sub("", keep_letters(key))


def means_images(key: str) -> bool:
    """Returns whether a name is usual for images. So is the empty name, which remains of "train"."""
    return _IMAGES.fullmatch(keep_letters(key)) is not None


def means_labels(key: str) -> bool:
    return _LABELS.fullmatch(keep_letters(key)) is not None


def means_class_names(key: str) -> bool:
    return _CLASS_NAMES.fullmatch(keep_letters(key)) is not None


def find_image_key(keys: Iterable[str]) -> str | None:
    """Returns the shortest name that has letters and means images."""
    candidates = [key for key in keys if keep_letters(key) and means_images(key)]
    return min(candidates, key=len, default=None)


def find_label_key(keys: Iterable[str]) -> str | None:
    """Returns the shortest name that means labels, so "fine_label" wins over "coarse_label"."""
    return min(filter(means_labels, keys), key=len, default=None)
