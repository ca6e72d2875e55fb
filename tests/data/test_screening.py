"""Images that are set aside, and the labels of the others."""

import csv
from pathlib import Path

import pytest
from scan_files import index_folder, make_texture, write_dicom, write_picture

import dance.data
from dance.data import Fit, FolderDataset, Layout
from dance.data.sites.held_out import hold_out
from dance.errors import DanceError
from dance.gan import fit


@pytest.fixture(autouse=True)
def _here(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def list_names(images):
    return sorted(Path(image.page.path).name for image in images)


def test_files_that_declare_text_are_left_out_until_the_table_takes_them_in():
    for path, answer in (("train/a/1", "NO"), ("train/b/2", "YES"), ("train/a/3", "NO"), ("test/a/4", "YES")):
        write_dicom(f"site/{path}", make_texture(0, 900), "DX", path[-1], BurnedInAnnotation=answer)
    index = index_folder("site", labels=True)
    assert (list_names(index.train), index.test, index.class_names) == (["1", "3"], [], ["a"])
    assert "2 files with burned-in text" in index.left_out[0]
    table = fit("site", labels=True, dry_run=True) / "private/site.csv"
    rows = list(csv.DictReader(table.read_text("utf-8-sig").splitlines()))
    assert sorted(Path(row["path"]).name for row in rows if "burned-in" in row["note"]) == ["2", "4"]
    table.write_text(table.read_text("utf-8-sig").replace(",skip,", ",train,"))
    assert dance.data.index_folder(table, labels=True).class_names == ["a", "b"]


def test_a_folder_in_which_all_files_declare_text_is_refused():
    write_dicom("site/1", make_texture(0), "US", BurnedInAnnotation="YES")
    with pytest.raises(DanceError, match=r"burned-in text.*table"):
        index_folder("site")


def test_ct_without_its_intercept_and_previews_are_left_out():
    write_dicom("ct/1", make_texture(0, 900), RescaleIntercept=-1024)
    write_dicom("ct/2", make_texture(1, 900), RescaleIntercept=None)
    assert list_names(index_folder("ct").train) == ["1"]
    write_picture("site/1.png", make_texture(0))
    write_picture("site/1_viz.png", make_texture(1))
    assert list_names(index_folder("site").train) == ["1.png"]
    assert len(index_folder("site", layout=Layout(mask_files="none")).train) == 2


@pytest.mark.parametrize(
    ("form", "layout"),
    [
        ("{split}/{patient}-{number}.dcm", None),
        ("{split}/P{patient:03}_{number}.png", Layout(patient_pattern="P[0-9]+")),
        ("{split}/patient{patient}/{patient}-{number}.png", None),
    ],
)
@pytest.mark.parametrize("test_patients", [range(20, 40), range(30)])
def test_no_patient_is_both_trained_on_and_scored(form, layout, test_patients):
    patients = {}
    rows = [("train", patient, number) for patient in range(30) for number in range(2)]
    for split, patient, number in [*rows, *(("test", patient, 2) for patient in test_patients)]:
        path = Path("site", form.format(split=split, patient=patient, number=number))
        patients[path.name] = patient
        if path.suffix == ".dcm":
            write_dicom(path, make_texture([patient, number], 900), "DX", f"P{patient}")
        else:
            write_picture(path, make_texture([patient, number]))
    index = index_folder("site", layout=layout)
    split = hold_out(index)
    trained, scored = ({patients[name] for name in list_names(x)} for x in (split.train, split.held_out))
    assert trained.isdisjoint(scored)
    assert len(split.held_out) >= 10
    assert {patients[name] for name in list_names(index.test)} == set(test_patients) - set(range(30))


def test_the_folders_of_many_classes_are_no_patients_on_both_sides():
    for split in ("train", "test"):
        for letter in "abcdefghijkl":
            write_picture(f"site/{split}/{letter}/0.png", make_texture([len(split), ord(letter)]))
    assert len(index_folder("site").test) == 12


def test_the_rows_of_a_folder_name_the_patients_of_both_sides():
    patients = {"train": ["P10", "P11", "P12"], "test": ["P20", "P21", "P22"]}
    for split, names in patients.items():
        for name in names:
            write_picture(f"site/{split}/{name}/0.png", make_texture(int(name[1:])))
    table = fit("site", dry_run=True) / "private/site.csv"
    rows = csv.DictReader(table.read_text("utf-8-sig").splitlines())
    assert [(row["split"], row["patient"]) for row in rows] == [(x, y) for x in patients for y in patients[x]]


def test_real_images_get_the_labels_of_a_run_or_none():
    for name in ("train/5", "train/10", "train/20", "test/40", "other/Cyst"):
        write_picture(f"{'' if 'other' in name else 'site/'}{name}/0.png", make_texture(0))
    index = index_folder("site", labels=True)
    assert index.class_names == ["10", "20", "5"] == list(dance.data.load("site/train").class_names)
    with pytest.raises(ValueError, match="no label to images of the class '40'"):
        FolderDataset(index.test, Fit(), index.class_names)
    write_picture("other/mass/0.png", make_texture(0))
    dataset = FolderDataset(index_folder("other", labels=True).train, Fit(), ["mass", "bone", "cyst"])
    assert [dataset[row][1] for row in range(2)] == [2, 0]
