"""The classes, patients, splits and ranges of a site's folder, and the options that settle them."""

import struct
import zlib
from pathlib import Path

import numpy as np
import pytest
from scan_files import index_folder, make_texture, read_images, write_dicom, write_picture

from dance.data import Layout
from dance.data.common.class_names import find_similar_classes, join_spellings, sort_classes
from dance.data.sites.held_out import hold_out
from dance.errors import DanceError

RECORDS = [f"MRN{4471093 + 137 * number}" for number in range(12)]
NAMES = ["Abara", "Berg", "Chen", "Dahl", "Eze", "Fox", "Gill", "Haas", "Ito", "Jung", "Kaya", "Lind"]
FINDINGS = ["benign", "malignant"]


def fill(root, folders, count=5):
    for folder in folders:
        for number in range(count):
            write_picture(
                root / folder / f"{number}.png", make_texture([number, *folder.encode()], shape=(9, 9))
            )


def write_table(path, *rows, delimiter=","):
    path.write_text("".join(delimiter.join(map(str, row)) + "\n" for row in rows))


def list_classes(index, part=-2):
    return {Path(page.path).parts[part]: name for page, name in index.train}


@pytest.mark.parametrize("patients", [RECORDS, NAMES, [str(number) for number in range(12)]])
@pytest.mark.parametrize("delimiter", [",", ";", "\t"])
def test_patients_never_become_classes_and_a_named_column_gives_the_findings(tmp_path, patients, delimiter):
    fill(tmp_path, patients)
    rows = [(patient, 40 + number, FINDINGS[number % 2]) for number, patient in enumerate(patients)]
    write_table(tmp_path / "clinical.csv", ("Patient ID", "age", "Finding"), *rows, delimiter=delimiter)
    with pytest.raises(DanceError, match=r"look like patients.*--label-column"):
        index_folder(tmp_path, labels=True)
    index = index_folder(tmp_path, labels=True, layout=Layout(label_column="finding"))
    assert list_classes(index) == {patient: finding for patient, _, finding in rows}
    with pytest.raises(DanceError, match="only the columns Patient ID, age, Finding"):
        index_folder(tmp_path, labels=True, layout=Layout(label_column="grade"))


@pytest.mark.parametrize("patients", [RECORDS, NAMES])
def test_classes_within_patients_need_their_level(tmp_path, patients):
    fill(tmp_path, [f"{patient}/{finding}" for patient in patients for finding in FINDINGS], 3)
    with pytest.raises(DanceError, match="--label-level 2 for classes such as 'benign'"):
        index_folder(tmp_path, labels=True)
    index = index_folder(tmp_path, labels=True, layout=Layout(label_level=2))
    assert list_classes(index) == dict(zip(FINDINGS, FINDINGS, strict=True))
    assert "by patient" in hold_out(index).description
    assert len(index_folder(tmp_path, labels=True, layout=Layout(label_level=1)).class_names) == 12


def test_a_tables_only_column_of_patients_is_refused(tmp_path):
    fill(tmp_path, ["."], 30)
    write_table(tmp_path / "a.csv", ("file", "patient"), *((f"{n}.png", NAMES[n % 5]) for n in range(30)))
    with pytest.raises(DanceError, match="look like patients"):
        index_folder(tmp_path, labels=True)


@pytest.mark.parametrize(
    "classes", [NAMES, ["p16", "p53", "p63"], [f"{n:05d}" for n in range(12)], ["a1", "a2", "a3"]]
)
def test_many_or_numbered_classes_stay_classes(tmp_path, classes):
    fill(tmp_path, classes, 2)
    assert index_folder(tmp_path, labels=True).class_names == classes


def test_a_table_may_name_the_patients_of_dicom_files(tmp_path):
    for number, record in enumerate(RECORDS):
        write_dicom(tmp_path / f"IM{number}", make_texture(number, 900), patient=record)
    write_table(tmp_path / "a.csv", ("id", "CDR"), *((x, (0, 0.5)[n % 2]) for n, x in enumerate(RECORDS)))
    index = index_folder(tmp_path, labels=True, layout=Layout(label_column="CDR"))
    assert list_classes(index, -1) == {f"IM{n}": ("0", "0.5")[n % 2] for n in range(12)}


@pytest.mark.parametrize("layout", [Layout(patient_column="record"), Layout(patient_pattern=r"_(\w+)\.")])
def test_named_patients_are_held_out_whole(tmp_path, layout):
    rows = [(f"{number}_{NAMES[number % 12]}.png", NAMES[number % 12]) for number in range(96)]
    for file, _ in rows:
        write_picture(tmp_path / file, make_texture(0, shape=(9, 9)))
    write_table(tmp_path / "a.csv", ("file", "record"), *rows)
    split = hold_out(index_folder(tmp_path, layout=layout))
    train, held_out = ({page.path.rpartition("_")[2] for page, _ in x} for x in (split.train, split.held_out))
    assert (len(train), len(held_out)) == (10, 2)


@pytest.mark.parametrize(
    ("layout", "words"),
    [
        (Layout(patient_pattern="P*.png("), "no regular expression"),
        (Layout(patient_pattern="P[0-9]+"), "finds nothing in a/0.png"),
        (Layout(patient_column="id"), "has no table"),
        (Layout(label_level=0), "at least 1"),
        (Layout(label_level=3), "lies so deep"),
    ],
)
def test_a_wrong_option_is_named(tmp_path, layout, words):
    fill(tmp_path, ["a"])
    with pytest.raises((DanceError, ValueError), match=words):
        index_folder(tmp_path, labels=True, layout=layout)


@pytest.mark.parametrize(
    ("rows", "words"),
    [
        ([("file", "label"), ("0.png", "a|b"), *((f"{n}.png", "a") for n in range(1, 5))], "several labels"),
        ([("file", "view", "reading"), *((f"{n}.png", "AP", "a") for n in range(5))], "no label column"),
        ([("file", "label"), ("0.png", "a")], "only 1 images"),
    ],
)
def test_a_refusal_names_the_tables_problem(tmp_path, rows, words):
    fill(tmp_path, ["."])
    write_table(tmp_path / "a.csv", *rows)
    with pytest.raises(DanceError, match=words):
        index_folder(tmp_path, labels=True)


@pytest.mark.parametrize("labels", [False, True])
@pytest.mark.parametrize("train", ["train", "."])
def test_test_folders_within_classes_are_not_trained_on(tmp_path, labels, train):
    fill(tmp_path, [f"{kind}/{split}" for kind in FINDINGS for split in (train, "Val")])
    index = index_folder(tmp_path, labels=labels)
    assert (len(index.train), {Path(page.path).parent.name for page, _ in index.test}) == (10, {"Val"})
    assert {name for _, name in index.test} == (set(FINDINGS) if labels else {""})


def test_a_class_may_be_called_test(tmp_path):
    fill(tmp_path, ["control", "test"])
    assert index_folder(tmp_path, labels=True).class_names == ["control", "test"]
    fill(tmp_path, ["sham"])
    assert "--label-level 1" in index_folder(tmp_path, labels=True).warnings[0]
    assert len(index_folder(tmp_path, labels=True, layout=Layout(label_level=1)).class_names) == 3


@pytest.mark.parametrize("test_folders", [["test"], ["test/a"]])
def test_a_large_val_is_preferred_to_a_poor_test_folder(tmp_path, test_folders):
    fill(tmp_path, ["train/a", "train/b", "val/A ", "val/b"], 6)
    fill(tmp_path, test_folders, 20 if test_folders == ["test"] else 2)
    assert {Path(page.path).parts[-3] for page, _ in index_folder(tmp_path, labels=True).test} == {"val"}


@pytest.mark.parametrize("names", [["1", "10", "2"], list(map(str, range(12))), list(map(str, range(1, 12)))])
def test_an_index_sorts_its_classes_as_a_run_does(tmp_path, names):
    fill(tmp_path, names, 1)
    assert index_folder(tmp_path, labels=True).class_names == sort_classes(set(names)) == names


@pytest.mark.parametrize(
    ("sites", "joined"),
    [
        ([["Basal cell", "01"], ["basal_cell", "1"]], [["Basal cell", "01"]] * 2),
        ([["HER2+", "Aa"], ["HER2-", "aa"]], None),
        ([["AAbb", "aaBB"], ["aaBB"]], None),
    ],
)
def test_spellings_of_one_class_are_joined(sites, joined):
    assert join_spellings(sites) == (joined or sites)


def test_similar_classes_of_different_sites_are_found():
    sites = [["tumor", "grade 1", "normal", "abnormal"], ["tumour", "grade 2", "normal"]]
    assert find_similar_classes(sites) == [("tumor", "tumour")]


def test_ct_with_an_offset_is_not_read_as_flat_grey(tmp_path):
    write_picture(tmp_path / "1.png", make_texture(0, 2500) + np.uint16(31768))
    with pytest.raises(DanceError, match="--image-range 31768 34268"):
        index_folder(tmp_path)
    write_picture(
        tmp_path / "2.png", np.pad(make_texture(0, 2500, (200, 200)) + np.uint16(31768), ((0, 1), (0, 0)))
    )
    assert "--image-range" in index_folder(tmp_path).warnings[0]


@pytest.mark.parametrize("bits", [12, 14])
def test_deep_colours_take_their_range(tmp_path, bits):
    pixels = np.stack([make_texture(seed, 2**bits - 1) for seed in range(3)], 2)
    rows = b"".join(b"\0" + row.astype(">u2").tobytes() for row in pixels)
    content = b"\x89PNG\r\n\x1a\n"  # pillow cannot write this
    for chunk in (
        b"IHDR" + struct.pack(">IIBBBBB", 32, 32, 16, 2, 0, 0, 0),
        b"IDAT" + zlib.compress(rows),
        b"IEND",
    ):
        content += struct.pack(">I", len(chunk) - 4) + chunk + struct.pack(">I", zlib.crc32(chunk))
    (tmp_path / "1.png").write_bytes(content)
    with pytest.raises(DanceError, match=f"--image-range 0 {2**bits - 1}"):
        index_folder(tmp_path)
    images = read_images(index_folder(tmp_path, value_range=(0, 2**bits - 1)))
    np.testing.assert_allclose(images[0].transpose(1, 2, 0), pixels / (2**bits - 1), atol=1e-6)


def test_a_strip_can_be_padded(tmp_path):
    write_picture(tmp_path / "1.png", make_texture(0, shape=(10, 1500)))
    assert read_images(index_folder(tmp_path), size=32, pad=True).shape == (1, 1, 32, 32)


@pytest.mark.parametrize("labels", [("ill", "ill", "Ill.", "\uff49ll"), ("0.5", "0.5", "0,5", "5.0E-01")])
def test_a_named_column_has_one_class_for_all_spellings(tmp_path, labels):
    fill(tmp_path, ["."], 4)
    write_table(
        tmp_path / "a.csv",
        ("file", "dx", "x"),
        *((f"{n}.png", x, "") for n, x in enumerate(labels)),
        delimiter=";",
    )
    assert index_folder(tmp_path, labels=True, layout=Layout(label_column="dx")).class_names == [labels[0]]
    with pytest.raises(DanceError, match="the column is empty"):
        index_folder(tmp_path, labels=True, layout=Layout(label_column="x"))


def test_two_spellings_at_one_site_get_a_warning(tmp_path):
    fill(tmp_path, ["Benign", "benign"])
    assert "'Benign' and 'benign'" in index_folder(tmp_path, labels=True).warnings[0]


@pytest.mark.parametrize("inner", [("left", "right"), ("valid", "invalid")])
def test_folders_within_numbered_classes_are_all_trained_on(tmp_path, inner):
    classes = ["01_TUMOR", "02_STROMA", "03_COMPLEX", "04_LYMPHO"]
    fill(tmp_path, [f"{name}/{folder}" for name in classes for folder in inner])
    index = index_folder(tmp_path, labels=True)
    assert (index.class_names, len(index.train)) == (classes, 40)


@pytest.mark.parametrize(
    "classes", [list("abcdefghijkl"), [f"grade{n}" for n in range(4)], list(map(str, range(12)))]
)
def test_classes_may_all_have_the_same_subfolders(tmp_path, classes):
    fill(tmp_path, [f"{name}/{side}" for name in classes for side in ("left", "right")], 1)
    index = index_folder(tmp_path, labels=True)
    assert index.class_names == classes
    assert "--label-level 2" in index.warnings[0]


def test_long_numbers_above_the_same_subfolders_are_patients(tmp_path):
    fill(tmp_path, [f"{8863 + 7 * n}/{label}" for n in range(12) for label in "01"], 1)
    with pytest.raises(DanceError, match="look like patients"):
        index_folder(tmp_path, labels=True)


@pytest.mark.parametrize(
    ("train", "test"),
    [
        (["train_1", "train_2"], ["testA_1", "testB_1"]),
        (["trainval-image/1"], ["test-image/1"]),
        (["21_training"], ["01_test"]),
        (["control_1", "test_1"], []),
        (["train_1", "testis_1"], []),
        (["train/train_1", "train/val_1"], ["val/train_2"]),
    ],
)
def test_the_names_of_files_may_give_the_splits(tmp_path, train, test):
    for name in (*train, *test):
        write_picture(tmp_path / f"{name}.bmp", make_texture(0))
    index = index_folder(tmp_path)
    for images, names in ((index.train, train), (index.test, test)):
        assert {page.path for page, _ in images} == {f"{tmp_path}/{name}.bmp" for name in names}


def test_the_spelling_of_a_number_changes_neither_class_nor_patient(tmp_path):
    fill(tmp_path, ["."], 2)
    rows = [("0.png", "47", "1E+01"), ("1.png", "\uff147", "\uff12")]
    write_table(tmp_path / "a.csv", ("file", "record", "dx"), *rows)
    index = index_folder(tmp_path, labels=True, layout=Layout(label_column="dx", patient_column="record"))
    assert (index.class_names, set(index.patients.values())) == (["10", "2"], {"47"})


@pytest.mark.parametrize(
    ("folders", "num_train", "num_warnings"),
    [(["train", "test", "control"], 20, 0), (["test", "control"], 20, 1), (["test", "reference"], 10, 1)],
)
def test_a_test_folder_is_never_trained_on_in_silence(tmp_path, folders, num_train, num_warnings):
    fill(tmp_path, [f"{name}/{folder}" for name in FINDINGS for folder in folders])
    index = index_folder(tmp_path, labels=True)
    assert (len(index.train), len(index.warnings)) == (num_train, num_warnings)


@pytest.mark.parametrize("is_blend", [True, False])
def test_a_folder_named_overlay_is_left_out_if_it_shows_its_namesakes(tmp_path, is_blend):
    for number in range(6):
        image = make_texture(number)
        blend = (0.7 * image + 0.3 * 255 * (make_texture(number + 50) > 160)).astype(np.uint8)
        write_picture(tmp_path / "cells" / f"{number}.png", image)
        write_picture(
            tmp_path / "cells_overlay" / f"{number}.png", blend if is_blend else make_texture(number + 9)
        )
    index = index_folder(tmp_path)
    assert (len(index.train), len(index.warnings)) == ((6, 0) if is_blend else (12, 1))


def test_the_description_of_a_split_accounts_for_test_images_of_other_classes(tmp_path):
    fill(tmp_path, ["train/a", "train/b", "test/a", "test/b", "test/c"], count=12)
    split = hold_out(index_folder(tmp_path, labels=True))
    assert split.description == "24 in the test folder, and 12 more of classes that it does not train on"
