"""Both readers of Datasets give each image its class. An image's brightness tells which that is."""

import numpy as np
import pytest
import torch
from PIL import Image
from torch.nn.functional import one_hot
from torch.utils.data import ConcatDataset, Dataset, Subset, random_split

from dance.data import from_dataset, index_folder
from dance.errors import DanceError
from dance.gan import FitConfig
from dance.gan.fitting.sources import open_sources

NAMES = ["benign", "malignant", "normal", "other"]
FORMS = {
    "number": lambda y, n: y,
    "float": lambda y, n: float(y),
    "tensor of one float": lambda y, n: torch.tensor([float(y)]),
    "list of one": lambda y, n: [y],
    "one-hot array": lambda y, n: np.eye(n, dtype=np.float32)[y],
    "one-hot bools": lambda y, n: np.arange(n) == y,
    "one-hot tensor": lambda y, n: one_hot(torch.tensor([y]), n).bfloat16(),
    "one-hot list": lambda y, n: [float(x == y) for x in range(n)],
}


def draw(name):
    return np.full((32, 32), 50 * (NAMES.index(name) + 1), np.uint8)


class Folder(Dataset):
    """Numbers its own classes, as ImageFolder does."""

    def __init__(self, *classes, form="number", target_transform=None):
        self.classes = list(classes)
        self.form = FORMS[form]
        self.target_transform = target_transform

    def __len__(self):
        return 2 * len(self.classes)

    def __getitem__(self, row):
        number = row % len(self.classes)
        label = self.form(number, len(self.classes))
        return draw(self.classes[number]), self.target_transform(label) if self.target_transform else label


class Renumbered(ConcatDataset):
    def __getitem__(self, row):
        image, label = super().__getitem__(row)
        return image, label if row < self.cumulative_sizes[0] else 1 - label


def read_by_fit(dataset, labels=True):
    with open_sources({"a": dataset}, FitConfig(folders=(), labels=labels)) as config:
        images = index_folder(config.folders[0], labels=labels).train
        levels = [Image.open(image.page.path).getpixel((0, 0)) for image in images]
        return [(NAMES[x // 50 - 1], image.class_name) for x, image in zip(levels, images, strict=True)]


def name_classes(images, labels, class_names):
    levels = ((images[:, 0, 0, 0] + 1) * 127.5).round().int().tolist()
    names = [class_names[y] if class_names else str(y) for y in labels.tolist()]
    return [(NAMES[level // 50 - 1], name) for level, name in zip(levels, names, strict=True)]


def read_by_train(dataset):
    found = from_dataset(dataset)
    return name_classes(found.images, found.labels, found.class_names)


def unnamed(dataset):
    return [dataset[row] for row in range(len(dataset))]


READERS = pytest.mark.parametrize("read", [read_by_fit, read_by_train])
FIRST, SECOND = Folder("benign", "malignant"), Folder("malignant", "normal")
JOINED = {
    "two": FIRST + SECOND,
    "reversed": FIRST + Folder("malignant", "benign"),
    "nested": Subset(Subset(FIRST + SECOND, [7, 0, -2, 5]) + Folder("other"), torch.tensor([4, 3, 2, -6, 1])),
    "split": random_split(ConcatDataset([Subset(SECOND, []), SECOND, FIRST + SECOND]), [10, 2])[0],
    "renumbered": FIRST + Folder("malignant", "normal", target_transform=lambda y: y + 1),
    "transformed": ConcatDataset(
        Folder(*x.classes, target_transform=lambda y: torch.eye(2)[y]) for x in (FIRST, SECOND)
    ),
    "with names": FIRST + [(draw(name), name) for name in ("normal", "benign")],
    "of other widths": Folder(*NAMES[1:], form="one-hot list") + Folder(*NAMES[:2], form="one-hot array"),
}


@READERS
@pytest.mark.parametrize("form", FORMS)
def test_each_form_of_label_gives_its_class(read, form):
    dataset = Folder(*NAMES[:3], form=form)
    assert read(dataset) == 2 * [(name, name) for name in NAMES[:3]]
    assert read(unnamed(dataset)) == 2 * [(name, str(y)) for y, name in enumerate(NAMES[:3])]


@READERS
@pytest.mark.parametrize("kind", JOINED)
def test_joined_datasets_keep_their_classes(read, kind):
    truth, found = zip(*read(JOINED[kind]), strict=True)
    assert (found, len(found)) == (truth, len(JOINED[kind]))


@READERS
def test_classes_of_one_name_and_further_numbers_stay_apart(read):
    class Twins(list):
        classes = np.array(["crane", "crane"])

    assert len({name for _, name in read(Twins(unnamed(FIRST)))}) == 2
    assert len({name for _, name in read(ConcatDataset([FIRST, [(draw("other"), 2)]]))}) == 3


def test_a_test_split_may_lack_a_class_or_its_names():
    for test in (SECOND, unnamed(FIRST)):
        found = from_dataset(Folder(*NAMES[:3]), test)
        truth, names = zip(
            *name_classes(found.test_images, found.test_labels, found.class_names), strict=True
        )
        assert names == truth


@pytest.mark.parametrize(
    ("dataset", "words"),
    [
        (FIRST + unnamed(SECOND), "item 4: its label 0 has no name, but is benign elsewhere; give each part"),
        (Renumbered([FIRST, Folder("malignant", "benign")]), "item 0: its label 0 has no name"),
        (
            ConcatDataset(unnamed(Folder(*x, form="one-hot array")) for x in (NAMES[:2], NAMES[1:])),
            "item 4: its label has 3 classes, others 2",
        ),
    ],
)
def test_ambiguous_labels_are_refused_only_where_they_are_used(dataset, words):
    with pytest.raises(ValueError, match=words):
        read_by_fit(dataset)
    assert len(read_by_fit(dataset, labels=False)) == len(dataset)
    found = from_dataset(dataset)
    assert found.labels is None
    assert words in found.left_out[0]


@pytest.mark.parametrize(
    "label", [np.zeros(0, np.float32), torch.zeros(0), [], (), None, [1, 1], 0.5, {"a": 1}]
)
def test_labels_that_are_no_class_suit_only_a_run_without_labels(label):
    dataset = [(draw(name), label) for name in NAMES]
    assert len(read_by_fit(dataset, labels=False)) == 4
    assert from_dataset(dataset).labels is None
    with pytest.raises((ValueError, DanceError), match="class"):
        read_by_fit(dataset)
