"""Folders that are read on demand, and the images that they hold out."""

import os
import tracemalloc
from pathlib import Path

import numpy as np
import pytest
import torch
from PIL import Image
from scan_files import index_folder

from dance.data import Fit, FolderDataset, Layout, load
from dance.data.sites.held_out import hold_out
from dance.data.surveys import Survey
from dance.errors import DanceError


def write(root, names, shape=(9, 9), top=256):
    for name in names:
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        pixels = np.random.default_rng(list(name.encode())).integers(top, size=shape)
        Image.fromarray(pixels.astype(np.uint8 if top == 256 else np.uint16)).save(root / name)


def names_of(images, root):
    return sorted(os.path.relpath(image.page.path, root) for image in images)


@pytest.mark.parametrize("pad", [False, True])
@pytest.mark.parametrize(("top", "value_range"), [(65536, None), (4096, (0, 4095))])
def test_a_mixed_folder_with_damaged_files_gives_the_pixels_of_a_clean_one(tmp_path, top, value_range, pad):
    write(tmp_path, ["a/grey.png"], (40, 70))
    write(tmp_path, ["a/colour.jpg"], (90, 33, 3))
    write(tmp_path, ["b/deep.tif", "b/deep.png"], (32, 32), top)
    expected = load(tmp_path, Fit(size=32, value_range=value_range, pad=pad))
    (tmp_path / "a/cut.png").write_bytes((tmp_path / "a/grey.png").read_bytes()[:900])
    (tmp_path / "b/empty.jpg").touch()
    index = index_folder(tmp_path, labels=True, value_range=value_range)
    fit = Fit(size=32, channels=index.channels, value_range=index.value_range, pad=pad)
    images, labels = zip(*FolderDataset(index.train, fit, index.class_names), strict=True)
    torch.testing.assert_close(torch.stack(images), expected.images)
    assert list(labels) == expected.labels.tolist()
    assert [Path(text.partition(":")[0]).name for text in index.left_out] == ["cut.png", "empty.jpg"]
    survey = Survey(tmp_path, value_range, Layout())
    assert not survey.make_index(has_labels=False).class_names
    assert survey.make_index(has_labels=True) == index


@pytest.mark.parametrize("train", [["1.png"], ["train/1.png"], ["1.png", "more/2.png"], ["blood test/1.png"]])
def test_a_test_folder_is_never_trained_on(tmp_path, train):
    write(tmp_path, [*train, "Test/9.png"])
    index = index_folder(tmp_path)
    assert (names_of(index.train, tmp_path), names_of(index.test, tmp_path)) == (train, ["Test/9.png"])


@pytest.mark.parametrize(
    ("fill", "words"),
    [
        (Path.rmdir, "does not exist"),
        (lambda root: None, "no images"),
        (lambda root: (root / "scan.dcm").touch(), "not a readable scan"),
        (lambda root: (root / "scans.npz").touch(), "only dance train reads arrays"),
        (lambda root: (root / "1.png").touch(), "no image can be read"),
        (lambda root: write(root, ["1.png"], top=4096), "--image-range 0 4095"),
    ],
)
def test_a_wrong_folder_is_refused_with_its_cause(tmp_path, fill, words):
    fill(tmp_path)
    with pytest.raises(DanceError, match=words):
        index_folder(tmp_path)


@pytest.mark.medium
def test_memory_is_bounded_at_256_pixels(tmp_path):
    write(tmp_path, [f"{number}.png" for number in range(500)])
    dataset = FolderDataset(index_folder(tmp_path).train, Fit(size=256, channels=3))
    tracemalloc.start()
    assert sum(image.numel() for image, _ in dataset) > 90e6
    _, peak_nbytes = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert peak_nbytes < 40e6  # the cache and a few images


@pytest.mark.parametrize("labels", [False, True])
@pytest.mark.parametrize("kinds", [("ill", "well"), ("grade 1", "grade 2")])
def test_no_patient_is_on_both_sides_wherever_the_folder_lies(tmp_path, labels, kinds):
    held_out = []
    for root in (tmp_path / "here", tmp_path / "there"):
        write(
            root, [f"{kind}/P{patient}/{n}.png" for kind in kinds for patient in range(8) for n in range(4)]
        )
        split = hold_out(index_folder(root, labels=labels))
        patients = [
            {Path(image.page.path).parent.name for image in part} for part in (split.train, split.held_out)
        ]
        assert [len(part) for part in patients] == [6, 2]
        assert (len(split.train), len(split.held_out)) == (48, 16)
        held_out.append(names_of(split.held_out, root))
    assert held_out[0] == held_out[1]


@pytest.mark.parametrize(("count", "held"), [(5, 0), (15, 10), (50, 20)])
def test_classes_are_not_taken_for_patients_and_small_sites_keep_all(tmp_path, count, held):
    write(tmp_path, [f"{kind}/{n}.png" for kind in ("0", "1", "2", "rose") for n in range(count)])
    split = hold_out(index_folder(tmp_path))
    assert (len(split.train), len(split.held_out)) == (4 * count - held, held)


def test_test_images_without_labels_do_not_score_a_run_with_labels(tmp_path):
    write(tmp_path, [f"{folder}/{n}.png" for folder in ("train/a", "train/b", "test") for n in range(30)])
    assert {image.class_name for image in hold_out(index_folder(tmp_path, labels=True)).held_out} == {
        "a",
        "b",
    }
