"""Labels in a table beside the pictures, as spreadsheets, Kaggle and medical archives write them."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from dance import data
from dance.errors import DanceError

LABELS = ["cat", "dog", "cat", "ant", "dog", "cat"]
NAMES = [f"img_{k:03}.png" for k in range(len(LABELS))]


def pictures(folder: Path, names: list[str] = NAMES) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    for k, name in enumerate(names):
        Image.fromarray(np.full((4, 4), 10 * k, np.uint8)).save(folder / name)


def table(header: str = "file,label", form: str = "{name},{label}", end: str = "\n") -> str:
    lines = [
        form.format(k=k, name=n, stem=n[:-4], label=y)
        for k, (n, y) in enumerate(zip(NAMES, LABELS, strict=True))
    ]
    return end.join(([header] if header else []) + lines) + end


def check(found: data.ImageData, labels: list[str] = LABELS) -> None:
    assert found.labels is not None
    assert [found.class_names[k] for k in found.labels] == labels
    assert found.class_names == ("ant", "cat", "dog")


@pytest.mark.parametrize(
    "text",
    [
        table(),
        table(""),
        table("image_id,breed", "{stem},{label}"),
        table("id;class", "{name};{label}", "\r\n"),
        table("id\tclass", "{name}\t{label}"),
        table('"path","label"', '"train/{name}","{label}"'),
        table("path,label", "C:\\photos\\{name}, {label} "),
        table("lesion,image,dx,age", "HAM_{k},{stem},{label},50"),
        table(",name,what", "{k},{name},{label}"),  # pandas' index
        table("", "{name}  {label}"),
        table("#Image CLASS-ID BREED", "{stem} {label} 1"),
        table("image,ant,cat,dog").split("\n")[0]
        + "\n"
        + "\n".join(
            f"{n[:-4]}," + ",".join(str(float(y == c)) for c in ("ant", "cat", "dog"))
            for n, y in zip(NAMES, LABELS, strict=True)
        ),
        "Animals of 2024\n\n" + table(),
    ],
)
@pytest.mark.parametrize("coding", ["utf-8", "utf-8-sig", "utf-16"])
def test_tables_as_people_save_them(tmp_path: Path, text: str, coding: str) -> None:
    pictures(tmp_path / "images")
    (tmp_path / "train.csv").write_bytes(text.encode(coding))
    found = data.load(tmp_path)
    check(found)
    assert found.left_out in ((), ("1 line of train.csv without an image",))


def test_lines_and_images_without_each_other_are_counted(tmp_path: Path) -> None:
    pictures(tmp_path)
    lines = table().splitlines()
    (tmp_path / "labels.csv").write_text("\n".join([*lines[:5], "gone.png,cat", "img_005.png,"]))
    found = data.load(tmp_path)
    check(found, LABELS[:4])
    assert found.left_out == ("1 line of labels.csv without an image", "2 images without a label")


def test_kaggle_and_archives_in_pieces(tmp_path: Path) -> None:
    pictures(tmp_path / "k" / "train")
    pictures(tmp_path / "k" / "test", ["a.png", "b.png"])
    (tmp_path / "k" / "train.csv").write_text(table("id,label", "{stem},{label}"))
    (tmp_path / "k" / "sample_submission.csv").write_text("id,label\na,cat\nb,cat\n")
    found = data.load(tmp_path / "k")
    check(found)
    assert (len(found.test_images), found.test_labels) == (2, None)
    pictures(tmp_path / "h" / "HAM_images_part_1", NAMES[:3])
    pictures(tmp_path / "h" / "HAM_images_part_2", NAMES[3:])
    (tmp_path / "h" / "metadata.csv").write_text(table("image_id,dx", "{stem},{label}"))
    check(data.load(tmp_path / "h"))


def test_numbers_lose_their_zeros_in_a_spreadsheet(tmp_path: Path) -> None:
    pictures(tmp_path, [f"{k:04}.png" for k in range(6)])
    (tmp_path / "a.csv").write_text(table("id,label", "{k},{label}"))
    check(data.load(tmp_path))


def test_folders_that_are_classes_come_first(tmp_path: Path) -> None:
    pictures(tmp_path / "old", NAMES[:3])
    pictures(tmp_path / "new", NAMES[3:])
    (tmp_path / "train.csv").write_text(table())
    assert data.load(tmp_path).class_names == ("new", "old")


@pytest.mark.parametrize("column", ["partition", "caption", "mass"])
def test_the_only_other_column_may_be_no_label(tmp_path: Path, column: str) -> None:
    names = [f"{k:02}.png" for k in range(20)]
    pictures(tmp_path, names)
    values = {"partition": lambda k: k // 15, "caption": lambda _: "a dog", "mass": lambda k: 50 + k}[column]
    lines = [f"image,{column}", *(f"{name},{values(k)}" for k, name in enumerate(names))]
    (tmp_path / "a.csv").write_text("\n".join(lines))
    assert data.load(tmp_path).labels is None


def test_what_is_unclear_is_said(tmp_path: Path) -> None:
    pictures(tmp_path)
    (tmp_path / "meta.csv").write_text(table("name,age,animal", "{name},{k},{label}"))
    found = data.load(tmp_path)
    assert found.labels is None
    assert "meta.csv (no label column found; name one label)" in found.left_out
    (tmp_path / "meta.csv").write_text(table() + "img_000.png,dog\n")
    with pytest.raises(DanceError, match=r"meta.csv: img_000.png has two labels, 'cat' and 'dog'"):
        data.load(tmp_path)
    (tmp_path / "meta.csv").write_bytes(table().replace("ant", "fourmi ailée").encode("latin-1"))
    with pytest.raises(ValueError, match=r"meta.csv, line .*ail.*save the file as UTF-8"):
        data.load(tmp_path)
