"""A site's table, as people write and edit it. `scan_files.index_folder` tests the unedited ones."""

import csv
from pathlib import Path

import numpy as np
import pytest
from scan_files import make_texture, read_images, write_dicom, write_nifti, write_picture

from dance.cli import main
from dance.data import Fit, Layout, index_folder
from dance.data.sites.folder_dataset import MaskReader
from dance.data.sites.held_out import hold_out
from dance.data.sites.mask_classes import MaskClass
from dance.data.sites.site_table import format_site_table, read_site_table
from dance.data.sites.structures import Outline
from dance.data.sites.table_rows import Row
from dance.errors import DanceError


@pytest.fixture(autouse=True)
def _here(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in ("a.png", "b, c.png", "test/P1/mask.png"):
        write_picture(name, make_texture(len(name)))


def read(text, encoding="utf-8", **options):
    Path("site.csv").write_text(text, encoding=encoding)
    return index_folder("site.csv", **options)


def list_files(images):
    return [Path(page.path).name for page, _ in images]


@pytest.mark.parametrize(
    ("text", "encoding"),
    [
        ("a.png\nb, c.png\ntest/P1/mask.png", "utf-8"),
        ('path\r\na.png\r\n"b, c.png"\r\n\r\ntest\\P1\\mask.png\r\n', "utf-8-sig"),
        ("Our images\n\nFile ; age\na.png ; 1\nb, c.png;2\n;\ntest/P1/mask.png", "utf-16"),
    ],
)
def test_a_list_of_paths_is_trained_on_whatever_its_files_are_called(text, encoding):
    index = read(text, encoding)
    assert (list_files(index.train), index.test, index.masks) == (["a.png", "b, c.png", "mask.png"], [], {})


@pytest.mark.parametrize(
    ("rows", "words"),
    [
        ("a.png\nx.png", "row 3: .*x.png is no file"),
        ("a.png\na.png", "row 3: row 2 has the same image"),
        ("a.png,training", "row 2: the split is 'training'"),
        ("a.png,train\ntest/P1/mask.png", "row 3: it has no split"),
        ("a.png,test", "no row is for training"),
        ("a.png,,1", "row 2: it has no slice 1"),
        ("a.png,,12-Mar", "row 2: the slices cannot be '12-Mar'"),
        ("a.png,,0 to 99999999999", "row 2: the slices cannot"),
        ("a.png,,0 to 999999999\n" * 200, "row 2: it has no slice 1"),
        ('a.png\n"test/P1/mask.png\nx.png', "line 3: a quote is not closed"),
        ("a.png,,,1", "row 2: only NIfTI files have channels"),
        ("a.png,,,,x.png", "row 2: the mask .*x.png is no file"),
        ("a.png,,,,site.csv", "row 2: .*not a mask of its image"),
        ("a.png,,,,,liver", "row 2: the mask values cannot be 'liver'"),
        ("a.png,,,,,1=liver\nx,skip,,,,1=lung", "row 3: an earlier row calls this value 'liver'"),
        ("a.png,,,,,,9", "row 2: it has 7 cells"),
        ("\nsite.csv", "row 3: .*not a readable image"),
        (",train", "row 2: it has no path"),
        ("", "it has no images"),
    ],
)
def test_a_wrong_row_is_named_by_its_number(rows, words):
    with pytest.raises(DanceError, match=words):
        read(f"path,split,slices,channel,masks,mask values\n{rows}")


def test_a_path_finds_its_file_however_its_accents_are_encoded():
    write_picture("\xe9.png", make_texture(0))
    assert list_files(read("path\ne\u0301.png").train) == ["\xe9.png"]


def test_a_table_refuses_the_flags_that_it_replaces_and_a_missing_class():
    with pytest.raises(ValueError, match=r"--skip-files: .* edit it"):
        read("path\na.png", layout=Layout(skip_files="a.png"))
    with pytest.raises(DanceError, match="row 2: it has no class"):
        read("path\na.png", labels=True)


@pytest.mark.parametrize(
    "name", ["007", "1E5", "3-4", "MARCH1", "=A1", "-2", "TRUE", "1,5", "'tis", "1" * 16]
)
def test_names_that_a_spreadsheet_would_change_are_marked_as_text(name):
    Path("site.csv").write_bytes(format_site_table([Row(path="a.png", class_name=name, patient=name)]))
    with open("site.csv", encoding="utf-8-sig") as file:
        [cells] = csv.DictReader(file)
    assert cells["class"] == cells["patient"] == f"'{name}"
    [row] = read_site_table("site.csv").rows
    assert row.patient == name


@pytest.mark.parametrize("name", ["a|b", "a=b", "=a", "caf\udce9", "a\rb", "a\\x7cb", "a\\", '"a"', "a, b;c"])
def test_any_name_of_a_file_or_an_organ_is_read_back(name, tmp_path):
    path, organ = f"{tmp_path}/{name} ", name.replace("\r", " ")
    masks = (Outline(path, organ), Outline(f"{path}.png"))
    row = Row(path=path, class_name=organ, patient=name, masks=masks, mask_values={1: organ}, number=2)
    Path("site.csv").write_bytes(format_site_table([row]))
    assert read_site_table("site.csv").rows == [row]


def test_a_column_of_paths_may_have_commas():
    assert list_files(read("path\nb, c.png\na.png").train) == ["b, c.png", "a.png"]


def test_rows_choose_slices_channels_classes_and_splits():
    voxels = np.stack([[make_texture([z, c], 900) for z in range(30)] for c in range(2)]).T.astype(np.int16)
    write_nifti("v.nii", voxels)
    rows = ["v.nii,0 to 2; 5,1,train,ill", "v.nii,6,1,train,well", "v.nii,10 to 19,1,held-out,ill"]
    index = read("\n".join(["path,slices,channel,split,class", *rows, "v.nii,29,1,test,ill"]), labels=True)
    split = hold_out(index)
    assert [(page.number, name) for page, name in split.train] == [(n, "ill") for n in (0, 1, 2, 5)] + [
        (6, "well")
    ]
    assert sorted(page.number for page, _ in index.set_aside) == [*range(10, 20), 29]
    assert not [*split.held_out, *index.test]
    assert "patients who are trained on" in index.left_out[0]
    assert np.corrcoef(read_images(index)[3].ravel(), voxels[::-1, ::-1, 5, 1].T.ravel())[0, 1] > 0.99


def test_a_dry_run_lists_what_it_left_out_and_an_edit_takes_it_in(capsys):
    for number, kind in enumerate(["AXIAL", "LOCALIZER"]):
        write_dicom(f"ct/{number}.dcm", make_texture(0, 900).astype(np.int16), ImageType=["ORIGINAL", kind])
    table = Path("runs/fit/private/ct.csv")
    assert main(["fit", "ct", "--dry-run"]) == 0
    assert "skip,,,,,a file with a localizer" in table.read_text()
    table.write_text(edited := table.read_text().replace("skip", "train"))
    assert list_files(index_folder(table).train) == ["0.dcm", "1.dcm"]
    assert main(["fit", str(table), "--dry-run"]) == 0
    assert "ct\n  images: 2 in 2 files" in capsys.readouterr().out
    assert main(["fit", "ct", "--dry-run"]) == 0
    assert table.with_suffix(".earlier1.csv").read_text() == edited


def test_a_table_names_joins_and_ignores_the_values_of_masks():
    colours = np.uint8([(255, 255, 255), (255, 0, 0), (0, 0, 9), (7, 7, 7), (0, 0, 0)])
    write_picture("m.png", colours[np.arange(32) // 7][:, None].repeat(32, 1))
    index = read(
        "path,masks,mask values\na.png,m.png,255=background|#FF0000=gland | #000009=gland|7=ignore|0=fat"
    )
    assert index.list_mask_classes() == [MaskClass(1, "fat", 0), MaskClass(2, "gland", 2)]
    [(page, _)] = index.train
    assert MaskReader([page], index, Fit(), 255).read(page)[::7, 0].tolist() == [0, 2, 2, 255, 1]
