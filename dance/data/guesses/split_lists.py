"""Recognizes tables and columns that assign images to splits or folds, which are no classes."""

from __future__ import annotations

import re
from collections.abc import Collection
from enum import Enum, auto
from pathlib import Path

from dance.data.common.key_names import keep_letters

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
_FLAG = re.compile(r"[01]|true|false|yes|no", re.IGNORECASE)
_PLAIN_HEADINGS = ("split", "partition", "fold", "set", "subset")
# These headings are as usual for the source or the kind of an image: dataset, set_name, fold_name.
_SET_HEADING = re.compile(r"(data)?(sub)?sets?(id|idx|index|name|no|num|number)?")
_FOLD_HEADING = re.compile(r"folds?(id|name)?")
# These say nothing of their column, so the name of the file does.
_VAGUE_HEADINGS = ("", "value", "code", "flag", "group", "part", "phase", "mode", "id", "k", "n", "cv")


class SplitRule(Enum):
    """Which columns count as lists of splits, besides those that are headed split, fold, set or the like."""

    SUSPECTED = auto()  # all that the heading, the values or the file's name point to
    CERTAIN = auto()  # those of them that nothing else contradicts
    NONE = auto()


def lists_splits(
    heading: str, all_headings: Collection[str], values: Collection[str], rule: SplitRule
) -> bool:
    """Judges a column by its heading and distinct values. `all_headings` lacks that of the paths."""
    letters = keep_letters(heading)
    if letters in _PLAIN_HEADINGS:
        return True
    if rule is SplitRule.NONE:
        return False
    if are_split_names(values):
        return True
    if rule is SplitRule.SUSPECTED:
        return is_split_heading(heading) or are_split_names(all_headings)
    if _SET_HEADING.fullmatch(letters):
        return False
    if _FOLD_HEADING.fullmatch(letters):
        return all(map(_CODE.fullmatch, values))
    return is_split_heading(heading) or (are_split_names(all_headings) and all(map(_FLAG.fullmatch, values)))


def is_split_file(path: str, heading: str, values: Collection[str], rule: SplitRule) -> bool:
    """Judges the only column of a table by the file's name. A heading such as "grade" contradicts that."""
    is_contradicted = rule is SplitRule.CERTAIN and keep_letters(heading) not in _VAGUE_HEADINGS
    return rule is not SplitRule.NONE and not is_contradicted and _are_split_codes(path, values)


def is_split_heading(heading: str) -> bool:
    """Returns whether a column is named like "kfold", "split_id" or "is_train"."""
    return _HEADING.fullmatch(keep_letters(heading)) is not None


def may_head_classes(heading: str) -> bool:
    """Returns whether a heading of splits, such as "set" or "fold", is as usual for the kind of an image."""
    letters = keep_letters(heading)
    return any(pattern.fullmatch(letters) for pattern in (_SET_HEADING, _FOLD_HEADING))


def are_split_names(values: Collection[str]) -> bool:
    """Returns whether all values are such as "train", "val" or "fold3". A train among vehicles is a class."""
    names = {keep_letters(value) for value in values}.difference(_OTHER_PARTS)
    return bool(names) and all(_SPLIT_NAME.fullmatch(name) or re.fullmatch(_DIVISION, name) for name in names)


def _are_split_codes(path: str, values: Collection[str]) -> bool:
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
