"""Recognizes tables and columns that assign images to splits or folds, which are no classes."""

from __future__ import annotations

import re
from collections.abc import Collection
from pathlib import Path

from dance.data.key_names import keep_letters

_SPLIT = "(train(ing)?|test(ing)?|val(id(ation|ate)?)?|dev|eval(uation)?|holdout|heldout)"
_DIVISION = "(split|partition|k?fold|subset)s?"
_SPLIT_NAME = re.compile(f"(public|private|rest)?{_SPLIT}+(set|data)?")
_OTHER_PARTS = ("extra", "unlabeled", "unlabelled", "unused", "none", "ignore", "query", "gallery")
_HEADING = re.compile(
    f"(data|dataset|cv|official|strat|{_SPLIT}*)({_DIVISION}|set)(id|idx|index|name|no|num|number)?"
    f"|(is|in|for){_SPLIT}(image|img|set)?"
)
_WORD = re.compile(r"[A-Z]?[a-z]+|[A-Z]+")
_NUMBERED_DIVISION = re.compile(rf"{_DIVISION}[-_ ]?\d", re.IGNORECASE)
_MAX_SPLITS = 3  # training, validation and test; only folds are more
_CODE = re.compile(r"-?\d|10|true|false", re.IGNORECASE)


def is_split_heading(heading: str) -> bool:
    """Returns whether a column is named like "kfold", "split_id" or "is_train"."""
    return _HEADING.fullmatch(keep_letters(heading)) is not None


def are_split_names(values: Collection[str]) -> bool:
    """Returns whether all values are such as "train", "val" or "fold3". A train among vehicles is a class."""
    names = {keep_letters(value) for value in values}.difference(_OTHER_PARTS)
    return bool(names) and all(_SPLIT_NAME.fullmatch(name) or re.fullmatch(_DIVISION, name) for name in names)


def are_split_codes(path: str, values: Collection[str]) -> bool:
    """Returns whether the values are small numbers in a file such as train_test_split.txt or folds.csv.

    A file that names one split, such as train_split.txt or fold1.txt, has the labels of that split.
    So has one such as mnist_subset.csv, or one with more values than there are splits.
    """
    stem = Path(path).stem
    if not all(_CODE.fullmatch(value) for value in values):
        return False
    if re.search("label|class", stem.lower()) or _NUMBERED_DIVISION.search(stem):
        return False
    words: list[str] = [word.lower() for word in _WORD.findall(stem)]
    splits = [word for word in words if re.fullmatch(_SPLIT, word) and not word.startswith("eval")]
    if len(splits) == 1:
        return words[0] == "is"
    if any(re.fullmatch("k?folds?", word) for word in words):
        return True
    if len(set(values) - {"-1"}) > _MAX_SPLITS and "cv" not in words:
        return False
    return any(re.fullmatch("(split|partition)s?|(sub)?sets", word) for word in words) or {
        "train",
        "test",
    } <= set(words)
