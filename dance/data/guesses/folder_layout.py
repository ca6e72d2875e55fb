"""Finds the splits and classes of an image folder, and leaves out masks and duplicate folders.

PATH/train and PATH/test, or their usual synonyms, are the two splits. Sub-folders are classes; a flat folder
has no labels.

A *wrapper* is a folder that only holds one other folder, as unpacking an archive often leaves it.
"""

from __future__ import annotations

import filecmp
import os
import re
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import islice
from pathlib import Path

from dance.data.common.folder_tree import Folder, describe_left_out
from dance.errors import DanceError

TRAIN_NAMES = ("train", "training", "trn")
TEST_NAMES = ("test", "testing", "val", "valid", "validation", "eval", "evaluation")  # best first
# A folder with such a word in its name is not a class if it is the only sub-folder.
_GENERIC_WORDS = {
    *("images", "image", "imgs", "img", "pictures", "pics", "photos", "photo", "jpegimages", "jpeg", "jpg"),
    *("png", "data", "dataset", "files", "all", "samples", *TRAIN_NAMES, *TEST_NAMES),
}
# Name suffixes of masks, annotations and thumbnails that accompany an image or an image folder.
_MASK_SUFFIX = re.compile(
    r"(?:^|[-_ .])(?:masks?|labels?|annotations?|annots?|gts?|gtfine|gtcoarse|ground[-_ ]?truths?"
    r"|thumbnails?|thumbs?|seg\w*)(?:[-_ ]?\d+)?$",
    re.IGNORECASE,
)
_IMAGE_FOLDER_NAME = re.compile(
    r"(?:.*[-_ ])?(?:images?|imgs?|pictures?|photos?|jpe?g|png|data|inputs?|originals?)"
    r"|jpegimages|leftimg8bit",
    re.IGNORECASE,
)
# Names that browsers and file managers give to duplicates.
_COPY_NAME = re.compile(r"\(\d+\)$|\bcopy\b", re.IGNORECASE)
# Number of files that are compared to detect a duplicate folder.
_NUM_COMPARED_FILES = 8
_MIN_TEST_IMAGES = 10


@dataclass(frozen=True)
class Arrangement:
    """The image files of a dataset.

    Attributes:
        train, test: The class of each file, which is empty without labels.
        left_out: Descriptions of the skipped files.
        class_names: The classes in the order in which `dance train` numbers them.
    """

    train: Mapping[str, str]
    test: Mapping[str, str]
    left_out: Sequence[str]
    class_names: tuple[str, ...] = ()


def list_image_files(root: Folder) -> Arrangement:
    """Returns the images of a scanned folder. Raises DanceError naming the folder at fault."""
    leave_out_masks(root)
    splits, unused_counts = _find_splits(root)
    return _label_files(splits, describe_left_out(root.count_left_out() + unused_counts))


def list_site_files(root: Folder, *, has_labels: bool) -> Arrangement:
    """Like `list_image_files`, but `test` needs no `train`, and unlabelled images may lie anywhere."""
    leave_out_masks(root)
    _leave_out_poor_test_folders(root, has_labels)
    splits, unused_counts = _find_splits(root)
    if len(splits) == 1:
        num_images = splits[0].num_images
        splits = _detach_test_folder(splits[0])
        unused_counts["in further test folders"] += num_images - sum(split.num_images for split in splits)
    left_out = describe_left_out(root.count_left_out() + unused_counts)
    splits = [splits[0], *(split for split in splits[1:] if split.num_images)]
    if has_labels or not splits[0].num_images:
        return _label_files(splits, left_out)
    train, *test = (dict.fromkeys(split.iterate_images(), "") for split in splits)
    return Arrangement(train, test[0] if test else {}, left_out)


def _leave_out_poor_test_folders(root: Folder, has_labels: bool) -> None:
    """Prefers a large `val` with classes to a `test` that is tiny or has none."""
    folder = _skip_wrappers(root)
    tests = {name: child for name, child in folder.folders.items() if name.lower() in TEST_NAMES}
    ranks = {
        name: (child.num_images >= _MIN_TEST_IMAGES, has_labels and not _unwrap_split(child).files)
        for name, child in tests.items()
    }
    for name, rank in ranks.items():
        if rank < max(ranks.values()) and max(ranks.values())[0]:
            folder.left_out[f"in {name}"] += folder.folders.pop(name).num_images


def _detach_test_folder(folder: Folder) -> list[Folder]:
    """Returns the folder without its test folder, and that one; or just the folder."""
    candidates = [child for name, child in folder.folders.items() if name.lower() in TEST_NAMES]
    test = _find_by_name([child for child in candidates if child.num_images], TEST_NAMES)
    others = {name: child for name, child in folder.folders.items() if name.lower() not in TEST_NAMES}
    train = Folder(folder.path, folder.files, others)
    if test is None or not train.num_images:
        return [folder]
    return [_unwrap_split(train), _unwrap_split(test)]


def _label_files(splits: Sequence[Folder], left_out: tuple[str, ...]) -> Arrangement:
    for split in splits:
        _check_split(split)
    train, *test = map(_name_classes, splits)
    class_names = {name for split in splits for name in _list_classes(split)}
    return Arrangement(train, test[0] if test else {}, left_out, tuple(sorted(class_names)))


def _name_classes(split: Folder) -> dict[str, str]:
    classes = {path: name for name in _list_classes(split) for path in split.folders[name].iterate_images()}
    return classes or dict.fromkeys(split.iterate_images(), "")


def find_test_folder(path: Path) -> Path | None:
    """Returns PATH/test or a usual synonym, such as PATH/val; None if there is none."""
    subfolders = [Folder(str(entry)) for entry in sorted(path.iterdir()) if entry.is_dir()]
    folder = _find_by_name(subfolders, TEST_NAMES)
    return None if folder is None else Path(folder.path)


def _find_splits(root: Folder) -> tuple[list[Folder], Counter[str]]:
    """Returns the train and test folder, or the one folder of all images; and counts of the other images."""
    unused_counts: Counter[str] = Counter()
    while True:  # descends through wrappers
        subfolders = [folder for folder in root.folders.values() if folder.may_be_a_class]
        train = _find_by_name(subfolders, TRAIN_NAMES)
        test = _find_by_name([folder for folder in subfolders if folder is not train], TEST_NAMES)
        if train is not None and test is not None:
            for folder in subfolders:
                if folder not in (train, test):
                    unused_counts[f"in {folder.name}"] += folder.num_images
            unused_counts[f"beside {train.name}"] += len(root.files)
            return [_unwrap_split(train), _unwrap_split(test)], unused_counts
        cyclegan_splits = _find_cyclegan_splits(root.path, subfolders)
        if cyclegan_splits:
            return cyclegan_splits, unused_counts
        root, copy_counts = _remove_copies(root)
        unused_counts += copy_counts
        child = _find_wrapped_folder(root)
        if child is None:
            return [root], unused_counts
        root = child


def _find_cyclegan_splits(path: str, folders: Sequence[Folder]) -> list[Folder]:
    """Returns two splits with the classes A and B for trainA, trainB, testA and testB; otherwise []."""
    splits: dict[str, Folder] = {}
    for folder in folders:
        match = re.fullmatch(r"(train|test|val)[-_ ]?([ab])", folder.name, re.IGNORECASE)
        if match is None:
            return []
        split_name, domain = match.groups()
        split = splits.setdefault(split_name.lower(), Folder(path))
        split.folders[domain.upper()] = folder
    if "train" in splits and "test" in splits:
        return [splits["train"], splits["test"]]
    return []


def _unwrap_split(split: Folder) -> Folder:
    """Returns the split without its wrappers: the inner `train` of train/train/cat."""
    child = _find_wrapped_folder(split)
    return split if child is None else _unwrap_split(child)


def _find_wrapped_folder(folder: Folder) -> Folder | None:
    """Returns the only sub-folder, unless it is a class.

    It is no class if it only holds folders, or has a generic name such as `images`.
    """
    children = [child for child in folder.folders.values() if child.may_be_a_class]
    if folder.files or len(children) != 1:
        return None
    child = children[0]
    if not child.num_images:
        return None
    is_class = bool(child.files) and _GENERIC_WORDS.isdisjoint(_split_words(child.name))
    return None if is_class else child


def _find_by_name(folders: Sequence[Folder], words: Sequence[str]) -> Folder | None:
    """Returns the folder named after the first of `words` that matches (Test, test_set, val2017)."""
    for word in words:
        for folder in folders:
            if folder.name.lower() == word:
                return folder
        partial_matches = [folder for folder in folders if word in _split_words(folder.name)]
        if len(partial_matches) == 1:
            return partial_matches[0]
    return None


def _split_words(name: str) -> list[str]:
    return re.findall("[a-z]+", name.lower())


def _list_classes(split: Folder) -> list[str]:
    """Returns the sorted names of the sub-folders that are classes. A split with loose images has none."""
    if split.files:
        return []
    return sorted(name for name, folder in split.folders.items() if folder.may_be_a_class)


def _check_split(split: Folder) -> None:
    """Raises DanceError if a split has no images, or has some both inside and outside of sub-folders."""
    image_folders = [folder for folder in split.folders.values() if folder.num_images]
    if split.files and image_folders:
        raise DanceError(
            f"{split.path}: {split.files[0]} is next to sub-folders with images ({image_folders[0].name}); "
            "put every image into a sub-folder (its class), or all of them into one folder without any"
        )
    if not split.num_images:
        message = (
            f"{split.path}: no images in this folder; it should hold files such as .jpg, .png or .tif (flat, "
            "or a sub-folder for each class), files of arrays (.npz, .npy), or MNIST's IDX files"
        )
        other_files = describe_left_out(split.count_left_out())
        if other_files:
            message += f"; it holds {', '.join(other_files)}"
        raise DanceError(message)


def leave_out_masks(folder: Folder) -> None:
    """Removes masks and annotations from this folder and those below it, and counts them as left out."""
    for child in folder.folders.values():
        leave_out_masks(child)
    _leave_out_mask_folders(folder)
    _leave_out_mask_files(folder)


def _leave_out_mask_folders(folder: Folder) -> None:
    """Leaves out `masks` beside `images`, and `train_masks` beside `train`."""
    has_image_folder = any(_IMAGE_FOLDER_NAME.fullmatch(name) for name in folder.folders)
    for name, child in list(folder.folders.items()):
        base_name = _MASK_SUFFIX.sub("", name)
        is_mask = base_name != name and (has_image_folder or base_name in folder.folders)
        if is_mask and child.num_images:
            folder.left_out[f"in {name}"] += child.num_images
            del folder.folders[name]


def _leave_out_mask_files(folder: Folder) -> None:
    """Leaves out cat_mask.png beside cat.png, and counts it under "_mask.png"."""
    stems = {os.path.splitext(name)[0] for name in folder.files}
    image_names = []
    for name in folder.files:
        stem, _ = os.path.splitext(name)
        base_stem = _MASK_SUFFIX.sub("", stem)
        if base_stem != stem and base_stem in stems:
            folder.left_out[name[len(base_stem) :]] += 1
        else:
            image_names.append(name)
    folder.files = image_names


def _remove_copies(folder: Folder) -> tuple[Folder, Counter[str]]:
    """Returns the folder without duplicate sub-folders, and the numbers of images in those.

    A sub-folder may be a copy of an earlier sub-folder, or of everything else in the folder.
    """
    copy_counts: Counter[str] = Counter()
    child_by_fingerprint: dict[tuple[int, str], Folder] = {}
    children = dict(folder.folders)
    for name, child in folder.folders.items():
        if not child.num_images:
            continue
        first_image_name = next(iter(_sample_images(child)))
        fingerprint = (child.num_images, first_image_name)
        originals = []
        if fingerprint in child_by_fingerprint:
            originals.append(child_by_fingerprint[fingerprint])
        if 2 * child.num_images == folder.num_images and not copy_counts:
            siblings = dict(children)
            del siblings[name]
            originals.append(Folder(folder.path, folder.files, siblings))
        # Two classes may well hold images of the same names and, by mistake, the same images. So a copy must
        # have classes itself, or be named like a copy.
        may_be_copy = len(_skip_wrappers(child).folders) > 1 or _COPY_NAME.search(name) is not None
        if may_be_copy and any(_is_copy(child, original) for original in originals):
            copy_counts[f"in {name}, a copy"] = child.num_images
            del children[name]
        else:
            child_by_fingerprint[fingerprint] = child
    if copy_counts:
        folder = Folder(folder.path, folder.files, children)
    return folder, copy_counts


def _skip_wrappers(folder: Folder) -> Folder:
    """Returns the first folder, from this one down, that is not a wrapper."""
    while not folder.files and len(folder.folders) == 1:
        (folder,) = folder.folders.values()
    return folder


def _sample_images(folder: Folder) -> dict[str, str]:
    """Returns the full paths of the first images, keyed by their paths below the folder's wrappers."""
    root = _skip_wrappers(folder)
    paths = islice(root.iterate_images(), _NUM_COMPARED_FILES)
    return {os.path.relpath(path, root.path): path for path in paths}


def _is_copy(folder: Folder, original: Folder) -> bool:
    """Returns whether both have equally many images, and the first few have the same names and bytes."""
    if folder.num_images != original.num_images:
        return False
    paths = _sample_images(folder)
    original_paths = _sample_images(original)
    if list(paths) != list(original_paths):
        return False
    try:
        return all(filecmp.cmp(paths[name], original_paths[name], shallow=False) for name in paths)
    except OSError:  # It is reported later, when the image is read.
        return False
